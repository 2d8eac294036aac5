//! The scheduler's snapshot, and the reason for which each pod in it takes room.

use crate::panics::{Panicked, guarded};
use luthier_env::HashMap;
use luthier_sched::{
    Event, NodeId, PodInfo, PodUid, ResourceColumns, Resources, Scheduler, Snapshot,
};
use std::{collections::BTreeMap, sync::Arc};

/// The way in which a workload takes room.
#[derive(Clone, Debug, PartialEq)]
pub(super) enum Use {
    /// It is bound, or is being bound.
    Bound,
    /// An earlier run has not stopped on this host.
    Stopping(String),
    /// The room is kept for it, while its victims stop or it moves there.
    Claimed,
}

impl Use {
    /// Returns the UID in the snapshot, where one workload may have several pods.
    pub(super) fn uid(&self, owner: &PodUid) -> PodUid {
        match self {
            Self::Bound => owner.clone(),
            Self::Stopping(host) => PodUid(format!("{}\0stopping on {host}", owner.0).into()),
            Self::Claimed => PodUid(format!("{}\0claim", owner.0).into()),
        }
    }
}

pub(super) struct Room {
    pub(super) owner: PodUid,
    pub(super) usage: Use,
    pub(super) pod: Arc<PodInfo>,
    pub(super) node: NodeId,
    /// The panic of the scheduler's `reserve`. The pod is in the snapshot nevertheless.
    fault: Option<Box<Panicked>>,
}

pub(super) struct Rooms {
    pub(super) scheduler: Box<dyn Scheduler>,
    pub(super) cluster: Snapshot,
    taken: HashMap<PodUid, Room>,
    /// The sum of the requests, and the number of pods, of each priority on each host.
    loads: BTreeMap<(i32, NodeId), Resources>,
}

impl Rooms {
    pub(super) fn new(scheduler: Box<dyn Scheduler>) -> Self {
        Self {
            scheduler,
            cluster: Snapshot::default(),
            taken: HashMap::default(),
            loads: BTreeMap::new(),
        }
    }

    pub(super) fn get(&self, uid: &PodUid) -> Option<&Room> {
        self.taken.get(uid)
    }

    pub(super) fn host(&self, uid: &PodUid) -> Option<&str> {
        self.get(uid).map(|room| self.cluster.name(room.node))
    }

    /// Takes or resizes a room on `host`. Returns the change, if there is one.
    pub(super) fn take(&mut self, pod: &Arc<PodInfo>, usage: Use, host: &str) -> Option<Event> {
        let owner = pod.uid.clone();
        let pod = match usage {
            Use::Bound => pod.clone(),
            _ => Arc::new(PodInfo::clone(pod).with_uid(usage.uid(&owner).0)),
        };
        let room = self.get(&pod.uid);
        if room.is_some_and(|room| self.cluster.name(room.node) == host && room.pod == pod) {
            return None;
        }

        let event = match self.free(&pod.uid) {
            Some(old) => Event::PodResized {
                old: old.pod,
                new: pod.clone(),
            },
            None => Event::PodPlaced(pod.clone()),
        };
        let node = self.cluster.slot(host);
        let reserve = || self.scheduler.reserve(&pod, node, &mut self.cluster);
        let fault = guarded("the scheduler", reserve).err().map(Box::new);
        if let Some(cause) = &fault {
            tracing::error!(workload = &*owner.0, host, %cause, "cannot reserve room");
            if !self.cluster.pods(node).iter().any(|it| it.uid == pod.uid) {
                self.cluster.place(&pod, node);
            }
        }
        self.count(&pod, node, 1);
        self.taken.insert(
            pod.uid.clone(),
            Room {
                owner,
                usage,
                pod,
                node,
                fault,
            },
        );
        Some(event)
    }

    /// Takes a room that no run uses yet. Takes none if the scheduler panics.
    pub(super) fn reserve(
        &mut self,
        pod: &Arc<PodInfo>,
        usage: Use,
        host: &str,
    ) -> Result<(), Panicked> {
        let uid = usage.uid(&pod.uid);
        self.take(pod, usage, host);
        let Some(fault) = self.taken[&uid].fault.clone() else {
            return Ok(());
        };
        self.free(&uid);
        Err(*fault)
    }

    pub(super) fn free(&mut self, uid: &PodUid) -> Option<Room> {
        let room = self.taken.remove(uid)?;
        let release = || self.scheduler.release(uid, room.node, &mut self.cluster);
        if let Err(cause) = guarded("the scheduler", release) {
            tracing::error!(workload = &*room.owner.0, %cause, "cannot release room");
            self.cluster.remove_pod(uid, room.node);
        }
        self.count(&room.pod, room.node, -1);
        Some(room)
    }

    /// Returns the free amounts of the resources of `pod` on each host that has a slot, both as it
    /// is and without the pods of a lower priority.
    pub(super) fn gaps(&self, pod: &PodInfo) -> Vec<Resources> {
        let mut yielded = BTreeMap::<NodeId, Resources>::new();
        for ((_, node), load) in self
            .loads
            .iter()
            .take_while(|((own, _), _)| *own < pod.priority)
        {
            let sum = yielded.entry(*node).or_default();
            add(sum, load, 1);
            sum.pods += load.pods;
        }

        let nothing = Resources::default();
        let as_they_are = self.cluster.nodes().iter().map(|node| (node, &nothing));
        let all = as_they_are.chain(yielded.iter().map(|(node, sum)| (*node, sum)));
        all.filter_map(|(node, yielded)| self.gap(pod, node, yielded))
            .collect()
    }

    fn gap(&self, pod: &PodInfo, node: NodeId, yielded: &Resources) -> Option<Resources> {
        let cluster = &self.cluster;
        let free = |columns: &ResourceColumns, yielded: i64| {
            let kept = columns.requested[node.index()].saturating_sub(yielded);
            columns.allocatable[node.index()]
                .saturating_sub(kept)
                .max(0)
        };
        if free(cluster.pod_counts(), yielded.pods) == 0 {
            return None;
        }

        let mut gap = Resources::new(
            free(cluster.cpu(), yielded.cpu),
            free(cluster.memory(), yielded.memory),
        );
        gap.ephemeral_storage = free(cluster.ephemeral_storage(), yielded.ephemeral_storage);
        for name in pod.requests.others.keys() {
            let yielded = yielded.others.get(name).copied().unwrap_or(0);
            let amount = cluster
                .other(name)
                .map_or(0, |columns| free(columns, yielded));
            gap.others.insert(name.clone(), amount);
        }
        Some(gap)
    }

    fn count(&mut self, pod: &PodInfo, node: NodeId, sign: i64) {
        let load = self.loads.entry((pod.priority, node)).or_default();
        add(load, &pod.requests, sign);
        load.pods += sign;
        if load.pods == 0 {
            self.loads.remove(&(pod.priority, node));
        }
    }
}

/// Adds or subtracts amounts. They are the user's, and wrap so that each addition can be undone.
fn add(sum: &mut Resources, amounts: &Resources, sign: i64) {
    let apply = |sum: &mut i64, amount: i64| *sum = sum.wrapping_add(amount.wrapping_mul(sign));
    apply(&mut sum.cpu, amounts.cpu);
    apply(&mut sum.memory, amounts.memory);
    apply(&mut sum.ephemeral_storage, amounts.ephemeral_storage);
    for (name, amount) in &amounts.others {
        apply(sum.others.entry(name.clone()).or_default(), *amount);
    }
}
