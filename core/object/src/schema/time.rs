//! Canonicalizes timestamps and durations as Kubernetes does.
//!
//! Sources: `k8s.io/apimachinery/pkg/apis/meta/v1/time.go`,
//! `k8s.io/apimachinery/pkg/apis/meta/v1/micro_time.go` and
//! `k8s.io/apimachinery/pkg/apis/meta/v1/duration.go`.

use super::DecodeError;
use jiff::{SignedDuration, Timestamp, civil::Date};

/// The elements of an RFC 3339 time, as Go names them in errors.
const LAYOUT: [(&str, usize); 11] = [
    ("2006", 4),
    ("-", 1),
    ("01", 2),
    ("-", 1),
    ("02", 2),
    ("T", 1),
    ("15", 2),
    (":", 1),
    ("04", 2),
    (":", 1),
    ("05", 2),
];

/// Returns the time in UTC with whole seconds or six digits; `None` if it is written so already.
#[doc(hidden)]
pub fn normal(text: &str, micro: bool) -> Result<Option<String>, String> {
    decode(text, micro).map_err(|error| error.message)
}

/// Runs [`normal`], and keeps the category of its error.
pub(super) fn decode(text: &str, micro: bool) -> Result<Option<String>, DecodeError> {
    if is_plainly_normal(text.as_bytes(), micro) {
        return Ok(None);
    }
    parse_normal(text, micro)
}

/// Returns true for nearly every normal time, without parsing it.
fn is_plainly_normal(text: &[u8], micro: bool) -> bool {
    let pattern: &[u8] = if micro {
        b"2000-00-00T00:00:00.000000Z"
    } else {
        b"2000-00-00T00:00:00Z"
    };
    let fits =
        |(byte, wanted): (&u8, &u8)| byte == wanted || *wanted == b'0' && byte.is_ascii_digit();
    if text.len() != pattern.len() || !text.iter().zip(pattern).all(fits) {
        return false;
    }

    let pair = |at: usize| ((text[at] - b'0') * 10 + (text[at + 1] - b'0')).cast_signed();
    let year = i16::from(pair(0)) * 100 + i16::from(pair(2));
    Date::new(year, pair(5), pair(8)).is_ok() && pair(11) < 24 && pair(14) < 60 && pair(17) < 60
}

fn parse_normal(text: &str, micro: bool) -> Result<Option<String>, DecodeError> {
    let name = if micro {
        "2006-01-02T15:04:05.000000Z07:00"
    } else {
        "2006-01-02T15:04:05Z07:00"
    };
    let fail = |rest: &str, part: &str| {
        Err(format!("parsing time {text:?} as {name:?}: cannot parse {rest:?} as {part:?}").into())
    };
    let mut rest = text;
    for (part, len) in LAYOUT {
        let fits = match rest.get(..len) {
            Some(found) if len == 1 => found == part,
            Some(found) => found.bytes().all(|b| b.is_ascii_digit()),
            None => false,
        };
        if !fits {
            return fail(rest, part);
        }
        rest = &rest[len..];
    }
    let digits = match rest.strip_prefix('.') {
        Some(fraction) => fraction.bytes().take_while(u8::is_ascii_digit).count(),
        None => 0,
    };
    if micro && digits != 6 {
        // The layout asks for exactly six digits.
        return fail(rest, ".000000");
    }
    let zone = if digits > 0 {
        &rest[digits + 1..]
    } else {
        rest
    };
    // Go cannot read a leap second, which is rewritten as second 59 below.
    let is_normal = zone == "Z" && (digits == if micro { 6 } else { 0 }) && &text[17..19] != "60";
    if is_normal && text.parse::<Timestamp>().is_ok() {
        return Ok(None);
    }
    let offset = zone.len() == 6 && zone.starts_with(['+', '-']) && zone.as_bytes()[3] == b':';
    if zone != "Z" && !offset {
        return fail(zone, "Z07:00");
    }
    let out_of_range = || DecodeError {
        is_limit: true,
        message: format!(
            "parsing time {text:?}: out of range, limits are the year 0 and 9999-12-30T22:00:00Z"
        ),
    };
    let normal = match text.parse::<Timestamp>() {
        Ok(time) if micro => format!("{time:.6}"),
        Ok(time) => write(time),
        Err(_) if text.starts_with("9999-12-3") => return Err(out_of_range()),
        Err(_) => return Err(format!("parsing time {text:?}: day out of range").into()),
    };
    if normal.starts_with('-') {
        Err(out_of_range())
    } else {
        Ok(Some(normal))
    }
}

