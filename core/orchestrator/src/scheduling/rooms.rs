//! The scheduler's snapshot, and the reason for which each pod in it takes room.

use crate::panics::{Panicked, guarded};
use luthier_env::HashMap;
use luthier_sched::{
    Event, NodeId, PodInfo, PodUid, ResourceColumns, Resources, Scheduler, Snapshot,
};
use luthier_store::Revision;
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
    /// The room is kept for it as others end, because it is overdue.
    Reserved,
}

impl Use {
    /// Returns the UID in the snapshot, where one workload may have several pods.
    pub(super) fn uid(&self, owner: &PodUid) -> PodUid {
        match self {
            Self::Bound => owner.clone(),
            Self::Stopping(host) => PodUid(format!("{}\0stopping on {host}", owner.0).into()),
            Self::Claimed => PodUid(format!("{}\0claim", owner.0).into()),
            Self::Reserved => PodUid(format!("{}\0reservation", owner.0).into()),
        }
    }
}

/// Returns the workload that has the pod `uid` in the snapshot.
pub(super) fn owner(uid: &PodUid) -> &str {
    uid.0.split_once('\0').map_or(&*uid.0, |(owner, _)| owner)
}

pub(super) struct Room {
    pub(super) owner: PodUid,
    pub(super) usage: Use,
    pub(super) pod: Arc<PodInfo>,
    pub(super) node: NodeId,
    /// The revision at which it was taken.
    since: Revision,
    /// Whether it is in the snapshot. It counts for its queue in either case.
    is_shown: bool,
    /// The panic of the scheduler's `reserve`. The pod is in the snapshot nevertheless.
    fault: Option<Box<Panicked>>,
}

/// A room that was taken or freed, and that counts for a queue.
pub(super) struct Charge {
    pub(super) owner: PodUid,
    pub(super) room: PodUid,
    /// They are `None` if it was freed.
    pub(super) requests: Option<Resources>,
}

pub(super) struct Rooms {
    /// The changes that the queues have yet to count, if there are queues.
    pub(super) charges: Option<Vec<Charge>>,
    pub(super) scheduler: Box<dyn Scheduler>,
    pub(super) cluster: Snapshot,
    taken: HashMap<PodUid, Room>,
    /// The sum of the requests, and the number of pods, of each priority on each host.
    loads: BTreeMap<(i32, NodeId), Resources>,
    /// The revision of the latest change of a workload.
    pub(super) latest: Revision,
    /// The rooms that were taken up to this revision are not expected to become free.
    lasting: Option<Revision>,
    /// The sum of their requests, and their number, on each host.
    lasting_loads: BTreeMap<NodeId, Resources>,
}

impl Rooms {
    pub(super) fn new(scheduler: Box<dyn Scheduler>) -> Self {
        Self {
            charges: None,
            scheduler,
            cluster: Snapshot::default(),
            taken: HashMap::default(),
            loads: BTreeMap::new(),
            latest: Revision(0),
            lasting: None,
            lasting_loads: BTreeMap::new(),
        }
    }

    pub(super) fn get(&self, uid: &PodUid) -> Option<&Room> {
        self.taken.get(uid)
    }

    pub(super) fn host(&self, uid: &PodUid) -> Option<&str> {
        self.get(uid).map(|room| self.cluster.name(room.node))
    }

    /// Resizes a room on `host`, or takes it as of `since`. Returns the change, if there is one.
    pub(super) fn take(
        &mut self,
        pod: &Arc<PodInfo>,
        usage: Use,
        host: &str,
        since: Revision,
    ) -> Option<Event> {
        let owner = pod.uid.clone();
        let pod = match usage {
            Use::Bound => pod.clone(),
            _ => Arc::new(PodInfo::clone(pod).with_uid(usage.uid(&owner).0)),
        };
        let room = self.get(&pod.uid);
        if room.is_some_and(|room| self.cluster.name(room.node) == host && room.pod == pod) {
            return None;
        }

        let since = room.map_or(since, |room| room.since);
        let event = match self.free(&pod.uid) {
            Some(old) => Event::PodResized {
                old: old.pod,
                new: pod.clone(),
            },
            None => Event::PodPlaced(pod.clone()),
        };
        let mut room = Room {
            owner,
            usage,
            pod,
            node: self.cluster.slot(host),
            since,
            is_shown: false,
            fault: None,
        };
        self.show(&mut room);
        self.charge(&room, true);
        self.taken.insert(room.pod.uid.clone(), room);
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
        self.take(pod, usage, host, self.latest);
        let Some(fault) = self.taken[&uid].fault.clone() else {
            return Ok(());
        };
        self.free(&uid);
        Err(*fault)
    }

