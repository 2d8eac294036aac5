//! The scheduling queue.
//!
//! Source: `pkg/scheduler/backend/queue/scheduling_queue.go`.

use crate::{Event, PodInfo, PodUid, Rejection, Scheduler};
use luthier_env::MonotonicTime;
use std::{
    cmp::Reverse,
    collections::{BTreeMap, BTreeSet, VecDeque},
    sync::Arc,
    time::Duration,
};

/// A scheduling queue with active, backoff, unschedulable and gated pods, as in kube-scheduler
/// 1.36.
///
/// Pods are ordered by priority, then by how long they have waited. A rejected pod stays
/// unschedulable until an [`Event`] may help it, or for five minutes. It then backs off for 1 s, 2
/// s, 4 s and so on, up to 10 s. If the active queue is empty, a pod is popped before its backoff
/// expires.
///
/// The queue has no clock and starts no task. The caller passes in the current time.
///
/// ```
/// use luthier_env::MonotonicTime;
/// use luthier_sched::{FirstFit, PodInfo, Queue};
/// use std::time::Duration;
///
/// let (mut queue, now) = (Queue::default(), MonotonicTime(Duration::ZERO));
/// queue.put(now, PodInfo::new("batch").into(), &FirstFit);
/// queue.put(now, PodInfo::new("urgent").with_priority(10).into(), &FirstFit);
/// assert_eq!(&*queue.pop().unwrap().pod.name, "urgent");
/// assert_eq!(queue.pending().active, 1);
/// ```
#[derive(Debug, Default)]
pub struct Queue {
    backoff: Backoff,
    pods: BTreeMap<PodUid, Entry>,
    active: BTreeSet<SortKey>,
    backing_off: BTreeSet<(MonotonicTime, SortKey)>,
    error_backoff: BTreeSet<(MonotonicTime, SortKey)>,
    unschedulable: BTreeSet<PodUid>,
    /// Events that arrived while pods were in flight, checked if such a pod is rejected.
    /// `dropped_events` counts the events before the first one.
    events: VecDeque<Event>,
    dropped_events: u64,
    /// The in-flight pods, each with the number of events that had arrived when it was popped.
    in_flight: BTreeSet<(u64, PodUid)>,
}

/// The backoff between a pod's scheduling attempts.
#[derive(Copy, Clone, Debug, PartialEq, Eq)]
pub struct Backoff {
    /// The backoff after the first rejection, which doubles with each further one. 1 s by default.
    pub initial: Duration,
    /// The maximum backoff. 10 s by default.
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

/// The number of pods in each part of a [`Queue`], excluding in-flight pods.
#[derive(Copy, Clone, Debug, Default, PartialEq, Eq)]
#[non_exhaustive]
pub struct PendingCounts {
    /// Pods that are ready to be scheduled.
    pub active: usize,
    /// Pods that are backing off after a rejection or an error.
    pub backoff: usize,
    /// Pods that are waiting for a cluster event.
    pub unschedulable: usize,
    /// Pods that have scheduling gates.
    pub gated: usize,
}

/// The time after which an unschedulable pod is retried without an event.
const MAX_UNSCHEDULABLE_DURATION: Duration = Duration::from_secs(300);
/// The maximum number of events kept for in-flight pods. A pod whose events were dropped is assumed
/// to have missed a relevant one.
const MAX_IN_FLIGHT_EVENTS: usize = 4096;

/// The sort key: highest priority, then earliest timestamp, then UID as a tie-breaker.
type SortKey = (Reverse<i32>, MonotonicTime, PodUid);

#[derive(Debug)]
struct Entry {
    pod: Arc<PodInfo>,
    added: MonotonicTime,
    /// The time at which the pod was added, or its last attempt ended.
    since: MonotonicTime,
    rejection: Rejection,
    attempts: u32,
    rejections: u32,
    failures: u32,
    state: QueueState,
    /// The pod's key in the set for its current state.
    sort_key: SortKey,
    /// For an in-flight pod, the event count and the pod itself at the time it was popped.
    popped: Option<(u64, Arc<PodInfo>)>,
}

/// The state of a pod in a [`Queue`].
#[derive(Copy, Clone, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub enum QueueState {
    /// In the active queue, ready to be scheduled.
    Active,
    /// Backing off until this time. Popped earlier if the active queue is empty.
    #[doc(alias = "Backoff")]
    Resting(MonotonicTime),
    /// Backing off until this time after an error that was not a rejection. Never popped early.
    #[doc(alias = "ErrorBackoff")]
    Failed(MonotonicTime),
    /// Unschedulable until the cluster changes.
    #[doc(alias = "Unschedulable")]
    Waiting,
    /// Blocked by [scheduling gates](PodInfo::gates).
    Gated,
    /// In flight: returned by [`Queue::pop`] and being scheduled.
    #[doc(alias = "InFlight")]
    Leaving,
}

