use crate::{
    Profiles,
    dispatcher::{Dispatcher, Progress},
    order::Order,
    pod::scheduler_name,
    pod_info,
    terms::budget,
};
use gangs::Gangs;
use k8s_openapi::api::{
    core::v1::{Namespace, Node, Pod},
    policy::v1::PodDisruptionBudget,
    storage::v1::CSINode,
};
use luthier_core::Delta;
use luthier_env::{Cancel, Mono};
use luthier_kube::key_of;
use luthier_sched::{
    Event, Interner, NodeId, NodeInfo, PodInfo, PodSelector, PodUid, Queue, Scheduler, Snapshot,
};
use round::Round;
use std::{
    collections::{BTreeMap, BTreeSet, VecDeque},
    sync::Arc,
    time::Duration,
};

mod conclusion;
pub(crate) mod devices;
mod gangs;
mod round;
mod storage;

/// What the scheduler knows, and what follows from it. No call, no clock, no task.
#[derive(Debug)]
pub(crate) struct Ledger {
    /// What is to be done, oldest first.
    pub(crate) orders: VecDeque<Order>,
    /// Pods that are not to be tried for now.
    pub(crate) suspended: BTreeSet<PodUid>,
    profiles: Profiles,
    scheduler: Dispatcher,
    round: Option<Round>,
    gangs: Gangs,
    interner: Interner,
    cluster: Snapshot,
    queue: Queue,
    placed: BTreeMap<PodUid, Placed>,
    /// Kinds of which not everything has been read yet.
    unread: BTreeSet<&'static str>,
    /// Of each node.
    drivers: BTreeMap<String, Arc<CSINode>>,
    device_claims: devices::DeviceClaims,
    /// When pods were last looked through for one that was overlooked.
    swept: Mono,
}

#[derive(Debug)]
struct Placed {
    pod: Arc<PodInfo>,
    node: NodeId,
    /// Decided, and not yet seen there; it withdraws the binding.
    assumed: Option<Cancel>,
}

/// Everything that a decision looks at.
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

/// How often pods are looked through that wait for an event.
const SWEEP: Duration = Duration::from_secs(30);

impl Ledger {
    pub(crate) fn new(profiles: &Profiles) -> Self {
        Self {
            orders: VecDeque::new(),
            suspended: BTreeSet::new(),
            profiles: profiles.clone(),
            scheduler: Dispatcher::new(profiles),
            round: None,
            gangs: Gangs::default(),
            interner: Interner::default(),
            cluster: Snapshot::default(),
            queue: Queue::new(profiles.backoff),
            placed: BTreeMap::new(),
            unread: KINDS
                .into_iter()
                .chain(profiles.pod_groups().then_some("groups"))
                .collect(),
            drivers: BTreeMap::new(),
            device_claims: devices::DeviceClaims::default(),
            swept: Mono::default(),
        }
    }

    /// Takes one step towards the next [`orders`](Self::orders), and says whether there was one to take. None is before the whole cluster is known.
    /// `peers` says who does the same work as a pod.
    pub(crate) fn step(&mut self, now: Mono, peers: impl Fn(&PodInfo) -> PodSelector) -> bool {
        if !self.unread.is_empty() || self.round.as_ref().is_some_and(Round::is_asking) {
            return false;
        }
        if let Some(round) = self.round.take() {
            self.advance(now, round);
            return true;
        }
        self.settle_devices(now);
        self.queue.flush_backoff(now);
        if now - self.swept >= SWEEP {
            self.queue.flush_unschedulable(now);
            self.swept = now;
        }
        let Some(first) = self.queue.pop() else {
            return false;
        };
        self.begin(now, first, peers);
        true
    }

    /// Whether it is between two steps of one round, where the cluster is to stay as it is.
    pub(crate) fn is_deciding(&self) -> bool {
        self.round.as_ref().is_some_and(|round| !round.is_asking())
    }

    /// How long [`step`](Self::step) has nothing to do if nothing happens.
    pub(crate) fn idle(&self, now: Mono) -> Duration {
        // A rest that is over and was not seen to is held up by a call: that is no reason to spin
        let rested = self.queue.next_backoff_expiry().map(|at| at.max(now) - now);
        rested.map_or(SWEEP, |left| left.clamp(Duration::from_millis(100), SWEEP))
    }

    pub(crate) fn progress(&self) -> &Progress {
        self.scheduler.progress()
    }

    /// Brings the gauges up to date.
    pub(crate) fn count(&self) {
        let mut pending = self.queue.pending();
        pending.gated += self.gangs.parked.len();
        self.profiles
            .metrics()
            .sizes(pending, self.cluster.nodes().len(), self.placed.len());
    }

    /// All there is of a kind has been told.
    fn told(&mut self, kind: &str) {
        self.unread.remove(kind);
    }

    pub(crate) fn namespace_changed(&mut self, _: Mono, delta: Delta<Namespace>) {
        let (namespace, known) = match delta {
            Delta::Upsert { new, .. } => (new, true),
            Delta::Delete(old) => (old, false),
            _ => return self.told("namespaces"),
        };
        let labels = namespace.metadata.labels.iter().flatten();
        let labels = labels.map(|(key, value)| (&**key, &**value));
        let name = namespace.metadata.name.as_deref().unwrap_or_default();
        let labels = known.then(|| labels.collect());
        self.cluster.set_namespace(name, labels);
    }

    pub(crate) fn budget_changed(&mut self, _: Mono, delta: Delta<PodDisruptionBudget>) {
        match delta {
            Delta::Upsert { new, .. } => {
                let name = key_of(&*new).to_string();
                self.cluster.set_budget(name, Some(budget(&new)));
            }
            Delta::Delete(old) => self.cluster.set_budget(key_of(&*old).to_string(), None),
            _ => self.told("budgets"),
        }
    }

