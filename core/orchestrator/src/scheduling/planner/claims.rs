//! The preemptors whose victims are stopping, by name, by host and by priority.

use crate::scheduling::notes::Unsaved;
use luthier_sched::{PodUid, Rejection};
use std::collections::{BTreeMap, BTreeSet};

#[derive(Default)]
pub(super) struct Claims {
    all: BTreeMap<PodUid, Claim>,
    by_host: BTreeMap<String, BTreeSet<PodUid>>,
    by_priority: BTreeSet<(i32, PodUid)>,
    /// The firm claims whose room is out of the snapshot for the attempts of higher priorities.
    lifted: BTreeSet<(i32, PodUid)>,
    /// The host of each firm claim, as the notes have it.
    noted: BTreeMap<PodUid, String>,
    /// The workloads whose note may be out of date.
    changed: BTreeSet<PodUid>,
    /// The last preemptor of each host that has to go on waiting, with the reason, until any room
    /// is freed.
    pub(super) last_waits: BTreeMap<String, (PodUid, Rejection)>,
}

pub(super) struct Claim {
    pub(super) host: String,
    pub(super) priority: i32,
    /// Whether any run on its host was stopped for it, or it continues a reservation.
    pub(super) is_firm: bool,
    /// The UIDs of the rooms that must become free. Without any, it chooses its victims again.
    pub(super) awaited: Vec<PodUid>,
    /// The number of the reservation for which the choice of its victims has left room.
    pub(super) yields_to: Option<u64>,
}

impl Claims {
    /// Continues with the notes of the last leader. The claims themselves follow with `insert`.
    pub(super) fn resume(noted: BTreeMap<PodUid, String>) -> Self {
        Self {
            changed: noted.keys().cloned().collect(),
            noted,
            ..Self::default()
        }
    }

    pub(super) fn insert(&mut self, uid: PodUid, claim: Claim) {
        self.remove(&uid);
        let on_host = self.by_host.entry(claim.host.clone()).or_default();
        on_host.insert(uid.clone());
        self.by_priority.insert((claim.priority, uid.clone()));
        if claim.is_firm {
            self.changed.insert(uid.clone());
        }
        self.all.insert(uid, claim);
    }

    pub(super) fn remove(&mut self, uid: &PodUid) -> Option<Claim> {
        let claim = self.all.remove(uid)?;
        self.by_priority.remove(&(claim.priority, uid.clone()));
        self.lifted.remove(&(claim.priority, uid.clone()));
        if claim.is_firm {
            self.changed.insert(uid.clone());
        }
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

    pub(super) fn noted(&self) -> &BTreeMap<PodUid, String> {
        &self.noted
    }

    /// Records that the room of a claim has left the snapshot.
    pub(super) fn lift(&mut self, uid: &PodUid) {
        if let Some(claim) = self.all.get(uid).filter(|claim| claim.is_firm) {
            self.lifted.insert((claim.priority, uid.clone()));
        }
    }

    /// Returns a lifted claim that holds against `priority`, with its host.
    pub(super) fn pop_lifted(&mut self, priority: i32) -> Option<(PodUid, &str)> {
        self.lifted.last().filter(|(own, _)| *own >= priority)?;
        let (_, uid) = self.lifted.pop_last()?;
        let host = &self.all[&uid].host;
        Some((uid, host))
    }

    /// Lets the preemptors of `host` choose their victims again.
    pub(super) fn stop_awaiting(&mut self, host: &str) {
        for uid in self.by_host.get(host).into_iter().flatten() {
            if let Some(claim) = self.all.get_mut(uid) {
                claim.awaited.clear();
            }
        }
    }

    /// Brings the notes up to date with the firm claims.
    pub(super) fn note(&mut self, unsaved: &mut Unsaved) {
        for uid in std::mem::take(&mut self.changed) {
            let claim = self.all.get(&uid).filter(|claim| claim.is_firm);
            let host = claim.map(|claim| &claim.host);
            if self.noted.get(&uid) == host {
                continue;
            }
            unsaved.set_claim(&uid.0, host.map(String::as_str));
            match host {
                Some(host) => self.noted.insert(uid, host.clone()),
                None => self.noted.remove(&uid),
            };
        }
    }
}
