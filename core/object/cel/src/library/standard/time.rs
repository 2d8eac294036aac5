//! The parts of timestamps and durations.

use super::{Result, or_fail};
use crate::{
    error::Error,
    formats::{Timestamp, offset_seconds},
    library::{Called, Meter, Overloads},
    value::Value,
};
use jiff::civil::DateTime;
use luthier_apimachinery::cron::time_zone;

/// A second in nanoseconds.
pub(super) const SECOND: i64 = 1_000_000_000;
/// The work that is reserved for finding a time zone.
const ZONE_LOOKUP_BYTES: u64 = 1024;
const DATE: &str = ".timestamp -> int; .timestamp, string -> int";
const TIME: &str = ".timestamp -> int; .timestamp, string -> int; .duration -> int";

macro_rules! part {
    ($name:literal, $signatures:expr, $unit:expr, $part:expr) => {
        Overloads {
            name: $name,
            signatures: $signatures,
            call: |a, m| part(a, m, $unit, $part),
        }
    };
}

pub(super) const FUNCTIONS: &[Overloads] = &[
    part!("getFullYear", DATE, None, DateTime::year),
    part!("getMonth", DATE, None, |t| i16::from(t.month()) - 1),
    part!("getDayOfYear", DATE, None, |t| t.day_of_year() - 1),
    part!("getDayOfMonth", DATE, None, |t| i16::from(t.day()) - 1),
    part!("getDate", DATE, None, |t| t.day().into()),
    part!("getDayOfWeek", DATE, None, |t| t
        .weekday()
        .to_sunday_zero_offset()
        .into()),
    part!("getHours", TIME, Some(3600 * SECOND), |t| t.hour().into()),
    part!("getMinutes", TIME, Some(60 * SECOND), |t| t.minute().into()),
    part!("getSeconds", TIME, Some(SECOND), |t| t.second().into()),
    part!(
        "getMilliseconds",
        TIME,
        Some(SECOND / 1000),
        DateTime::millisecond
    ),
];

pub(super) fn after(time: Timestamp, nanos: i128) -> Result<Value<'static>> {
    or_fail(time.plus(nanos), "timestamp overflow").map(Value::Timestamp)
}

/// Returns a part of a timestamp, or a duration in a `unit` of nanoseconds.
fn part<'a>(
    arguments: &[Value<'a>],
    meter: &mut Meter,
    unit: Option<i64>,
    part: fn(DateTime) -> i16,
) -> Called<'a> {
    let time = match arguments {
        [Value::Duration(duration)] => return Ok(unit.map(|unit| Value::Int(duration / unit))),
        [Value::Timestamp(time)] => time.civil(0),
        [Value::Timestamp(time), Value::String(name)] => {
            meter.reserve(ZONE_LOOKUP_BYTES + name.len() as u64)?;
            let unknown = || Error::failed(format!("unknown time zone {}", &**name));
            time.civil(offset(name, *time).ok_or_else(unknown)?)
        }
        _ => return Ok(None),
    };
    Ok(Some(Value::Int(part(time).into())))
}

/// Returns the seconds by which a zone such as `Europe/Paris` or `-08:00` is ahead at a time.
fn offset(zone: &str, time: Timestamp) -> Option<i32> {
    let time = jiff::Timestamp::from_second(time.seconds).unwrap_or(jiff::Timestamp::MAX);
    match zone {
        "" | "UTC" | "Local" => Some(0),
        _ if zone.contains(':') => offset_seconds(zone),
        _ => Some(time_zone(zone).ok()?.to_offset(time).seconds()),
    }
}
