use crate::{Event, PodInfo, PodUid, Rejection, Scheduler};
use luthier_env::Mono;
use std::{
    cmp::Reverse,
    collections::{BTreeMap, BTreeSet, VecDeque},
    sync::Arc,
    time::Duration,
};

/// Pods that wait to be placed: who is next, who must rest first, and who waits for the cluster to change.
///
/// It has no clock and no task; its caller says what time it is. The order is that of kube-scheduler 1.36: higher priority first, then whoever
/// waits longest. A pod that was refused waits for an [`Event`] that may help it, or for five minutes, and rests before its next attempt for 1 s, 2 s,
/// 4 s and so on up to 10 s; when nobody else is waiting it need not rest.
#[derive(Debug, Default)]
pub struct Queue {
    backoff: Backoff,
    pods: BTreeMap<PodUid, Entry>,
    active: BTreeSet<Rank>,
    resting: BTreeSet<(Mono, Rank)>,
    failed: BTreeSet<(Mono, Rank)>,
    waiting: BTreeSet<PodUid>,
    /// What happened while somebody was being placed, to be looked at if he is refused. `missed` events went before the first of it.
    events: VecDeque<Event>,
    missed: u64,
    /// Who is being placed, and how many events there had been when that began.
    leaving: BTreeSet<(u64, PodUid)>,
}

/// How long a pod rests between attempts.
#[derive(Copy, Clone, Debug, PartialEq, Eq)]
pub struct Backoff {
    /// After its first refusal; it doubles with each further one. 1 s by default.
    pub initial: Duration,
    /// At most. 10 s by default.
    pub max: Duration,
}

impl Default for Backoff {
    fn default() -> Self {
        Self {
            initial: Duration::from_secs(1),
            max: Duration::from_secs(10),
        }
    }
}

/// How many pods are in each part of a [`Queue`], without those that are being placed.
#[derive(Copy, Clone, Debug, Default, PartialEq, Eq)]
#[non_exhaustive]
pub struct PendingCounts {
    /// Waiting for their turn.
    pub active: usize,
    /// Resting after a refusal or a failure.
    pub backoff: usize,
    /// Waiting for an event.
    pub unschedulable: usize,
    /// Held by gates.
    pub gated: usize,
}

/// Those who wait for an event are tried again after this all the same.
const PATIENCE: Duration = Duration::from_secs(300);
/// Beyond it, whoever is being placed is taken to have missed something.
const MOST_EVENTS: usize = 4096;

/// Highest priority, then earliest, then by name of no meaning.
type Rank = (Reverse<i32>, Mono, PodUid);

#[derive(Debug)]
struct Entry {
    pod: Arc<PodInfo>,
    added: Mono,
    /// When it was added, or refused last.
    since: Mono,
    why: Rejection,
    attempts: u32,
    refusals: u32,
    failures: u32,
    standing: QueueState,
    /// By what it is found where it stands.
    rank: Rank,
    /// While it is being placed: how many events there had been, and what the pod was like.
    left: Option<(u64, Arc<PodInfo>)>,
}

/// Where a pod stands.
#[derive(Copy, Clone, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub enum QueueState {
    /// To be placed as soon as its turn comes.
    Active,
    /// Rests until then; earlier if nobody else is waiting.
    Resting(Mono),
    /// Something went wrong that was not the pod's fault; it is tried again then.
    Failed(Mono),
    /// Fits nowhere until something changes.
    Waiting,
    /// Has [gates](PodInfo::gates).
    Gated,
    /// Was taken by [`Queue::pop`] and is being placed.
    Leaving,
}

/// A pod whose turn it is.
#[derive(Clone, Debug)]
#[non_exhaustive]
pub struct Attempt {
    /// Who.
    pub pod: Arc<PodInfo>,
    /// From 1.
    pub number: u32,
    /// When the pod came into the queue, or lost its last gate.
    pub added: Mono,
    /// Its rest was not over.
    pub early: bool,
}

