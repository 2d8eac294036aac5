use crate::{
    Profiles,
    action::Action,
    affinity::budget,
    dispatcher::{Dispatcher, Progress},
    pod::{scheduler_name, trimmed_pod_info, updated_info},
};
use cycle::Cycle;
use gangs::Gangs;
use k8s_openapi::api::{
    core::v1::{Namespace, Node},
    policy::v1::PodDisruptionBudget,
    storage::v1::CSINode,
};
use luthier_core::Delta;
use luthier_env::{Cancel, MonotonicTime};
use luthier_kube::{TrimmedPod, key_of};
use luthier_sched::{
    Event, Interner, NodeId, NodeInfo, PodInfo, PodSelector, PodUid, Queue, Scheduler, Snapshot,
};
use std::{
    collections::{BTreeMap, BTreeSet, VecDeque},
    sync::Arc,
    time::Duration,
};

mod conclusion;
mod cycle;
pub(crate) mod devices;
mod gangs;
mod selector_cost;
mod storage;

/// The scheduler's state machine. It receives API events, keeps the cluster snapshot and the queue,
/// and emits [`Action`]s. It does no I/O.
#[derive(Debug)]
pub(crate) struct SchedulerCache {
    /// The actions to execute, oldest first.
    pub(crate) actions: VecDeque<Action>,
    /// Pods that must not be attempted for now, because a plugin hung on them.
    pub(crate) suspended: BTreeSet<PodUid>,
    profiles: Profiles,
    scheduler: Dispatcher,
    cycle: Option<Cycle>,
    gangs: Gangs,
    interner: Interner,
    cluster: Snapshot,
    queue: Queue,
    placed: BTreeMap<PodUid, Placed>,
    /// The kinds whose initial list is incomplete.
    unsynced: BTreeSet<&'static str>,
    /// The CSINode of each node, by name.
    drivers: BTreeMap<String, Arc<CSINode>>,
    device_claims: devices::DeviceClaims,
    /// The time until which the pods with device claims of each namespace let other pods pass.
    demoted: BTreeMap<String, MonotonicTime>,
    /// The time of the last flush of unschedulable pods.
    last_flush: MonotonicTime,
}

#[derive(Debug)]
struct Placed {
    pod: Arc<PodInfo>,
    node: NodeId,
    /// Set while the pod is assumed: scheduled, but not yet observed as bound. Cancelling it aborts
    /// the binding.
    assumed: Option<Cancel>,
}

/// The kinds that must have synced before the first decision.
const KINDS: [&str; 14] = [
    "pods",
    "nodes",
    "namespaces",
    "budgets",
    "claims",
    "volumes",
    "classes",
    "pools",
    "drivers",
    "attachments",
    "node drivers",
    "device classes",
    "device slices",
    "device claims",
];

/// The interval between flushes of pods that have been unschedulable for too long.
const FLUSH_INTERVAL: Duration = Duration::from_secs(30);

impl SchedulerCache {
    pub(crate) fn new(profiles: &Profiles) -> Self {
        Self {
            actions: VecDeque::new(),
            suspended: BTreeSet::new(),
            profiles: profiles.clone(),
            scheduler: Dispatcher::new(profiles),
            cycle: None,
            gangs: Gangs::default(),
            interner: Interner::default(),
            cluster: Snapshot::default(),
            queue: Queue::new(profiles.backoff),
            placed: BTreeMap::new(),
            unsynced: KINDS
                .into_iter()
                .chain(profiles.pod_groups().then_some("groups"))
                .collect(),
            drivers: BTreeMap::new(),
            device_claims: devices::DeviceClaims::default(),
            demoted: BTreeMap::new(),
            last_flush: MonotonicTime::default(),
        }
    }

    /// Runs one scheduling step, which may add to [`actions`](Self::actions). Returns whether there
    /// was work to do, which is never the case before all kinds have synced.
    ///
    /// `peers` returns a pod's default spreading selector.
    pub(crate) fn step(
        &mut self,
        now: MonotonicTime,
        peers: impl Fn(&PodInfo) -> PodSelector,
    ) -> bool {
        if !self.is_synced() || self.cycle.as_ref().is_some_and(Cycle::awaits_extenders) {
            return false;
        }
        if let Some(cycle) = self.cycle.take() {
            self.advance(now, cycle);
            return true;
        }
        self.settle_devices(now);
        self.queue.flush_backoff(now);
        if now - self.last_flush >= FLUSH_INTERVAL {
            self.queue.flush_unschedulable(now);
            self.last_flush = now;
        }
        let Some(first) = self.queue.pop() else {
            return false;
        };
        if self.is_demoted(now, &first) {
            self.postpone(now, &first.pod);
        } else {
            self.begin(now, first, peers);
        }
        true
    }

    /// Returns whether the initial lists of all kinds are complete.
    pub(crate) fn is_synced(&self) -> bool {
        self.unsynced.is_empty()
    }