    pub(crate) fn node_changed(&mut self, now: Mono, delta: Delta<Node>) {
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
            _ => self.told("nodes"),
        }
    }

    fn set_node(&mut self, now: Mono, node: NodeInfo) {
        let new = Arc::new(node);
        let known = self.cluster.node(&new.name);
        let old = known.and_then(|id| self.cluster.info(id)).cloned();
        let event = match old {
            Some(old) if old == new => return, // a heartbeat
            Some(old) => Event::NodeChanged {
                old,
                new: new.clone(),
            },
            None => Event::NodeAdded(new.clone()),
        };
        self.cluster.set_node(new);
        self.queue.event(now, event, &self.scheduler);
    }

    pub(crate) fn pod_changed(&mut self, now: Mono, delta: Delta<Pod>) {
        match delta {
            Delta::Upsert { mut old, new } => {
                // Deleted and made again under the same name, with nobody looking in between
                if let Some(old) = old.take_if(|old| old.metadata.uid != new.metadata.uid) {
                    self.gone(now, &uid(&old));
                }
                let status = old.as_ref().and_then(|old| old.status.as_ref());
                self.upsert(
                    now,
                    &new,
                    status.and_then(|s| s.nominated_node_name.as_deref()),
                );
            }
            Delta::Delete(old) => self.gone(now, &uid(&old)),
            _ => self.told("pods"),
        }
    }

    /// `nominated`: by its status before this change.
    fn upsert(&mut self, now: Mono, pod: &Pod, nominated: Option<&str>) {
        let phase = pod.status.as_ref().and_then(|s| s.phase.as_deref());
        let info = self.interner.pod(&pod_info(pod));
        if matches!(phase, Some("Succeeded" | "Failed")) {
            return self.gone(now, &info.uid);
        }
        let ours = self.scheduler.assign(&info.uid, scheduler_name(pod));
        if info.node_name.is_none() && (!ours || pod.metadata.deletion_timestamp.is_some()) {
            return self.gone(now, &info.uid);
        }
        self.enrol(now, pod, &info);
        if let Some(node) = info.node_name.clone() {
            self.denominate(now, &info);
            self.queue.remove(&info.uid);
            self.gangs.parked.remove(&info.uid);
            return self.seen(now, info, &node);
        }
        if let Some(parked) = self.gangs.parked.get_mut(&info.uid) {
            *parked = info;
            return;
        }
        // The API is followed where it changes: otherwise it may be behind what was decided here
        if info.nominated.as_deref() != nominated && !self.placed.contains_key(&info.uid) {
            let kept = self.cluster.nomination(&info.uid);
            if let Some(node) = &info.nominated {
                let node = self.cluster.slot(node);
                self.cluster.nominate(&info, Some(node));
            } else if kept.map(|node| self.cluster.name(node)) == nominated {
                self.denominate(now, &info);
            }
        }
        self.queue.put(now, info, &self.scheduler);
    }

    /// A pod is on a node, whoever put it there.
    fn seen(&mut self, now: Mono, pod: Arc<PodInfo>, node: &str) {
        if self
            .placed
            .get(&pod.uid)
            .is_some_and(|p| self.cluster.name(p.node) != node)
        {
            self.leave(now, &pod.uid);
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

    fn gone(&mut self, now: Mono, pod: &PodUid) {
        if let Some(pod) = self.queue.remove(pod) {
            self.denominate(now, &pod);
        }
        self.leave(now, pod);
        self.gangs.leave(pod);
        self.scheduler.forget(pod);
    }

    /// Ends the nomination of a pod that is about to take room on `node`.
    fn arrive(&mut self, now: Mono, pod: &Arc<PodInfo>, node: NodeId) {
        match self.cluster.nomination(&pod.uid) == Some(node) {
            true => self.cluster.nominate(pod, None),
            false => self.denominate(now, pod),
        }
    }

    /// Gives the room that was kept for a pod to whoever waits.
    fn denominate(&mut self, now: Mono, pod: &Arc<PodInfo>) {
        if self.cluster.nomination(&pod.uid).is_some() {
            self.cluster.nominate(pod, None);
            self.queue
                .event(now, Event::PodRemoved(pod.clone()), &self.scheduler);
        }
    }

    fn leave(&mut self, now: Mono, pod: &PodUid) {
        if let Some(p) = self.placed.remove(pod) {
            p.assumed.iter().for_each(Cancel::cancel);
            self.scheduler.release(pod, p.node, &mut self.cluster);
            self.queue
                .event(now, Event::PodRemoved(p.pod), &self.scheduler);
            self.hand_over(p.node);
        }
    }

    /// Once the last victim has left a node, its nominees go first: each open nomination makes every other decision dearer.
    fn hand_over(&mut self, node: NodeId) {
        if !self.cluster.pods(node).iter().any(|pod| pod.giving_way) {
            // A gang needs all of its nodes
            let single = self
                .cluster
                .nominees(node)
                .filter(|pod| self.gangs.of(&pod.uid).is_none());
            single.for_each(|pod| self.queue.activate(&pod.uid));
        }
    }
}

pub(crate) fn node_gone(name: &str) -> String {
    format!("node \"{name}\" was deleted before the pod was bound to it")
}

fn uid(pod: &Pod) -> PodUid {
    PodUid(pod.metadata.uid.as_deref().unwrap_or_default().into())
}

#[cfg(test)]
mod tests;
