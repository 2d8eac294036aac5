//! The refused workloads whose selectors are too many for a line each.
//!
//! They wait in one pool for each priority. Room that opens on a host wakes the first of them that
//! selects the host and fits there, and after its attempt the next, for as long as room is left.
//! So an event costs attempts for those that it can serve, and not for each selector. A few refusals
//! show that the room is of no use for another reason than its size, and leave the rest to a sweep.

use super::{Backlog, FRONT, hash};
use crate::scheduling::{
    queues::{QueueId, Rank},
    rooms::Rooms,
};
use luthier_sched::{PodInfo, PodUid};
use std::{
    collections::{BTreeMap, BTreeSet},
    sync::Arc,
};

#[derive(Default)]
pub(super) struct Pools {
    /// The priority of each pool, by the key of the line that has its members.
    priorities: BTreeMap<u64, i32>,
    /// The openings for which a workload has yet to be sought.
    due: BTreeSet<Opening>,
    /// The openings that go on after the attempt of a workload.
    paused: BTreeMap<PodUid, Opening>,
}

/// The search of one queue's part of a pool, for a workload that can use the room on a host.
#[derive(PartialEq, Eq, PartialOrd, Ord)]
struct Opening {
    host: Arc<str>,
    priority: i32,
    queue: QueueId,
    /// The workload that it has woken last.
    after: Option<Rank>,
    refusals: usize,
}

/// Returns the key of the line that has the members of a pool.
pub(super) fn key(priority: i32) -> u64 {
    hash(("pool", priority))
}

impl Pools {
    pub(super) fn add(&mut self, priority: i32) {
        self.priorities.insert(key(priority), priority);
    }

    pub(super) fn remove(&mut self, key: u64) {
        self.priorities.remove(&key);
    }

    /// Records that a workload is no longer ready.
    pub(super) fn left(&mut self, uid: &PodUid) {
        self.due.extend(self.paused.remove(uid));
    }
}

impl Backlog {
    /// Records that `host` may have more room. A sweep follows, for a scheduler that overcommits.
    pub(super) fn open(&mut self, host: &str) {
        for (key, priority) in &self.pools.priorities {
            let openings = self.lines[key].lanes().map(|(queue, _)| Opening {
                host: host.into(),
                priority: *priority,
                queue,
                after: None,
                refusals: 0,
            });
            self.pools.due.extend(openings);
            self.needs_sweep = true;
        }
    }

    /// Wakes the next workload for each opening that is due.
    pub(super) fn fill_openings(&mut self, rooms: &Rooms) {
        while let Some(mut opening) = self.pools.due.pop_first() {
            let last = opening.after.as_ref();
            opening.refusals += usize::from(last.is_some_and(|(.., uid)| self.rests_in_pool(uid)));
            if opening.refusals >= FRONT {
                continue;
            }
            let Some(rank) = self.candidate(&opening, rooms) else {
                continue;
            };
            // It leaves the pool for its attempt, so that other openings find other workloads.
            let uid = rank.2.clone();
            self.withdraw(&uid);
            self.defer(&uid);
            let after = Some(rank);
            self.pools.paused.insert(uid, Opening { after, ..opening });
        }
    }

    fn rests_in_pool(&self, uid: &PodUid) -> bool {
        let waiting = self.all.get(uid).filter(|it| it.is_pooled);
        waiting.is_some_and(|it| self.resting.contains(&(it.due, uid.clone())))
    }

    fn candidate(&mut self, opening: &Opening, rooms: &Rooms) -> Option<Rank> {
        let node = rooms.cluster.node(&opening.host)?;
        let host = rooms.cluster.info(node)?;
        let gap = rooms.gap_for(opening.priority, node)?;
        let selects = |pod: &PodInfo| pod.selector.as_ref().is_none_or(|it| it.matches(host));

        let line = self.lines.get_mut(&key(opening.priority))?;
        let lane = line.lane_mut(opening.queue)?;
        lane.first_fitting(opening.after.as_ref(), &[gap], selects)
    }
}
