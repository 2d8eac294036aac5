//! What a Deployment's turn comes to, from what is there: no clock, no client.

use super::{
    revision::{self, DESIRED, MAX},
    rollout::{Limits, Set, grow, shrink, spread, total},
    status::{self, PROGRESSING, condition},
};
use crate::conditions;
use jiff::Timestamp;
use k8s_openapi::{
    api::apps::v1::{Deployment, DeploymentStatus, ReplicaSet},
    apimachinery::pkg::apis::meta::v1::OwnerReference,
};
use std::{collections::BTreeMap, sync::Arc};

/// What to do. All of it may be done in one turn, in this order.
#[derive(Debug, Default)]
pub(crate) struct Plan {
    /// The ReplicaSet of a new template.
    pub(crate) create: Option<ReplicaSet>,
    /// ReplicaSets that get another size or other notes.
    pub(crate) change: Vec<Change>,
    /// Revisions beyond the history's limit.
    pub(crate) remove: Vec<Arc<ReplicaSet>>,
    /// The number of the present revision, if it has one.
    pub(crate) revision: Option<i64>,
    pub(crate) status: DeploymentStatus,
    /// When to look again if nothing happens.
    pub(crate) again: Option<Timestamp>,
}

/// What a ReplicaSet becomes.
#[derive(Debug)]
pub(crate) struct Change {
    pub(crate) set: Arc<ReplicaSet>,
    pub(crate) replicas: i32,
    pub(crate) min_ready_seconds: Option<i32>,
    pub(crate) annotations: BTreeMap<String, String>,
}

/// Pods that a ReplicaSet is asked for.
pub(crate) fn size(set: &ReplicaSet) -> i32 {
    set.spec.as_ref().and_then(|s| s.replicas).unwrap_or(1)
}

fn note(set: &ReplicaSet, name: &str) -> Option<i32> {
    set.metadata.annotations.as_ref()?.get(name)?.parse().ok()
}

fn facts(set: &ReplicaSet) -> Set {
    Set {
        replicas: size(set),
        available: set
            .status
            .as_ref()
            .and_then(|s| s.available_replicas)
            .unwrap_or(0),
        most: note(set, MAX),
        created: set.metadata.creation_timestamp.as_ref().map(|t| t.0),
    }
}

