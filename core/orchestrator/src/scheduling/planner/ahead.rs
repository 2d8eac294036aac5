//! The bindings that are decided ahead of their writes, so that a long backlog travels in batches.
//!
//! A scheduler that spreads gives each host one workload of a small plan, and each workload then
//! takes requests of its own. So a full plan goes on with bindings that rest on nothing but room,
//! and later rounds write them host by host. Those not yet sent are withdrawn when a workload that
//! precedes them is due, when one of them changes, and when a host changes or loses room.

use super::{MAX_PLAN_WRITES, Planner, Write};
use crate::{
    Workload,
    scheduling::{queues::Rank, rooms::Use},
};
use luthier_env::{HashSet, MonotonicTime};
use luthier_sched::{PodInfo, PodUid};
use std::{collections::VecDeque, mem};

/// The writes that are sent together. Urgent work and the renewals of leases wait for a round.
const MAX_ROUND_WRITES: usize = 512;
const MAX_BINDINGS_PER_HOST: usize = 32;
/// The factor by which a plan may exceed the last that was sent whole, and by which the limit shrinks
/// with each withdrawal. That bounds both the decisions that are wasted, and how far the order by
/// host sets a workload back.
const LIMIT_FACTOR: usize = 4;

pub(super) struct Ahead<W> {
    unsent: VecDeque<Write<W>>,
    /// The subjects of `unsent`.
    names: HashSet<PodUid>,
    /// The last rank among the bindings of the current plan.
    last: Option<Rank>,
    /// The number of bindings of the current plan, including those that were sent.
    decided: usize,
    limit: usize,
    /// Whether the decisions go on in the next time slice.
    is_open: bool,
}

impl<W> Default for Ahead<W> {
    fn default() -> Self {
        Self {
            unsent: VecDeque::new(),
            names: HashSet::default(),
            last: None,
            decided: 0,
            limit: MAX_PLAN_WRITES,
            is_open: false,
        }
    }
}

impl<W> Ahead<W> {
    pub(super) fn has(&self, uid: &PodUid) -> bool {
        self.names.contains(uid)
    }

    pub(super) fn is_empty(&self) -> bool {
        self.unsent.is_empty()
    }

    /// Ends a time slice of decisions. Unless they go on, it sorts the bindings.
    pub(super) fn pause(&mut self, goes_on: bool) {
        self.is_open = goes_on && !self.is_empty();
        if !self.is_open {
            let unsent = self.unsent.make_contiguous();
            unsent.sort_by(|one, other| one.host.cmp(&other.host));
        }
    }

    /// Returns the priority of the bindings, if there are any.
    pub(super) fn priority(&self) -> Option<i32> {
        Some(self.unsent.front()?.reserved[0].0.priority)
    }
}

impl<W: Workload> Planner<W> {
    /// Returns whether a full plan, which began with a workload of `priority`, may go on with `pod`.
    /// Queues take turns by their shares, which each new workload may change.
    pub(super) fn may_decide_ahead(&self, pod: &PodInfo, priority: i32) -> bool {
        let stands_alone =
            pod.near.is_empty() && pod.spread.is_empty() && self.backlog.gang(&pod.uid).is_empty();
        pod.priority == priority && stands_alone && self.backlog.queues.is_empty()
    }

    /// Takes the `writes` of a decision for a later round, if they are one plain binding. Returns
    /// whether the plan may go on.
    pub(super) fn put_ahead(&mut self, writes: &mut Vec<Write<W>>, from: usize) -> bool {
        let is_plain = matches!(
            &writes[from..],
            [write] if write.updates.len() == 1 && matches!(write.reserved[..], [(_, Use::Bound, _)])
        );
        let Some(write) = writes.pop_if(|_| is_plain) else {
            return false;
        };
        let uid = write.reserved[0].0.uid.clone();
        let ahead = &mut self.ahead;
        let earlier = ahead.last.take().filter(|_| !ahead.is_empty());
        ahead.last = earlier.max(self.backlog.rank(&uid));
        ahead.names.insert(uid);
        ahead.unsent.push_back(write);
        ahead.decided = ahead.unsent.len();
        ahead.decided < ahead.limit.min(MAX_BINDINGS_PER_HOST * self.hosts.len())
    }

    /// Returns the next unsent writes, unless their decisions go on, or a workload that precedes some
    /// of them is due.
    pub(super) fn next_round(&mut self, now: MonotonicTime) -> Vec<Write<W>> {
        if self.ahead.is_empty() {
            return vec![];
        }
        self.wake_due(now);
        let first = self.backlog.first();
        if first.is_some() && first < self.ahead.last.as_ref() {
            self.withdraw_unsent();
            return vec![];
        }

        let ahead = &mut self.ahead;
        if ahead.is_open {
            if self.backlog.first().is_some() {
                return vec![];
            }
            ahead.pause(false);
        }
        let count = MAX_ROUND_WRITES.min(ahead.unsent.len());
        let round = Vec::from_iter(ahead.unsent.drain(..count));
        for write in &round {
            ahead.names.remove(&write.reserved[0].0.uid);
        }
        if ahead.is_empty() {
            ahead.limit = ahead.limit.max(LIMIT_FACTOR * ahead.decided);
        }
        round
    }

    /// Frees the room of the unsent bindings, and makes their workloads ready again.
    pub(super) fn withdraw_unsent(&mut self) {
        if self.ahead.is_empty() {
            return;
        }
        self.ahead.unsent.clear();
        self.ahead.limit = self.ahead.decided / LIMIT_FACTOR;
        let mut names = Vec::from_iter(mem::take(&mut self.ahead.names));
        names.sort_unstable();
        for uid in names {
            self.release(&uid);
            self.backlog.defer(&uid);
        }
    }

    /// Lets the next backlog begin with small plans, and frees the memory of the large ones.
    pub(super) fn end_backlog(&mut self) {
        self.ahead = Ahead::default();
    }
}