/// A scheduling attempt: a pod popped from a [`Queue`].
#[derive(Clone, Debug)]
#[non_exhaustive]
pub struct Attempt {
    /// The pod to schedule.
    pub pod: Arc<PodInfo>,
    /// The number of this attempt, from 1.
    pub number: u32,
    /// The time at which the pod was added, or its last gate was removed.
    pub added: MonotonicTime,
    /// Whether the pod was popped before its backoff expired.
    pub early: bool,
}

impl Queue {
    /// Creates an empty queue with the given backoff.
    pub fn new(backoff: Backoff) -> Self {
        Self {
            backoff,
            ..Self::default()
        }
    }

    /// Adds or updates a pod. For an unschedulable pod, the queueing hint of `scheduler` decides
    /// whether the update requeues it.
    pub fn put(&mut self, now: MonotonicTime, pod: Arc<PodInfo>, scheduler: &dyn Scheduler) {
        let uid = pod.uid.clone();
        let Some(entry) = self.pods.get_mut(&uid) else {
            let gated = !pod.gates.is_empty();
            let entry = Entry {
                sort_key: (Reverse(pod.priority), now, uid.clone()),
                pod,
                added: now,
                since: now,
                rejection: Rejection::default(),
                attempts: 0,
                rejections: 0,
                failures: 0,
                state: QueueState::Waiting,
                popped: None,
            };
            self.pods.insert(uid.clone(), entry);
            let state = if gated {
                QueueState::Gated
            } else {
                QueueState::Active
            };
            return self.set_state(&uid, state);
        };
        if entry.pod == pod {
            return; // The pod is unchanged.
        }
        let old = std::mem::replace(&mut entry.pod, pod);
        let next = match entry.state {
            QueueState::Gated if entry.pod.gates.is_empty() => {
                entry.added = now;
                self.state_after_backoff(now, &uid)
            }
            QueueState::Waiting => {
                let change = Event::Changed { old };
                if scheduler.may_help(&entry.pod, &entry.rejection, &change) {
                    self.state_after_backoff(now, &uid)
                } else {
                    QueueState::Waiting
                }
            }
            same => same,
        };
        self.set_state(&uid, next);
    }

    /// Removes a pod that was bound or no longer needs scheduling.
    pub fn remove(&mut self, pod: &PodUid) -> Option<Arc<PodInfo>> {
        let entry = self.pods.remove(pod)?;
        self.unlink(&entry);
        Some(entry.pod)
    }

    /// Pops the next pod to schedule. End the attempt with [`remove`](Self::remove),
    /// [`refused`](Self::refused) or [`failed`](Self::failed).
    pub fn pop(&mut self) -> Option<Attempt> {
        let first = self.active.first().map(|(_, _, uid)| uid);
        let uid = first.or_else(|| self.backing_off.first().map(|(_, (_, _, uid))| uid))?;
        self.take(&uid.clone())
    }

    /// Pops a specific pod, for example with the rest of its gang. Returns `None` if it is unknown,
    /// gated or in flight.
    pub fn take(&mut self, uid: &PodUid) -> Option<Attempt> {
        let seen = self.dropped_events + self.events.len() as u64;
        let entry = self.pods.get_mut(uid)?;
        if matches!(entry.state, QueueState::Gated | QueueState::Leaving) {
            return None;
        }
        entry.attempts += 1;
        entry.popped = Some((seen, entry.pod.clone()));
        let attempt = Attempt {
            pod: entry.pod.clone(),
            number: entry.attempts,
            added: entry.added,
            early: matches!(entry.state, QueueState::Resting(_)),
        };
        self.set_state(uid, QueueState::Leaving);
        Some(attempt)
    }

