//! The parts of timestamps and durations.

use super::{Result, or_fail};
use crate::{
    error::Error,
    library::{Called, Meter, Overloads},
    value::Value,
};
use jiff::{
    Timestamp,
    civil::DateTime,
    tz::{Offset, TimeZone},
};

/// A second in nanoseconds.
pub(super) const SECOND: i64 = 1_000_000_000;
/// The start of the year 1, in Unix time.
const MIN_SECONDS: i128 = -62_135_596_800;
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

/// Returns the timestamp at a Unix time in nanoseconds.
pub(super) fn at(nanoseconds: i128) -> Result<Value<'static>> {
    let is_valid =
        (MIN_SECONDS * i128::from(SECOND)..=Timestamp::MAX.as_nanosecond()).contains(&nanoseconds);
    let time = is_valid
        .then(|| Timestamp::from_nanosecond(nanoseconds).ok())
        .flatten();
    or_fail(time, "timestamp overflow").map(Value::Timestamp)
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
        [Value::Timestamp(time)] => Offset::UTC.to_datetime(*time),
        [Value::Timestamp(time), Value::String(name)] => {
            meter.reserve(ZONE_LOOKUP_BYTES + name.len() as u64)?;
            let unknown = || Error::failed(format!("unknown time zone {}", &**name));
            zone(name).ok_or_else(unknown)?.to_datetime(*time)
        }
        _ => return Ok(None),
    };
    Ok(Some(Value::Int(part(time).into())))
}

/// Returns the zone of an IANA name, or of an offset such as `-08:00`.
fn zone(name: &str) -> Option<TimeZone> {
    let Some((hours, minutes)) = name.split_once(':') else {
        return match name {
            "" | "UTC" | "Local" => Some(TimeZone::UTC),
            _ => TimeZone::get(name).ok(),
        };
    };
    let [hours, minutes] = [hours, minutes].map(|part| part.parse::<i16>().ok().map(i32::from));
    let minutes = hours? * 60
        + if name.starts_with('-') {
            -minutes?
        } else {
            minutes?
        };
    Offset::from_seconds(minutes * 60).ok().map(TimeZone::fixed)
}