/// Decides for `d` and all ReplicaSets it controls. `old_pods` tells whether pods of old sets still run or end.
pub(crate) fn plan(
    d: &Deployment,
    mut sets: Vec<Arc<ReplicaSet>>,
    old_pods: bool,
    owner: OwnerReference,
    at: Timestamp,
) -> Plan {
    let Some(spec) = &d.spec else {
        return Plan::default();
    };
    let limits = Limits::of(d);
    revision::by_age(&mut sets);
    let fits = |s: &Arc<ReplicaSet>| {
        let template = s.spec.as_ref().and_then(|s| s.template.as_ref());
        template.is_some_and(|t| revision::same(t, &spec.template))
    };
    let new = sets.iter().position(fits);
    let mut sizes: Vec<i32> = sets.iter().map(|s| size(s)).collect();
    let mut plan = Plan::default();
    let ending = d.metadata.deletion_timestamp.is_some();
    let paused = spec.paused == Some(true);
    let active = |i: &usize| size(&sets[*i]) > 0;
    let rescaled = (0..sets.len())
        .filter(active)
        .any(|i| note(&sets[i], DESIRED).is_some_and(|n| n != limits.replicas));
    let rolls = !ending && !paused && !rescaled;

    let next = (0..sets.len())
        .filter(|i| Some(*i) != new)
        .map(|i| revision::number(sets[i].metadata.annotations.as_ref()))
        .max()
        .unwrap_or(0)
        .saturating_add(1);
    let mut asked_new = 0;
    if rolls {
        let old: Vec<usize> = (0..sets.len()).filter(|i| Some(*i) != new).collect();
        let others = total(old.iter().map(|i| sizes[*i]));
        if limits.recreate && (others > 0 || old_pods) {
            old.iter().for_each(|i| sizes[*i] = 0);
        } else if let Some(new) = new {
            let want = grow(limits, sizes[new], others);
            if want != sizes[new] {
                sizes[new] = want;
            } else if others > 0 {
                let facts: Vec<Set> = old.iter().map(|i| facts(&sets[*i])).collect();
                let mut smaller: Vec<i32> = old.iter().map(|i| sizes[*i]).collect();
                shrink(limits, &self::facts(&sets[new]), &facts, &mut smaller);
                old.iter().zip(smaller).for_each(|(i, n)| sizes[*i] = n);
            }
        } else {
            asked_new = grow(limits, 0, others);
            let mut notes = revision::annotations(d, None, next);
            revision::note_scale(&mut notes, limits.replicas, limits.most());
            plan.create = Some(revision::new_set(d, owner, asked_new, notes));
        }
    } else if !ending {
        sizes = rescale(d, limits, &sets, new);
    }

    for (i, set) in sets.iter().enumerate() {
        let has = set.metadata.annotations.clone().unwrap_or_default();
        let is_new = Some(i) == new && !ending;
        let mut notes = if is_new {
            revision::annotations(d, Some(&has), next)
        } else {
            has.clone()
        };
        if sizes[i] != size(set) || (rescaled && active(&i)) {
            revision::note_scale(&mut notes, limits.replicas, limits.most());
        }
        let mine = set.spec.as_ref().and_then(|s| s.min_ready_seconds);
        let min_ready_seconds = if is_new { spec.min_ready_seconds } else { mine };
        let same_readiness = mine.unwrap_or(0) == min_ready_seconds.unwrap_or(0);
        if sizes[i] != size(set) || notes != has || !same_readiness {
            plan.change.push(Change {
                set: set.clone(),
                replicas: sizes[i],
                min_ready_seconds,
                annotations: notes,
            });
        }
    }

    let new_set = new.map(|i| &*sets[i]);
    let asked = total(sizes.iter().copied().chain([asked_new]));
    plan.status = status::count(d, limits, new_set, &sets, asked, at);
    plan.revision = match new {
        Some(i) => Some(next.max(revision::number(sets[i].metadata.annotations.as_ref()))),
        None => plan.create.as_ref().map(|_| next),
    };
    if !ending {
        status::pause(d, &mut plan.status, at);
    }
    let complete = status::is_complete(d, limits, &plan.status);
    if (rolls && complete && plan.change.iter().all(|c| c.replicas == size(&c.set)))
        || (paused && !ending)
    {
        plan.remove = surplus(&sets, new, spec.revision_history_limit);
    }
    if rolls {
        found_or_created(&mut plan, d, new_set, at);
        plan.again = status::judge(d, limits, new_set, &sets, &mut plan.status, at);
    }
    plan
}

/// The first word on progress, when a ReplicaSet was made or found.
fn found_or_created(plan: &mut Plan, d: &Deployment, new: Option<&ReplicaSet>, at: Timestamp) {
    let known = plan.status.conditions.get_or_insert_default();
    let name = |s: &ReplicaSet| s.metadata.name.clone().unwrap_or_default();
    if let Some(set) = &plan.create {
        let made = format!("Created new replica set {:?}", name(set));
        conditions::set(
            known,
            condition(PROGRESSING, "True", "NewReplicaSetCreated", made, at),
        );
    } else if let Some(set) = new
        && conditions::find(known, PROGRESSING).is_none()
        && d.spec
            .as_ref()
            .is_some_and(|s| s.progress_deadline_seconds.is_some())
    {
        let found = format!("Found new replica set {:?}", name(set));
        conditions::set(
            known,
            condition(PROGRESSING, "True", "FoundNewReplicaSet", found, at),
        );
    }
}

/// The sizes after the Deployment itself was scaled, or while it is paused.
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
        let set = facts(&sets[*i]);
        set.replicas == limits.replicas
            && set.available == limits.replicas
            && note(&sets[*i], DESIRED) == Some(limits.replicas)
    });
    if saturated.is_some() {
        active
            .iter()
            .filter(|i| Some(**i) != new)
            .for_each(|i| sizes[*i] = 0);
    } else if !limits.recreate {
        let facts: Vec<Set> = active.iter().map(|i| facts(&sets[*i])).collect();
        let known = d.status.as_ref().and_then(|s| s.replicas).unwrap_or(0);
        let shares = spread(limits, &facts, known);
        active.iter().zip(shares).for_each(|(i, n)| sizes[*i] = n);
    }
    sizes
}

/// Old sets without pods that the history has no room for, oldest revision first.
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
