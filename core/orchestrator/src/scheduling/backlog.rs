//! The workloads that wait for a host, by priority and then by age.
//!
//! kube-scheduler's queue orders pods by their last attempt, so a steady supply of new ones starves
//! the old. Here a refusal costs no place. The age is a revision, which all leaders agree on.

use crate::guarded;
use luthier_env::{Backoff, MonotonicTime};
use luthier_sched::{Event, PodInfo, PodUid, Rejection, Scheduler};
use luthier_store::Revision;
use std::{
    cmp::Reverse,
    collections::{BTreeMap, BTreeSet},
    sync::Arc,
    time::Duration,
};

const BACKOFF: Backoff = Backoff::new(Duration::from_secs(1), Duration::from_secs(10));
/// The time after which a refused workload is tried again although no event seemed to help.
const RETRY_INTERVAL: Duration = Duration::from_secs(300);

type Rank = (Reverse<i32>, Revision, PodUid);

/// Each workload is ready, parked until a time, or in an attempt.
#[derive(Default)]
pub(super) struct Backlog {
    all: BTreeMap<PodUid, Waiting>,
    ready: BTreeSet<Rank>,
    parked: BTreeSet<(MonotonicTime, PodUid)>,
}

struct Waiting {
    pod: Arc<PodInfo>,
    created: Revision,
    /// The result of the last attempt, unless that was an error.
    rejection: Option<Rejection>,
    backoff: Duration,
    due: MonotonicTime,
}

impl Waiting {
    fn rank(&self) -> Rank {
        (
            Reverse(self.pod.priority),
            self.created,
            self.pod.uid.clone(),
        )
    }
}

impl Backlog {
    /// Adds or replaces a workload, which is then ready.
    pub(super) fn put(&mut self, pod: Arc<PodInfo>, created: Revision) {
        self.remove(&pod.uid);
        let waiting = Waiting {
            pod,
            created,
            rejection: None,
            backoff: Duration::ZERO,
            due: MonotonicTime::default(),
        };
        self.ready.insert(waiting.rank());
        self.all.insert(waiting.pod.uid.clone(), waiting);
    }

    pub(super) fn remove(&mut self, uid: &PodUid) {
        if let Some(waiting) = self.all.remove(uid) {
            self.ready.remove(&waiting.rank());
            self.parked.remove(&(waiting.due, uid.clone()));
        }
    }

    pub(super) fn get(&self, uid: &PodUid) -> Option<&Arc<PodInfo>> {
        self.all.get(uid).map(|waiting| &waiting.pod)
    }

    /// Begins the next attempt, which ends with `remove`, `refused` or `failed`.
    pub(super) fn pop(&mut self, now: MonotonicTime) -> Option<Arc<PodInfo>> {
        while let Some((_, uid)) = self.parked.first().filter(|(due, _)| *due <= now) {
            self.wake(&uid.clone());
        }
        let (_, _, uid) = self.ready.pop_first()?;
        self.get(&uid).cloned()
    }

    /// Parks a workload until an event may help it. Returns whether the reason is new.
    pub(super) fn refused(&mut self, now: MonotonicTime, uid: &PodUid, why: &Rejection) -> bool {
        let is_new = self
            .all
            .get(uid)
            .is_some_and(|waiting| waiting.rejection.as_ref() != Some(why));
        self.park(now, uid, Some(why.clone()));
        is_new
    }

    /// Parks a workload for a backoff, whatever happens.
    pub(super) fn failed(&mut self, now: MonotonicTime, uid: &PodUid) {
        self.park(now, uid, None);
    }

    pub(super) fn wake(&mut self, uid: &PodUid) {
        if let Some(waiting) = self.all.get(uid)
            && self.parked.remove(&(waiting.due, uid.clone()))
        {
            self.ready.insert(waiting.rank());
        }
    }

    /// Wakes the refused workloads that `event` may help.
    pub(super) fn event(&mut self, event: &Event, scheduler: &dyn Scheduler) {
        self.parked.retain(|(_, uid)| {
            let waiting = &self.all[uid];
            let may_help = waiting.rejection.as_ref().is_some_and(|why| {
                let hint = || scheduler.may_help(&waiting.pod, why, event);
                !has_cause(why) || guarded("may_help", hint).unwrap_or(true)
            });
            if may_help {
                self.ready.insert(waiting.rank());
            }
            !may_help
        });
    }

    pub(super) fn next_due(&self) -> Option<MonotonicTime> {
        self.parked.first().map(|(due, _)| *due)
    }

    fn park(&mut self, now: MonotonicTime, uid: &PodUid, rejection: Option<Rejection>) {
        let Some(waiting) = self.all.get_mut(uid) else {
            return;
        };
        self.ready.remove(&waiting.rank());
        self.parked.remove(&(waiting.due, uid.clone()));

        if rejection.as_ref().is_some_and(has_cause) {
            waiting.backoff = Duration::ZERO;
            waiting.due = now + RETRY_INTERVAL;
        } else {
            waiting.backoff = BACKOFF.after(Some(waiting.backoff));
            waiting.due = now + waiting.backoff;
        }
        waiting.rejection = rejection;
        self.parked.insert((waiting.due, uid.clone()));
    }
}

/// Returns whether a plugin has refused, and so can judge which events help.
fn has_cause(why: &Rejection) -> bool {
    why.plugins().next().is_some()
}
