//! Validates the schedule and time zone of a CronJob.

use luthier_apimachinery::cron::{Schedule, time_zone};

/// Checks a cron schedule.
pub(super) fn check(schedule: &str) -> Result<(), String> {
    match schedule.parse::<Schedule>() {
        Ok(_) => Ok(()),
        Err(e) => Err(e.to_string()),
    }
}

/// Rejects a name that is not a time zone. As in Kubernetes, case matters.
pub(super) fn check_zone(name: &str) -> Result<(), String> {
    let zone = time_zone(name).map_err(|e| e.to_string())?;
    match zone.iana_name() {
        Some(exact) if exact != name && exact.eq_ignore_ascii_case(name) => {
            Err(format!("unknown time zone {name}"))
        }
        _ => Ok(()),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn zone_in_the_wrong_case_is_rejected() {
        assert_eq!(check_zone("UTC"), Ok(()));
        assert_eq!(check_zone("utc"), Err("unknown time zone utc".into()));
        assert!(check_zone("Etc/Unknown").is_err());
    }
}