    /// Records that a popped pod is unschedulable. If a relevant event arrived during the attempt,
    /// the pod is retried after its backoff.
    pub fn refused(
        &mut self,
        now: MonotonicTime,
        pod: &PodUid,
        rejection: Rejection,
        scheduler: &dyn Scheduler,
    ) {
        if rejection.plugins().next().is_none() {
            // No plugin rejected the pod, so there were no nodes.
            return self.failed(now, pod);
        }
        let Some(entry) = self.pods.get_mut(pod) else {
            return;
        };
        entry.since = now;
        entry.rejections += 1;
        entry.failures = 0;
        entry.rejection = rejection;
        let (seen, old) = entry.popped.clone().unwrap_or((0, entry.pod.clone()));
        let helps = |event: &Event| scheduler.may_help(&entry.pod, &entry.rejection, event);
        let requeue = seen < self.dropped_events
            || self
                .events
                .iter()
                .skip((seen - self.dropped_events) as usize)
                .any(helps)
            || (old != entry.pod && helps(&Event::Changed { old }));
        let next = if requeue {
            self.state_after_backoff(now, pod)
        } else {
            QueueState::Waiting
        };
        self.set_state(pod, next);
    }

    /// Records that the attempt for a popped pod ended in an error. The pod is retried after its
    /// backoff.
    pub fn failed(&mut self, now: MonotonicTime, pod: &PodUid) {
        let Some(entry) = self.pods.get_mut(pod) else {
            return;
        };
        entry.since = now;
        entry.failures += 1;
        entry.rejection = Rejection::default();
        self.start_full_backoff(now, pod);
    }

    /// Returns an untried pod that was popped [early](Attempt::early) to the queue, for the rest of
    /// its backoff.
    pub fn put_back(&mut self, now: MonotonicTime, pod: &PodUid) {
        if let Some(entry) = self.pods.get_mut(pod) {
            entry.attempts = entry.attempts.saturating_sub(1);
            self.start_full_backoff(now, pod);
        }
    }

    /// Requeues an unschedulable pod, subject to its backoff.
    pub fn wake(&mut self, now: MonotonicTime, pod: &PodUid) {
        if self.unschedulable.contains(pod) {
            self.set_state(pod, self.state_after_backoff(now, pod));
        }
    }

    /// Moves a rejected pod to its original position in the active queue, without backoff. Call it
    /// when the pod's preemption victims are gone.
    pub fn activate(&mut self, pod: &PodUid) {
        if let Some(entry) = self.pods.get_mut(pod)
            && matches!(
                entry.state,
                QueueState::Waiting | QueueState::Resting(_) | QueueState::Active
            )
        {
            entry.since = entry.added;
            self.set_state(pod, QueueState::Active);
        }
    }

    fn start_full_backoff(&mut self, now: MonotonicTime, pod: &PodUid) {
        let next = match self.state_after_backoff(now, pod) {
            QueueState::Resting(until) => QueueState::Failed(until),
            other => other,
        };
        self.set_state(pod, next);
    }

    /// Requeues the unschedulable pods that `event` may help, subject to their backoff.
    pub fn event(&mut self, now: MonotonicTime, event: Event, scheduler: &dyn Scheduler) {
        let helped = self.unschedulable.iter().filter(|uid| {
            let entry = self.pods.get(*uid);
            entry.is_some_and(|e| scheduler.may_help(&e.pod, &e.rejection, &event))
        });
        for uid in helped.cloned().collect::<Vec<_>>() {
            self.wake(now, &uid);
        }
        if !self.in_flight.is_empty() {
            self.events.push_back(event);
            if self.events.len() > MAX_IN_FLIGHT_EVENTS {
                self.events.pop_front();
                self.dropped_events += 1;
            }
        }
    }

    /// Moves the pods whose backoff has expired to the active queue.
    pub fn flush_backoff(&mut self, now: MonotonicTime) {
        let over = |until: &MonotonicTime| *until < whole_second(now);
        let backing_off = self.backing_off.iter().take_while(|(until, _)| over(until));
        let failed = self
            .error_backoff
            .iter()
            .take_while(|(until, _)| over(until));
        let uids: Vec<_> = backing_off
            .chain(failed)
            .map(|(_, (_, _, uid))| uid.clone())
            .collect();
        for uid in uids {
            self.set_state(&uid, QueueState::Active);
        }
    }

