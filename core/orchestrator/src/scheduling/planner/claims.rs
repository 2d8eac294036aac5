//! The preemptors whose victims are stopping, by name, by host and by priority.

use crate::scheduling::notes::{FirmClaim, ReservedFor, Unsaved};
use luthier_sched::{PodUid, Rejection};
use std::collections::{BTreeMap, BTreeSet};

pub(super) struct Claims {
    all: BTreeMap<PodUid, Claim>,
    by_host: BTreeMap<String, BTreeSet<PodUid>>,
    by_priority: BTreeSet<(i32, PodUid)>,
    /// The lowest priority whose claims are in the snapshot.
    shown_from: i32,
    /// The last firm claim of each workload that still waits, even if it has had to give that up.
    promises: BTreeMap<PodUid, FirmClaim>,
    /// The workloads whose note may be out of date.
    changed: BTreeSet<PodUid>,
    /// The last preemptor of each host that has to go on waiting, with the reason, until any room
    /// is freed.
    pub(super) last_waits: BTreeMap<String, (PodUid, Rejection)>,
}

#[derive(Clone)]
pub(super) struct Claim {
    pub(super) host: String,
    pub(super) priority: i32,
    /// Whether a run was stopped for it on that host, or room was collected for it there under a
    /// reservation.
    pub(super) is_firm: bool,
    /// The reservation for which the choice of its victims has left room.
    pub(super) yields_to: Option<ReservedFor>,
}

impl Claims {
    /// Begins with the notes of the last leader. The claims themselves follow with `insert`.
    pub(super) fn new(promises: BTreeMap<PodUid, FirmClaim>) -> Self {
        Self {
            all: BTreeMap::new(),
            by_host: BTreeMap::new(),
            by_priority: BTreeSet::new(),
            shown_from: i32::MIN,
            promises,
            changed: BTreeSet::new(),
            last_waits: BTreeMap::new(),
        }
    }

    pub(super) fn insert(&mut self, uid: PodUid, claim: Claim) {
        self.remove(&uid);
        let on_host = self.by_host.entry(claim.host.clone()).or_default();
        on_host.insert(uid.clone());
        self.by_priority.insert((claim.priority, uid.clone()));
        if claim.is_firm {
            let promise = FirmClaim {
                host: claim.host.clone(),
                yields_to: claim.yields_to.clone(),
            };
            if self.promises.get(&uid) != Some(&promise) {
                self.promises.insert(uid.clone(), promise);
                self.changed.insert(uid.clone());
            }
        }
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

    /// Ends the claim of a workload, and its promise too.
    pub(super) fn forget(&mut self, uid: &PodUid) {
        self.remove(uid);
        if self.promises.remove(uid).is_some() {
            self.changed.insert(uid.clone());
        }
    }

    pub(super) fn get(&self, uid: &PodUid) -> Option<&Claim> {
        self.all.get(uid)
    }

    pub(super) fn on(&self, host: &str) -> impl Iterator<Item = (&PodUid, &Claim)> {
        let owners = self.by_host.get(host).into_iter().flatten();
        owners.map(|uid| (uid, &self.all[uid]))
    }

    /// Sets the lowest priority whose claims are in the snapshot. Returns the claims that this
    /// concerns, each with whether it must now be there.
    pub(super) fn show_from(&mut self, priority: i32) -> impl Iterator<Item = (&PodUid, bool)> {
        let former = std::mem::replace(&mut self.shown_from, priority);
        let first_of = |priority| (priority, PodUid("".into()));
        let between = first_of(former.min(priority))..first_of(former.max(priority));
        let concerned = self.by_priority.range(between);
        concerned.map(move |(_, uid)| (uid, priority < former))
    }

    pub(super) fn promises(&self) -> &BTreeMap<PodUid, FirmClaim> {
        &self.promises
    }

    /// Brings the notes up to date with the promises.
    pub(super) fn note(&mut self, unsaved: &mut Unsaved) {
        for uid in std::mem::take(&mut self.changed) {
            unsaved.set_claim(&uid.0, self.promises.get(&uid));
        }
    }
}
