//! The work queue. It does no I/O and reads no clock. Keys are represented by integer slot ids, so
//! the queue is compiled once for all loops.

use luthier_env::{Backoff, MonotonicTime};
use std::{
    collections::{BTreeMap, BTreeSet},
    time::Duration,
};

/// Number of queue positions that one step of priority skips.
const POSITIONS_PER_PRIORITY: i64 = 1000;

#[derive(Debug, Default)]
pub(crate) struct Queue {
    ready: BTreeSet<(i64, u32)>,
    delayed: BTreeSet<(MonotonicTime, u32)>,
    slots: BTreeMap<u32, Slot>,
    added: i64,
    retries: u64,
    /// The latest time that the caller has passed in.
    now: MonotonicTime,
    /// The longest part of a backoff that an event has to wait for.
    max_event_delay: Option<Duration>,
}

/// The totals of a queue, and its current number of ready slots.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(crate) struct QueueCounts {
    pub(crate) adds: u64,
    pub(crate) retries: u64,
    pub(crate) depth: usize,
}

#[derive(Debug, Default)]
struct Slot {
    rank: Option<i64>,
    ready_since: MonotonicTime,
    due: Option<MonotonicTime>,
    /// During a backoff, the time before which events do not make the slot ready.
    backoff_until: Option<MonotonicTime>,
    running: bool,
    dirty: bool,
    failures: u32,
    priority: i32,
}

/// The requeue decision at the end of a reconcile.
#[derive(Copy, Clone, Debug)]
pub(crate) enum Requeue {
    Done,
    After(Duration),
    /// Like `After`, but does not reset the failure count.
    RetryAfter(Duration),
    Terminal,
    Backoff,
}

impl Queue {
    pub(crate) fn new(max_event_delay: Option<Duration>) -> Self {
        Self {
            max_event_delay,
            ..Self::default()
        }
    }

    /// Enqueues a slot and updates its priority. A ready slot moves up if that has risen.
    pub(crate) fn add(&mut self, id: u32, priority: i32) {
        let slot = self.slots.entry(id).or_default();
        let rise = i64::from(priority) - i64::from(slot.priority);
        slot.priority = priority;

        if let Some(rank) = slot.rank.as_mut().filter(|_| rise > 0) {
            self.ready.remove(&(*rank, id));
            *rank -= rise * POSITIONS_PER_PRIORITY;
            self.ready.insert((*rank, id));
        }
        self.enqueue(id);
    }

    /// Enqueues a slot at its current priority. A running slot is marked dirty instead.
    pub(crate) fn enqueue(&mut self, id: u32) {
        let slot = self.slots.entry(id).or_default();
        if slot.running {
            slot.dirty = true;
        } else if let Some(earliest) = slot.backoff_until {
            if let Some(due) = slot.due.replace(earliest) {
                self.delayed.remove(&(due, id));
            }
            self.delayed.insert((earliest, id));
        } else if slot.rank.is_none() {
            self.added += 1;
            let rank = self.added - i64::from(slot.priority) * POSITIONS_PER_PRIORITY;
            (slot.rank, slot.ready_since) = (Some(rank), self.now);
            self.ready.insert((rank, id));
        }
    }

    /// Starts the next ready slot, and returns its id and its count of consecutive failures.
    pub(crate) fn pop(&mut self) -> Option<(u32, u32)> {
        let (_, id) = self.ready.pop_first()?;
        let slot = self
            .slots
            .get_mut(&id)
            .expect("a ready id should have a slot");
        (slot.rank, slot.running) = (None, true);
        if let Some(due) = slot.due.take() {
            self.delayed.remove(&(due, id));
        }
        Some((id, slot.failures))
    }

    /// Finishes a reconcile. Returns whether the slot is now idle and may be reused for another
    /// key.
    pub(crate) fn end(
        &mut self,
        id: u32,
        end: Requeue,
        now: MonotonicTime,
        backoff: (Duration, Duration),
    ) -> bool {
        self.set_time(now);
        let slot = self
            .slots
            .get_mut(&id)
            .expect("a running id should have a slot");
        slot.running = false;
        let due = match end {
            Requeue::Done | Requeue::After(_) => {
                slot.failures = 0;
                if let Requeue::After(d) = end {
                    Some(now + d)
                } else {
                    None
                }
            }
            Requeue::Terminal => None,
            Requeue::RetryAfter(d) => Some(now + d),
            Requeue::Backoff => {
                let wait = Backoff::new(backoff.0, backoff.1).nth(slot.failures.min(24));
                slot.failures = slot.failures.saturating_add(1);
                slot.backoff_until = Some(now + wait.min(self.max_event_delay.unwrap_or(wait)));
                Some(now + wait)
            }
        };
        if let Some(at) = due {
            slot.due = Some(at);
            self.retries += 1;
            self.delayed.insert((at, id));
        }
        if std::mem::take(&mut slot.dirty) {
            self.enqueue(id);
        }
        let slot = &self.slots[&id];
        let idle = slot.rank.is_none() && slot.due.is_none() && slot.failures == 0;
        if idle {
            self.slots.remove(&id);
        }
        idle
    }