impl Queue {
    /// An empty queue whose pods rest so.
    pub fn new(backoff: Backoff) -> Self {
        Self {
            backoff,
            ..Self::default()
        }
    }

    /// Adds a pod, or says anew what it is like. `judge` says whether the change may help it if it was refused.
    pub fn put(&mut self, now: Mono, pod: Arc<PodInfo>, judge: &dyn Scheduler) {
        let uid = pod.uid.clone();
        let Some(entry) = self.pods.get_mut(&uid) else {
            let gated = !pod.gates.is_empty();
            let entry = Entry {
                rank: (Reverse(pod.priority), now, uid.clone()),
                pod,
                added: now,
                since: now,
                why: Rejection::default(),
                attempts: 0,
                refusals: 0,
                failures: 0,
                standing: QueueState::Waiting,
                left: None,
            };
            self.pods.insert(uid.clone(), entry);
            let standing = if gated {
                QueueState::Gated
            } else {
                QueueState::Active
            };
            return self.stand(&uid, standing);
        };
        if entry.pod == pod {
            return; // said again: nothing for anyone to decide anew
        }
        let old = std::mem::replace(&mut entry.pod, pod);
        let next = match entry.standing {
            QueueState::Gated if entry.pod.gates.is_empty() => {
                entry.added = now;
                self.after_rest(now, &uid)
            }
            QueueState::Waiting => {
                let change = Event::Changed { old };
                match judge.may_help(&entry.pod, &entry.why, &change) {
                    true => self.after_rest(now, &uid),
                    false => QueueState::Waiting,
                }
            }
            same => same,
        };
        self.stand(&uid, next);
    }

    /// Takes a pod out for good: it was placed, or is no longer wanted.
    pub fn remove(&mut self, pod: &PodUid) -> Option<Arc<PodInfo>> {
        let entry = self.pods.remove(pod)?;
        self.leave(&entry);
        Some(entry.pod)
    }

    /// The next pod to place. Follow it with [`remove`](Self::remove), [`refused`](Self::refused) or [`failed`](Self::failed).
    pub fn pop(&mut self) -> Option<Attempt> {
        let first = self.active.first().map(|(_, _, uid)| uid);
        let uid = first.or_else(|| self.resting.first().map(|(_, (_, _, uid))| uid))?;
        self.take(&uid.clone())
    }

    /// Pops a pod out of turn, for instance with the rest of its gang. `None` if it is not there, is gated, or is being placed.
    pub fn take(&mut self, uid: &PodUid) -> Option<Attempt> {
        let seen = self.missed + self.events.len() as u64;
        let entry = self.pods.get_mut(uid)?;
        if matches!(entry.standing, QueueState::Gated | QueueState::Leaving) {
            return None;
        }
        entry.attempts += 1;
        entry.left = Some((seen, entry.pod.clone()));
        let attempt = Attempt {
            pod: entry.pod.clone(),
            number: entry.attempts,
            added: entry.added,
            early: matches!(entry.standing, QueueState::Resting(_)),
        };
        self.stand(uid, QueueState::Leaving);
        Some(attempt)
    }

    /// A popped pod fits nowhere. If something that may help happened meanwhile, it is tried again after a rest.
    pub fn refused(&mut self, now: Mono, pod: &PodUid, why: Rejection, judge: &dyn Scheduler) {
        if why.plugins().next().is_none() {
            // Nobody refused it: there was no node at all
            return self.failed(now, pod);
        }
        let Some(entry) = self.pods.get_mut(pod) else {
            return;
        };
        entry.since = now;
        entry.refusals += 1;
        entry.failures = 0;
        entry.why = why;
        let (seen, old) = entry.left.clone().unwrap_or((0, entry.pod.clone()));
        let helps = |event: &Event| judge.may_help(&entry.pod, &entry.why, event);
        let hope = seen < self.missed
            || self
                .events
                .iter()
                .skip((seen - self.missed) as usize)
                .any(helps)
            || (old != entry.pod && helps(&Event::Changed { old }));
        let next = match hope {
            true => self.after_rest(now, pod),
            false => QueueState::Waiting,
        };
        self.stand(pod, next);
    }

