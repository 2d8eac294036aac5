//! The preemptors whose victims are stopping, by name, by host and by priority.

use luthier_sched::{PodInfo, PodUid, Rejection};
use std::{
    collections::{BTreeMap, BTreeSet},
    sync::Arc,
};

#[derive(Default)]
pub(super) struct Claims {
    all: BTreeMap<PodUid, Claim>,
    by_host: BTreeMap<String, BTreeSet<PodUid>>,
    by_priority: BTreeSet<(i32, PodUid)>,
    /// The last preemptor that has to go on waiting, with the reason, until any room is freed.
    pub(super) last_wait: Option<(Arc<PodInfo>, Rejection)>,
}

pub(super) struct Claim {
    pub(super) host: String,
    pub(super) priority: i32,
    /// The UIDs of the rooms that must become free.
    pub(super) awaited: Vec<PodUid>,
    /// The number of the reservation for which the choice of its victims has left room.
    pub(super) yields_to: Option<u64>,
}

impl Claims {
    pub(super) fn insert(&mut self, uid: PodUid, claim: Claim) {
        self.remove(&uid);
        let on_host = self.by_host.entry(claim.host.clone()).or_default();
        on_host.insert(uid.clone());
        self.by_priority.insert((claim.priority, uid.clone()));
        self.all.insert(uid, claim);
    }

    pub(super) fn remove(&mut self, uid: &PodUid) -> Option<Claim> {
        let claim = self.all.remove(uid)?;
        self.by_priority.remove(&(claim.priority, uid.clone()));
        if let Some(on_host) = self.by_host.get_mut(&claim.host) {
            on_host.remove(uid);
            if on_host.is_empty() {
                self.by_host.remove(&claim.host);
            }
        }
        Some(claim)
    }

    pub(super) fn get(&self, uid: &PodUid) -> Option<&Claim> {
        self.all.get(uid)
    }

    pub(super) fn on(&self, host: &str) -> impl Iterator<Item = &PodUid> {
        self.by_host.get(host).into_iter().flatten()
    }

    pub(super) fn below(&self, priority: i32) -> impl Iterator<Item = &PodUid> {
        let lower = self
            .by_priority
            .iter()
            .take_while(move |(own, _)| *own < priority);
        lower.map(|(_, uid)| uid)
    }

    pub(super) fn remove_host(&mut self, host: &str) {
        for uid in self.by_host.remove(host).unwrap_or_default() {
            self.remove(&uid);
        }
    }
}
