//! Holds a simulation's clock to the time that a program would take on an idle machine.

use crate::interposition::{real, stall::real_time, tree};
use luthier_env::Env;
use std::{ptr, time::Duration};

/// The time between two looks at the program, which doubles while nothing happens.
const SHORTEST_TICK: Duration = Duration::from_millis(1);
const LONGEST_TICK: Duration = Duration::from_millis(64);
/// A program that is silent for less than this is making progress, so its threads are not read.
const SHORTEST_SAMPLED_TICK: Duration = Duration::from_millis(16);

pub(super) struct Clock {
    process: u32,
    tick: Duration,
    /// The machine's clock at the end of the last tick.
    ticked_at: Duration,
    /// The program's processor time when it was last seen busy.
    processor_time: Duration,
}

impl Clock {
    pub(super) fn new(process: u32) -> Self {
        Self {
            process,
            tick: SHORTEST_TICK,
            ticked_at: real_time(),
            processor_time: Duration::ZERO,
        }
    }

    /// Lets one tick pass in the simulation, and then blocks until it has passed on the machine.
    pub(super) async fn advance(&mut self, env: &Env, has_traffic: bool) {
        self.tick = if has_traffic {
            SHORTEST_TICK
        } else {
            LONGEST_TICK.min(self.tick * 2)
        };
        if !env.is_simulated() {
            return env.sleep(self.tick).await;
        }
        env.sleep(self.counted_time()).await;

        let due = self.ticked_at + self.tick;
        while let Some(rest) = due.checked_sub(real_time()) {
            let rest = libc::timespec {
                tv_sec: 0,
                tv_nsec: rest.subsec_nanos() as _,
            };
            // SAFETY: The first pointer is valid, and the second may be null.
            unsafe { real::nanosleep(&raw const rest, ptr::null_mut()) };
        }
        self.ticked_at = real_time();
    }

    /// Returns the tick without the program's wait for a processor or a disk. The time that it
    /// computes does count, so that a program that spins reaches a timeout.
    fn counted_time(&mut self) -> Duration {
        if self.tick < SHORTEST_SAMPLED_TICK || tree::resting_state(self.process).is_some() {
            return self.tick;
        }
        let total = tree::processor_time(self.process);
        let used = total.saturating_sub(std::mem::replace(&mut self.processor_time, total));
        used.clamp(SHORTEST_TICK, self.tick)
    }
}
