//! The decisions of a Deployment reconcile, as pure functions.
//!
//! Sources: `pkg/controller/deployment/sync.go` and `pkg/controller/deployment/recreate.go`.

use super::{
    revision::{self, DESIRED_REPLICAS, MAX_REPLICAS},
    rollout::{Limits, SetSize, scale_down_old, scale_proportionally, scale_up_new, total},
    status::{self, PROGRESSING, condition},
};
use crate::conditions;
use jiff::Timestamp;
use k8s_openapi::{
    api::apps::v1::{Deployment, DeploymentStatus, ReplicaSet},
    apimachinery::pkg::apis::meta::v1::OwnerReference,
};
use luthier_kube::VersionedField;
use std::{collections::BTreeMap, sync::Arc};

/// The actions of one reconcile, in the order in which they are applied.
#[derive(Debug, Default)]
pub(crate) struct Plan {
    /// The ReplicaSet to create for a new template.
    pub(crate) create: Option<ReplicaSet>,
    /// ReplicaSets to scale or annotate.
    pub(crate) change: Vec<Change>,
    /// Old ReplicaSets that exceed `revisionHistoryLimit`.
    pub(crate) remove: Vec<Arc<ReplicaSet>>,
    /// The revision number of the current template, if it has a ReplicaSet.
    pub(crate) revision: Option<i64>,
    pub(crate) status: DeploymentStatus,
    /// The time at which to requeue if no event arrives.
    pub(crate) requeue_at: Option<Timestamp>,
}

/// An update of a ReplicaSet.
#[derive(Debug)]
pub(crate) struct Change {
    pub(crate) set: Arc<ReplicaSet>,
    pub(crate) replicas: i32,
    pub(crate) min_ready_seconds: Option<i32>,
    pub(crate) annotations: BTreeMap<String, String>,
}

/// Returns a ReplicaSet's `spec.replicas`.
pub(crate) fn size(set: &ReplicaSet) -> i32 {
    set.spec.optional().and_then(|s| s.replicas).unwrap_or(1)
}

fn int_annotation(set: &ReplicaSet, name: &str) -> Option<i32> {
    set.metadata.annotations.as_ref()?.get(name)?.parse().ok()
}

fn set_size(set: &ReplicaSet) -> SetSize {
    SetSize {
        replicas: size(set),
        available: set
            .status
            .as_ref()
            .and_then(|s| s.available_replicas)
            .unwrap_or(0),
        max_replicas: int_annotation(set, MAX_REPLICAS),
        created: set.metadata.creation_timestamp.as_ref().map(|t| t.0),
    }
}

/// Computes the plan for `d` and the ReplicaSets that it controls. `old_pods` is whether old
/// ReplicaSets still have running or terminating pods.
pub(crate) fn plan(
    d: &Deployment,
    mut sets: Vec<Arc<ReplicaSet>>,
    old_pods: bool,
    owner: OwnerReference,
    at: Timestamp,
) -> Plan {
    let Some(spec) = d.spec.optional() else {
        return Plan::default();
    };
    let limits = Limits::of(d);
    revision::sort_by_age(&mut sets);
    let matches_template = |s: &Arc<ReplicaSet>| {
        let template = s.spec.optional().and_then(|s| s.template.as_ref());
        template.is_some_and(|t| revision::equal_ignoring_hash(t, &spec.template))
    };
    let new = sets.iter().position(matches_template);
    let mut sizes: Vec<i32> = sets.iter().map(|s| size(s)).collect();
    let mut plan = Plan::default();
    let terminating = d.metadata.deletion_timestamp.is_some();
    let paused = spec.paused == Some(true);
    let active = |i: &usize| size(&sets[*i]) > 0;
    let rescaled = (0..sets.len())
        .filter(active)
        .any(|i| int_annotation(&sets[i], DESIRED_REPLICAS).is_some_and(|n| n != limits.replicas));
    let rolling = !terminating && !paused && !rescaled;

    let next = (0..sets.len())
        .filter(|i| Some(*i) != new)
        .map(|i| revision::number(sets[i].metadata.annotations.as_ref()))
        .max()
        .unwrap_or(0)
        .saturating_add(1);
    let mut new_size = 0;
    if rolling {
        let old: Vec<usize> = (0..sets.len()).filter(|i| Some(*i) != new).collect();
        let others = total(old.iter().map(|i| sizes[*i]));
        if limits.recreate && (others > 0 || old_pods) {
            old.iter().for_each(|i| sizes[*i] = 0);
        } else if let Some(new) = new {
            let want = scale_up_new(limits, sizes[new], others);
            if want != sizes[new] {
                sizes[new] = want;
            } else if others > 0 {
                let set_size: Vec<SetSize> = old.iter().map(|i| set_size(&sets[*i])).collect();
                let mut smaller: Vec<i32> = old.iter().map(|i| sizes[*i]).collect();
                scale_down_old(limits, &self::set_size(&sets[new]), &set_size, &mut smaller);
                old.iter().zip(smaller).for_each(|(i, n)| sizes[*i] = n);
            }
        } else {
            new_size = scale_up_new(limits, 0, others);
            let mut annotations = revision::annotations(d, None, next);
            revision::set_replicas_annotations(
                &mut annotations,
                limits.replicas,
                limits.max_replicas(),
            );
            plan.create = Some(revision::new_set(d, owner, new_size, annotations));
        }
    } else if !terminating {
        sizes = rescale(d, limits, &sets, new);
    }

    for (i, set) in sets.iter().enumerate() {
        let has = set.metadata.annotations.clone().unwrap_or_default();
        let is_new = Some(i) == new && !terminating;
        let mut annotations = if is_new {
            revision::annotations(d, Some(&has), next)
        } else {
            has.clone()
        };
        if sizes[i] != size(set) || (rescaled && active(&i)) {
            revision::set_replicas_annotations(
                &mut annotations,
                limits.replicas,
                limits.max_replicas(),
            );
        }
        let current_min_ready = set.spec.optional().and_then(|s| s.min_ready_seconds);
        let min_ready_seconds = if is_new {
            spec.min_ready_seconds
        } else {
            current_min_ready
        };
        let same_readiness = current_min_ready.unwrap_or(0) == min_ready_seconds.unwrap_or(0);
        if sizes[i] != size(set) || annotations != has || !same_readiness {
            plan.change.push(Change {
                set: set.clone(),
                replicas: sizes[i],
                min_ready_seconds,
                annotations,
            });
        }
    }

    let new_set = new.map(|i| &*sets[i]);
    let desired = total(sizes.iter().copied().chain([new_size]));
    plan.status = status::count(d, limits, new_set, &sets, desired, at);
    plan.revision = match new {
        Some(i) => Some(next.max(revision::number(sets[i].metadata.annotations.as_ref()))),
        None => plan.create.as_ref().map(|_| next),
    };
    if !terminating {
        status::update_pause_condition(d, &mut plan.status, at);
    }
    let complete = status::is_complete(d, limits, &plan.status);
    if (rolling && complete && plan.change.iter().all(|c| c.replicas == size(&c.set)))
        || (paused && !terminating)
    {
        plan.remove = surplus(&sets, new, spec.revision_history_limit);
    }
    if rolling {
        found_or_created(&mut plan, d, new_set, at);
        plan.requeue_at = status::update_progress(d, limits, new_set, &sets, &mut plan.status, at);
    }
    plan
}

