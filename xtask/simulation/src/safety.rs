//! Invariants that must hold after every write.

use crate::{
    objects::{Object, Objects},
    volumes::is_given_up,
};
use std::collections::{BTreeMap, BTreeSet};

/// The history that the invariants need. Objects are identified by uid.
#[derive(Clone, Debug, Default)]
pub(crate) struct Safety {
    violation: Option<String>,
    deleted_by_user: BTreeSet<String>,
    /// Objects that are gone or deleted in the foreground, and so keep no dependent alive.
    dead: BTreeSet<String>,
    /// Pairs of owner and dependent that were linked when the owner was deleted with `Orphan`.
    orphaned: BTreeSet<(String, String)>,
    collected: BTreeSet<String>,
    /// Pods that were deleted although not garbage. Their controllers may do so, the collector not.
    protected_pods: BTreeMap<String, String>,
    /// The highest parallelism that each Job has had.
    parallelism: BTreeMap<String, u64>,
    /// By namespace and name of the StatefulSet, since claims outlive it.
    retention: BTreeMap<(String, String), Retention>,
}

/// The ways in which the policies of the StatefulSets under one name let claims go.
#[derive(Clone, Debug, Default)]
struct Retention {
    /// The sets that have had `whenDeleted: Delete`.
    deleting_sets: BTreeSet<String>,
    deletes_when_scaled: bool,
    min_replicas: Option<u64>,
}

impl Safety {
    pub(crate) fn violation(&self) -> Option<String> {
        self.violation.clone()
    }

    pub(crate) fn collected(&self) -> u64 {
        self.collected.len() as u64
    }

    pub(crate) fn fail(&mut self, violation: String) {
        self.violation.get_or_insert(violation);
    }

    /// Returns to an earlier state. The user's deletions stay, because one may be in flight.
    pub(crate) fn rewind(&mut self, earlier: Self) {
        let later = std::mem::replace(self, earlier);
        self.violation = later.violation;
        self.deleted_by_user = later.deleted_by_user;
    }

    pub(crate) fn note_user_deletion(&mut self, uid: &str) {
        self.deleted_by_user.insert(uid.to_owned());
    }

    pub(crate) fn note_collected(&mut self, uid: String) {
        if let Some(violation) = self.protected_pods.remove(&uid) {
            self.fail(violation);
        }
        self.collected.insert(uid);
    }

    pub(crate) fn settle_retention(&mut self, objects: &Objects) {
        self.retention.clear();
        (objects.of_kind("StatefulSet")).for_each(|set| self.note_retention(set));
    }

    /// Checks the change from `old` to `new`. `objects` is the state after it.
    pub(crate) fn check(&mut self, objects: &Objects, old: Option<&Object>, new: Option<&Object>) {
        if let Some(new) = new {
            match &*new.kind {
                "Job" => self.note_parallelism(new),
                "Pod" => self.check_job_of(objects, new),
                "StatefulSet" => self.note_retention(new),
                _ => {}
            }
        }
        let Some(old) = old else {
            return;
        };
        let uid = &old.metadata.uid;
        if !old.is_terminating() && new.is_none_or(Object::is_terminating) {
            self.check_deletion(objects, old);
            if new.is_some_and(|new| new.has_finalizer("orphan")) {
                let dependents = objects.dependents(old).map(|d| d.metadata.uid.clone());
                self.orphaned.extend(dependents.map(|d| (uid.clone(), d)));
            }
        }
        if new.is_none_or(|new| new.is_terminating() && new.has_finalizer("foregroundDeletion")) {
            self.dead.insert(uid.clone());
        }
    }

    fn note_parallelism(&mut self, job: &Object) {
        let highest = self
            .parallelism
            .entry(job.metadata.uid.clone())
            .or_default();
        *highest = (*highest).max(job.spec["parallelism"].as_u64().unwrap_or(1));
    }

    fn note_retention(&mut self, set: &Object) {
        let key = (set.metadata.namespace.clone(), set.metadata.name.clone());
        let retention = self.retention.entry(key).or_default();
        let policy = &set.spec["persistentVolumeClaimRetentionPolicy"];
        if policy["whenDeleted"] == "Delete" {
            retention.deleting_sets.insert(set.metadata.uid.clone());
        }
        retention.deletes_when_scaled |= policy["whenScaled"] == "Delete";
        let replicas = set.spec["replicas"].as_u64().unwrap_or(1);
        retention.min_replicas = Some(retention.min_replicas.map_or(replicas, |m| m.min(replicas)));
    }

    /// No Job has more active pods than its parallelism ever allowed.
    fn check_job_of(&mut self, objects: &Objects, pod: &Object) {
        for reference in &pod.metadata.owner_references {
            if let Some(job) = objects.owner(reference, pod)
                && let Some(&limit) = self.parallelism.get(&reference.uid)
            {
                let active = objects
                    .dependents(job)
                    .filter(|p| p.is_active_pod())
                    .count();
                if active as u64 > limit {
                    self.fail(format!(
                        "{job} runs {active} pods at a parallelism of {limit}"
                    ));
                }
            }
        }
    }

    /// Only garbage is deleted, unless the user asks for it.
    fn check_deletion(&mut self, objects: &Objects, object: &Object) {
        let uid = &object.metadata.uid;
        let in_deleted_namespace = objects.of_kind("Namespace").any(|namespace| {
            namespace.metadata.name == object.metadata.namespace && namespace.is_terminating()
        });
        if in_deleted_namespace
            || self.deleted_by_user.contains(uid)
            || is_given_up(objects, object)
        {
            return;
        }
        let Some(reason) = self.reason_to_keep(objects, object) else {
            return;
        };
        let violation = format!("{object} was deleted, but {reason}");
        match &*object.kind {
            // The endpoint controllers delete their own objects.
            "Endpoints" | "EndpointSlice" | "IPAddress" => {}
            "Pod" if !self.collected.contains(uid) => {
                self.protected_pods.insert(uid.clone(), violation);
            }
            _ => self.fail(violation),
        }
    }

    fn reason_to_keep(&self, objects: &Objects, object: &Object) -> Option<String> {
        let references = &object.metadata.owner_references;
        if references.is_empty() {
            return Some("it has no owner references".to_owned());
        }
        for reference in references {
            let pair = (reference.uid.clone(), object.metadata.uid.clone());
            // A pod owns a claim only because `whenScaled` releases it, which is checked below.
            if self.orphaned.contains(&pair) && reference.kind != "Pod" {
                return Some(format!("{} {} orphaned it", reference.kind, reference.name));
            }
            if let Some(owner) = objects.owner(reference, object)
                && !self.dead.contains(&reference.uid)
            {
                return Some(format!("its owner {owner} lives"));
            }
        }
        let is_retained = object.kind == "PersistentVolumeClaim" && !self.may_release(object);
        is_retained.then(|| "the policy of its StatefulSet retains it".to_owned())
    }

    fn may_release(&self, claim: &Object) -> bool {
        // Claims are named data-SET-ORDINAL.
        let name = claim.metadata.name.strip_prefix("data-");
        let Some((set, ordinal)) = name.and_then(|name| name.rsplit_once('-')) else {
            return false;
        };
        let key = (claim.metadata.namespace.clone(), set.to_owned());
        self.retention.get(&key).is_some_and(|retention| {
            let scaled_away = ordinal.parse().ok() >= retention.min_replicas;
            retention
                .deleting_sets
                .iter()
                .any(|set| self.dead.contains(set))
                || retention.deletes_when_scaled && scaled_away
        })
    }
}