    /// Enqueues the slots whose delay has elapsed, and returns when the next one is due.
    pub(crate) fn due(&mut self, now: MonotonicTime) -> Option<MonotonicTime> {
        self.set_time(now);
        while let Some(&(at, id)) = self.delayed.first() {
            if at > now {
                return Some(at);
            }
            self.delayed.pop_first();
            let slot = self
                .slots
                .get_mut(&id)
                .expect("a delayed id should have a slot");
            (slot.due, slot.backoff_until) = (None, None);
            self.enqueue(id);
        }
        None
    }

    /// Sets the time from which slots that are enqueued next count as waiting.
    pub(crate) fn set_time(&mut self, now: MonotonicTime) {
        self.now = now;
    }

    /// Returns the time at which a running slot had become ready.
    pub(crate) fn ready_since(&self, id: u32) -> MonotonicTime {
        self.slots[&id].ready_since
    }

    pub(crate) fn counts(&self) -> QueueCounts {
        QueueCounts {
            adds: self.added as u64,
            retries: self.retries,
            depth: self.depth(),
        }
    }

    /// Returns the number of ready slots.
    pub(crate) fn depth(&self) -> usize {
        self.ready.len()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const BACKOFF: (Duration, Duration) = (Duration::from_millis(5), Duration::from_secs(1));
    fn at(ms: u64) -> MonotonicTime {
        MonotonicTime(Duration::from_millis(ms))
    }

    #[test]
    fn ready_slot_moves_up_when_its_priority_rises_and_never_down() {
        let mut queue = Queue::default();
        for (id, priority) in [(0, -1), (1, -1), (2, 0), (3, 0), (1, 0), (2, -5)] {
            queue.add(id, priority);
        }
        let order = std::iter::from_fn(|| queue.pop()).map(|(id, _)| id);
        assert_eq!(Vec::from_iter(order), [1, 2, 3, 0]);
    }

    #[test]
    fn events_during_reconcile_cause_one_requeue() {
        let mut q = Queue::default();
        q.add(1, 0);
        assert_eq!(q.pop(), Some((1, 0)));
        q.add(1, 0);
        q.add(1, 0);
        assert_eq!(q.pop(), None, "a running slot was popped again");
        assert!(!q.end(1, Requeue::Done, at(0), BACKOFF));
        assert_eq!(q.pop(), Some((1, 0)));
        assert!(q.end(1, Requeue::Done, at(0), BACKOFF));
        assert_eq!(q.pop(), None);
    }

    #[test]
    fn event_during_backoff_is_delayed_and_not_lost() {
        let mut q = Queue::default();
        q.add(1, 0);
        q.pop();
        q.end(1, Requeue::Backoff, at(0), BACKOFF);
        q.add(1, 0);
        assert_eq!(q.pop(), None);
        assert_eq!(q.due(at(4)), Some(at(5)));
        assert_eq!(q.due(at(5)), None);
        assert_eq!(q.pop(), Some((1, 1)));
        q.end(1, Requeue::Backoff, at(5), BACKOFF);
        assert_eq!(q.due(at(5)), Some(at(15)), "the backoff should double");
    }

    #[test]
    fn high_priority_runs_first_without_starving_others() {
        let mut q = Queue::default();
        q.add(0, 0);
        for id in 1..=POSITIONS_PER_PRIORITY as u32 + 1 {
            q.add(id, 1);
        }
        let before = std::iter::from_fn(|| q.pop())
            .take_while(|(id, _)| *id != 0)
            .count();
        assert_eq!(before, POSITIONS_PER_PRIORITY as usize - 1);
    }

    #[test]
    fn event_preempts_requeue_timer() {
        let mut q = Queue::default();
        q.add(1, 0);
        q.pop();
        q.end(1, Requeue::After(Duration::from_secs(9)), at(0), BACKOFF);
        q.add(1, 0);
        assert_eq!(q.pop(), Some((1, 0)));
        assert_eq!(
            q.due(at(20_000)),
            None,
            "an earlier reconcile should cancel the timer"
        );
    }

    #[test]
    fn event_shortens_a_backoff_only_to_the_maximum_event_delay() {
        for (delay, retry_at) in [(None, 1000), (Some(100), 100), (Some(5000), 1000)] {
            let mut queue = Queue::new(delay.map(Duration::from_millis));
            queue.add(1, 0);
            queue.pop();
            queue.end(1, Requeue::Backoff, at(0), (BACKOFF.1, BACKOFF.1));
            assert_eq!(queue.due(at(50)), Some(at(1000)));

            queue.add(1, 0);
            assert_eq!(queue.due(at(50)), Some(at(retry_at)));
            assert_eq!(queue.due(at(retry_at)), None);
            assert_eq!(queue.pop(), Some((1, 1)));
        }
    }
}
