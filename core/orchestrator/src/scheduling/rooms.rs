//! The scheduler's snapshot, and the reason for which each pod in it takes room.

use crate::panics::guarded;
use luthier_sched::{Event, NodeId, PodInfo, PodUid, Scheduler, Snapshot};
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
    fault: Option<String>,
}

pub(super) struct Rooms {
    pub(super) scheduler: Box<dyn Scheduler>,
    pub(super) cluster: Snapshot,
    taken: BTreeMap<PodUid, Room>,
}

impl Rooms {
    pub(super) fn new(scheduler: Box<dyn Scheduler>) -> Self {
        Self {
            scheduler,
            cluster: Snapshot::default(),
            taken: BTreeMap::new(),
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
        if self.host(&pod.uid) == Some(host) && self.taken[&pod.uid].pod == pod {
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
        let fault = guarded("the scheduler", reserve)
            .err()
            .map(|e| e.to_string());
        if let Some(cause) = &fault {
            tracing::error!(workload = &*owner.0, host, cause, "cannot reserve room");
            if !self.cluster.pods(node).iter().any(|it| it.uid == pod.uid) {
                self.cluster.place(&pod, node);
            }
        }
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
    ) -> Result<(), String> {
        let uid = usage.uid(&pod.uid);
        self.take(pod, usage, host);
        let Some(fault) = self.taken[&uid].fault.clone() else {
            return Ok(());
        };
        self.free(&uid);
        Err(fault)
    }

    pub(super) fn free(&mut self, uid: &PodUid) -> Option<Room> {
        let room = self.taken.remove(uid)?;
        let release = || self.scheduler.release(uid, room.node, &mut self.cluster);
        if let Err(cause) = guarded("the scheduler", release) {
            tracing::error!(workload = &*room.owner.0, %cause, "cannot release room");
            self.cluster.remove_pod(uid, room.node);
        }
        Some(room)
    }
}
