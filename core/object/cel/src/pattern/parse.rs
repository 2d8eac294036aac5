//! A parser for Go's regular expression syntax, with Go's error messages.
//!
//! Only whether a pattern matches is of interest, so captures and greediness are checked and
//! dropped. The parser does not recurse: a pattern cannot overflow the stack.

use std::collections::BTreeMap;

use super::class::{Class, MAX_CODE_POINT};
use super::{Budget, MAX_PATTERN_INSTRUCTIONS};

/// Go's limit for a repetition count, and for the product of nested counts.
const MAX_REPEAT: u64 = 1000;
/// Go's limit for the height of the syntax tree.
const MAX_HEIGHT: u64 = 1000;

const BAD_RANGE: &str = "invalid character class range";
const BAD_REPEAT: &str = "invalid repeat count";

/// A part of the translated pattern.
#[derive(Clone, Copy, Debug)]
pub(super) enum Piece {
    /// Syntax of the `regex` crate.
    Text(&'static str),
    /// One character of a class, by its index in [`Parsed::classes`].
    Class(usize),
    /// The least and the most repetitions of the preceding expression.
    Repeat(u64, Option<u64>),
}

/// A valid pattern.
#[derive(Debug)]
pub(super) struct Parsed {
    pub(super) pieces: Vec<Piece>,
    /// Distinct classes; a literal is a class of one character.
    pub(super) classes: Vec<Class>,
    pub(super) instructions: u64,
}

pub(super) fn parse(source: &str, budget: &mut Budget) -> Result<Parsed, String> {
    let mut parser = Parser {
        source,
        rest: source,
        budget,
        flags: Flags::default(),
        group: Group::default(),
        outer: Vec::new(),
        pieces: Vec::new(),
        classes: BTreeMap::new(),
    };
    let mut last_repeat = None;
    while !parser.rest.is_empty() {
        let start = parser.rest;
        last_repeat = parser.token(last_repeat)?.then_some(start);
    }
    if !parser.outer.is_empty() {
        return Err(error("missing closing )", source));
    }
    let size = parser.group.size();
    parser.check(size)?;
    let mut classes: Vec<(Class, usize)> = parser.classes.into_iter().collect();
    classes.sort_unstable_by_key(|(_, index)| *index);
    Ok(Parsed {
        pieces: parser.pieces,
        classes: classes.into_iter().map(|(class, _)| class).collect(),
        instructions: size.instructions,
    })
}

fn error(cause: &str, place: &str) -> String {
    format!("error parsing regexp: {cause}: `{place}`")
}

#[derive(Clone, Copy, Default)]
struct Flags {
    fold_case: bool,
    multi_line: bool,
    dot_all: bool,
    ungreedy: bool,
}

/// The measures of an expression that have limits.
#[derive(Clone, Copy, Default)]
struct Size {
    instructions: u64,
    height: u64,
    /// The largest product of nested repetition counts.
    repeats: u64,
}

impl Size {
    const ATOM: Self = Self {
        instructions: 1,
        height: 1,
        repeats: 1,
    };

    /// Returns the size of two expressions in sequence or as alternatives.
    fn beside(self, other: Self) -> Self {
        Self {
            instructions: self.instructions + other.instructions,
            height: self.height.max(other.height),
            repeats: self.repeats.max(other.repeats),
        }
    }
}

/// The whole pattern, or a parenthesis that is still open.
#[derive(Default)]
struct Group {
    /// The index of its opening piece.
    start: usize,
    captures: bool,
    /// The flags to restore when it closes.
    outer_flags: Flags,
    /// All that precedes `last`.
    before: Size,
    /// The expression that a repetition operator would apply to.
    last: Option<Size>,
    /// Expressions and `|` operators in it.
    parts: usize,
}

impl Group {
    fn push(&mut self, next: Option<Size>) {
        self.before = self.before.beside(self.last.unwrap_or_default());
        self.last = next;
        self.parts += 1;
    }

    fn size(&self) -> Size {
        let mut size = self.before.beside(self.last.unwrap_or(Size::ATOM));
        size.height += u64::from(self.parts > 1) + u64::from(self.captures);
        size
    }
}

struct Parser<'a> {
    source: &'a str,
    rest: &'a str,
    budget: &'a mut Budget,
    flags: Flags,
    group: Group,
    outer: Vec<Group>,
    pieces: Vec<Piece>,
    classes: BTreeMap<Class, usize>,
}