/// Returns a time as the API writes it: RFC 3339, UTC, whole seconds.
#[doc(hidden)]
pub fn write(time: Timestamp) -> String {
    let seconds =
        Timestamp::from_second(time.as_second() - i64::from(time.subsec_nanosecond() < 0));
    seconds.map(|time| time.to_string()).unwrap_or_default()
}

/// Returns a duration in Go's form: `1h0m0s`, `1.5s`, `10ms`.
pub(crate) fn normal_duration(text: &str) -> Result<String, String> {
    duration(text).map(|length| from_nanos(length.as_nanos() as i64))
}

/// Formats nanoseconds as a Go duration.
#[doc(hidden)]
pub fn from_nanos(nanos: i64) -> String {
    let sign = if nanos < 0 { "-" } else { "" };
    format!(
        "{sign}{}",
        write_duration(SignedDuration::from_nanos(nanos).abs())
    )
}

/// Parses a Go duration.
#[doc(hidden)]
pub fn duration(text: &str) -> Result<SignedDuration, String> {
    luthier_apimachinery::duration::parse(text).map_err(|error| error.to_string())
}

fn write_duration(total: SignedDuration) -> String {
    let (seconds, nanos) = (total.as_secs(), total.subsec_nanos());
    let fraction = |whole: i64, part: i32, digits: usize| {
        let text = format!("{whole}.{part:0digits$}");
        text.trim_end_matches('0').trim_end_matches('.').to_owned()
    };
    if seconds == 0 {
        return match nanos {
            0 => "0s".into(),
            1..1_000 => format!("{nanos}ns"),
            1_000..1_000_000 => fraction(i64::from(nanos / 1_000), nanos % 1_000, 3) + "µs",
            _ => fraction(i64::from(nanos / 1_000_000), nanos % 1_000_000, 6) + "ms",
        };
    }
    let hours = seconds / 3600;
    let minutes = seconds / 60 % 60;
    let mut text = String::new();
    if hours > 0 {
        text += &format!("{hours}h");
    }
    if hours > 0 || minutes > 0 {
        text += &format!("{minutes}m");
    }
    text + &fraction(seconds % 60, nanos, 9) + "s"
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn timestamps_are_canonicalized() {
        assert_eq!(normal("2020-01-01T00:00:00Z", false), Ok(None));
        assert_eq!(
            normal("2020-01-01T01:00:00.5+01:00", false),
            Ok(Some("2020-01-01T00:00:00Z".into()))
        );
        assert_eq!(normal("2020-01-01T00:00:00.000000Z", true), Ok(None));
        assert_eq!(
            normal("yesterday", false).unwrap_err(),
            r#"parsing time "yesterday" as "2006-01-02T15:04:05Z07:00": cannot parse "yesterday" as "2006""#
        );
    }

    #[test]
    fn shortcut_for_normal_times_agrees_with_the_parser() {
        for (time, micro) in [
            ("2024-02-29T23:59:50Z", false),
            ("2999-12-31T20:00:09.000000Z", true),
        ] {
            assert!(is_plainly_normal(time.as_bytes(), micro));
            for at in 0..time.len() {
                for other in "0123456789:-TZ".chars() {
                    let text = format!("{}{other}{}", &time[..at], &time[at + 1..]);
                    if is_plainly_normal(text.as_bytes(), micro) {
                        assert_eq!(parse_normal(&text, micro), Ok(None), "{text}");
                    }
                }
            }
        }
    }

    #[test]
    fn durations_are_written_as_go_does() {
        for (text, normal) in [
            ("90s", "1m30s"),
            ("1h", "1h0m0s"),
            ("1500ms", "1.5s"),
            ("10ms", "10ms"),
            ("0", "0s"),
            ("-1m", "-1m0s"),
        ] {
            assert_eq!(normal_duration(text).as_deref(), Ok(normal));
        }
        assert_eq!(
            normal_duration("5").unwrap_err(),
            "time: missing unit in duration \"5\""
        );
    }
}
