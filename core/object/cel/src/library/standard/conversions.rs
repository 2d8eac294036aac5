//! The conversions between the standard types.

use super::{
    Result,
    operators::{signed, unsigned},
    or_fail, time,
};
use crate::{
    error::Error,
    formats,
    library::{Meter, Overloads},
    value::{
        self,
        Value::{self, Bool, Bytes, Double, Duration, Int, String as Text, Timestamp, Type, Uint},
    },
};

pub(super) const FUNCTIONS: &[Overloads] = &[
    overloads!("dyn", "A -> dyn", |_| [a] => a.clone(),),
    overloads!("type", "A -> type", |_| [a] => Type(value::Text::Borrowed(a.type_name())),),
    overloads!("bool", "{bool|string} T -> bool", |meter|
        [Bool(a)] => Bool(*a),
        [Text(a)] => Bool(parse(a, "bool", meter, |text| match text {
            "1" | "t" | "T" | "true" | "True" | "TRUE" => Some(true),
            "0" | "f" | "F" | "false" | "False" | "FALSE" => Some(false),
            _ => None,
        })?),
    ),
    overloads!("int", "{int|uint|double|string|timestamp|duration} T -> int", |meter|
        [Int(a) | Duration(a)] => Int(*a),
        [Uint(a)] => Int(signed((*a).try_into().ok())?),
        [Double(a)] => Int(signed((a.abs() < i64::MAX as f64).then_some(*a as i64))?),
        [Text(a)] => Int(parse(a, "int", meter, |text| text.parse().ok())?),
        [Timestamp(a)] => Int(a.seconds),
    ),
    overloads!("uint", "{int|uint|double|string} T -> uint", |meter|
        [Uint(a)] => Uint(*a),
        [Int(a)] => Uint(unsigned((*a).try_into().ok())?),
        [Double(a)] => Uint(unsigned((0.0..u64::MAX as f64).contains(a).then_some(*a as u64))?),
        [Text(a)] => Uint(parse(a, "uint", meter, |text| {
            text.parse().ok().filter(|_| !text.starts_with('+'))
        })?),
    ),
    overloads!("double", "{int|uint|double|string} T -> double", |meter|
        [Double(a)] => Double(*a),
        [Int(a)] => Double(*a as f64),
        [Uint(a)] => Double(*a as f64),
        [Text(a)] => Double(parse(a, "double", meter, |text| {
            text.parse().ok().filter(|x: &f64| x.is_finite() || !text.contains(char::is_numeric))
        })?),
    ),
    overloads!("bytes", "{bytes|string} T -> bytes", |meter|
        [a @ Bytes(_)] => a.clone(),
        [a @ Text(text)] => meter.traverse(a.size()).map(|()| Bytes(text.as_bytes().into()))?,
    ),
    overloads!("string", "{string|bool|int|uint|double|bytes|timestamp|duration} T -> string",
        |meter|
        [a @ Text(_)] => a.clone(),
        [a @ (Bool(_) | Int(_) | Uint(_) | Double(_) | Bytes(_) | Timestamp(_) | Duration(_))] => {
            meter.traverse(a.size())?;
            string(a)?.unwrap_or_default().into()
        },
    ),
    overloads!("duration", "{duration|string} T -> duration", |meter|
        [Duration(a)] => Duration(*a),
        [Text(a)] => {
            Duration(parse(a, "google.protobuf.Duration", meter, parse_duration)?)
        },
    ),
    overloads!("timestamp", "{timestamp|int|string} T -> timestamp", |meter|
        [Timestamp(a)] => Timestamp(*a),
        [Int(a)] => time::after(Default::default(), i128::from(*a) * i128::from(time::SECOND))?,
        [Text(a)] => {
            let parsed = parse(a, "google.protobuf.Timestamp", meter, parse_timestamp)?;
            time::after(parsed, 0)?
        },
    ),
];

/// Parses a Go duration. The format `duration` of schemas also has days and weeks.
pub(crate) fn parse_duration(text: &str) -> Option<i64> {
    let duration = luthier_apimachinery::duration::parse(text).ok()?;
    duration.as_nanos().try_into().ok()
}

/// Parses RFC 3339. Unlike in the format `date-time` of schemas, the offset is required.
pub(crate) fn parse_timestamp(text: &str) -> Option<formats::Timestamp> {
    let (_, time) = text.split_once('T')?;
    formats::parse_date_time(text).filter(|_| time.contains(['Z', '+', '-']))
}

fn parse<T>(text: &str, to: &str, meter: &mut Meter, read: fn(&str) -> Option<T>) -> Result<T> {
    meter.reserve(text.len() as u64)?;
    read(text)
        .ok_or_else(|| Error::failed(format!("type conversion error from 'string' to '{to}'")))
}

/// Converts a scalar to a string; `None` for other values.
pub(super) fn string(value: &Value<'_>) -> Result<Option<String>> {
    Ok(Some(match value {
        Text(text) | Type(text) => text.to_string(),
        Bool(a) => a.to_string(),
        Int(a) => a.to_string(),
        Uint(a) => a.to_string(),
        Double(a) => double(*a),
        Bytes(a) => or_fail(
            str::from_utf8(a).ok(),
            "invalid UTF-8 in bytes, cannot convert to string",
        )?
        .into(),
        Duration(a) => format!("{}s", *a as f64 / 1e9),
        Timestamp(a) => a.to_string(),
        _ => return Ok(None),
    }))
}

/// Formats a number like Go's `%g`.
fn double(number: f64) -> String {
    let scientific = format!("{number:e}");
    match scientific
        .split_once('e')
        .map(|(digits, exponent)| (digits, exponent.parse::<i32>()))
    {
        Some((digits, Ok(exponent @ (..-4 | 6..)))) => format!("{digits}e{exponent:+03}"),
        _ if number.is_infinite() => format!("{number:+}").replace('i', "I"),
        _ => number.to_string(),
    }
}
