//! Maps Unicode to a smaller alphabet that is equivalent for one pattern.
//!
//! The `regex` crate compiles a class to an automaton over UTF-8, and copies it for each
//! repetition: `\pL{1,255}` takes more than 10 MB. A pattern only distinguishes characters by the
//! classes that they are in, so all non-ASCII characters that are in the same classes are replaced
//! by one symbol, in the pattern and in the text. ASCII stays, because `\b` and `(?m)^` read it.

use std::borrow::Cow;
use std::collections::BTreeMap;
use std::fmt::Write;
use std::ops::Range;

use super::Budget;
use super::class::Class;

const FIRST_SYMBOL: u32 = 0x80;
/// Symbols are characters, so they end below the surrogates.
const LAST_SYMBOL: u32 = 0xD7FF;

/// A map from non-ASCII characters to symbols.
#[derive(Debug)]
pub(super) struct Alphabet {
    /// The first code point of each interval, ascending from U+0080. No class splits an interval.
    starts: Vec<u32>,
    /// The symbol of each interval.
    symbols: Vec<char>,
}

impl Alphabet {
    pub(super) fn new(classes: &[Class], budget: &mut Budget) -> Result<Self, String> {
        let ranges = classes.iter().flat_map(Class::ranges);
        let edges = ranges.flat_map(|&(first, last)| [first, last + 1]);
        let mut starts: Vec<u32> = edges.filter(|edge| *edge > FIRST_SYMBOL).collect();
        starts.push(FIRST_SYMBOL);
        starts.sort_unstable();
        starts.dedup();
        // Each class splits every set of intervals into the part inside it and the rest.
        let (mut sets, mut next) = (vec![0_u64; starts.len()], 0);
        for class in classes {
            let mut inside = BTreeMap::new();
            for covered in intervals(&starts, class) {
                budget.spend_steps(covered.len())?;
                for set in &mut sets[covered] {
                    *set = *inside.entry(*set).or_insert_with(|| {
                        next += 1;
                        next
                    });
                }
            }
        }
        let mut numbers = BTreeMap::new();
        let symbols = sets.into_iter().map(|set| {
            let unused = FIRST_SYMBOL + numbers.len() as u32;
            let number = *numbers.entry(set).or_insert(unused);
            char::from_u32(number).filter(|_| number <= LAST_SYMBOL)
        });
        let symbols: Option<Vec<char>> = symbols.collect();
        let symbols = symbols.ok_or("expression too large: too many distinct characters")?;
        Ok(Self { starts, symbols })
    }

    /// Replaces each non-ASCII character by its symbol.
    pub(super) fn reduce<'a>(&self, text: &'a str) -> Cow<'a, str> {
        if text.is_ascii() {
            return Cow::Borrowed(text);
        }
        let symbol = |c: char| match self.starts.partition_point(|start| *start <= c.into()) {
            0 => c,
            after => self.symbols[after - 1],
        };
        Cow::Owned(text.chars().map(symbol).collect())
    }

    /// Writes one of the pattern's classes in the syntax of the `regex` crate.
    pub(super) fn write(&self, class: &Class) -> String {
        let ascii = class.ranges().iter().filter(|range| range.0 < FIRST_SYMBOL);
        let ascii = ascii.map(|&(first, last)| (first, last.min(FIRST_SYMBOL - 1)));
        let symbols = intervals(&self.starts, class).flat_map(|covered| &self.symbols[covered]);
        let symbols = symbols.map(|&symbol| (symbol.into(), symbol.into()));
        let reduced = Class::new(ascii.chain(symbols).collect());
        if reduced.ranges().is_empty() {
            return r"[^\x00-\x{10FFFF}]".to_owned();
        }
        let mut text = "[".to_owned();
        for (first, last) in reduced.ranges() {
            let _ = write!(text, r"\x{{{first:X}}}-\x{{{last:X}}}");
        }
        text + "]"
    }
}

/// Returns the indices of the intervals that a class covers.
fn intervals<'a>(starts: &'a [u32], class: &'a Class) -> impl Iterator<Item = Range<usize>> + 'a {
    class.ranges().iter().map(|&(first, last)| {
        starts.partition_point(|start| *start < first)
            ..starts.partition_point(|start| *start <= last)
    })
}