    /// Placing a popped pod went wrong, through no fault of its own; it is tried again after a rest.
    pub fn failed(&mut self, now: Mono, pod: &PodUid) {
        let Some(entry) = self.pods.get_mut(pod) else {
            return;
        };
        entry.since = now;
        entry.failures += 1;
        entry.why = Rejection::default();
        self.rest_in_full(now, pod);
    }

    /// Puts back a pod that was popped [early](Attempt::early), untried, for the remainder of its rest.
    pub fn put_back(&mut self, now: Mono, pod: &PodUid) {
        if let Some(entry) = self.pods.get_mut(pod) {
            entry.attempts = entry.attempts.saturating_sub(1);
            self.rest_in_full(now, pod);
        }
    }

    /// Has a pod that waits for an event tried again, after its rest.
    pub fn wake(&mut self, now: Mono, pod: &PodUid) {
        if self.waiting.contains(pod) {
            self.stand(pod, self.after_rest(now, pod));
        }
    }

    /// Gives a refused pod its first place in the queue back, without a rest: the room that was made for it is free.
    pub fn activate(&mut self, pod: &PodUid) {
        if let Some(entry) = self.pods.get_mut(pod)
            && matches!(
                entry.standing,
                QueueState::Waiting | QueueState::Resting(_) | QueueState::Active
            )
        {
            entry.since = entry.added;
            self.stand(pod, QueueState::Active);
        }
    }

    fn rest_in_full(&mut self, now: Mono, pod: &PodUid) {
        let next = match self.after_rest(now, pod) {
            QueueState::Resting(until) => QueueState::Failed(until),
            other => other,
        };
        self.stand(pod, next);
    }

    /// Something happened: those whom it may help are tried again, after their rest.
    pub fn event(&mut self, now: Mono, event: Event, judge: &dyn Scheduler) {
        let helped = self.waiting.iter().filter(|uid| {
            let entry = self.pods.get(*uid);
            entry.is_some_and(|e| judge.may_help(&e.pod, &e.why, &event))
        });
        for uid in helped.cloned().collect::<Vec<_>>() {
            self.wake(now, &uid);
        }
        if !self.leaving.is_empty() {
            self.events.push_back(event);
            if self.events.len() > MOST_EVENTS {
                self.events.pop_front();
                self.missed += 1;
            }
        }
    }

    /// Lets those go on whose rest is over.
    pub fn flush_backoff(&mut self, now: Mono) {
        let over = |until: &Mono| *until < whole_second(now);
        let resting = self.resting.iter().take_while(|(until, _)| over(until));
        let failed = self.failed.iter().take_while(|(until, _)| over(until));
        let uids: Vec<_> = resting
            .chain(failed)
            .map(|(_, (_, _, uid))| uid.clone())
            .collect();
        for uid in uids {
            self.stand(&uid, QueueState::Active);
        }
    }

    /// Tries those again who have waited for an event for five minutes, should one have been overlooked.
    pub fn flush_unschedulable(&mut self, now: Mono) {
        let long_ago = |uid: &&PodUid| {
            let entry = self.pods.get(*uid);
            entry.is_some_and(|e| now - e.since > PATIENCE)
        };
        for uid in self
            .waiting
            .iter()
            .filter(long_ago)
            .cloned()
            .collect::<Vec<_>>()
        {
            self.wake(now, &uid);
        }
    }

    /// When [`flush_backoff`](Self::flush_backoff) has something to do next.
    pub fn next_backoff_expiry(&self) -> Option<Mono> {
        let first = [self.resting.first(), self.failed.first()];
        let until = first.into_iter().flatten().map(|(until, _)| *until).min()?;
        Some(until + Duration::from_secs(1))
    }

