//! The most recent and the next activation of a cron schedule.
//!
//! Source: `mostRecentScheduleTime` in `pkg/controller/cronjob/utils.go`.

use crate::time::add_seconds;
use jiff::{Timestamp, tz::TimeZone};
use luthier_apimachinery::cron::Schedule;

/// The number of missed activations above which a warning is recorded.
pub(super) const MAX_MISSED: i64 = 100;

/// Returns the first activation after `now`. `@every` counts from `last`.
pub(super) fn upcoming(
    schedule: &Schedule,
    zone: &TimeZone,
    last: Timestamp,
    now: Timestamp,
) -> Option<Timestamp> {
    let from = match schedule.interval_seconds() {
        Some(interval) => {
            let elapsed = (now.as_second() - last.as_second()).max(0);
            add_seconds(last, elapsed - elapsed % interval)
        }
        None => now.max(last),
    };
    schedule.next(from, zone)
}

/// Returns the last activation after `oldest` and up to `now`, and how many there were; counting
/// may stop just above [`MAX_MISSED`]. `@every` counts from `last`.
pub(super) fn latest(
    schedule: &Schedule,
    zone: &TimeZone,
    last: Timestamp,
    oldest: Timestamp,
    now: Timestamp,
) -> Option<(Timestamp, i64)> {
    if let Some(interval) = schedule.interval_seconds() {
        let passed = |t: Timestamp| (t.as_second() - last.as_second()) / interval;
        let missed = passed(now) - passed(oldest);
        return (missed > 0).then(|| (add_seconds(last, passed(now) * interval), missed));
    }
    let next = |after| schedule.next(after, zone).filter(|t| *t <= now);
    let mut found = next(oldest)?;
    let mut missed = 1;
    while missed <= MAX_MISSED {
        let Some(later) = next(found) else {
            return Some((found, missed));
        };
        (found, missed) = (later, missed + 1);
    }
    // Bisect: `found` is an activation, and none lies between `bound` and `now`.
    let mut bound = now;
    while found.as_second() < bound.as_second() {
        let middle = add_seconds(found, (bound.as_second() - found.as_second()) / 2);
        match next(middle) {
            Some(later) => found = later,
            None => bound = middle,
        }
    }
    Some((found, missed))
}

#[cfg(test)]
mod tests {
    use super::*;

    fn time(text: &str) -> Timestamp {
        format!("{text}:00Z").parse().unwrap()
    }

    #[test]
    fn only_the_last_missed_activation_is_due() {
        let now = time("2026-03-01T15:20");
        for (schedule, last, due) in [
            ("0 9,10 * * *", "2026-03-01T08:00", "2026-03-01T10:00"),
            ("* 9 * * mon-fri", "1990-01-01T00:00", "2026-02-27T09:59"),
            ("* * * * *", "1990-01-01T00:00", "2026-03-01T15:20"),
            ("@every 1h", "2026-03-01T08:45", "2026-03-01T14:45"),
        ] {
            let (parsed, last) = (schedule.parse().unwrap(), time(last));
            let found = latest(&parsed, &TimeZone::UTC, last, last, now);
            assert_eq!(found.map(|f| f.0), Some(time(due)), "{schedule}");
        }
    }

    #[test]
    fn interval_counts_from_the_last_run_not_from_the_reconcile() {
        let schedule = "@every 1h".parse().unwrap();
        let last = time("2026-03-01T10:00");
        let next = upcoming(&schedule, &TimeZone::UTC, last, time("2026-03-01T10:30"));
        assert_eq!(next, Some(time("2026-03-01T11:00")));
    }
}
