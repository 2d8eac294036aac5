//! The order in which the queues of a backlog get their turns, and their limits.

use super::{
    Backlog,
    line::{Lane, Line},
};
use crate::scheduling::queues::{Obstacle, QueueId, Queues, Rank};
use luthier_sched::PodUid;
use std::collections::{BTreeMap, BTreeSet};

/// The workloads that are due for an attempt, by queue. No set is empty.
#[derive(Default)]
pub(super) struct Ready(BTreeMap<QueueId, BTreeSet<Rank>>);

impl Ready {
    pub(super) fn insert(&mut self, queue: QueueId, rank: Rank) {
        self.0.entry(queue).or_default().insert(rank);
    }

    pub(super) fn remove(&mut self, queue: QueueId, rank: &Rank) {
        if let Some(ranks) = self.0.get_mut(&queue)
            && ranks.remove(rank)
            && ranks.is_empty()
        {
            self.0.remove(&queue);
        }
    }

    pub(super) fn contains(&self, queue: QueueId, rank: &Rank) -> bool {
        self.0.get(&queue).is_some_and(|ranks| ranks.contains(rank))
    }

    pub(super) fn first(&self, queues: &Queues) -> Option<&Rank> {
        let firsts = self
            .0
            .iter()
            .filter_map(|(queue, ranks)| Some((*queue, ranks.first()?)));
        let first = firsts.min_by_key(|(queue, rank)| queues.order(*queue, rank));
        first.map(|(_, rank)| rank)
    }
}

impl Backlog {
    /// Returns the reason why the limits of its queue hold back a workload that is in an attempt.
    pub(in crate::scheduling) fn admit(&mut self, uid: &PodUid) -> Option<Obstacle> {
        let waiting = self
            .all
            .get(uid)
            .filter(|it| self.queues.has_limit(it.queue))?;
        let queue = waiting.queue;
        let obstacle = self.queues.obstacle(queue, &waiting.rank(), waiting.pods());
        match obstacle {
            Some(Obstacle::Full(..)) => self.keep_quota(uid),
            _ => self.queues.unblock(queue, uid),
        }
        obstacle
    }

    /// Keeps the work behind `uid` from taking what it needs of its queue's limits, until its next
    /// attempt.
    pub(in crate::scheduling) fn keep_quota(&mut self, uid: &PodUid) {
        if let Some(waiting) = self
            .all
            .get(uid)
            .filter(|it| self.queues.has_limit(it.queue))
        {
            let growth = self.queues.growth(waiting.pods());
            self.queues.block(waiting.queue, waiting.rank(), growth);
        }
    }

    /// Returns whether `uid` is `other`, or may take room that is reserved for that. The age only
    /// counts within a queue.
    pub(in crate::scheduling) fn precedes(&self, uid: &PodUid, other: &PodUid) -> bool {
        let (Some(own), Some(other)) = (self.all.get(uid), self.all.get(other)) else {
            return true;
        };
        own.pod.priority > other.pod.priority
            || (own.queue == other.queue && own.rank() <= other.rank())
    }

    /// Returns whether no queue that lacks room goes before that of `uid`. Only a workload that
    /// `may_get_room` counts.
    pub(in crate::scheduling) fn has_turn(
        &self,
        uid: &PodUid,
        may_get_room: impl Fn(&PodUid) -> bool,
    ) -> bool {
        let Some(own) = self.all.get(uid) else {
            return false;
        };
        let rank = own.rank();
        let rivals = self
            .crowded_out
            .values()
            .filter(|uid| may_get_room(uid))
            .filter_map(|uid| self.all.get(uid));
        rivals
            .filter(|rival| rival.queue != own.queue)
            .all(|rival| {
                self.queues.order(own.queue, &rank) <= self.queues.order(rival.queue, &rival.rank())
            })
    }

    /// Wakes the first workload of the next lane in the line of `uid`, apart from its own.
    pub(in crate::scheduling) fn wake_other_lane(&mut self, uid: &PodUid) {
        let waiting = self.all.get(uid);
        let lane =
            waiting.and_then(|it| self.next_lane(self.lines.get(&it.line()?)?, Some(it.queue)));
        if let Some((_, _, first)) = lane.map(|lane| lane.first().clone()) {
            self.wake(&first);
        }
    }

    /// Wakes the first workloads of each queue whose limits hold back less than before.
    pub(super) fn wake_loosened(&mut self) {
        while let Some((queue, blocked)) = self.queues.pop_loosened() {
            let lanes = self.lines.values().filter_map(|line| line.lane(queue));
            let firsts = Vec::from_iter(lanes.map(|lane| lane.first().2.clone()).chain(blocked));
            firsts.iter().for_each(|uid| self.wake(uid));
        }
    }

    /// Returns the lane whose turn it is, of those whose first workload no limit holds back.
    pub(super) fn next_lane<'a>(
        &self,
        line: &'a Line,
        except: Option<QueueId>,
    ) -> Option<&'a Lane> {
        let lanes = line.lanes().filter(|(queue, _)| Some(*queue) != except);
        let (queue, _) = self.first_admitted(lanes.map(|(queue, lane)| (queue, lane.first())))?;
        line.lane(queue)
    }

    pub(super) fn first_admitted<'a>(
        &self,
        candidates: impl Iterator<Item = (QueueId, &'a Rank)>,
    ) -> Option<(QueueId, &'a Rank)> {
        let is_admitted = |queue, rank: &Rank| {
            let obstacle = || self.queues.obstacle(queue, rank, self.all[&rank.2].pods());
            !self.queues.has_limit(queue) || obstacle().is_none()
        };
        // The order is cheaper to check than the limits.
        candidates.fold(None, |best, (queue, rank)| {
            let order = self.queues.order(queue, rank);
            let is_earlier = best.is_none_or(|(own, best)| order < self.queues.order(own, best));
            if is_earlier && is_admitted(queue, rank) {
                Some((queue, rank))
            } else {
                best
            }
        })
    }
}
