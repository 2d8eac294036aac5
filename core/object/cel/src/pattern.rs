//! Schema patterns, with the syntax and meaning of Go's `regexp` package (RE2 with Perl flags).
//!
//! The `regex` crate differs from Go in both, so a pattern is parsed here and written out again in
//! a subset that has one meaning. That subset has no large Unicode classes (see `alphabet`), so
//! the size of the compiled expression follows Go's count of instructions.

mod alphabet;
mod class;
mod parse;

use std::collections::BTreeMap;
use std::fmt::Write;
use std::sync::{Arc, OnceLock};

use regex::{Regex, RegexBuilder};

use alphabet::Alphabet;
use parse::Piece;

/// Instructions in one pattern, with its repetitions written out.
const MAX_PATTERN_INSTRUCTIONS: u64 = 100_000;
/// Instructions in the distinct patterns of one definition.
const MAX_DEFINITION_INSTRUCTIONS: u64 = 1_000_000;
/// The least that a pattern counts for, which bounds the number of distinct patterns.
const MIN_PATTERN_INSTRUCTIONS: u64 = 200;
/// Code points and ranges visited while the character classes of one definition are built.
const MAX_CLASS_STEPS: u64 = 20_000_000;
const STEPS_PER_INSTRUCTION: u64 = MAX_CLASS_STEPS / MAX_DEFINITION_INSTRUCTIONS;
/// The cost in CEL's units of compiling an instruction, and the pairs of an instruction and a byte
/// of text that cost 1 in a search.
const INSTRUCTION_COST: u64 = 32;
const PAIRS_PER_COST: u64 = 256;
/// Memory for a compiled pattern: a fixed part, and a part for each instruction.
const BASE_BYTES: usize = 256 << 10;
const INSTRUCTION_BYTES: usize = 512;
/// Memory for the states that a matcher builds while it runs.
const MATCH_CACHE_BYTES: usize = 512 << 10;

/// The patterns of one definition. Equal patterns are compiled once and share one size limit.
#[derive(Debug, Default)]
pub struct Patterns {
    known: BTreeMap<String, Arc<Pattern>>,
    budget: Budget,
}

impl Patterns {
    /// Creates a set that stops building character classes once its [`size`](Self::size) is certain
    /// to exceed `size`.
    pub(crate) fn abandoned_above(size: u64) -> Self {
        let mut patterns = Self::default();
        patterns.budget.max_steps = Some(size.saturating_mul(STEPS_PER_INSTRUCTION));
        patterns
    }

    /// Returns the effort of compiling these patterns, in instructions.
    pub(crate) fn size(&self) -> u64 {
        self.budget.instructions.max(MIN_PATTERN_INSTRUCTIONS)
            + self.budget.steps / STEPS_PER_INSTRUCTION
    }

    /// Returns the pattern of `source`. An invalid one reports its error whenever it is used.
    pub fn get(&mut self, source: &str) -> Arc<Pattern> {
        if let Some(known) = self.known.get(source) {
            return known.clone();
        }
        let pattern = Arc::new(Pattern {
            source: source.to_owned(),
            translation: translate(source, &mut self.budget),
            regex: OnceLock::new(),
        });
        self.known.insert(source.to_owned(), pattern.clone());
        pattern
    }
}

/// A pattern, valid or not. It is compiled when it is first used.
#[derive(Debug)]
pub struct Pattern {
    source: String,
    translation: Result<Translation, String>,
    regex: OnceLock<Result<Regex, String>>,
}

impl Pattern {
    /// Returns the pattern as the schema has it.
    pub fn source(&self) -> &str {
        &self.source
    }

    /// Returns the compile error, with Go's message if Go rejects the pattern too.
    pub fn error(&self) -> Option<&str> {
        self.compiled().err()
    }

    /// Returns whether the pattern matches anywhere in `text`, or why it does not compile.
    pub fn is_match(&self, text: &str) -> Result<bool, &str> {
        let (regex, alphabet) = self.compiled()?;
        Ok(regex.is_match(&alphabet.reduce(text)))
    }

    /// Estimates the cost of [`is_match`](Self::is_match), in the units of CEL.
    pub fn match_cost(&self, text: &str) -> u64 {
        let search = self.instructions() * text.len() as u64 / PAIRS_PER_COST;
        match self.regex.get() {
            Some(_) => search,
            None => search + self.instructions().max(MIN_PATTERN_INSTRUCTIONS) * INSTRUCTION_COST,
        }
    }

