//! The preemptors whose victims are stopping, by name, by host, and by priority and age.

use crate::scheduling::notes::{FirmClaim, ReservedFor, Unsaved};
use luthier_sched::{PodUid, Rejection};
use luthier_store::Revision;
use std::collections::{BTreeMap, BTreeSet};

pub(super) struct Claims {
    all: BTreeMap<PodUid, Claim>,
    by_host: BTreeMap<String, BTreeSet<PodUid>>,
    by_priority: BTreeSet<(i32, Revision, PodUid)>,
    /// The lowest priority whose claims are in the snapshot.
    shown_from: i32,
    /// The last firm claim of each workload that still waits, even if it has had to give that up.
    promises: BTreeMap<PodUid, FirmClaim>,
    /// The workloads that may have given up a firm claim.
    removed: BTreeSet<PodUid>,
    /// The workloads whose note is out of date.
    changed: BTreeSet<PodUid>,
    /// The last preemptor of each host that has to go on waiting, with the reason, until any room
    /// is freed.
    pub(super) last_waits: BTreeMap<String, (PodUid, Rejection)>,
}

#[derive(Clone)]
pub(super) struct Claim {
    pub(super) host: String,
    pub(super) priority: i32,
    /// The revision that created its workload.
    pub(super) created: Revision,
    /// Whether its room comes from a preemption, or was collected under a reservation.
    pub(super) is_firm: bool,
    /// Whether a younger preemptor has handed it over, with room that was ready.
    pub(super) is_handed_over: bool,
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
            removed: promises.keys().cloned().collect(),
            promises,
            changed: BTreeSet::new(),
            last_waits: BTreeMap::new(),
        }
    }

    pub(super) fn insert(&mut self, uid: PodUid, claim: Claim) {
        self.remove(&uid);
        let on_host = self.by_host.entry(claim.host.clone()).or_default();
        on_host.insert(uid.clone());
        self.by_priority
            .insert((claim.priority, claim.created, uid.clone()));
        if claim.is_firm {
            let promise = FirmClaim {
                host: claim.host.clone(),
                yields_to: claim.yields_to.clone(),
                is_given_up: false,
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
        self.by_priority
            .remove(&(claim.priority, claim.created, uid.clone()));
        if claim.is_firm {
            self.removed.insert(uid.clone());
        }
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

    /// Returns the older claims that have the priority of `claim`, by age.
    pub(super) fn older_than(&self, claim: &Claim) -> impl Iterator<Item = (&PodUid, &Claim)> {
        let own = (claim.priority, claim.created, PodUid("".into()));
        let older = self.by_priority.range(first_of(claim.priority)..own);
        older.map(|(_, _, uid)| (uid, &self.all[uid]))
    }

    /// Sets the lowest priority whose claims are in the snapshot. Returns the claims that this
    /// concerns, each with whether it must now be there.
    pub(super) fn show_from(&mut self, priority: i32) -> impl Iterator<Item = (&PodUid, bool)> {
        let former = std::mem::replace(&mut self.shown_from, priority);
        let between = first_of(former.min(priority))..first_of(former.max(priority));
        let concerned = self.by_priority.range(between);
        concerned.map(move |(_, _, uid)| (uid, priority < former))
    }

    pub(super) fn promises(&self) -> &BTreeMap<PodUid, FirmClaim> {
        &self.promises
    }

    /// Marks the promises that have no firm claim now. No binding may be unsettled, since a claim
    /// must outlast a leader that fails to write one.
    pub(super) fn mark_given_up(&mut self) {
        for uid in std::mem::take(&mut self.removed) {
            if !self.all.get(&uid).is_some_and(|claim| claim.is_firm)
                && let Some(promise) = self.promises.get_mut(&uid)
                && !std::mem::replace(&mut promise.is_given_up, true)
            {
                self.changed.insert(uid);
            }
        }
    }

    /// Brings the notes up to date with the promises.
    pub(super) fn note(&mut self, unsaved: &mut Unsaved) {
        for uid in std::mem::take(&mut self.changed) {
            unsaved.set_claim(&uid.0, self.promises.get(&uid));
        }
    }
}

fn first_of(priority: i32) -> (i32, Revision, PodUid) {
    (priority, Revision(0), PodUid("".into()))
}
