//! The bound on the time for which a busy task keeps its thread.

use crate::{Env, MonotonicTime};
use std::time::Duration;

/// A stretch of work without a wait. When it is over, the task should let others run.
///
/// Virtual time stands still while a task works, so in a simulation work never ends a slice.
#[derive(Clone, Copy, Debug)]
pub struct TimeSlice {
    started_at: MonotonicTime,
}

impl TimeSlice {
    /// Starts a slice now.
    #[inline]
    pub fn start(env: &Env) -> Self {
        Self {
            started_at: env.now(),
        }
    }

    /// Returns whether the slice has lasted for `length`.
    #[inline]
    pub fn is_over(&self, env: &Env, length: Duration) -> bool {
        env.now() - self.started_at >= length
    }
}
