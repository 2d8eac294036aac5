//! The timestamps of container logs.

/// Formats Unix nanoseconds as RFC 3339 in UTC, with nine fractional digits.
pub(crate) fn format_timestamp(wall: u64) -> String {
    let (secs, nanos) = (wall / 1_000_000_000, wall % 1_000_000_000);
    let (days, secs) = ((secs / 86_400) as i64, secs % 86_400);
    // Days to a date: howardhinnant.github.io/date_algorithms.html#civil_from_days
    let z = days + 719_468;
    let era = z.div_euclid(146_097);
    let doe = z.rem_euclid(146_097);
    let yoe = (doe - doe / 1460 + doe / 36_524 - doe / 146_096) / 365;
    let doy = doe - (365 * yoe + yoe / 4 - yoe / 100);
    let mp = (5 * doy + 2) / 153;
    let day = doy - (153 * mp + 2) / 5 + 1;
    let month = if mp < 10 { mp + 3 } else { mp - 9 };
    let year = yoe + era * 400 + i64::from(month <= 2);
    let (hour, min, sec) = (secs / 3600, secs / 60 % 60, secs % 60);
    format!("{year:04}-{month:02}-{day:02}T{hour:02}:{min:02}:{sec:02}.{nanos:09}Z")
}