impl<'a> Parser<'a> {
    /// Reads one token and returns whether it is a repetition operator. `last_repeat` is the
    /// pattern from the previous token on, if that was one.
    fn token(&mut self, last_repeat: Option<&'a str>) -> Result<bool, String> {
        let start = self.rest;
        if let Some((min, max)) = self.repetition() {
            self.repeat(min, max, start, last_repeat)?;
            return Ok(true);
        }
        match self.next() {
            Some('(') => self.open(start)?,
            Some(')') => self.close()?,
            Some('|') => {
                self.group.push(None);
                self.group.before.instructions += 1;
                self.pieces.push(Piece::Text("|"));
            }
            Some('^') if self.flags.multi_line => self.assertion("(?m:^)"),
            Some('$') if self.flags.multi_line => self.assertion("(?m:$)"),
            Some('^') => self.assertion(r"\A"),
            Some('$') => self.assertion(r"\z"),
            Some('.') if self.flags.dot_all => self.class(Class::default().negated())?,
            Some('.') => self.class(Class::new(vec![(0x0A, 0x0A)]).negated())?,
            Some('[') => self.bracket(start)?,
            Some('\\') => {
                self.rest = start;
                self.escape()?;
            }
            Some(other) => self.literal(other.into())?,
            None => {}
        }
        // Each part is an instruction at least, unless a `{0}` follows.
        if self.pieces.len() as u64 > 4 * MAX_PATTERN_INSTRUCTIONS {
            return Err(too_large());
        }
        Ok(false)
    }

    fn next(&mut self) -> Option<char> {
        let mut chars = self.rest.chars();
        let next = chars.next();
        self.rest = chars.as_str();
        next
    }

    fn eat(&mut self, prefix: &str) -> bool {
        let rest = self.rest.strip_prefix(prefix);
        self.rest = rest.unwrap_or(self.rest);
        rest.is_some()
    }