    /// Requeues the pods that have been unschedulable for five minutes, in case an event was
    /// missed.
    pub fn flush_unschedulable(&mut self, now: MonotonicTime) {
        let timed_out = |uid: &&PodUid| {
            let entry = self.pods.get(*uid);
            entry.is_some_and(|e| now - e.since > MAX_UNSCHEDULABLE_DURATION)
        };
        for uid in self
            .unschedulable
            .iter()
            .filter(timed_out)
            .cloned()
            .collect::<Vec<_>>()
        {
            self.wake(now, &uid);
        }
    }

    /// Returns the next time at which [`flush_backoff`](Self::flush_backoff) will move a pod.
    pub fn next_backoff_expiry(&self) -> Option<MonotonicTime> {
        let first = [self.backing_off.first(), self.error_backoff.first()];
        let until = first.into_iter().flatten().map(|(until, _)| *until).min()?;
        Some(until + Duration::from_secs(1))
    }

    /// Returns a pod's state and its last rejection.
    pub fn state(&self, pod: &PodUid) -> Option<(QueueState, &Rejection)> {
        self.pods.get(pod).map(|e| (e.state, &e.rejection))
    }

    /// Returns the number of pods in each state.
    pub fn pending(&self) -> PendingCounts {
        let (active, unschedulable) = (self.active.len(), self.unschedulable.len());
        let backoff = self.backing_off.len() + self.error_backoff.len();
        let gated = self.pods.len() - active - backoff - unschedulable - self.in_flight.len();
        PendingCounts {
            active,
            backoff,
            unschedulable,
            gated,
        }
    }

    /// Returns all pods and their states, in UID order.
    pub fn iter(&self) -> impl Iterator<Item = (&Arc<PodInfo>, QueueState)> {
        self.pods.values().map(|e| (&e.pod, e.state))
    }

    /// Returns the backoff state if the pod's backoff has not expired, and otherwise the active
    /// state.
    fn state_after_backoff(&self, now: MonotonicTime, pod: &PodUid) -> QueueState {
        let Some(entry) = self.pods.get(pod) else {
            return QueueState::Active;
        };
        let count = match entry.failures {
            0 => entry.rejections,
            failures => failures,
        };
        if count == 0 {
            return QueueState::Active;
        }
        let delays = luthier_env::Backoff::new(self.backoff.initial, self.backoff.max);
        let until = whole_second(entry.since + delays.nth((count - 1).min(u32::BITS)));
        if until < whole_second(now) {
            QueueState::Active
        } else {
            QueueState::Resting(until)
        }
    }

    /// Moves a pod to the state `next`.
    fn set_state(&mut self, uid: &PodUid, next: QueueState) {
        let Some(mut entry) = self.pods.remove(uid) else {
            return;
        };
        self.unlink(&entry);
        entry.sort_key = (Reverse(entry.pod.priority), entry.since, uid.clone());
        entry.state = next;
        let sort_key = entry.sort_key.clone();
        match next {
            QueueState::Active => drop(self.active.insert(sort_key)),
            QueueState::Resting(until) => drop(self.backing_off.insert((until, sort_key))),
            QueueState::Failed(until) => drop(self.error_backoff.insert((until, sort_key))),
            QueueState::Waiting => drop(self.unschedulable.insert(uid.clone())),
            QueueState::Gated => {}
            QueueState::Leaving => {
                let seen = entry.popped.as_ref().map_or(0, |(seen, _)| *seen);
                self.in_flight.insert((seen, uid.clone()));
            }
        }
        self.pods.insert(uid.clone(), entry);
    }

    /// Removes an entry from the set for its current state.
    fn unlink(&mut self, entry: &Entry) {
        let uid = &entry.pod.uid;
        match entry.state {
            QueueState::Active => drop(self.active.remove(&entry.sort_key)),
            QueueState::Resting(until) => {
                self.backing_off.remove(&(until, entry.sort_key.clone()));
            }
            QueueState::Failed(until) => {
                self.error_backoff.remove(&(until, entry.sort_key.clone()));
            }
            QueueState::Waiting => drop(self.unschedulable.remove(uid)),
            QueueState::Gated => {}
            QueueState::Leaving => {
                let seen = entry.popped.as_ref().map_or(0, |(seen, _)| *seen);
                self.in_flight.remove(&(seen, uid.clone()));
                // Drop the events that no in-flight pod needs any more.
                let now = self.dropped_events + self.events.len() as u64;
                let from = self.in_flight.first().map_or(now, |(seen, _)| *seen);
                while self.dropped_events < from {
                    self.events.pop_front();
                    self.dropped_events += 1;
                }
            }
        }
    }
}