    /// Where a pod stands, and why it was refused last.
    pub fn state(&self, pod: &PodUid) -> Option<(QueueState, &Rejection)> {
        self.pods.get(pod).map(|e| (e.standing, &e.why))
    }

    /// How many pods stand where.
    pub fn pending(&self) -> PendingCounts {
        let (active, unschedulable) = (self.active.len(), self.waiting.len());
        let backoff = self.resting.len() + self.failed.len();
        let gated = self.pods.len() - active - backoff - unschedulable - self.leaving.len();
        PendingCounts {
            active,
            backoff,
            unschedulable,
            gated,
        }
    }

    /// Every pod, by uid.
    pub fn iter(&self) -> impl Iterator<Item = (&Arc<PodInfo>, QueueState)> {
        self.pods.values().map(|e| (&e.pod, e.standing))
    }

    /// Resting if it must, else active.
    fn after_rest(&self, now: Mono, pod: &PodUid) -> QueueState {
        let Some(entry) = self.pods.get(pod) else {
            return QueueState::Active;
        };
        let count = match entry.failures {
            0 => entry.refusals,
            failures => failures,
        };
        if count == 0 {
            return QueueState::Active;
        }
        let rest = self
            .backoff
            .initial
            .saturating_mul(2_u32.saturating_pow(count - 1));
        let until = whole_second(entry.since + rest.min(self.backoff.max));
        if until < whole_second(now) {
            QueueState::Active
        } else {
            QueueState::Resting(until)
        }
    }

    /// Moves a pod from where it stands to where it stands next.
    fn stand(&mut self, uid: &PodUid, next: QueueState) {
        let Some(mut entry) = self.pods.remove(uid) else {
            return;
        };
        self.leave(&entry);
        entry.rank = (Reverse(entry.pod.priority), entry.since, uid.clone());
        entry.standing = next;
        let rank = entry.rank.clone();
        match next {
            QueueState::Active => drop(self.active.insert(rank)),
            QueueState::Resting(until) => drop(self.resting.insert((until, rank))),
            QueueState::Failed(until) => drop(self.failed.insert((until, rank))),
            QueueState::Waiting => drop(self.waiting.insert(uid.clone())),
            QueueState::Gated => {}
            QueueState::Leaving => {
                let seen = entry.left.as_ref().map_or(0, |(seen, _)| *seen);
                self.leaving.insert((seen, uid.clone()));
            }
        }
        self.pods.insert(uid.clone(), entry);
    }

    /// Takes an entry out of the set that it stands in.
    fn leave(&mut self, entry: &Entry) {
        let uid = &entry.pod.uid;
        match entry.standing {
            QueueState::Active => drop(self.active.remove(&entry.rank)),
            QueueState::Resting(until) => drop(self.resting.remove(&(until, entry.rank.clone()))),
            QueueState::Failed(until) => drop(self.failed.remove(&(until, entry.rank.clone()))),
            QueueState::Waiting => drop(self.waiting.remove(uid)),
            QueueState::Gated => {}
            QueueState::Leaving => {
                let seen = entry.left.as_ref().map_or(0, |(seen, _)| *seen);
                self.leaving.remove(&(seen, uid.clone()));
                // Events that nobody who is being placed needs any more
                let now = self.missed + self.events.len() as u64;
                let from = self.leaving.first().map_or(now, |(seen, _)| *seen);
                while self.missed < from {
                    self.events.pop_front();
                    self.missed += 1;
                }
            }
        }
    }
}

