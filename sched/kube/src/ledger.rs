use crate::{pod_info, terms::budget};
use k8s_openapi::api::{
    core::v1::{Namespace, Node, Pod},
    policy::v1::PodDisruptionBudget,
    storage::v1::CSINode,
};
use luthier_core::Delta;
use luthier_env::Mono;
use luthier_kube::key_of;
use luthier_sched::{
    Answer, Decision, Event, NodeId, NodeInfo, PodInfo, PodSelector, PodUid, Provision, Queue,
    Rejection, Scheduler, Snapshot,
};
use std::{
    collections::{BTreeMap, BTreeSet},
    sync::Arc,
    time::Duration,
};

pub(crate) mod devices;
mod storage;

/// What the scheduler knows, and what follows from it. No call, no clock, no task.
#[derive(Debug)]
pub(crate) struct Ledger {
    name: String,
    scheduler: Box<dyn Scheduler>,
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
    /// Decided, and not yet seen there.
    assumed: bool,
}

/// Something to be done in the world.
#[derive(Debug, PartialEq)]
pub(crate) enum Order {
    Bind {
        pod: Arc<PodInfo>,
        node: String,
        /// What must be done for its claims first.
        provisions: Vec<Provision>,
        reservations: devices::Reservations,
    },
    /// The pod gives up a claim to devices that keeps it from nodes.
    Deallocate {
        pod: Arc<PodInfo>,
        claim: devices::Deallocation,
    },
    /// Nothing is done with the pod, and this is why.
    Tell { pod: Arc<PodInfo>, why: String },
    /// Make room for the pod.
    End {
        victims: Vec<Arc<PodInfo>>,
        pod: Arc<PodInfo>,
        node: String,
        why: String,
    },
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
    pub(crate) fn new(name: String, scheduler: Box<dyn Scheduler>) -> Self {
        Self {
            name,
            scheduler,
            cluster: Snapshot::default(),
            queue: Queue::default(),
            placed: BTreeMap::new(),
            unread: KINDS.into(),
            drivers: BTreeMap::new(),
            device_claims: devices::DeviceClaims::default(),
            swept: Mono::default(),
        }
    }

    /// The next thing to do, now that it is `now`. Nothing before the whole cluster is known. `peers` says who does the same work as a pod.
    pub(crate) fn next(
        &mut self,
        now: Mono,
        peers: impl Fn(&PodInfo) -> PodSelector,
    ) -> Option<Order> {
        if !self.unread.is_empty() {
            return None;
        }
        if let Some(order) = self.next_for_devices(now) {
            return Some(order);
        }
        self.queue.rested(now);
        if now - self.swept >= SWEEP {
            self.queue.forgotten(now);
            self.swept = now;
        }
        let mut pod = self.queue.pop()?.pod;
        if pod.spread.is_empty() {
            Arc::make_mut(&mut pod).peers = peers(&pod);
        }
        let mut decision = self
            .scheduler
            .schedule(std::slice::from_ref(&pod), &self.cluster);
        if let Decision::Ask { ticket, .. } = decision {
            let answer = Answer::Refused("there is nobody to ask".into());
            decision = self.scheduler.resume(ticket, answer, &self.cluster);
        }
        Some(match decision {
            Decision::Bind(node) => {
                self.cluster.nominate(&pod, None);
                self.scheduler.reserve(&pod, node, &mut self.cluster);
                let placed = Placed {
                    pod: pod.clone(),
                    node,
                    assumed: true,
                };
                self.placed.insert(pod.uid.clone(), placed);
                let provisions = self.cluster.storage().provisions(&pod.uid);
                Order::Bind {
                    provisions: provisions.cloned().collect(),
                    reservations: self.reservations(&pod),
                    node: self.cluster.name(node).to_owned(),
                    pod,
                }
            }
            Decision::Preempt { node, victims, why } => {
                self.cluster.nominate(&pod, Some(node));
                let text = why.to_string();
                self.queue.refused(now, &pod.uid, why, &*self.scheduler);
                let placed = victims.iter().filter_map(|uid| self.placed.get(uid));
                Order::End {
                    victims: placed.map(|p| p.pod.clone()).collect(),
                    node: self.cluster.name(node).to_owned(),
                    pod,
                    why: text,
                }
            }
            Decision::Wait(why) => self.refuse(now, pod, why),
            _ => self.refuse(now, pod, Rejection::default()),
        })
    }

