//! The clock of the controllers that delete an object because a stored time has passed.

use crate::time;
use jiff::Timestamp;
use luthier_env::Env;
use std::{fmt, sync::Arc, time::Duration};

/// The interval between checks while the servers disagree on the time.
pub(crate) const RECHECK_INTERVAL: Duration = Duration::from_secs(10);

/// The wall clock, which gives a time only while the servers agree on it.
#[derive(Clone)]
pub(crate) struct CheckedClock {
    is_time_agreed: Arc<dyn Fn() -> bool + Send + Sync>,
}

impl CheckedClock {
    pub(crate) fn new(is_time_agreed: impl Fn() -> bool + Send + Sync + 'static) -> Self {
        Self {
            is_time_agreed: Arc::new(is_time_agreed),
        }
    }

    pub(crate) fn now(&self, env: &Env) -> Option<Timestamp> {
        // The clock may jump after the first check, or be corrected before the second.
        let was_agreed = (self.is_time_agreed)();
        let now = time::now(env);
        (was_agreed && (self.is_time_agreed)()).then_some(now)
    }

    /// Returns how long to wait before the next call, or `None` once `expiry` has passed.
    pub(crate) fn until(&self, expiry: Timestamp, env: &Env) -> Option<Duration> {
        match self.now(env) {
            Some(now) => time::until(expiry, now),
            None => Some(RECHECK_INTERVAL),
        }
    }
}

impl fmt::Debug for CheckedClock {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("CheckedClock").finish_non_exhaustive()
    }
}
