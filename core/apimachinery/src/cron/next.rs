//! The search for the next activation.
//!
//! The search moves an instant forward, the largest unit first, and starts over when a unit wraps.
//! Months and days are stepped on the local calendar, hours and minutes in elapsed time. Results
//! near a change of offset depend on this order, and match those of Kubernetes.

use super::{Calendar, Field};
use jiff::{
    Timestamp, ToSpan,
    civil::{Date, DateTime, Time},
    tz::{Offset, TimeZone},
};

const MAX_YEARS: i16 = 5;

/// The error of a step that leaves the years -9999 to 9999.
type OutOfRange = jiff::Error;

#[derive(Copy, Clone)]
enum Unit {
    Month,
    Day,
    Hour,
    Minute,
    Second,
}

/// An instant and its local time.
#[derive(Copy, Clone)]
struct Cursor<'a> {
    second: i64,
    local: DateTime,
    zone: &'a TimeZone,
}

impl Calendar {
    /// Returns the first activation at or after `second`, a Unix time.
    pub(super) fn first_from(&self, second: i64, zone: &TimeZone) -> Option<Timestamp> {
        // No activation exists beyond the range of `Timestamp`.
        self.search(second, zone).unwrap_or(None)
    }

    fn search(&self, second: i64, zone: &TimeZone) -> Result<Option<Timestamp>, OutOfRange> {
        // A field of commas alone selects nothing; do not walk through five years of minutes.
        if self.minutes.values == 0 || self.hours.values == 0 {
            return Ok(None);
        }
        let mut at = Cursor::new(second, zone)?;
        let last_year = at.local.year() + MAX_YEARS;
        let mut moved = false;
        'search: while at.local.year() <= last_year {
            for unit in [
                Unit::Month,
                Unit::Day,
                Unit::Hour,
                Unit::Minute,
                Unit::Second,
            ] {
                while !self.selects(unit, at.local) {
                    if !moved {
                        (at, moved) = (at.start_of(unit)?, true);
                    }
                    at = at.step(unit)?;
                    if at.wrapped(unit) || at.local.year() > last_year + 1 {
                        continue 'search;
                    }
                }
            }
            return Timestamp::from_second(at.second).map(Some);
        }
        Ok(None)
    }

    fn selects(&self, unit: Unit, local: DateTime) -> bool {
        let has = |field: Field, value: i8| field.values >> value & 1 == 1;
        match unit {
            Unit::Month => has(self.months, local.month()),
            Unit::Day => {
                let day = has(self.days, local.day());
                let weekday = has(self.weekdays, local.weekday().to_sunday_zero_offset());
                if self.days.wildcard || self.weekdays.wildcard {
                    day && weekday
                } else {
                    day || weekday
                }
            }
            Unit::Hour => has(self.hours, local.hour()),
            Unit::Minute => has(self.minutes, local.minute()),
            Unit::Second => local.second() == 0,
        }
    }
}

impl<'a> Cursor<'a> {
    fn new(second: i64, zone: &'a TimeZone) -> Result<Self, OutOfRange> {
        let local = zone.to_datetime(Timestamp::from_second(second)?);
        Ok(Self {
            second,
            local,
            zone,
        })
    }

    fn plus(self, seconds: i64) -> Result<Self, OutOfRange> {
        Self::new(self.second + seconds, self.zone)
    }

    /// Moves to a local time. One that is skipped or repeated resolves as in Go's `time.Date`: the
    /// offset at the same reading in UTC gives an estimate, and the offset at the estimate is used.
    fn with_local(self, date: Date, time: Time) -> Result<Self, OutOfRange> {
        let reading = Offset::UTC.to_timestamp(date.to_datetime(time))?;
        let shifted = |offset_at: Timestamp| {
            reading.as_second() - i64::from(self.zone.to_offset(offset_at).seconds())
        };
        let estimate = Timestamp::from_second(shifted(reading))?;
        Self::new(shifted(estimate), self.zone)
    }

    fn start_of(self, unit: Unit) -> Result<Self, OutOfRange> {
        let date = self.local.date();
        match unit {
            Unit::Month => self.with_local(date.first_of_month(), Time::midnight()),
            Unit::Day => self.with_local(date, Time::midnight()),
            Unit::Hour => self.with_local(date, Time::new(self.local.hour(), 0, 0, 0)?),
            Unit::Minute => self.plus(-self.second.rem_euclid(60)),
            Unit::Second => Ok(self),
        }
    }

    fn step(self, unit: Unit) -> Result<Self, OutOfRange> {
        let (date, time) = (self.local.date(), self.local.time());
        match unit {
            Unit::Month => {
                // A day that the next month lacks overflows into the month after it.
                let later = date.last_of_month().checked_add(date.day().days())?;
                self.with_local(later, time)
            }
            Unit::Day => {
                let later = self.with_local(date.tomorrow()?, time)?;
                // If a change of offset skips midnight, `later` is at 23:00 or 01:00. Round it to
                // the nearest midnight.
                let hour = i64::from(later.local.hour());
                let later = later.plus(3600 * if hour > 12 { 24 - hour } else { -hour })?;
                // The search must also advance in a zone that skips a whole day.
                if later.second > self.second {
                    Ok(later)
                } else {
                    self.plus(24 * 3600)
                }
            }
            Unit::Hour => self.plus(3600),
            Unit::Minute => self.plus(60),
            Unit::Second => self.plus(60 - i64::from(time.second())),
        }
    }

    fn wrapped(self, unit: Unit) -> bool {
        match unit {
            Unit::Month => self.local.month() == 1,
            Unit::Day => self.local.day() == 1,
            Unit::Hour => self.local.hour() == 0,
            Unit::Minute => self.local.minute() == 0,
            Unit::Second => self.local.second() == 0,
        }
    }
}