    fn refuse(&mut self, now: Mono, pod: Arc<PodInfo>, why: Rejection) -> Order {
        self.unblock(&pod, &why);
        let text = why.to_string();
        self.queue.refused(now, &pod.uid, why, &*self.scheduler);
        Order::Tell { pod, why: text }
    }

    /// How long [`next`](Self::next) has nothing to do if nothing happens.
    pub(crate) fn idle(&self, now: Mono) -> Duration {
        let rested = self.queue.next_rested().map(|at| at - now);
        rested.unwrap_or(SWEEP).min(SWEEP)
    }

    /// A binding failed: the pod's room is free again, and it is tried again.
    pub(crate) fn unbound(&mut self, now: Mono, pod: &PodUid) {
        if self.placed.get(pod).is_some_and(|p| p.assumed) {
            self.leave(now, pod);
            self.queue.failed(now, pod);
        }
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
                self.cluster.remove_node(name);
                let event = Event::NodeRemoved(Arc::new(self.node_with_drivers(&old)));
                self.queue.event(now, event, &*self.scheduler);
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
        self.queue.event(now, event, &*self.scheduler);
    }

    pub(crate) fn pod_changed(&mut self, now: Mono, delta: Delta<Pod>) {
        match delta {
            Delta::Upsert { old, new } => {
                // Deleted and made again under the same name, with nobody looking in between
                if let Some(old) = old.filter(|old| old.metadata.uid != new.metadata.uid) {
                    self.gone(now, &uid(&old));
                }
                self.upsert(now, &new);
            }
            Delta::Delete(old) => self.gone(now, &uid(&old)),
            _ => self.told("pods"),
        }
    }

    fn upsert(&mut self, now: Mono, pod: &Pod) {
        let phase = pod.status.as_ref().and_then(|s| s.phase.as_deref());
        let spec = pod.spec.as_ref();
        let info = Arc::new(pod_info(pod));
        if matches!(phase, Some("Succeeded" | "Failed")) {
            return self.gone(now, &info.uid);
        }
        if let Some(node) = info.node_name.clone() {
            self.cluster.nominate(&info, None);
            self.queue.remove(&info.uid);
            return self.seen(now, info, &node);
        }
        let ours = spec
            .and_then(|s| s.scheduler_name.as_deref())
            .unwrap_or("default-scheduler");
        if ours != self.name || pod.metadata.deletion_timestamp.is_some() {
            self.queue.remove(&info.uid);
        } else {
            // One that the API has not heard of yet stays
            if let Some(node) = &info.nominated {
                let node = self.cluster.slot(node);
                self.cluster.nominate(&info, Some(node));
            }
            self.queue.put(now, info, &*self.scheduler);
        }
    }

    /// A pod is on a node, whoever put it there.
    fn seen(&mut self, now: Mono, pod: Arc<PodInfo>, node: &str) {
        let before = self.placed.get_mut(&pod.uid);
        let event = match before {
            Some(p) if p.pod == pod => return,
            Some(p) if p.assumed => Event::PodPlaced(pod.clone()),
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
            assumed: false,
        };
        self.placed.insert(pod.uid.clone(), placed);
        self.queue.event(now, event, &*self.scheduler);
    }

    fn gone(&mut self, now: Mono, pod: &PodUid) {
        if let Some(pod) = self.queue.remove(pod) {
            self.cluster.nominate(&pod, None);
        }
        self.leave(now, pod);
    }

    fn leave(&mut self, now: Mono, pod: &PodUid) {
        if let Some(p) = self.placed.remove(pod) {
            self.scheduler.release(pod, p.node, &mut self.cluster);
            self.queue
                .event(now, Event::PodRemoved(p.pod), &*self.scheduler);
        }
    }
}

fn uid(pod: &Pod) -> PodUid {
    PodUid(pod.metadata.uid.as_deref().unwrap_or_default().into())
}

#[cfg(test)]
mod tests;
