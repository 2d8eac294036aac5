//! Instants in the years 1 to 9999. `jiff::Timestamp` ends a day earlier, and keeps no offset.

use jiff::{SignedDuration, civil::DateTime};
use std::{fmt, ops::RangeInclusive};

const SECOND_NANOS: i128 = 1_000_000_000;
const EPOCH: DateTime = DateTime::constant(1970, 1, 1, 0, 0, 0, 0);
const RANGE_SECONDS: RangeInclusive<i128> = -62_135_596_800..=253_402_300_799;

/// An instant, with the offset from UTC in which it was written. The default is the Unix epoch.
#[derive(Clone, Copy, Debug, Default)]
pub struct Timestamp {
    pub(crate) seconds: i64,
    subsecond_nanos: i32,
    offset_seconds: i32,
}

impl Timestamp {
    /// Reads a text that has the shape of RFC 3339, with or without its offset.
    pub(super) fn read(text: &str) -> Option<Self> {
        let (civil, rest) = text.split_at_checked("2006-01-02T15:04:05".len())?;
        let (fraction, zone) = rest.split_at(rest.find(['Z', '+', '-']).unwrap_or(rest.len()));
        let offset_seconds = if zone.len() > 1 {
            offset_seconds(zone)?
        } else {
            0
        };
        let local = civil.parse::<DateTime>().ok()?.duration_since(EPOCH);
        Some(Self {
            seconds: local.as_secs() - i64::from(offset_seconds),
            subsecond_nanos: format!("{:0<9.9}", fraction.get(1..).unwrap_or(""))
                .parse()
                .ok()?,
            offset_seconds,
        })
    }

    /// Returns the nanoseconds since 1970.
    pub(crate) fn nanos(self) -> i128 {
        i128::from(self.seconds) * SECOND_NANOS + i128::from(self.subsecond_nanos)
    }

    /// Returns a later or earlier instant, if that is in range.
    pub(crate) fn plus(self, nanos: i128) -> Option<Self> {
        let nanos = self.nanos() + nanos;
        let seconds = nanos.div_euclid(SECOND_NANOS);
        RANGE_SECONDS.contains(&seconds).then_some(Self {
            seconds: seconds as i64,
            subsecond_nanos: nanos.rem_euclid(SECOND_NANOS) as i32,
            ..self
        })
    }

    pub(crate) fn civil(self, offset_seconds: i32) -> DateTime {
        EPOCH.saturating_add(SignedDuration::new(
            self.seconds + i64::from(offset_seconds),
            self.subsecond_nanos,
        ))
    }
}

/// Parses an offset such as `-08:00`.
pub(crate) fn offset_seconds(text: &str) -> Option<i32> {
    let (hours, minutes) = text.split_once(':')?;
    let [hours, minutes] = [hours, minutes].map(|part| part.parse::<i16>().ok().map(i32::from));
    Some(hours? * 3600 + minutes? * if text.starts_with('-') { -60 } else { 60 })
}

impl fmt::Display for Timestamp {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let sign = if self.offset_seconds < 0 { '-' } else { '+' };
        write!(f, "{}", self.civil(self.offset_seconds))?;
        match self.offset_seconds.abs() / 60 {
            0 => f.write_str("Z"),
            minutes => write!(f, "{sign}{:02}:{:02}", minutes / 60, minutes % 60),
        }
    }
}
