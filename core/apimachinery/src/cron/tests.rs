use super::*;
use proptest::prelude::*;

/// Central Europe, without a time zone database.
const BERLIN: &str = "CET-1CEST,M3.5.0,M10.5.0/3";

fn next(schedule: &str, after: &str, zone: &TimeZone) -> String {
    let schedule: Schedule = schedule.parse().unwrap();
    let next = schedule.next(format!("{after}Z").parse().unwrap(), zone);
    next.map_or("never".into(), |t| t.strftime("%FT%T").to_string())
}

#[test]
fn next_returns_the_first_later_activation() {
    for (schedule, expected) in [
        ("*/15 * * * *", "2026-03-01T10:15:00"),
        ("5/20 * * * *", "2026-03-01T10:05:00"),
        ("*, * * * *", "2026-03-01T10:01:00"),
        ("30 4 1,15 * 5", "2026-03-06T04:30:00"),
        ("0 0 */2 * 1", "2026-03-02T00:00:00"),
        ("0 0 */1 * 3", "2026-03-04T00:00:00"),
        ("0 0 5,* * 3", "2026-03-04T00:00:00"),
        ("0 12 ? jan-feb MON", "2027-01-04T12:00:00"),
        ("0 0 29 2 *", "2028-02-29T00:00:00"),
        ("0 0 31 2 *", "never"),
        (", * * * *", "never"),
        ("* * * , *", "never"),
        ("@weekly", "2026-03-08T00:00:00"),
        ("@every 1h30m", "2026-03-01T11:30:00"),
        ("@every 0.5m", "2026-03-01T10:00:30"),
        ("@every -1h", "2026-03-01T10:00:01"),
    ] {
        let found = next(schedule, "2026-03-01T10:00:00", &TimeZone::UTC);
        assert_eq!(found, expected, "{schedule}");
    }
}

#[test]
fn skipped_local_time_does_not_fire() {
    let zone = TimeZone::posix(BERLIN).unwrap();
    let found = next("30 2 * * *", "2026-03-28T12:00:00", &zone);
    assert_eq!(found, "2026-03-30T00:30:00");
}

#[test]
fn repeated_local_time_fires_twice() {
    let zone = TimeZone::posix(BERLIN).unwrap();
    let first = next("30 2 * * *", "2026-10-24T12:00:00", &zone);
    assert_eq!(first, "2026-10-25T00:30:00");
    assert_eq!(next("30 2 * * *", &first, &zone), "2026-10-25T01:30:00");
    let found = next("* * * * *", "2026-10-25T00:59:00", &zone);
    assert_eq!(found, "2026-10-25T01:00:00");
}

#[test]
fn zone_prefix_overrides_the_callers_zone() {
    let zone = TimeZone::posix(BERLIN).unwrap();
    let found = next("CRON_TZ=UTC 0 12 * * *", "2026-03-01T00:00:00", &zone);
    assert_eq!(found, "2026-03-01T12:00:00");
}

#[test]
fn invalid_schedules_are_rejected_with_upstreams_message() {
    for (text, expected) in [
        ("", "empty spec string"),
        ("* * * *", "expected exactly 5 fields, found 4: [* * * *]"),
        ("61 * * * *", "end of range (61) above maximum (59): 61"),
        ("* * * * 7", "end of range (7) above maximum (6): 7"),
        ("* * 0 * *", "beginning of range (0) below minimum (1): 0"),
        (
            "*/0 * * * *",
            "step of range should be a positive number: */0",
        ),
        (
            "5-1 * * * *",
            "beginning of range (5) beyond end of range (1): 5-1",
        ),
        ("1-2-3 * * * *", "too many hyphens: 1-2-3"),
        ("1/2/3 * * * *", "too many slashes: 1/2/3"),
        ("*/-1 * * * *", "negative number (-1) not allowed: -1"),
        ("@never", "unrecognized descriptor: @never"),
        (
            "@every 1x",
            r#"failed to parse duration @every 1x: time: unknown unit "x" in duration "1x""#,
        ),
        (
            "a * * * *",
            r#"failed to parse int from a: strconv.Atoi: parsing "a": invalid syntax"#,
        ),
        (
            "TZ=Nope * * * * *",
            "provided bad location Nope: unknown time zone Nope",
        ),
    ] {
        assert_eq!(
            text.parse::<Schedule>(),
            Err(Error::new(ErrorKind::Schedule, text, expected))
        );
    }
    assert!("TZ=0".parse::<Schedule>().is_err());
}

proptest! {
    #[test]
    fn next_is_later_for_any_schedule_that_parses(
        text in r"((\*|[1-6]|[1-3]-[4-6])(/[1-9])?,? ){5}",
        second in Timestamp::MIN.as_second()..=Timestamp::MAX.as_second(),
    ) {
        let after = Timestamp::from_second(second).unwrap();
        let schedule: Schedule = text.parse().unwrap();
        let next = schedule.next(after, &TimeZone::posix(BERLIN).unwrap());
        prop_assert!(next.is_none_or(|t| t > after));
    }
}

#[test]
fn bundled_database_has_zones_links_and_daylight_saving_rules() {
    for (name, expected) in [
        ("Etc/UTC", "2026-07-02T09:00:00"),
        ("Europe/Berlin", "2026-07-02T07:00:00"),
        ("US/Pacific", "2026-07-01T16:00:00"),
    ] {
        let zone = bundled_zone(name).unwrap();
        assert_eq!(next("0 9 * * *", "2026-07-01T12:00:00", &zone), expected);
    }
    assert!(bundled_zone("Europe/Atlantis").is_none());
}
