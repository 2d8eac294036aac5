//! The times at which a server saves its store.

use crate::{Error, ErrorKind, Result};
use jiff::{Timestamp, tz::TimeZone};
use luthier_apimachinery::{cron, duration};
use luthier_env::{Env, Impact, WallTime, error_chain};
use std::time::Duration;

/// The interval at which the schedule is compared with the wall clock, which may jump.
const CHECK_INTERVAL: Duration = Duration::from_secs(1);
const RETRY_INTERVAL: Duration = Duration::from_secs(60);

/// A cron schedule for snapshots, in UTC.
#[derive(Clone, Debug)]
pub struct Schedule(cron::Schedule);

impl Schedule {
    /// The default schedule, which is every 12 hours.
    pub const DEFAULT_CRON: &str = "0 */12 * * *";

    /// Parses five fields, such as `0 */12 * * *`, or a form such as `@daily` or `@every 1h`.
    ///
    /// # Errors
    /// [`Invalid`](ErrorKind::Invalid) if it is malformed, matches no date, or has no positive
    /// interval. A shorter one than a second counts as a second.
    pub fn parse(env: &Env, cron: &str) -> Result<Self> {
        let subject = format!("the schedule {cron:?}");
        if Self::lacks_interval(cron) {
            let why = "expected a positive interval";
            return Err(Error::new(ErrorKind::Invalid, "use", subject, why));
        }

        let parsed = cron.parse::<cron::Schedule>();
        let parsed = parsed.map_err(|e| Error::new(ErrorKind::Invalid, "use", &subject, e))?;
        if parsed.next(timestamp(env.wall()), &TimeZone::UTC).is_none() {
            return Err(Error::new(
                ErrorKind::Invalid,
                "use",
                subject,
                "it matches no date",
            ));
        }
        Ok(Self(parsed))
    }

    /// Returns whether `cron` is `@every 0s` or less. robfig/cron takes that for every second, so a
    /// user who means "never" would soon have no snapshot but those of the last seconds.
    pub fn lacks_interval(cron: &str) -> bool {
        let interval = cron.split_once("@every ").map(|(_, text)| text.trim());
        interval.is_some_and(|text| duration::parse(text).is_ok_and(|time| !time.is_positive()))
    }

    /// Calls `save` with the time whenever a snapshot is due, and never returns.
    ///
    /// An error fails the advisory health check `snapshots`, and the call is repeated each minute.
    pub async fn run<F, T, E>(&self, env: &Env, mut save: impl FnMut(WallTime) -> F)
    where
        F: Future<Output = Result<T, E>>,
        E: std::error::Error,
    {
        let check = env.check("snapshots", "the scheduled snapshot", Impact::Advisory);
        let check = check.with_grace(Duration::ZERO);
        let mut last = env.wall();
        loop {
            env.sleep(CHECK_INTERVAL).await;
            let now = env.wall();
            last = last.min(now); // the clock may have been set back
            let due = self.0.next(timestamp(last), &TimeZone::UTC);
            if due.is_none_or(|due| timestamp(now) < due) {
                continue;
            }

            match save(now).await {
                Ok(_) => {
                    check.passed();
                    last = now;
                }
                Err(error) => {
                    check.failed(error_chain(&error));
                    env.sleep(RETRY_INTERVAL).await;
                }
            }
        }
    }
}

fn timestamp(time: WallTime) -> Timestamp {
    Timestamp::from_second((time.0 / 1_000_000_000).cast_signed()).unwrap_or(Timestamp::MAX)
}