/// Rests end at whole seconds, so that those who rest together are sorted by priority.
fn whole_second(t: Mono) -> Mono {
    Mono(Duration::from_secs(t.0.as_secs()))
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::{FirstFit, NodeInfo, NodeSet, Reason, Resolution};

    fn at(ms: u64) -> Mono {
        Mono(Duration::from_millis(ms))
    }

    fn pod(name: &str, priority: i32) -> Arc<PodInfo> {
        Arc::new(PodInfo::new(name).with_priority(priority))
    }

    fn full() -> Rejection {
        let mut why = Rejection::of(1);
        let reason = Reason::fixed("full", Resolution::Preemption);
        why.refuse("Test", &reason, &NodeSet::first(1));
        why
    }

    fn next(queue: &mut Queue) -> Option<String> {
        queue.pop().map(|a| a.pod.name.to_string())
    }

    #[test]
    fn priority_goes_first_then_whoever_waits_longest() {
        let mut q = Queue::default();
        for (ms, name, priority) in [(1, "old", 0), (2, "young", 0), (3, "urgent", 9)] {
            q.put(at(ms), pod(name, priority), &FirstFit);
        }
        let order: Vec<_> = std::iter::from_fn(|| next(&mut q)).collect();
        assert_eq!(order, ["urgent", "old", "young"]);
    }

    #[test]
    fn a_refused_pod_waits_for_an_event_and_rests_longer_each_time() {
        let mut q = Queue::default();
        q.put(at(0), pod("p", 0), &FirstFit);
        let uid = pod("p", 0).uid.clone();
        let mut now = 100;
        for rest in [1, 2, 4, 8, 10, 10] {
            assert_eq!(next(&mut q).as_deref(), Some("p"));
            q.refused(at(now), &uid, full(), &FirstFit);
            assert_eq!(q.state(&uid).unwrap().0, QueueState::Waiting);
            assert_eq!(next(&mut q), None);
            q.event(
                at(now),
                Event::NodeAdded(Arc::new(NodeInfo::new("n"))),
                &FirstFit,
            );
            let until = whole_second(at(now + rest * 1000));
            assert_eq!(q.state(&uid).unwrap().0, QueueState::Resting(until));
            now = until.0.as_millis() as u64 + 1100;
            q.flush_backoff(at(now));
            assert_eq!(q.state(&uid).unwrap().0, QueueState::Active);
        }
    }

    #[test]
    fn an_event_during_the_attempt_is_not_missed() {
        let mut q = Queue::default();
        q.put(at(0), pod("p", 0), &FirstFit);
        let attempt = q.pop().unwrap();
        q.event(
            at(1),
            Event::NodeAdded(Arc::new(NodeInfo::new("n"))),
            &FirstFit,
        );
        q.refused(at(2), &attempt.pod.uid, full(), &FirstFit);
        assert!(matches!(
            q.state(&attempt.pod.uid).unwrap().0,
            QueueState::Resting(_)
        ));
        assert!(q.events.is_empty());
    }

    #[test]
    fn a_gate_keeps_a_pod_out_until_it_is_gone() {
        let mut q = Queue::default();
        let gated = PodInfo::new("p").with_gate("quota");
        q.put(at(0), Arc::new(gated), &FirstFit);
        q.event(
            at(1),
            Event::NodeAdded(Arc::new(NodeInfo::new("n"))),
            &FirstFit,
        );
        assert_eq!(next(&mut q), None);
        q.put(at(2), pod("p", 0), &FirstFit);
        assert_eq!(next(&mut q).as_deref(), Some("p"));
    }

    #[test]
    fn nothing_is_left_of_a_pod_that_is_removed() {
        let mut q = Queue::default();
        for i in 0..4 {
            q.put(at(i), pod(&format!("p{i}"), 0), &FirstFit);
        }
        let first = q.pop().unwrap().pod;
        let second = q.pop().unwrap().pod;
        q.event(at(5), Event::Other("x".into()), &FirstFit);
        q.refused(at(6), &second.uid, full(), &FirstFit);
        for i in 0..4 {
            assert!(q.remove(&pod(&format!("p{i}"), 0).uid).is_some());
        }
        assert!(q.remove(&first.uid).is_none());
        assert!(q.active.is_empty() && q.resting.is_empty() && q.waiting.is_empty());
        assert!(q.leaving.is_empty() && q.events.is_empty() && q.pods.is_empty());
    }
}
