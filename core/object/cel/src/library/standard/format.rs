//! `string.format`, in the locale `en-US`, and `strings.quote`.

use super::{Result, conversions::string, or_fail};
use crate::{
    error::Error,
    library::Meter,
    value::{List, Value},
};

const DEFAULT_PRECISION: usize = 6;
const MAX_PRECISION: usize = 1000;
const SUPERSCRIPTS: [char; 10] = ['⁰', '¹', '²', '³', '⁴', '⁵', '⁶', '⁷', '⁸', '⁹'];

pub(super) fn format(template: &str, arguments: &List<'_>, meter: &mut Meter) -> Result<String> {
    let mut out = String::new();
    let mut chars = template.chars().peekable();
    let mut index = 0;
    while let Some(c) = chars.next() {
        if c != '%' || chars.next_if_eq(&'%').is_some() {
            out.push(c);
            continue;
        }
        let argument = arguments
            .get(index, meter)?
            .ok_or_else(|| Error::failed(format!("index {index} out of range")))?;
        index += 1;
        let mut precision = DEFAULT_PRECISION;
        if chars.next_if_eq(&'.').is_some() {
            let digits =
                String::from_iter(std::iter::from_fn(|| chars.next_if(char::is_ascii_digit)));
            let number = digits
                .parse()
                .ok()
                .filter(|number| *number <= MAX_PRECISION);
            precision = number.ok_or_else(|| {
                Error::failed(format!("a precision must be from 0 to {MAX_PRECISION}"))
            })?;
        }
        let verb = or_fail(chars.next(), "unexpected end of string")?;
        let text = clause(verb, precision, &argument.checked()?, meter)?;
        meter.reserve(text.len() as u64)?;
        out += &text;
    }
    Ok(out)
}

fn clause(verb: char, precision: usize, value: &Value<'_>, meter: &mut Meter) -> Result<String> {
    let hex = |bytes: &[u8]| String::from_iter(bytes.iter().map(|byte| format!("{byte:02x}")));
    Ok(match (verb, value) {
        ('s', _) => match string(value)? {
            Some(text) => text,
            None => literal(value, meter)?,
        },
        ('X', _) => clause('x', precision, value, meter)?.to_ascii_uppercase(),
        ('d' | 'b' | 'o' | 'x', Value::Int(number)) => {
            let digits = clause(verb, precision, &Value::Uint(number.unsigned_abs()), meter)?;
            if *number < 0 {
                format!("-{digits}")
            } else {
                digits
            }
        }
        ('d', Value::Uint(number)) => number.to_string(),
        ('b', Value::Uint(number)) => format!("{number:b}"),
        ('o', Value::Uint(number)) => format!("{number:o}"),
        ('x', Value::Uint(number)) => format!("{number:x}"),
        ('b', Value::Bool(flag)) => u8::from(*flag).to_string(),
        ('x', Value::String(text)) => hex(text.as_bytes()),
        ('x', Value::Bytes(bytes)) => hex(bytes),
        ('f' | 'e', Value::String(text)) if matches!(&**text, "NaN" | "Infinity" | "-Infinity") => {
            text.replace("Infinity", "∞")
        }
        ('f' | 'e', Value::Double(number)) if !number.is_finite() => {
            number.to_string().replace("inf", "∞")
        }
        ('f', Value::Double(number)) => fixed(*number, precision),
        // cel-go passes the precision on as the width.
        ('e', Value::Double(number)) => format!("{:>precision$}", scientific(*number)),
        _ => return Err(unsupported(verb, value)),
    })
}

fn unsupported(verb: char, value: &Value<'_>) -> Error {
    Error::failed(format!(
        "error during formatting: %{verb} cannot format a value of type {}",
        value.type_name()
    ))
}

fn fixed(number: f64, precision: usize) -> String {
    let mut text = format!("{number:.precision$}");
    let first = usize::from(text.starts_with('-'));
    let mut end = text.find('.').unwrap_or(text.len());
    while end > first + 3 {
        end -= 3;
        text.insert(end, ',');
    }
    text
}

fn scientific(number: f64) -> String {
    let text = format!("{number:.6e}");
    let (digits, exponent) = text.split_once('e').unwrap_or_default();
    let (sign, exponent) = exponent
        .strip_prefix('-')
        .map_or(("", exponent), |rest| ("⁻", rest));
    let exponent = String::from_iter(
        format!("{exponent:0>2}")
            .bytes()
            .map(|digit| SUPERSCRIPTS[usize::from(digit - b'0')]),
    );
    format!("{digits}×10{sign}{exponent}")
}

/// Formats a value as it is written inside a list or map.
fn literal(value: &Value<'_>, meter: &mut Meter) -> Result<String> {
    let text = match (value, string(value)?) {
        (Value::Null, _) => "null".into(),
        (Value::List(list), _) => {
            let items = list.iter().map(|item| literal(&item.checked()?, meter));
            format!("[{}]", items.collect::<Result<Vec<_>>>()?.join(", "))
        }
        (Value::Map(map), _) => {
            let entries = map.iter().map(|(key, value)| {
                Ok([literal(&key, meter)?, literal(&value.checked()?, meter)?])
            });
            let mut entries = entries.collect::<Result<Vec<_>>>()?;
            entries.sort();
            format!(
                "{{{}}}",
                Vec::from_iter(entries.iter().map(|entry| entry.join(":"))).join(", ")
            )
        }
        (Value::Double(number), _) if number.is_finite() => format!("{number:.6}"),
        (Value::String(_) | Value::Double(_), Some(text)) => quote(&text),
        (Value::Bytes(_), Some(text)) => format!("b{}", quote(&text)),
        (Value::Timestamp(_), Some(text)) => format!("timestamp(\"{text}\")"),
        (Value::Duration(_), Some(text)) => format!("duration(\"{text}\")"),
        (_, text) => text.ok_or_else(|| unsupported('s', value))?,
    };
    meter
        .reserve(super::ITEM_BYTES + text.len() as u64)
        .map(|()| text)
}

pub(super) fn quote(text: &str) -> String {
    let mut out = String::from('"');
    for c in text.chars() {
        match c {
            '\x07'..='\r' => out.extend(['\\', b"abtnvfr"[c as usize - 7].into()]),
            '\\' | '"' => out.extend(['\\', c]),
            _ => out.push(c),
        }
    }
    out + "\""
}
