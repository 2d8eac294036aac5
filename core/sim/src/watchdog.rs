//! Detection of a virtual clock that stands still, from outside the simulation's thread.
//!
//! It measures the time that the thread spends running or blocked. Time spent waiting for a
//! processor does not count, so a loaded machine raises no alarm.

use crate::{Failure, FailureKind, monitor::Monitor};
use std::{
    path::Path,
    sync::mpsc::{Receiver, RecvTimeoutError},
    time::Duration,
};

const SAMPLE_INTERVAL: Duration = Duration::from_millis(50);
/// The default limit grows with the number of tasks, since a large cluster does more at one
/// instant.
const BASE_LIMIT: Duration = Duration::from_secs(20);
const LIMIT_PER_TASK: Duration = Duration::from_millis(20);
const MAX_DEFAULT_LIMIT: Duration = Duration::from_secs(600);
/// The unit of processor time in /proc.
const TICK: Duration = Duration::from_millis(10);

const CAUSE_IN_TASKS: &str = "It advances only when every task waits: look for a loop that wakes \
    itself or requeues without a delay, a loop without an await, or a blocking call. If the work \
    is expected, raise `with_stall_limit`";

/// An observer of one simulation's thread.
pub(crate) struct Watchdog<'a> {
    monitor: &'a Monitor,
    /// Disconnects when the thread ends.
    ended: Receiver<()>,
    limit: Option<Duration>,
    peak_tasks: usize,
    processor_time: Option<Duration>,
}

impl<'a> Watchdog<'a> {
    pub(crate) fn new(monitor: &'a Monitor, ended: Receiver<()>, limit: Option<Duration>) -> Self {
        Self {
            monitor,
            ended,
            limit,
            peak_tasks: 0,
            processor_time: None,
        }
    }

    /// Waits until the thread ends, or until its clock has stood still for the limit. In that case
    /// it fails the simulation, which ends as soon as the running task yields.
    pub(crate) fn watch(&mut self) -> Option<Failure> {
        let mut clock = None;
        let mut stalled = Duration::ZERO;
        while stalled <= self.limit() {
            let spent = self.sample()?;
            let now = Some(self.monitor.elapsed());
            let spent = self.monitor.take_program_time().unwrap_or(spent);
            stalled = if now == clock {
                stalled + spent
            } else {
                Duration::ZERO
            };
            clock = now;
        }
        let message = format!(
            "the virtual clock stood still for {:.1?} of real work. {}",
            self.limit(),
            self.monitor
                .stall_cause()
                .as_deref()
                .unwrap_or(CAUSE_IN_TASKS)
        );
        Some(self.monitor.fail(FailureKind::Stall, message))
    }

    /// Returns whether the thread ends before it has spent `grace`.
    pub(crate) fn ends_within(&mut self, mut grace: Duration) -> bool {
        while !grace.is_zero() {
            match self.sample() {
                Some(spent) => grace = grace.saturating_sub(spent),
                None => return true,
            }
        }
        false
    }

    pub(crate) fn limit(&self) -> Duration {
        let tasks = u32::try_from(self.peak_tasks).unwrap_or(u32::MAX);
        let default = (BASE_LIMIT + LIMIT_PER_TASK * tasks).min(MAX_DEFAULT_LIMIT);
        self.limit.unwrap_or(default)
    }

    /// Waits for one interval, and returns how much of it the thread has spent. Returns `None` if
    /// the thread has ended.
    fn sample(&mut self) -> Option<Duration> {
        if self.ended.recv_timeout(SAMPLE_INTERVAL) != Err(RecvTimeoutError::Timeout) {
            return None;
        }
        if !self.monitor.is_attached() {
            // The thread has run none of the history yet, and may be waiting for a processor.
            return Some(Duration::ZERO);
        }

        self.peak_tasks = self.peak_tasks.max(self.monitor.live_tasks());
        let Some((is_blocked, total)) = self.monitor.thread().and_then(|dir| usage(&dir)) else {
            // Without /proc there is only real time.
            return Some(SAMPLE_INTERVAL);
        };
        let before = self.processor_time.replace(total).unwrap_or(total);
        Some(if is_blocked {
            SAMPLE_INTERVAL
        } else {
            total.saturating_sub(before)
        })
    }
}

/// Returns whether a thread is blocked, and its processor time (proc_pid_stat(5)).
fn usage(thread: &Path) -> Option<(bool, Duration)> {
    let stat = std::fs::read_to_string(thread.join("stat")).ok()?;
    let fields: Vec<_> = stat.rsplit_once(')')?.1.split_whitespace().collect();
    let ticks = |index: usize| fields.get(index)?.parse::<u32>().ok();
    let total = TICK * ticks(11)? + TICK * ticks(12)?;
    Some((fields[0] == "S", total))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn time_before_the_simulation_starts_is_not_counted() {
        let monitor = Monitor::new(1);
        let (_running, ended) = std::sync::mpsc::channel();
        let mut watchdog = Watchdog::new(&monitor, ended, None);
        assert_eq!(watchdog.sample(), Some(Duration::ZERO));
    }
}
