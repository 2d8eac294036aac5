//! The account that a simulation's watchdog gets of a program which holds the clock.

use super::{real, tree};
use crate::monitor::Monitor;
use std::{io, sync::Arc, time::Duration};

const SAMPLE_INTERVAL: Duration = Duration::from_millis(100);

/// An observer of the time for which the simulation's thread waits for one program.
pub(super) struct Stall {
    name: String,
    /// There is none outside a simulation.
    monitor: Option<Arc<Monitor>>,
    sampled_at: Option<Duration>,
    processor_time: Option<Duration>,
}

impl Stall {
    pub(super) fn new(name: &str) -> Self {
        Self {
            name: name.to_owned(),
            monitor: Monitor::current(),
            sampled_at: None,
            processor_time: None,
        }
    }

    /// Notes that the wait for `process` goes on. Fails once the watchdog has ended the simulation.
    pub(super) fn observe(&mut self, process: u32) -> io::Result<()> {
        let now = real_time();
        let interval = now - *self.sampled_at.get_or_insert(now);
        let Some(monitor) = self
            .monitor
            .as_ref()
            .filter(|_| interval >= SAMPLE_INTERVAL)
        else {
            return Ok(());
        };
        if let Some(failure) = monitor.failure() {
            return Err(io::Error::other(failure.message));
        }

        self.sampled_at = Some(now);
        let total = tree::processor_time(process);
        let spent = total.saturating_sub(self.processor_time.replace(total).unwrap_or(total));
        let subprocesses = tree::descendants(process);
        // A guest that waits for a subprocess runs now and then, to look at its pipes.
        let awaited = if subprocesses.is_empty() {
            &[process][..]
        } else {
            &subprocesses
        };
        let is_working = awaited
            .iter()
            .any(|process| tree::resting_state(*process).is_none());
        // Waiting for a processor does not count.
        monitor.add_program_time(if is_working {
            spent.min(interval)
        } else {
            interval
        });
        monitor.set_stall_cause(Some(self.cause(subprocesses.first().copied(), is_working)));
        Ok(())
    }

    /// Notes that the simulation has its turn again.
    pub(super) fn end(&mut self) {
        self.sampled_at = None;
        if self.processor_time.take().is_some()
            && let Some(monitor) = &self.monitor
        {
            monitor.set_stall_cause(None);
        }
    }

    fn cause(&self, subprocess: Option<u32>, is_working: bool) -> String {
        let name = &self.name;
        match subprocess.map(tree::name) {
            Some(subprocess) => format!(
                "The program {name:?} has a subprocess, {subprocess:?}, and the clock waits for its \
                 end. Let a wrapper hand over with `exec`, or run the program in real time"
            ),
            None if is_working => format!(
                "The program {name:?} computes and never waits. Look for an endless loop, or for \
                 a thread that spins until another one acts, which works only in real time"
            ),
            None => format!(
                "The program {name:?} waits in a way that virtual time does not cover, such as \
                 with a system call of its own or for a file lock. Run it in real time"
            ),
        }
    }
}

impl Drop for Stall {
    fn drop(&mut self) {
        self.end();
    }
}

/// Returns the machine's monotonic clock, which `Instant` is not in a binary with `interpose!`.
pub(super) fn real_time() -> Duration {
    // SAFETY: Zeros are a valid time, and the pointer is to a local.
    let time = unsafe {
        let mut time: libc::timespec = std::mem::zeroed();
        real::clock_gettime(libc::CLOCK_MONOTONIC, &raw mut time);
        time
    };
    Duration::new(time.tv_sec as u64, time.tv_nsec as u32)
}
