//! The task that packs the idle objects of a cache.

use super::{
    packed::Codec,
    slot::{Candidates, Slot, Slots},
};
use luthier_env::{Env, Task, TimeSlice};
use std::{sync::Arc, time::Duration};

/// The number of objects that the task visits between two readings of the clock.
const STEP_OBJECTS: usize = 32;

/// The time for which the task works before it lets other tasks run.
const TIME_SLICE: Duration = Duration::from_millis(3);

/// The time slice while the next pass is already due, so that the task keeps up with busy readers.
const OVERDUE_TIME_SLICE: Duration = Duration::from_millis(50);

/// The time for which passes wait for a reader to drop an idle object. Then the object stays as it
/// is until its next use, so a reader that keeps objects causes no endless work.
const MAX_WAIT_TIME: Duration = Duration::from_secs(300);

/// The shortest pause between two passes. With none, the task would spin.
const MIN_IDLE_TIME: Duration = Duration::from_millis(1);

/// The conditions under which a cache packs objects. See
/// [`MemoryCache::with_packing`](crate::MemoryCache::with_packing).
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Packing {
    min_objects: usize,
    idle_time: Duration,
}

impl Default for Packing {
    fn default() -> Self {
        Self {
            min_objects: 1000,
            idle_time: Duration::from_secs(15),
        }
    }
}

impl Packing {
    /// Sets the size from which on a cache packs, also if it shrinks again. The default is 1,000
    /// objects, and `usize::MAX` switches packing off.
    #[must_use]
    pub fn with_min_objects(mut self, count: usize) -> Self {
        self.min_objects = count;
        self
    }

    /// Sets the time for which an object must be neither read nor changed. It is packed within
    /// about twice that time, and sooner while the cache gains more than 10,000 decoded objects in
    /// that time. The default is 15 s, and the minimum 1 ms.
    #[must_use]
    pub fn with_idle_time(mut self, time: Duration) -> Self {
        self.idle_time = time.max(MIN_IDLE_TIME);
        self
    }
}

pub(super) struct Packer {
    env: Env,
    packing: Packing,
    codec: Arc<dyn Codec>,
    /// Present once the cache has been large enough.
    task: Option<Task<()>>,
}

impl Packer {
    pub(super) fn new(env: Env, packing: Packing, codec: Arc<dyn Codec>) -> Self {
        Self {
            env,
            packing,
            codec,
            task: None,
        }
    }

    pub(super) fn is_running(&self) -> bool {
        self.task.is_some()
    }

    pub(super) fn codec(&self) -> Arc<dyn Codec> {
        self.codec.clone()
    }

    /// Takes note of the new `slot`, which is one of `all`.
    pub(super) fn added<K>(&mut self, slot: &Slot, all: &Slots<K>, candidates: &Arc<Candidates>) {
        if self.is_running() {
            slot.track(candidates);
            self.codec.growth().add();
        } else {
            self.start_if_large(all, candidates);
        }
    }

    pub(super) fn start_if_large<K>(&mut self, all: &Slots<K>, candidates: &Arc<Candidates>) {
        if self.is_running() || all.len() < self.packing.min_objects {
            return;
        }
        all.values().for_each(|slot| slot.track(candidates));

        let codec = self.codec.clone();
        let candidates = candidates.clone();
        let work = run(self.env.clone(), self.packing.idle_time, codec, candidates);
        self.task = Some(self.env.spawn("cache packer", work));
    }
}

impl Drop for Packer {
    fn drop(&mut self) {
        if let Some(task) = &self.task {
            task.abort();
        }
    }
}

async fn run(env: Env, idle_time: Duration, codec: Arc<dyn Codec>, candidates: Arc<Candidates>) {
    let growth = codec.growth();
    let max_waits = MAX_WAIT_TIME.as_millis().div_ceil(idle_time.as_millis());
    let max_waits = u8::try_from(max_waits).unwrap_or(u8::MAX);

    loop {
        candidates.filled().await;
        let is_early = env.timeout(idle_time, growth.limit_reached()).await.is_ok();
        growth.reset();

        let mut slice = TimeSlice::start(&env);
        for (number, candidate) in (1..).zip(candidates.take()) {
            if candidate.visit(&codec, is_early, max_waits) {
                candidates.push(candidate);
            }

            let length = if growth.is_at_limit() {
                OVERDUE_TIME_SLICE
            } else {
                TIME_SLICE
            };
            if number % STEP_OBJECTS == 0 && slice.is_over(&env, length) {
                tokio::task::yield_now().await;
                slice = TimeSlice::start(&env);
            }
        }
    }
}
