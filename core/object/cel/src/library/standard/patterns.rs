//! The functions that take a regular expression.

use super::{ITEM_BYTES, Result};
use crate::{
    error::Error,
    library::{Meter, Overloads},
    pattern::{Pattern, Patterns},
    value::Value::{self, Bool, Int, String as Text},
};
use std::{
    collections::BTreeMap,
    sync::{Arc, Mutex, PoisonError},
};

/// The size of the compiled patterns that are kept. Beyond it, all are dropped.
const MAX_CACHED_INSTRUCTIONS: u64 = 200_000;
/// The work that is reserved for each instruction of a pattern that must be compiled.
const COMPILE_BYTES: u64 = 512;
/// The pairs of an instruction and a character that count as one byte of work. The cost follows the
/// length of the source, which is short for `a{1000}`.
const PAIRS_PER_BYTE: u64 = 4;

pub(super) const FUNCTIONS: &[Overloads] = &[
    overloads!("matches", "string, string -> bool; .string, string -> bool", |meter|
        [Text(text), Text(source)] => {
            Bool(prepare(text, source, meter)?.is_match(text).map_err(Error::failed)?)
        },
    ),
    overloads!("find", ".string, string -> string", |meter|
        [Text(text), Text(source)] => find(text, source, 1, meter)?.pop().unwrap_or("".into()),
    ),
    overloads!("findAll", ".string, string -> list(string); .string, string, int -> list(string)",
        |meter|
        [Text(text), Text(source)] => Value::list(find(text, source, -1, meter)?),
        [Text(text), Text(source), Int(limit)] => Value::list(find(text, source, *limit, meter)?),
    ),
];

/// Returns the first `limit` matches, or all if it is negative.
fn find(text: &str, source: &str, limit: i64, meter: &mut Meter) -> Result<Vec<Value<'static>>> {
    let pattern = prepare(text, source, meter)?;
    // Each search may read to the end of the text.
    let match_bytes = ITEM_BYTES + text.len() as u64 / 16;
    let limit = u64::try_from(limit)
        .unwrap_or(u64::MAX)
        .min(meter.work / match_bytes + 1);
    let found = pattern.find_all(text, limit as usize);
    let found = found.map_err(|why| Error::failed(format!("Illegal regex: {why}")))?;
    meter.reserve(found.len() as u64 * match_bytes)?;
    Ok(found.into_iter().map(Value::from).collect())
}

/// Charges a search in `text`, and returns the pattern.
fn prepare(text: &str, source: &str, meter: &mut Meter) -> Result<Arc<Pattern>> {
    let [length, size] = [text, source].map(|text| text.chars().count() as u64);
    meter.charge((1 + length).div_ceil(10) * size.div_ceil(4))?;
    let pattern = compile(source, meter)?;
    meter.reserve(length * pattern.instructions().max(1) / PAIRS_PER_BYTE)?;
    Ok(pattern)
}

fn compile(source: &str, meter: &mut Meter) -> Result<Arc<Pattern>> {
    /// The patterns by their source, and their total size.
    static CACHE: Mutex<(BTreeMap<String, Arc<Pattern>>, u64)> = Mutex::new((BTreeMap::new(), 0));
    let cache = || CACHE.lock().unwrap_or_else(PoisonError::into_inner);
    if let Some(known) = cache().0.get(source) {
        return Ok(known.clone());
    }
    let mut patterns = Patterns::default();
    let pattern = patterns.get(source);
    let instructions = patterns.size() + source.len() as u64;
    meter.reserve(instructions * COMPILE_BYTES)?;
    let (all, total) = &mut *cache();
    *total += instructions;
    if *total > MAX_CACHED_INSTRUCTIONS {
        (*all, *total) = (BTreeMap::new(), instructions);
    }
    all.insert(source.to_owned(), pattern.clone());
    Ok(pattern)
}