    /// Returns the first `limit` matches that do not overlap, or why the pattern does not compile.
    pub(crate) fn find_all(&self, text: &str, limit: usize) -> Result<Vec<String>, &str> {
        let (regex, alphabet) = self.compiled()?;
        // The reduced text has one character for each of the original.
        let reduced = alphabet.reduce(text);
        let mut original = text.chars();
        let mut end = 0;
        let matches = regex.find_iter(&reduced).take(limit).map(|found| {
            let gap = reduced[end..found.start()].chars().count();
            end = found.end();
            let length = found.as_str().chars().count();
            original.by_ref().take(gap + length).skip(gap).collect()
        });
        Ok(matches.collect())
    }

    /// Returns the size with repetitions written out; 0 for an invalid pattern.
    pub(crate) fn instructions(&self) -> u64 {
        self.translation
            .as_ref()
            .map_or(0, |valid| valid.instructions)
    }

    fn compiled(&self) -> Result<(&Regex, &Alphabet), &str> {
        let translation = self.translation.as_ref().map_err(String::as_str)?;
        let regex = self.regex.get_or_init(|| translation.compile());
        let regex = regex.as_ref().map_err(String::as_str)?;
        Ok((regex, &translation.alphabet))
    }
}

/// The resources that the patterns of a definition have used so far.
#[derive(Debug, Default)]
struct Budget {
    instructions: u64,
    steps: u64,
    max_steps: Option<u64>,
}

impl Budget {
    fn spend_steps(&mut self, steps: usize) -> Result<(), String> {
        self.steps += steps as u64;
        if self.steps > MAX_CLASS_STEPS || self.max_steps.is_some_and(|max| self.steps > max) {
            return Err(format!(
                "the character classes of this definition's patterns are too large: they take \
                 more than {MAX_CLASS_STEPS} steps to build"
            ));
        }
        Ok(())
    }

    fn spend_instructions(&mut self, instructions: u64) -> Result<(), String> {
        self.instructions += instructions.max(MIN_PATTERN_INSTRUCTIONS);
        if self.instructions > MAX_DEFINITION_INSTRUCTIONS {
            return Err(format!(
                "the patterns of this definition are too large: together they have more than \
                 {MAX_DEFINITION_INSTRUCTIONS} instructions"
            ));
        }
        Ok(())
    }
}

/// A pattern in the syntax of the `regex` crate, over a reduced alphabet.
#[derive(Debug)]
struct Translation {
    text: String,
    alphabet: Alphabet,
    instructions: u64,
}

impl Translation {
    fn compile(&self) -> Result<Regex, String> {
        let bytes = BASE_BYTES + INSTRUCTION_BYTES * self.instructions as usize;
        let built = RegexBuilder::new(&self.text)
            .size_limit(bytes)
            .dfa_size_limit(MATCH_CACHE_BYTES)
            .build();
        built.map_err(|error| match error {
            regex::Error::CompiledTooBig(_) => {
                format!("expression too large: it compiles to more than {bytes} bytes")
            }
            // Quoting the translated pattern would mislead; the last line has the cause.
            error => {
                let error = error.to_string();
                let cause = error.lines().last().unwrap_or_default();
                format!("expression not supported: {cause}")
            }
        })
    }
}

fn translate(source: &str, budget: &mut Budget) -> Result<Translation, String> {
    let parsed = parse::parse(source, budget)?;
    budget.spend_instructions(parsed.instructions)?;
    let alphabet = Alphabet::new(&parsed.classes, budget)?;
    let classes = parsed.classes.iter();
    let classes: Vec<String> = classes.map(|class| alphabet.write(class)).collect();
    let mut text = String::new();
    for piece in parsed.pieces {
        match piece {
            Piece::Text(syntax) => text.push_str(syntax),
            Piece::Class(index) => {
                budget.spend_steps(classes[index].len())?;
                text.push_str(&classes[index]);
            }
            Piece::Repeat(min, max) => {
                let max = max.map(|max| max.to_string()).unwrap_or_default();
                let _ = write!(text, "{{{min},{max}}}");
            }
        }
    }
    Ok(Translation {
        text,
        alphabet,
        instructions: parsed.instructions,
    })
}

#[cfg(test)]
mod tests;