    pub(super) fn free(&mut self, uid: &PodUid) -> Option<Room> {
        let mut room = self.taken.remove(uid)?;
        self.hide(&mut room);
        self.charge(&room, false);
        Some(room)
    }

    /// Puts a room into the snapshot or takes it out. The host of a hidden room must stay there.
    pub(super) fn set_shown(&mut self, uid: &PodUid, is_shown: bool) {
        let Some((uid, mut room)) = self.taken.remove_entry(uid) else {
            return;
        };
        if is_shown {
            self.show(&mut room);
        } else {
            self.hide(&mut room);
        }
        self.taken.insert(uid, room);
    }

    pub(super) fn set_lasting(&mut self, revision: Revision) {
        self.lasting = Some(revision);
        self.lasting_loads.clear();
        let shown = self.taken.values().filter(|room| room.is_shown);
        for room in shown.filter(|room| room.since <= revision) {
            add_load(&mut self.lasting_loads, room.node, &room.pod, 1);
        }
    }

    pub(super) fn is_lasting(&self, uid: &PodUid) -> bool {
        self.get(uid)
            .is_some_and(|room| Some(room.since) <= self.lasting)
    }

    /// Returns whether the capacity of `node` holds `pod` alone.
    pub(super) fn has_capacity(&self, pod: &PodInfo, node: NodeId) -> bool {
        let capacity = self.cluster.info(node).map(|info| &info.allocatable);
        capacity.is_some_and(|it| it.pods > 0 && missing_share(&pod.requests, it) == 0)
    }

    /// Returns whether the capacity of `node` holds `pod` beside the lasting rooms.
    pub(super) fn could_hold(&self, pod: &PodInfo, node: NodeId) -> bool {
        let Some(info) = self.cluster.info(node) else {
            return false;
        };
        let mut free = info.allocatable.clone();
        if let Some(lasting) = self.lasting_loads.get(&node) {
            add(&mut free, lasting, -1);
            free.pods -= lasting.pods;
        }
        free.pods > 0 && missing_share(&pod.requests, &free) == 0
    }

    /// Returns whether the host of the room `uid` would hold `pod` in its place.
    pub(super) fn holds_instead(&self, pod: &PodInfo, uid: &PodUid) -> bool {
        let gap = self.get(uid).and_then(|room| {
            let yielded = room.pod.requests.clone().with_pods(1);
            self.gap(&pod.requests, room.node, &yielded)
        });
        gap.is_some_and(|gap| missing_share(&pod.requests, &gap) == 0)
    }

    /// Returns whether the room `uid` alone has all that `pod` requests.
    pub(super) fn is_as_large(&self, uid: &PodUid, pod: &PodInfo) -> bool {
        self.get(uid)
            .is_some_and(|room| missing_share(&pod.requests, &room.pod.requests) == 0)
    }

    /// Returns the largest share of a request of `pod` that `node` lacks now.
    pub(super) fn shortfall(&self, pod: &PodInfo, node: NodeId) -> i128 {
        let gap = self.gap(&pod.requests, node, &Resources::default());
        missing_share(&pod.requests, &gap.unwrap_or_default())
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
        all.filter_map(|(node, yielded)| self.gap(&pod.requests, node, yielded))
            .collect()
    }

    /// Returns all that is free on `node` without the pods below `priority`, if it then has a slot.
    pub(super) fn gap_for(&self, priority: i32, node: NodeId) -> Option<Resources> {
        let mut yielded = Resources::default();
        let mut from = (i32::MIN, node);
        while let Some(((lower, _), _)) = self.loads.range(from..).next()
            && *lower < priority
        {
            if let Some(load) = self.loads.get(&(*lower, node)) {
                add(&mut yielded, load, 1);
                yielded.pods += load.pods;
            }
            from = (lower + 1, node);
        }
        self.gap(&self.cluster.info(node)?.allocatable, node, &yielded)
    }

