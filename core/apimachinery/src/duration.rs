//! Durations in Go's syntax: an optional sign, then one or more decimal numbers, each with a unit.

use crate::{Error, ErrorKind};
use jiff::SignedDuration;

/// The magnitude of the most negative duration, about 292 years.
const MAX_NANOS: u64 = 1 << 63;

/// Parses a duration such as `300ms`, `-1.5h` or `2h45m`.
///
/// The units are `ns`, `us` (or `µs`), `ms`, `s`, `m` and `h`. Only `0` needs no unit.
///
/// ```
/// use luthier_apimachinery::duration::parse;
///
/// assert_eq!(parse("1.5s").unwrap().as_millis(), 1500);
/// assert_eq!(
///     parse("1d").unwrap_err().to_string(),
///     r#"time: unknown unit "d" in duration "1d""#
/// );
/// ```
///
/// # Errors
/// If the syntax is wrong, or the nanoseconds do not fit an `i64`.
pub fn parse(text: &str) -> Result<SignedDuration, Error> {
    let error = |fault: &str| {
        let message = format!("time: {fault} {}", quote(text));
        Error::new(ErrorKind::Duration, text, message)
    };
    let invalid = || error("invalid duration");
    let mut rest = text.strip_prefix(['-', '+']).unwrap_or(text);
    match rest {
        "0" => return Ok(SignedDuration::ZERO),
        "" => return Err(invalid()),
        _ => {}
    }
    let mut total = 0u64;
    while !rest.is_empty() {
        let whole = take_while(&mut rest, |c| c.is_ascii_digit());
        let mut fraction = "";
        if let Some(after_point) = rest.strip_prefix('.') {
            rest = after_point;
            fraction = take_while(&mut rest, |c| c.is_ascii_digit());
        }
        if whole.is_empty() && fraction.is_empty() {
            return Err(invalid());
        }
        let whole = whole.bytes().try_fold(0, append_digit);
        let whole = whole.ok_or_else(invalid)?;
        let unit: u64 = match take_while(&mut rest, |c| c != '.' && !c.is_ascii_digit()) {
            "ns" => 1,
            "us" | "\u{b5}s" | "\u{3bc}s" => 1_000,
            "ms" => 1_000_000,
            "s" => 1_000_000_000,
            "m" => 60_000_000_000,
            "h" => 3_600_000_000_000,
            "" => return Err(error("missing unit in duration")),
            other => return Err(error(&format!("unknown unit {} in duration", quote(other)))),
        };
        total = whole
            .checked_mul(unit)
            .and_then(|n| n.checked_add(fraction_nanos(fraction, unit)))
            .and_then(|n| n.checked_add(total))
            .filter(|n| *n <= MAX_NANOS)
            .ok_or_else(invalid)?;
    }
    let sign = if text.starts_with('-') { -1 } else { 1 };
    let nanos = i64::try_from(sign * i128::from(total)).map_err(|_| invalid())?;
    Ok(SignedDuration::from_nanos(nanos))
}

fn take_while<'a>(rest: &mut &'a str, accept: impl Fn(char) -> bool) -> &'a str {
    let (taken, left) = rest.split_at(rest.find(|c| !accept(c)).unwrap_or(rest.len()));
    *rest = left;
    taken
}

fn append_digit(number: u64, digit: u8) -> Option<u64> {
    let number = number.checked_mul(10)?;
    let number = number.checked_add(u64::from(digit - b'0'))?;
    (number <= MAX_NANOS).then_some(number)
}

/// Converts the digits after the point. Floating point is used because Go's rounding follows it.
fn fraction_nanos(digits: &str, unit: u64) -> u64 {
    let (mut numerator, mut denominator) = (0, 1f64);
    for digit in digits.bytes() {
        let Some(longer) = append_digit(numerator, digit) else {
            break;
        };
        (numerator, denominator) = (longer, denominator * 10.0);
    }
    (numerator as f64 * (unit as f64 / denominator)) as u64
}

/// Quotes as Go's `time` package does: control bytes and those outside ASCII become `\xNN`.
fn quote(text: &str) -> String {
    let mut quoted = String::from('"');
    for byte in text.bytes() {
        match byte {
            b'"' | b'\\' => quoted.extend(['\\', char::from(byte)]),
            b' '..=0x7f => quoted.push(char::from(byte)),
            _ => quoted.push_str(&format!("\\x{byte:02x}")),
        }
    }
    quoted + "\""
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn valid_durations_parse_to_the_nanosecond() {
        for (text, nanos) in [
            ("0", 0),
            ("-0", 0),
            ("+5s", 5_000_000_000),
            ("-1.5h", -5_400_000_000_000),
            (".5m", 30_000_000_000),
            ("1.s", 1_000_000_000),
            ("1h2m3s4ms5us6ns", 3_723_004_005_006),
            ("1\u{b5}s1\u{3bc}s", 2_000),
            ("0.3333333333333333333333h", 1_200_000_000_000),
            ("9007199254740993ns", (1 << 53) + 1),
            ("2562047h47m16.854775807s", i64::MAX),
            ("-9223372036854775808ns", i64::MIN),
        ] {
            assert_eq!(parse(text), Ok(SignedDuration::from_nanos(nanos)), "{text}");
        }
    }

    #[test]
    fn invalid_durations_are_rejected_with_gos_message() {
        for text in [
            "",
            "-",
            "s",
            ".s",
            " 1s",
            "9223372036854775808ns",
            "3000000h",
        ] {
            let expected = format!("time: invalid duration \"{text}\"");
            assert_eq!(
                parse(text),
                Err(Error::new(ErrorKind::Duration, text, expected))
            );
        }
        for (text, expected) in [
            ("3", r#"missing unit in duration "3""#),
            ("1.2.3s", r#"missing unit in duration "1.2.3s""#),
            ("1h-2m", r#"unknown unit "h-" in duration "1h-2m""#),
            ("1é", r#"unknown unit "\xc3\xa9" in duration "1\xc3\xa9""#),
        ] {
            assert_eq!(
                parse(text).unwrap_err().to_string(),
                format!("time: {expected}")
            );
        }
    }
}