    /// Returns what was read since the rest of the pattern was `start`.
    fn since(&self, start: &'a str) -> &'a str {
        &start[..start.len() - self.rest.len()]
    }

    fn check(&self, size: Size) -> Result<(), String> {
        if size.height > MAX_HEIGHT {
            return Err(error("expression nests too deeply", self.source));
        }
        if size.instructions > MAX_PATTERN_INSTRUCTIONS {
            return Err(too_large());
        }
        Ok(())
    }

    fn assertion(&mut self, syntax: &'static str) {
        self.group.push(Some(Size::ATOM));
        self.pieces.push(Piece::Text(syntax));
    }

    fn class(&mut self, class: Class) -> Result<(), String> {
        self.budget.spend_steps(class.ranges().len())?;
        let unused = self.classes.len();
        let index = *self.classes.entry(class).or_insert(unused);
        self.group.push(Some(Size::ATOM));
        self.pieces.push(Piece::Class(index));
        Ok(())
    }

    fn literal(&mut self, code_point: u32) -> Result<(), String> {
        let class = self.with_flags(Class::new(vec![(code_point, code_point)]), false)?;
        self.class(class)
    }

    /// Applies `(?i)` and then the negation, in Go's order.
    fn with_flags(&mut self, mut class: Class, negated: bool) -> Result<Class, String> {
        if self.flags.fold_case {
            class = class.folded(self.budget)?;
        }
        Ok(if negated { class.negated() } else { class })
    }

    /// Reads a repetition operator. A brace that does not begin one is a literal.
    fn repetition(&mut self) -> Option<(u64, Option<u64>)> {
        for (operator, counts) in [("*", (0, None)), ("+", (1, None)), ("?", (0, Some(1)))] {
            if self.eat(operator) {
                return Some(counts);
            }
        }
        let (min, rest) = count(self.rest.strip_prefix('{')?)?;
        let (max, rest) = match rest.strip_prefix(',') {
            None => (Some(min), rest),
            Some(rest) if rest.starts_with('}') => (None, rest),
            Some(rest) => count(rest).map(|(max, rest)| (Some(max), rest))?,
        };
        self.rest = rest.strip_prefix('}')?;
        Some((min, max))
    }

    fn repeat(
        &mut self,
        min: u64,
        max: Option<u64>,
        start: &'a str,
        last_repeat: Option<&'a str>,
    ) -> Result<(), String> {
        let copies = max.unwrap_or(min.max(1));
        if copies > MAX_REPEAT || min > copies {
            return Err(error(BAD_REPEAT, self.since(start)));
        }
        let is_lazy = self.eat("?") != self.flags.ungreedy;
        if let Some(first) = last_repeat {
            let cause = "invalid nested repetition operator";
            return Err(error(cause, self.since(first)));
        }
        let Some(inner) = self.group.last else {
            let cause = "missing argument to repetition operator";
            return Err(error(cause, self.since(start)));
        };
        let size = Size {
            instructions: (copies * inner.instructions + copies - min).max(1),
            height: inner.height + 1,
            repeats: (copies * inner.repeats).max(1),
        };
        if size.repeats > MAX_REPEAT {
            return Err(error(BAD_REPEAT, self.since(start)));
        }
        self.check(size)?;
        self.group.last = Some(size);
        self.pieces.push(Piece::Repeat(min, max));
        self.pieces.extend(is_lazy.then_some(Piece::Text("?")));
        Ok(())
    }

    /// Reads what follows `(`: a group, with or without a name or flags, or flags alone.
    fn open(&mut self, start: &'a str) -> Result<(), String> {
        let name = ["?P<", "?<"].map(|prefix| self.rest.strip_prefix(prefix));
        if let Some(rest) = name.into_iter().flatten().find(|rest| !rest.is_empty()) {
            let Some((name, rest)) = rest.split_once('>') else {
                return Err(error("invalid named capture", start));
            };
            self.rest = rest;
            if name.is_empty() || !name.chars().all(|c| c == '_' || c.is_ascii_alphanumeric()) {
                return Err(error("invalid named capture", self.since(start)));
            }
        } else if self.eat("?") {
            return self.set_flags(start);
        }
        self.begin_group(true);
        Ok(())
    }

    fn set_flags(&mut self, start: &'a str) -> Result<(), String> {
        let mut flags = self.flags;
        let mut value = true;
        let mut complete = true;
        loop {
            match self.next() {
                Some('i') => flags.fold_case = value,
                Some('m') => flags.multi_line = value,
                Some('s') => flags.dot_all = value,
                Some('U') => flags.ungreedy = value,
                Some('-') if value => {
                    (value, complete) = (false, false);
                    continue;
                }
                Some(end @ (':' | ')')) if complete => {
                    if end == ':' {
                        self.begin_group(false);
                    }
                    self.flags = flags;
                    return Ok(());
                }
                _ => {
                    let cause = "invalid or unsupported Perl syntax";
                    return Err(error(cause, self.since(start)));
                }
            }
            complete = true;
        }
    }

    fn begin_group(&mut self, captures: bool) {
        let group = Group {
            start: self.pieces.len(),
            captures,
            outer_flags: self.flags,
            ..Group::default()
        };
        self.outer.push(std::mem::replace(&mut self.group, group));
        self.pieces.push(Piece::Text("(?:"));
    }

    fn close(&mut self) -> Result<(), String> {
        let Some(outer) = self.outer.pop() else {
            return Err(error("unexpected )", self.source));
        };
        let group = std::mem::replace(&mut self.group, outer);
        let size = group.size();
        self.check(size)?;
        // One expression needs no parentheses, and the `regex` crate limits their depth.
        match (group.parts, group.last) {
            (1, Some(_)) => self.pieces[group.start] = Piece::Text(""),
            _ => self.pieces.push(Piece::Text(")")),
        }
        self.flags = group.outer_flags;
        self.group.push(Some(size));
        Ok(())
    }

    /// Reads an escape outside brackets, from its backslash.
    fn escape(&mut self) -> Result<(), String> {
        for (escape, syntax) in [
            (r"\A", r"\A"),
            (r"\z", r"\z"),
            (r"\b", r"(?-u:\b)"),
            (r"\B", r"(?-u:\B)"),
        ] {
            if self.eat(escape) {
                self.assertion(syntax);
                return Ok(());
            }
        }
        if self.eat(r"\Q") {
            let (quoted, rest) = self.rest.split_once(r"\E").unwrap_or((self.rest, ""));
            self.rest = rest;
            return quoted.chars().try_for_each(|c| self.literal(c.into()));
        }
        match self.class_escape()? {
            Some(class) => self.class(class),
            None => {
                let code_point = self.character(self.rest)?;
                self.literal(code_point)
            }
        }
    }

    /// Reads `\d`, `\pL` or the like, if one is next.
    fn class_escape(&mut self) -> Result<Option<Class>, String> {
        let start = self.rest;
        let Some(letter) = start.strip_prefix('\\').and_then(|s| s.chars().next()) else {
            return Ok(None);
        };
        let mut negated = letter.is_ascii_uppercase();
        if let Some(class) = Class::perl(letter.to_ascii_lowercase()) {
            self.rest = &start[2..];
            return self.with_flags(class, negated).map(Some);
        }
        if !matches!(letter, 'p' | 'P') {
            return Ok(None);
        }
        self.rest = &start[2..];
        let mut name = match self.next() {
            Some('{') => {
                let split = self.rest.split_once('}');
                let (name, rest) = split.ok_or_else(|| error(BAD_RANGE, start))?;
                self.rest = rest;
                name
            }
            _ => self.since(&start[2..]),
        };
        if let Some(positive) = name.strip_prefix('^') {
            (name, negated) = (positive, !negated);
        }
        match Class::unicode(name, self.flags.fold_case, self.budget)? {
            Some(class) if negated => Ok(Some(class.negated())),
            Some(class) => Ok(Some(class)),
            None => Err(error(BAD_RANGE, self.since(start))),
        }
    }

    /// Reads one character, plain or escaped. `bracket` is shown if the pattern ends here.
    fn character(&mut self, bracket: &str) -> Result<u32, String> {
        let start = self.rest;
        match self.next() {
            None => return Err(error("missing closing ]", bracket)),
            Some('\\') => {}
            Some(plain) => return Ok(plain.into()),
        }
        let Some(letter) = self.next() else {
            return Err(error("trailing backslash at end of expression", ""));
        };
        let code_point = match letter {
            '0'..='7' => self.octal(letter),
            'x' => self.hexadecimal(),
            'a' => Some(0x07),
            't' => Some(0x09),
            'n' => Some(0x0A),
            'v' => Some(0x0B),
            'f' => Some(0x0C),
            'r' => Some(0x0D),
            _ if letter.is_ascii() && !letter.is_ascii_alphanumeric() => Some(letter.into()),
            _ => None,
        };
        code_point.ok_or_else(|| error("invalid escape sequence", self.since(start)))
    }

    /// Reads up to two more digits. A single digit other than 0 would be a backreference.
    fn octal(&mut self, first: char) -> Option<u32> {
        let digits = self.rest.chars().take(2).map_while(|c| c.to_digit(8));
        let (value, count) = digits.fold((first.to_digit(8)?, 0), |(value, count), digit| {
            (value * 8 + digit, count + 1)
        });
        self.rest = &self.rest[count..];
        (first == '0' || count > 0).then_some(value)
    }

    /// Reads two digits, or any number of them in braces.
    fn hexadecimal(&mut self) -> Option<u32> {
        if !self.eat("{") {
            let (high, low) = (self.next()?, self.next()?);
            return Some(high.to_digit(16)? * 16 + low.to_digit(16)?);
        }
        let mut value = None;
        while !self.eat("}") {
            let next = value.unwrap_or(0) * 16 + self.next()?.to_digit(16)?;
            value = Some((next <= MAX_CODE_POINT).then_some(next)?);
        }
        value
    }

    /// Reads what follows `[`. There are no nested classes and no set operators in Go.
    fn bracket(&mut self, start: &'a str) -> Result<(), String> {
        let negated = self.eat("^");
        let mut ranges = Vec::new();
        let mut first = true;
        while std::mem::take(&mut first) || !self.eat("]") {
            let member = match self.posix_class()? {
                Some(class) => class,
                None => match self.class_escape()? {
                    Some(class) => class,
                    None => self.range(start)?,
                },
            };
            self.budget.spend_steps(member.ranges().len())?;
            ranges.extend_from_slice(member.ranges());
        }
        let class = Class::new(ranges);
        self.class(if negated { class.negated() } else { class })
    }

    /// Reads `[:name:]` or `[:^name:]`, if one is next.
    fn posix_class(&mut self) -> Result<Option<Class>, String> {
        let start = self.rest;
        let Some(inner) = start.strip_prefix("[:") else {
            return Ok(None);
        };
        let Some((name, rest)) = inner.split_once(":]") else {
            self.budget.spend_steps(inner.len())?;
            return Ok(None);
        };
        self.rest = rest;
        let positive = name.strip_prefix('^');
        match Class::posix(positive.unwrap_or(name)) {
            Some(class) => self.with_flags(class, positive.is_some()).map(Some),
            None => Err(error(BAD_RANGE, self.since(start))),
        }
    }

    /// Reads a character or a range of characters within brackets.
    fn range(&mut self, bracket: &str) -> Result<Class, String> {
        let start = self.rest;
        let first = self.character(bracket)?;
        let mut last = first;
        if !matches!(self.rest.as_bytes(), [b'-'] | [b'-', b']', ..]) && self.eat("-") {
            last = self.character(bracket)?;
        }
        if last < first {
            return Err(error(BAD_RANGE, self.since(start)));
        }
        self.with_flags(Class::new(vec![(first, last)]), false)
    }
}

/// Reads a repetition count, which has no leading zero.
fn count(text: &str) -> Option<(u64, &str)> {
    let (digits, rest) = text.split_at(text.bytes().take_while(u8::is_ascii_digit).count());
    let valid = !digits.is_empty() && (digits == "0" || !digits.starts_with('0'));
    valid.then(|| (digits.parse().unwrap_or(u64::MAX), rest))
}

fn too_large() -> String {
    format!(
        "expression too large: with its repetitions written out it has more than \
         {MAX_PATTERN_INSTRUCTIONS} instructions"
    )
}