/// Sets the first `Progressing` condition after the new ReplicaSet was created or found.
fn found_or_created(plan: &mut Plan, d: &Deployment, new: Option<&ReplicaSet>, at: Timestamp) {
    let existing = plan.status.conditions.get_or_insert_default();
    let name = |s: &ReplicaSet| s.metadata.name.clone().unwrap_or_default();
    if let Some(set) = &plan.create {
        let message = format!("Created new replica set {:?}", name(set));
        conditions::set(
            existing,
            condition(PROGRESSING, "True", "NewReplicaSetCreated", message, at),
        );
    } else if let Some(set) = new
        && conditions::find(existing, PROGRESSING).is_none()
        && d.spec
            .optional()
            .is_some_and(|s| s.progress_deadline_seconds.is_some())
    {
        let found = format!("Found new replica set {:?}", name(set));
        conditions::set(
            existing,
            condition(PROGRESSING, "True", "FoundNewReplicaSet", found, at),
        );
    }
}

/// Returns the ReplicaSets' sizes after the Deployment was scaled, or while it is paused.
fn rescale(
    d: &Deployment,
    limits: Limits,
    sets: &[Arc<ReplicaSet>],
    new: Option<usize>,
) -> Vec<i32> {
    let mut sizes: Vec<i32> = sets.iter().map(|s| size(s)).collect();
    let active: Vec<usize> = (0..sets.len()).filter(|i| sizes[*i] > 0).collect();
    let only = match active[..] {
        [] => new.or(sets.len().checked_sub(1)),
        [one] => Some(one),
        _ => None,
    };
    if let Some(i) = only {
        sizes[i] = limits.replicas;
        return sizes;
    }
    let saturated = new.filter(|i| {
        let set = set_size(&sets[*i]);
        set.replicas == limits.replicas
            && set.available == limits.replicas
            && int_annotation(&sets[*i], DESIRED_REPLICAS) == Some(limits.replicas)
    });
    if saturated.is_some() {
        active
            .iter()
            .filter(|i| Some(**i) != new)
            .for_each(|i| sizes[*i] = 0);
    } else if !limits.recreate {
        let set_size: Vec<SetSize> = active.iter().map(|i| set_size(&sets[*i])).collect();
        let existing = d.status.as_ref().and_then(|s| s.replicas).unwrap_or(0);
        let shares = scale_proportionally(limits, &set_size, existing);
        active.iter().zip(shares).for_each(|(i, n)| sizes[*i] = n);
    }
    sizes
}

/// Returns the empty old ReplicaSets that exceed the history limit, oldest revision first.
fn surplus(
    sets: &[Arc<ReplicaSet>],
    new: Option<usize>,
    limit: Option<i32>,
) -> Vec<Arc<ReplicaSet>> {
    let Some(limit) = limit.and_then(|n| usize::try_from(n).ok()) else {
        return vec![];
    };
    let mut old: Vec<&Arc<ReplicaSet>> = sets
        .iter()
        .enumerate()
        .filter(|(i, s)| Some(*i) != new && s.metadata.deletion_timestamp.is_none())
        .map(|(_, s)| s)
        .collect();
    old.sort_by_key(|s| revision::number(s.metadata.annotations.as_ref()));
    let empty = |s: &&Arc<ReplicaSet>| {
        let status = s.status.as_ref();
        size(s) == 0
            && status.is_none_or(|s| s.replicas == 0)
            && status.and_then(|s| s.observed_generation) >= s.metadata.generation
    };
    let many = old.len().saturating_sub(limit);
    old.into_iter().take(many).filter(empty).cloned().collect()
}