/// Truncates to a whole second, so that pods whose backoff ends in the same second are ordered by
/// priority.
fn whole_second(t: MonotonicTime) -> MonotonicTime {
    MonotonicTime(Duration::from_secs(t.0.as_secs()))
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::{FirstFit, NodeInfo, NodeSet, Reason, Resolution};

    fn at(ms: u64) -> MonotonicTime {
        MonotonicTime(Duration::from_millis(ms))
    }

    fn pod(name: &str, priority: i32) -> Arc<PodInfo> {
        Arc::new(PodInfo::new(name).with_priority(priority))
    }

    fn node_full() -> Rejection {
        let mut rejection = Rejection::of(1);
        let reason = Reason::fixed("full", Resolution::Preemption);
        rejection.refuse("Test", &reason, &NodeSet::first(1));
        rejection
    }

    fn next(queue: &mut Queue) -> Option<String> {
        queue.pop().map(|a| a.pod.name.to_string())
    }

    #[test]
    fn pods_pop_by_priority_then_by_wait_time() {
        let mut q = Queue::default();
        for (ms, name, priority) in [(1, "old", 0), (2, "young", 0), (3, "urgent", 9)] {
            q.put(at(ms), pod(name, priority), &FirstFit);
        }
        let order: Vec<_> = std::iter::from_fn(|| next(&mut q)).collect();
        assert_eq!(order, ["urgent", "old", "young"]);
    }

    #[test]
    fn rejected_pod_waits_for_event_and_backs_off_exponentially() {
        let mut q = Queue::default();
        q.put(at(0), pod("p", 0), &FirstFit);
        let uid = pod("p", 0).uid.clone();
        let mut now = 100;
        for delay in [1, 2, 4, 8, 10, 10] {
            assert_eq!(next(&mut q).as_deref(), Some("p"));
            q.refused(at(now), &uid, node_full(), &FirstFit);
            assert_eq!(q.state(&uid).unwrap().0, QueueState::Waiting);
            assert_eq!(next(&mut q), None);
            q.event(
                at(now),
                Event::NodeAdded(Arc::new(NodeInfo::new("n"))),
                &FirstFit,
            );
            let until = whole_second(at(now + delay * 1000));
            assert_eq!(q.state(&uid).unwrap().0, QueueState::Resting(until));
            now = until.0.as_millis() as u64 + 1100;
            q.flush_backoff(at(now));
            assert_eq!(q.state(&uid).unwrap().0, QueueState::Active);
        }
    }

    #[test]
    fn event_during_attempt_requeues_rejected_pod() {
        let mut q = Queue::default();
        q.put(at(0), pod("p", 0), &FirstFit);
        let attempt = q.pop().unwrap();
        q.event(
            at(1),
            Event::NodeAdded(Arc::new(NodeInfo::new("n"))),
            &FirstFit,
        );
        q.refused(at(2), &attempt.pod.uid, node_full(), &FirstFit);
        assert!(matches!(
            q.state(&attempt.pod.uid).unwrap().0,
            QueueState::Resting(_)
        ));
        assert!(q.events.is_empty());
    }

    #[test]
    fn gated_pod_is_not_popped_until_gate_is_removed() {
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
    fn removing_all_pods_leaves_no_queue_state() {
        let mut q = Queue::default();
        for i in 0..4 {
            q.put(at(i), pod(&format!("p{i}"), 0), &FirstFit);
        }
        let first = q.pop().unwrap().pod;
        let second = q.pop().unwrap().pod;
        q.event(at(5), Event::Other("x".into()), &FirstFit);
        q.refused(at(6), &second.uid, node_full(), &FirstFit);
        for i in 0..4 {
            assert!(q.remove(&pod(&format!("p{i}"), 0).uid).is_some());
        }
        assert!(q.remove(&first.uid).is_none());
        assert!(q.active.is_empty() && q.backing_off.is_empty() && q.unschedulable.is_empty());
        assert!(q.in_flight.is_empty() && q.events.is_empty() && q.pods.is_empty());
    }
}
