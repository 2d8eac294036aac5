//! The workloads that wait for a host, by priority and then by age.
//!
//! kube-scheduler's queue orders pods by their last attempt, so a steady supply of new ones starves
//! the old. Here a refusal costs no place. The age is a revision, which all leaders agree on.
//!
//! Refused workloads that differ only in name form a line. An event wakes its front, and each one
//! that is not refused again wakes the next, so freed room costs the same behind any length. A
//! scheduler may decide by name, so the rest are tried too, but at most once in [`SWEEP_DELAY`].

use crate::panics::guarded;
use luthier_env::{Backoff, MonotonicTime};
use luthier_sched::{Event, PodInfo, PodUid, Rejection, Scheduler};
use luthier_store::Revision;
use std::{
    cmp::Reverse,
    collections::{BTreeMap, BTreeSet},
    hash::{DefaultHasher, Hash, Hasher},
    ops::Bound::{Excluded, Unbounded},
    sync::Arc,
    time::Duration,
};

const BACKOFF: Backoff = Backoff::new(Duration::from_secs(1), Duration::from_secs(10));
/// The time after which a refused workload is tried again although no event seemed to help.
const RETRY_INTERVAL: Duration = Duration::from_secs(300);
/// The number of workloads of one line that an event wakes.
const FRONT: usize = 8;
/// The time from an event until the workloads behind the fronts are tried.
const SWEEP_DELAY: Duration = Duration::from_secs(10);

type Rank = (Reverse<i32>, Revision, PodUid);

/// Each workload is ready, parked until a time, or in an attempt.
#[derive(Default)]
pub(super) struct Backlog {
    all: BTreeMap<PodUid, Waiting>,
    ready: BTreeSet<Rank>,
    parked: BTreeSet<(MonotonicTime, PodUid)>,
    /// The workloads whose last attempt was refused, by their shape. They stay while they are ready,
    /// so that a burst of events wakes the same front.
    lines: BTreeMap<u64, BTreeSet<Rank>>,
    sweep_at: Option<MonotonicTime>,
    /// Whether an event has passed over a workload since the last `pop`.
    needs_sweep: bool,
}

struct Waiting {
    pod: Arc<PodInfo>,
    created: Revision,
    shape: u64,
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
    pub(super) fn put(&mut self, pod: Arc<PodInfo>, created: Revision, avoided: &[String]) {
        self.remove(&pod.uid);
        let waiting = Waiting {
            shape: shape(&pod, avoided),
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
        self.unpark(uid);
        if self
            .all
            .get(uid)
            .is_some_and(|it| self.ready.remove(&it.rank()))
        {
            self.wake_next(uid);
        }
        self.all.remove(uid);
    }

    pub(super) fn get(&self, uid: &PodUid) -> Option<&Arc<PodInfo>> {
        self.all.get(uid).map(|waiting| &waiting.pod)
    }

    /// Begins the next attempt, which ends with `remove`, `refused` or `failed`.
    pub(super) fn pop(&mut self, now: MonotonicTime) -> Option<Arc<PodInfo>> {
        if std::mem::take(&mut self.needs_sweep) {
            self.sweep_at.get_or_insert(now + SWEEP_DELAY);
        }
        if self.sweep_at.take_if(|due| *due <= now).is_some() {
            for (_, _, uid) in std::mem::take(&mut self.lines).into_values().flatten() {
                self.wake(&uid);
            }
        }
        while let Some((_, uid)) = self.parked.first().filter(|(due, _)| *due <= now) {
            self.wake(&uid.clone());
        }
        let (_, _, uid) = self.ready.pop_first()?;
        self.unpark(&uid);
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
        self.wake_next(uid);
    }

    pub(super) fn wake(&mut self, uid: &PodUid) {
        if let Some(waiting) = self.all.get(uid)
            && self.parked.remove(&(waiting.due, uid.clone()))
        {
            self.ready.insert(waiting.rank());
        }
    }

    /// Wakes the workload behind `uid` in its line.
    pub(super) fn wake_next(&mut self, uid: &PodUid) {
        let next = self.all.get(uid).and_then(|waiting| {
            let line = self.lines.get(&waiting.shape)?;
            line.range((Excluded(waiting.rank()), Unbounded)).next()
        });
        if let Some((_, _, next)) = next.cloned() {
            self.wake(&next);
        }
    }

    /// Wakes the refused workloads that `event` may help.
    pub(super) fn event(&mut self, event: &Event, scheduler: &dyn Scheduler) {
        self.needs_sweep |= self.lines.values().any(|line| line.len() > FRONT);
        let mut helped = vec![];
        for (_, _, uid) in self.lines.values().flat_map(|line| line.iter().take(FRONT)) {
            let waiting = &self.all[uid];
            let may_help = waiting.rejection.as_ref().is_some_and(|why| {
                let hint = || scheduler.may_help(&waiting.pod, why, event);
                !has_cause(why) || guarded("may_help", hint).unwrap_or(true)
            });
            if may_help {
                helped.push(uid.clone());
            }
        }
        helped.iter().for_each(|uid| self.wake(uid));
    }

    pub(super) fn next_due(&self) -> Option<MonotonicTime> {
        let parked = self.parked.first().map(|(due, _)| *due);
        parked.into_iter().chain(self.sweep_at).min()
    }

    /// Takes a workload out of its line, and cancels its timer.
    fn unpark(&mut self, uid: &PodUid) {
        let Some(waiting) = self.all.get(uid) else {
            return;
        };
        if let Some(line) = self.lines.get_mut(&waiting.shape) {
            line.remove(&waiting.rank());
            if line.is_empty() {
                self.lines.remove(&waiting.shape);
            }
        }
        self.parked.remove(&(waiting.due, uid.clone()));
    }

    fn park(&mut self, now: MonotonicTime, uid: &PodUid, rejection: Option<Rejection>) {
        self.unpark(uid);
        let Some(waiting) = self.all.get_mut(uid) else {
            return;
        };
        self.ready.remove(&waiting.rank());
        if rejection.is_some() {
            let line = self.lines.entry(waiting.shape).or_default();
            line.insert(waiting.rank());
        }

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

/// Hashes all that placement depends on but the name. A collision only delays work until a sweep.
fn shape(pod: &PodInfo, avoided: &[String]) -> u64 {
    let mut nameless = pod.clone().with_uid("");
    nameless.name = Arc::default();
    let mut hasher = DefaultHasher::new();
    (format!("{nameless:?}"), avoided).hash(&mut hasher);
    hasher.finish()
}

/// Returns whether a plugin has refused, and so can judge which events help.
fn has_cause(why: &Rejection) -> bool {
    why.plugins().next().is_some()
}
