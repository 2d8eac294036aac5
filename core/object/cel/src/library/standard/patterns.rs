//! The functions that take a regular expression.
//!
//! A literal pattern of up to 10,000 instructions stays compiled with its expression. Any other is
//! compiled once in each evaluation.
//!
//! Source: `k8s.io/apiserver/pkg/cel/library/regex.go`.

use super::{ITEM_BYTES, Result};
use crate::{
    error::Error,
    library::{Meter, Overloads},
    pattern::{Pattern, Patterns},
    value::{
        Opaque,
        Value::{self, Bool, Int, String as Text},
    },
};
use std::{any::Any, sync::Arc};

/// The largest pattern that a program keeps. A larger one is compiled in each evaluation.
const MAX_KEPT_INSTRUCTIONS: u64 = 10_000;
/// The work that is reserved for each instruction of a pattern that must be compiled.
const COMPILE_BYTES: u64 = 512;
/// The pairs of an instruction and a character that count as one byte of work. The cost follows the
/// length of the source, which is short for `a{1000}`.
const PAIRS_PER_BYTE: u64 = 4;

pub(super) const FUNCTIONS: &[Overloads] = &[
    overloads!("matches", "string, string -> bool; .string, string -> bool", |meter|
        [Text(text), source] if is_pattern(source) => {
            Bool(prepare(text, source, meter)?.is_match(text).map_err(Error::failed)?)
        },
    ),
    overloads!("find", ".string, string -> string", |meter|
        [Text(text), source] if is_pattern(source) => {
            find(text, source, 1, meter)?.pop().unwrap_or("".into())
        },
    ),
    overloads!("findAll", ".string, string -> list(string); .string, string, int -> list(string)",
        |meter|
        [Text(text), source] if is_pattern(source) => Value::list(find(text, source, -1, meter)?),
        [Text(text), source, Int(limit)] if is_pattern(source) => {
            Value::list(find(text, source, *limit, meter)?)
        },
    ),
];

/// A pattern that a program holds in place of its string literal.
#[derive(Debug)]
struct Constant(Arc<Pattern>);

impl Opaque for Constant {
    fn type_name(&self) -> &'static str {
        "string"
    }

    fn equals(&self, other: &dyn Any) -> bool {
        other
            .downcast_ref::<Self>()
            .is_some_and(|other| other.0.source() == self.0.source())
    }
}

/// Returns the argument that replaces a literal pattern, so that it is compiled only once.
pub(crate) fn constant_pattern(source: &Value<'_>, meter: &mut Meter) -> Option<Value<'static>> {
    let pattern = compile(source.as_str()?, meter).ok()?;
    (pattern.instructions() <= MAX_KEPT_INSTRUCTIONS).then(|| Value::opaque(Constant(pattern)))
}

fn is_pattern(value: &Value<'_>) -> bool {
    value.as_str().is_some() || value.downcast::<Constant>().is_some()
}

/// Returns the first `limit` matches, or all if it is negative.
fn find(
    text: &str,
    source: &Value<'_>,
    limit: i64,
    meter: &mut Meter,
) -> Result<Vec<Value<'static>>> {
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
fn prepare(text: &str, source: &Value<'_>, meter: &mut Meter) -> Result<Arc<Pattern>> {
    let constant = source.downcast::<Constant>().map(|constant| &constant.0);
    let source = constant.map_or(source.as_str().unwrap_or_default(), |own| own.source());
    let [length, size] = [text, source].map(|text| text.chars().count() as u64);
    meter.charge((1 + length).div_ceil(10) * size.div_ceil(4))?;
    let pattern = constant
        .cloned()
        .map_or_else(|| compile(source, meter), Ok)?;
    meter.reserve(length * pattern.instructions().max(1) / PAIRS_PER_BYTE)?;
    Ok(pattern)
}

fn compile(source: &str, meter: &mut Meter) -> Result<Arc<Pattern>> {
    if let Some(known) = meter.patterns.get(source) {
        return Ok(known.clone());
    }
    meter.reserve(source.len() as u64 * COMPILE_BYTES)?;
    let mut patterns = Patterns::abandoned_above(meter.work / COMPILE_BYTES);
    let pattern = patterns.get(source);
    meter.reserve(patterns.size() * COMPILE_BYTES)?;
    meter.patterns.insert(source.to_owned(), pattern.clone());
    Ok(pattern)
}