    /// Returns whether a cycle is between two steps, during which the snapshot must not change.
    pub(crate) fn is_deciding(&self) -> bool {
        self.cycle
            .as_ref()
            .is_some_and(|cycle| !cycle.awaits_extenders())
    }

    /// Returns how long [`step`](Self::step) will have no work unless an event arrives.
    pub(crate) fn idle(&self, now: MonotonicTime) -> Duration {
        // An expired backoff that was not flushed is waiting for a call. The minimum avoids
        // spinning.
        let remaining = self.queue.next_backoff_expiry().map(|at| at.max(now) - now);
        remaining.map_or(FLUSH_INTERVAL, |left| {
            left.clamp(Duration::from_millis(100), FLUSH_INTERVAL)
        })
    }

    pub(crate) fn progress(&self) -> &Progress {
        self.scheduler.progress()
    }

    /// Updates the queue and cache size gauges.
    pub(crate) fn update_gauges(&self) {
        let mut pending = self.queue.pending();
        pending.gated += self.gangs.parked.len();
        self.profiles
            .metrics()
            .sizes(pending, self.cluster.nodes().len(), self.placed.len());
    }

    /// Records that the initial list of a kind is complete.
    fn mark_synced(&mut self, kind: &str) {
        self.unsynced.remove(kind);
    }

    pub(crate) fn namespace_changed(&mut self, _: MonotonicTime, delta: Delta<Namespace>) {
        let (namespace, known) = match delta {
            Delta::Upsert { new, .. } => (new, true),
            Delta::Delete(old) => (old, false),
            _ => return self.mark_synced("namespaces"),
        };
        let labels = namespace.metadata.labels.iter().flatten();
        let labels = labels.map(|(key, value)| (&**key, &**value));
        let name = namespace.metadata.name.as_deref().unwrap_or_default();
        let labels = known.then(|| labels.collect());
        self.cluster.set_namespace(name, labels);
    }

    pub(crate) fn budget_changed(&mut self, _: MonotonicTime, delta: Delta<PodDisruptionBudget>) {
        match delta {
            Delta::Upsert { new, .. } => {
                let name = key_of(&*new).to_string();
                self.cluster.set_budget(name, Some(budget(&new)));
            }
            Delta::Delete(old) => self.cluster.set_budget(key_of(&*old).to_string(), None),
            _ => self.mark_synced("budgets"),
        }
    }

    pub(crate) fn node_changed(&mut self, now: MonotonicTime, delta: Delta<Node>) {
        match delta {
            Delta::Upsert { new, .. } => self.set_node(now, self.node_with_drivers(&new)),
            Delta::Delete(old) => {
                let name = old.metadata.name.as_deref().unwrap_or_default();
                let node = self.cluster.remove_node(name);
                let pods = node.iter().flat_map(|node| self.cluster.pods(*node));
                let assumed = pods.filter_map(|pod| self.placed.get(&pod.uid)?.assumed.as_ref());
                assumed.for_each(Cancel::cancel);
                let event = Event::NodeRemoved(Arc::new(self.node_with_drivers(&old)));
                self.queue.event(now, event, &self.scheduler);
            }
            _ => self.mark_synced("nodes"),
        }
    }

    fn set_node(&mut self, now: MonotonicTime, node: NodeInfo) {
        let new = Arc::new(node);
        let known = self.cluster.node(&new.name);
        let old = known.and_then(|id| self.cluster.info(id)).cloned();
        let event = match old {
            Some(old) if old == new => return, // Only a heartbeat.
            Some(old) => Event::NodeChanged {
                old,
                new: new.clone(),
            },
            None => Event::NodeAdded(new.clone()),
        };
        self.cluster.set_node(new);
        self.queue.event(now, event, &self.scheduler);
    }

    pub(crate) fn pod_changed(&mut self, now: MonotonicTime, delta: Delta<TrimmedPod>) {
        match delta {
            Delta::Upsert { mut old, new } => {
                // The pod was deleted and recreated under the same name between two events.
                if let Some(old) = old.take_if(|old| old.metadata.uid != new.metadata.uid) {
                    self.forget_pod(now, &uid(&old));
                }
                self.upsert(now, &new, old.as_deref());
            }
            Delta::Delete(old) => self.forget_pod(now, &uid(&old)),
            _ => self.mark_synced("pods"),
        }
    }

    /// Converts a pod. The update of a bound pod usually leaves most of the result as it is.
    fn convert(&mut self, pod: &TrimmedPod, old: Option<&TrimmedPod>) -> Arc<PodInfo> {
        let updated = old.and_then(|old| {
            let bound = self.placed.get(&uid(old)).filter(|p| p.assumed.is_none())?;
            updated_info(&bound.pod, old, pod)
        });
        updated.map_or_else(|| self.interner.pod(&trimmed_pod_info(pod)), Arc::new)
    }

