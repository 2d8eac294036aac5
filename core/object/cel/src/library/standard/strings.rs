//! Functions of strings, up to version 2 of cel-go's extension. Indexes count characters.

use super::{ITEM_BYTES, Result, format};
use crate::{
    error::Error,
    library::{Meter, Overloads},
    value::{
        self,
        Value::{self, Bool, Int, List, String as Text},
    },
};

const TEST: &str = ".string, string -> bool";
const CHANGE: &str = ".string -> string";
const SEARCH: &str = ".string, string -> int; .string, string, int -> int";

pub(super) const FUNCTIONS: &[Overloads] = &[
    overloads!("contains", TEST, |meter|
        [x @ Text(a), y @ Text(b)] => {
            let cost = x.count(meter)?.div_ceil(10) * y.count(meter)?.div_ceil(10);
            meter.charge(cost).map(|()| Bool(a.contains(&**b)))?
        },
    ),
    overloads!("startsWith", TEST, |meter|
        [Text(a), Text(b)] => Bool(scan(a, 1, meter)?.starts_with(&**b)),
    ),
    overloads!("endsWith", TEST, |meter|
        [Text(a), Text(b)] => Bool(scan(a, 1, meter)?.ends_with(&**b)),
    ),
    overloads!("lowerAscii", CHANGE, |meter|
        [Text(a)] => scan(a, 1, meter)?.to_ascii_lowercase().into(),
    ),
    overloads!("upperAscii", CHANGE, |meter|
        [Text(a)] => scan(a, 1, meter)?.to_ascii_uppercase().into(),
    ),
    overloads!("trim", CHANGE, |meter| [Text(a)] => scan(a, 1, meter)?.trim().to_owned().into(),),
    overloads!("charAt", ".string, int -> string", |meter|
        [Text(a), Int(index)] => {
            meter.reserve(index.unsigned_abs().min(a.len() as u64))?;
            String::from_iter(a[offset(a, *index)?..].chars().next()).into()
        },
    ),
    overloads!("indexOf", SEARCH, |meter|
        [Text(a), Text(b)] => Int(search(a, b, 0, false, meter)?),
        [Text(a), Text(b), Int(from)] => Int(search(a, b, *from, false, meter)?),
    ),
    overloads!("lastIndexOf", SEARCH, |meter|
        [x @ Text(a), Text(b)] => {
            Int(search(a, b, x.size().saturating_sub((!b.is_empty()).into()) as i64, true, meter)?)
        },
        [Text(a), Text(b), Int(from)] => Int(search(a, b, *from, true, meter)?),
    ),
    overloads!("substring", ".string, int -> string; .string, int, int -> string", |meter|
        [Text(_), Int(start), Int(end)] if start > end => {
            let why = format!("invalid substring range. start: {start}, end: {end}");
            return Err(Error::failed(why));
        },
        [Text(a), Int(start)] => scan(a, 1, meter)?[offset(a, *start)?..].to_owned().into(),
        [Text(a), Int(start), Int(end)] => {
            scan(a, 1, meter)?[offset(a, *start)?..offset(a, *end)?].to_owned().into()
        },
    ),
    overloads!("replace", ".string, string, string -> string; \
        .string, string, string, int -> string", |meter|
        [Text(a), Text(old), Text(new)] => replace(a, old, new, -1, meter)?.into(),
        [Text(a), Text(old), Text(new), Int(limit)] => replace(a, old, new, *limit, meter)?.into(),
    ),
    overloads!("split", ".string, string -> list(string); .string, string, int -> list(string)",
        |meter|
        [Text(a), Text(separator)] => split(a, separator, -1, meter)?,
        [Text(a), Text(separator), Int(limit)] => split(a, separator, *limit, meter)?,
    ),
    overloads!("join", ".list(string) -> string; .list(string), string -> string", |meter|
        [List(list)] => join(list, "", meter)?.into(),
        [List(list), Text(separator)] => join(list, separator, meter)?.into(),
    ),
    overloads!("format", ".string, list(dyn) -> string", |meter|
        [Text(a), List(arguments)] => format::format(scan(a, 1, meter)?, arguments, meter)?.into(),
    ),
    overloads!("strings.quote", "string -> string", |meter|
        [Text(a)] => format::quote(scan(a, 1, meter)?).into(),
    ),
];

/// Charges a number of passes over a text, and returns it.
fn scan<'t>(text: &'t str, passes: u64, meter: &mut Meter) -> Result<&'t str> {
    meter
        .traverse(passes * text.chars().count() as u64)
        .map(|()| text)
}

/// Returns the byte offset of a character, or of the end.
fn offset(text: &str, index: i64) -> Result<usize> {
    let mut offsets = text.char_indices().map(|(at, _)| at).chain([text.len()]);
    let found = usize::try_from(index)
        .ok()
        .and_then(|index| offsets.nth(index));
    found.ok_or_else(|| Error::failed(format!("index out of range: {index}")))
}

/// Returns the index of the occurrence that is nearest to `from`, or -1.
fn search(text: &str, part: &str, from: i64, is_backward: bool, meter: &mut Meter) -> Result<i64> {
    meter.charge(text.len() as u64 / 10)?;
    if part.is_empty() {
        return Ok(from);
    }
    let start = offset(text, from.min(text.chars().count() as i64))?;
    let found = if start == text.len() || part.len() > text.len() {
        None
    } else if is_backward {
        text[..text.floor_char_boundary(start + part.len())].rfind(part)
    } else {
        text[start..].find(part).map(|at| start + at)
    };
    Ok(found.map_or(-1, |at| text[..at].chars().count() as i64))
}

fn replace(text: &str, old: &str, new: &str, limit: i64, meter: &mut Meter) -> Result<String> {
    let count = scan(text, 2, meter)?
        .matches(old)
        .take(limit.try_into().unwrap_or(usize::MAX))
        .count();
    meter.reserve((count * new.len() + old.len()) as u64)?;
    Ok(text.replacen(old, new, count))
}

fn split(text: &str, separator: &str, limit: i64, meter: &mut Meter) -> Result<Value<'static>> {
    scan(text, 2, meter)?;
    meter.reserve(separator.len() as u64)?;
    // Rust splits at both ends by the empty string; Go only between characters.
    let ends = usize::from(separator.is_empty());
    let limit = usize::try_from(limit).map_or(usize::MAX, |limit| limit + ends.min(limit));
    let parts = text
        .splitn(limit, separator)
        .filter(|part| ends == 0 || !part.is_empty());
    let parts = parts.map(|part| meter.reserve(ITEM_BYTES).map(|()| part.to_owned().into()));
    parts.collect::<Result<_>>().map(Value::list)
}

fn join(list: &value::List<'_>, separator: &str, meter: &mut Meter) -> Result<String> {
    let mut joined = String::new();
    for (i, item) in list.iter().enumerate() {
        let item = item.checked()?;
        let text = item.as_str().ok_or_else(Error::no_such_overload)?;
        meter.reserve((1 + separator.len() + text.len()) as u64)?;
        joined.extend([if i > 0 { separator } else { "" }, text]);
    }
    scan(&joined, 2, meter)?;
    Ok(joined)
}
