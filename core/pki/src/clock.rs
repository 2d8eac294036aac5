//! The dates at which keys may be made, and the text form of a time.

use crate::{Error, ErrorKind, Result};
use luthier_env::{Env, WallTime};
use std::{fmt, io, time::Duration};

const NANOS_PER_SECOND: u64 = 1_000_000_000;

/// 2025-01-01, before the first release. It is a constant, because the time of the build would
/// make builds differ.
pub(crate) const EARLIEST: WallTime = WallTime(1_735_689_600 * NANOS_PER_SECOND);
/// 2100-01-01.
const LATEST: WallTime = WallTime(4_102_444_800 * NANOS_PER_SECOND);

/// Checks that a clock has been set: that `now` is in the years 2025 to 2099. A machine without a
/// clock battery starts in 1970, and a CA made then has expired once the clock is right.
///
/// ```
/// use luthier_env::WallTime;
///
/// assert!(luthier_pki::check_clock(WallTime(0)).is_err());
/// ```
///
/// # Errors
/// `Clock`, whose source has the time and the remedy.
pub fn check_clock(now: WallTime) -> Result<()> {
    if (EARLIEST..LATEST).contains(&now) {
        return Ok(());
    }
    let why = format!(
        "it reads {}, and certificates made now would be useless. Set the clock, for example with \
         `timedatectl set-ntp true` or `date --set`",
        Utc(now)
    );
    let error = Error::new(ErrorKind::Clock, "check", "this machine's clock");
    Err(error.with_source(io::Error::other(why)))
}

/// Checks the clock of `env` as [`check_clock`] does. A simulation passes at any date, because no
/// one will correct its clock.
///
/// # Errors
/// As [`check_clock`].
pub fn check_clock_of(env: &Env) -> Result<()> {
    env.os().map_or(Ok(()), |os| check_clock(os.wall()))
}

/// A time that displays as in RFC 3339, in whole seconds.
pub(crate) struct Utc(pub(crate) WallTime);

impl fmt::Display for Utc {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let time = rcgen::date_time_ymd(1970, 1, 1) + Duration::from_nanos(self.0.0);
        let (hour, minute, second) = time.to_hms();
        write!(f, "{}T{hour:02}:{minute:02}:{second:02}Z", time.date())
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn unset_clock_is_rejected_with_its_reading_and_the_remedy() {
        let error = check_clock(WallTime(3_723 * NANOS_PER_SECOND)).unwrap_err();
        assert_eq!(error.kind(), ErrorKind::Clock);
        let message = luthier_env::error_chain(&error);
        assert!(message.contains("1970-01-01T01:02:03Z"), "{message}");
        assert!(message.contains("timedatectl"), "{message}");

        check_clock(EARLIEST).unwrap();
        assert!(check_clock(LATEST).is_err());
        assert!(check_clock(WallTime(u64::MAX)).is_err());
    }

    #[tokio::test(start_paused = true)]
    async fn simulation_makes_keys_at_any_date() {
        let env = Env::simulated_at(1, WallTime(0));
        let authority = crate::CertificateAuthority::create(&env, "test").unwrap();
        assert!(authority.validity().unwrap().contains(env.wall()));
    }
}