    /// Adds a pod, or updates it from `old`.
    fn upsert(&mut self, now: MonotonicTime, pod: &TrimmedPod, old: Option<&TrimmedPod>) {
        let phase = pod.status.as_ref().and_then(|s| s.phase.as_deref());
        if matches!(phase, Some("Succeeded" | "Failed")) {
            return self.forget_pod(now, &uid(pod));
        }

        let info = self.convert(pod, old);
        let ours = self.scheduler.assign(&info.uid, scheduler_name(pod));
        if info.node_name.is_none() && (!ours || pod.metadata.deletion_timestamp.is_some()) {
            return self.forget_pod(now, &info.uid);
        }
        self.update_gang_membership(now, pod, &info);
        if let Some(node) = info.node_name.clone() {
            self.clear_nomination(now, &info);
            self.queue.remove(&info.uid);
            self.gangs.parked.remove(&info.uid);
            return self.observe_bound(now, info, &node);
        }
        if let Some(parked) = self.gangs.parked.get_mut(&info.uid) {
            *parked = info;
            return;
        }
        // Follows the API's nomination only when it changes, because it may lag behind local
        // decisions.
        let nominated = old.and_then(|old| old.status.as_ref()?.nominated_node_name.as_deref());
        if info.nominated.as_deref() != nominated && !self.placed.contains_key(&info.uid) {
            let kept = self.cluster.nomination(&info.uid);
            if let Some(node) = &info.nominated {
                let node = self.cluster.slot(node);
                self.cluster.nominate(&info, Some(node));
            } else if kept.map(|node| self.cluster.name(node)) == nominated {
                self.clear_nomination(now, &info);
            }
        }
        self.queue.put(now, info, &self.scheduler);
    }

    /// Records that a pod is bound to a node, by any scheduler.
    fn observe_bound(&mut self, now: MonotonicTime, pod: Arc<PodInfo>, node: &str) {
        if self
            .placed
            .get(&pod.uid)
            .is_some_and(|p| self.cluster.name(p.node) != node)
        {
            self.release_pod(now, &pod.uid);
        }
        let before = self.placed.get(&pod.uid);
        let event = match before {
            Some(p) if p.pod == pod => return,
            Some(p) if p.assumed.is_some() => Event::PodPlaced(pod.clone()),
            Some(p) => Event::PodResized {
                old: p.pod.clone(),
                new: pod.clone(),
            },
            None => Event::PodPlaced(pod.clone()),
        };
        if let Some(p) = self.placed.remove(&pod.uid) {
            self.scheduler.release(&pod.uid, p.node, &mut self.cluster);
        }
        let node = self.cluster.slot(node);
        self.scheduler.reserve(&pod, node, &mut self.cluster);
        let placed = Placed {
            pod: pod.clone(),
            node,
            assumed: None,
        };
        self.placed.insert(pod.uid.clone(), placed);
        self.queue.event(now, event, &self.scheduler);
    }

    fn forget_pod(&mut self, now: MonotonicTime, pod: &PodUid) {
        if let Some(pod) = self.queue.remove(pod) {
            self.clear_nomination(now, &pod);
        }
        self.release_pod(now, pod);
        self.gangs.leave(pod);
        self.scheduler.forget(pod);
    }

    /// Clears the nomination of a pod that is about to be assumed on, or nominated for, `node`.
    fn clear_nomination_for(&mut self, now: MonotonicTime, pod: &Arc<PodInfo>, node: NodeId) {
        if self.cluster.nomination(&pod.uid) == Some(node) {
            self.cluster.nominate(pod, None);
        } else {
            self.clear_nomination(now, pod);
        }
    }

    /// Clears a pod's nomination, and requeues the pods that may fit as a result.
    fn clear_nomination(&mut self, now: MonotonicTime, pod: &Arc<PodInfo>) {
        if self.cluster.nomination(&pod.uid).is_some() {
            self.cluster.nominate(pod, None);
            self.queue
                .event(now, Event::PodRemoved(pod.clone()), &self.scheduler);
        }
    }

    fn release_pod(&mut self, now: MonotonicTime, pod: &PodUid) {
        if let Some(p) = self.placed.remove(pod) {
            p.assumed.iter().for_each(Cancel::cancel);
            self.scheduler.release(pod, p.node, &mut self.cluster);
            self.queue
                .event(now, Event::PodRemoved(p.pod), &self.scheduler);
            self.activate_nominees(p.node);
        }
    }

    /// Activates a node's nominated pods once its last victim is gone. They go first, because each
    /// open nomination makes every other decision more expensive.
    fn activate_nominees(&mut self, node: NodeId) {
        if !self.cluster.pods(node).iter().any(|pod| pod.giving_way) {
            // A gang has to wait for all of its nodes.
            let single = self
                .cluster
                .nominees(node)
                .filter(|pod| self.gangs.of(&pod.uid).is_none());
            single.for_each(|pod| self.queue.activate(&pod.uid));
        }
    }
}

pub(crate) fn node_deleted_message(name: &str) -> String {
    format!("node \"{name}\" was deleted before the pod was bound to it")
}

fn uid(pod: &TrimmedPod) -> PodUid {
    PodUid(pod.metadata.uid.as_deref().unwrap_or_default().into())
}

#[cfg(test)]
mod tests;