    /// Returns the free amounts on `node` of the resources that `kinds` has.
    fn gap(&self, kinds: &Resources, node: NodeId, yielded: &Resources) -> Option<Resources> {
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
        for name in kinds.others.keys() {
            let yielded = yielded.others.get(name).copied().unwrap_or(0);
            let amount = cluster
                .other(name)
                .map_or(0, |columns| free(columns, yielded));
            gap.others.insert(name.clone(), amount);
        }
        Some(gap)
    }

    fn show(&mut self, room: &mut Room) {
        if std::mem::replace(&mut room.is_shown, true) {
            return;
        }

        let pod = &room.pod;
        let node = room.node;
        let reserve = || self.scheduler.reserve(pod, node, &mut self.cluster);
        room.fault = guarded("the scheduler", reserve).err().map(Box::new);
        if let Some(cause) = &room.fault {
            let host = self.cluster.name(node);
            tracing::error!(workload = &*room.owner.0, host, %cause, "cannot reserve room");
            if !self.cluster.pods(node).iter().any(|it| it.uid == pod.uid) {
                self.cluster.place(pod, node);
            }
        }
        self.count(pod, node, room.since, 1);
    }

    fn hide(&mut self, room: &mut Room) {
        if !std::mem::take(&mut room.is_shown) {
            return;
        }
        let uid = &room.pod.uid;
        let release = || self.scheduler.release(uid, room.node, &mut self.cluster);
        if let Err(cause) = guarded("the scheduler", release) {
            tracing::error!(workload = &*room.owner.0, %cause, "cannot release room");
            self.cluster.remove_pod(uid, room.node);
        }
        self.count(&room.pod, room.node, room.since, -1);
    }

    fn charge(&mut self, room: &Room, is_taken: bool) {
        if let Some(charges) = &mut self.charges
            && room.usage != Use::Reserved
        {
            charges.push(Charge {
                owner: room.owner.clone(),
                room: room.pod.uid.clone(),
                requests: is_taken.then(|| room.pod.requests.clone()),
            });
        }
    }

    fn count(&mut self, pod: &PodInfo, node: NodeId, since: Revision, sign: i64) {
        add_load(&mut self.loads, (pod.priority, node), pod, sign);
        if Some(since) <= self.lasting {
            add_load(&mut self.lasting_loads, node, pod, sign);
        }
    }
}

fn add_load<K: Ord + Copy>(loads: &mut BTreeMap<K, Resources>, key: K, pod: &PodInfo, sign: i64) {
    let load = loads.entry(key).or_default();
    add(load, &pod.requests, sign);
    load.pods += sign;
    if load.pods == 0 {
        loads.remove(&key);
    }
}

/// Returns the largest share of one of `requests` that `free` lacks, in percent and rounded up.
fn missing_share(requests: &Resources, free: &Resources) -> i128 {
    let basic = [
        (requests.cpu, free.cpu),
        (requests.memory, free.memory),
        (requests.ephemeral_storage, free.ephemeral_storage),
    ];
    let others = requests.others.iter();
    let others = others.map(|(name, n)| (*n, free.others.get(name).copied().unwrap_or(0)));
    let lacking = basic
        .into_iter()
        .chain(others)
        .filter(|(request, free)| *request > 0 && request > free);
    let shares =
        lacking.map(|(request, free)| 100 - 100 * i128::from(free.max(0)) / i128::from(request));
    shares.max().unwrap_or(0)
}

/// Raises each of `amounts` to at least that of `other`.
pub(crate) fn cover(amounts: &mut Resources, other: &Resources) {
    amounts.cpu = amounts.cpu.max(other.cpu);
    amounts.memory = amounts.memory.max(other.memory);
    amounts.ephemeral_storage = amounts.ephemeral_storage.max(other.ephemeral_storage);
    for (name, amount) in &other.others {
        let own = amounts.others.entry(name.clone()).or_default();
        *own = (*own).max(*amount);
    }
}

/// Adds or subtracts amounts. They are the user's, and wrap so that each addition can be undone.
pub(super) fn add(sum: &mut Resources, amounts: &Resources, sign: i64) {
    let apply = |sum: &mut i64, amount: i64| *sum = sum.wrapping_add(amount.wrapping_mul(sign));
    apply(&mut sum.cpu, amounts.cpu);
    apply(&mut sum.memory, amounts.memory);
    apply(&mut sum.ephemeral_storage, amounts.ephemeral_storage);
    for (name, amount) in &amounts.others {
        apply(sum.others.entry(name.clone()).or_default(), *amount);
    }
}
