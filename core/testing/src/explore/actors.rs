//! The choice of the steps in which another actor writes to an owner, or just before a process.

use super::{
    candidates::{count, has_effect, kind_of, numbered},
    objects::{Object, Target, Written},
    order::Order,
    step::{Action, Intrusion, Mark, NthRequest, Start, Step},
};
use crate::{
    faults::{Trace, TracedRequest, resource_of},
    process::Moment,
};
use std::collections::{BTreeMap, BTreeSet};

/// Once its finalizer is in place, a reconcile goes on alike wherever the deletion falls.
const PLAIN_DELETIONS: usize = 3;
/// The deletions that also cut the reconcile short, so that the clean-up meets half of its work.
const INTERRUPTED_DELETIONS: usize = 8;
const STALE_RESTARTS: usize = 4;
/// The number of writes of one kind before which children are orphaned, or a condition is added.
const WRITES_PER_KIND: usize = 3;

pub(super) fn plans(trace: &Trace, written: &Written, order: &mut Order) -> Vec<Vec<Step>> {
    // One owner stands for its kind. One that the scenario deletes shows the most of finalizers,
    // and one that stays shows the most of a second creation.
    let owners = written.owners();
    let mut by_kind = BTreeMap::<_, Vec<&Object>>::new();
    for owner in &owners {
        by_kind.entry(owner.kind()).or_default().push(owner);
    }

    let mut steps = vec![];
    let mut plans = vec![];
    for alike in by_kind.values_mut() {
        alike.sort_by_key(|owner| (owner.deleted_in().is_some(), owner.created_at));
        let lasting = alike[0];
        let deleted = alike
            .iter()
            .find(|owner| owner.deleted_in().is_some())
            .unwrap_or(&lasting);
        steps.extend(marks(trace, deleted));
        steps.extend(recreations(lasting));
        steps.extend(
            alike
                .iter()
                .flat_map(|owner| stale_restarts(trace, owner))
                .take(STALE_RESTARTS),
        );
        plans.extend(deletions(trace, written, deleted));
    }
    steps.extend(updates_of_children(trace, written));
    steps.extend(slow_replacements(trace));
    steps.extend(orphanings_and_conditions(trace, written));
    order.shuffle(&mut steps);
    order.shuffle(&mut plans);
    conflicts(trace, order)
        .into_iter()
        .chain(steps)
        .map(|step| vec![step])
        .chain(plans)
        .collect()
}

fn before(traced: &TracedRequest, request: NthRequest, intrusion: Intrusion) -> Step {
    Step::new(&traced.actor, Action::Before { request, intrusion })
}

/// Returns the conflicts. The last write to an object comes first, since none makes up for it.
fn conflicts(trace: &Trace, order: &mut Order) -> Vec<Step> {
    let mut distinct = BTreeSet::new();
    let mut writes = Vec::from_iter(numbered(trace));
    writes.retain(|(write, _)| {
        write.is_write
            && write.is_conditional
            && write.status == Some(200)
            && !write.is_event
            && distinct.insert((&write.summary, &write.version))
    });

    let mut counts = BTreeMap::new();
    let ranked = writes.into_iter().rev().map(|(write, request)| {
        let rank = count(&mut counts, &write.summary);
        (rank, before(write, request, Intrusion::Touch))
    });
    order.by_rank(ranked.collect())
}

fn marks(trace: &Trace, owner: &Object) -> Vec<Step> {
    let subject = owner.target.subject();
    let is_own = |write: &TracedRequest| {
        matches!(&*write.info.verb, "update" | "patch")
            && write.info.subresource.is_empty()
            && Target::of(&write.info).subject() == subject
    };
    let first = numbered(trace).find(|(write, _)| is_own(write));

    let mut steps = vec![];
    if first.is_some() || owner.deleted_in().is_some() {
        steps.push(Step::new(&subject, Action::Start(Start::Finalizer)));
    }
    if let Some((write, request)) = first {
        for mark in [Mark::Finalizer, Mark::Fields] {
            steps.push(before(write, request.clone(), Intrusion::Add(mark)));
        }
    }
    steps
}

/// Returns a finalizer for each kind of child that a process writes as a whole.
fn updates_of_children(trace: &Trace, written: &Written) -> Vec<Step> {
    let mut steps = BTreeMap::new();
    for (write, request) in
        numbered(trace).filter(|(r, _)| r.info.verb == "update" && r.is_success())
    {
        if write.info.subresource.is_empty()
            && let Some(child) = written.objects.get(&Target::of(&write.info).subject())
            && child.manifest.is_none()
            && written.owner_of(child).is_some()
        {
            steps.entry(child.kind()).or_insert(before(
                write,
                request,
                Intrusion::Add(Mark::Finalizer),
            ));
        }
    }
    steps.into_values().collect()
}

/// Returns a finalizer for each kind of object that a process deletes and creates again.
fn slow_replacements(trace: &Trace) -> Vec<Step> {
    let mut deletions = BTreeMap::new();
    let mut steps = BTreeMap::new();
    for (write, request) in numbered(trace).filter(|(r, _)| r.is_write && r.is_success()) {
        let target = Target::of(&write.info);
        if write.info.verb == "delete" {
            deletions.insert(
                target.key(),
                before(write, request, Intrusion::Add(Mark::Finalizer)),
            );
        } else if write.status == Some(201)
            && let Some(step) = deletions.remove(&target.key())
        {
            steps.entry(target.resource()).or_insert(step);
        }
    }
    steps.into_values().collect()
}

/// Returns an orphaning deletion for the first changes of each kind of child, and a foreign condition
/// for the first writes of each kind of status that has conditions.
fn orphanings_and_conditions(trace: &Trace, written: &Written) -> Vec<Step> {
    let mut counts = BTreeMap::new();
    let mut steps = vec![];
    for (write, request) in numbered(trace) {
        let is_change =
            matches!(&*write.info.verb, "update" | "patch") && write.status == Some(200);
        let object = written.objects.get(&Target::of(&write.info).subject());
        let Some(object) = object.filter(|_| is_change && write.is_write) else {
            continue;
        };

        let has_conditions = object.latest["status"]["conditions"].is_array();
        let intrusion = match (&*write.info.subresource, written.owner_of(object)) {
            ("", Some(owner)) => Intrusion::Orphan(owner.target.subject()),
            ("status", _) if has_conditions => Intrusion::AddCondition,
            _ => continue,
        };
        if count(&mut counts, kind_of(write)) <= WRITES_PER_KIND {
            steps.push(before(write, request, intrusion));
        }
    }
    steps
}

fn recreations(owner: &Object) -> Vec<Step> {
    let step = |is_unseen| {
        Step::new(
            &owner.target.subject(),
            Action::Start(Start::Twice { is_unseen }),
        )
    };
    // An operator cannot miss a deletion that waits for its finalizer.
    let unseen = (!owner.has_had_finalizer).then(|| step(true));
    unseen.into_iter().chain([step(false)]).collect()
}

fn stale_restarts(trace: &Trace, owner: &Object) -> Vec<Step> {
    let resource = owner.target.resource();
    let mut lists = trace
        .requests
        .iter()
        .filter(|request| request.accepts_stale);
    if owner.deleted_in().is_some() || !lists.any(|list| resource_of(&list.info) == resource) {
        return vec![];
    }
    let earlier = (1..owner.scenario_writes.len()).rev();
    earlier
        .map(|number| Step::new(&owner.target.subject(), Action::RestartStale { number }))
        .collect()
}

fn deletions(trace: &Trace, written: &Written, owner: &Object) -> Vec<Vec<Step>> {
    let subject = owner.target.subject();
    let created = owner.scenario_writes.first().map_or(0, |write| write.phase);
    let deletion = owner.scenario_writes.iter().find(|write| write.is_deletion);
    let life = created..deletion.map_or(usize::MAX, |write| write.phase);
    let is_for_another = |write: &TracedRequest| {
        let object = written.objects.get(&Target::of(&write.info).subject());
        let root = object.map(|object| written.owner_of(object).unwrap_or(object));
        root.is_some_and(|root| {
            root.manifest.is_some() && written.is_custom(root) && root.target.subject() != subject
        })
    };

    let mut writes = BTreeMap::new();
    let mut distinct = BTreeSet::new();
    let mut plans = vec![];
    for (write, request) in numbered(trace).filter(|(request, _)| has_effect(request)) {
        let interruption = if write.is_write {
            Action::Crash {
                moment: Moment::Before,
                number: count(&mut writes, &write.actor),
            }
        } else {
            Action::Fail {
                request: request.clone(),
                times: 1,
            }
        };
        let is_routine = write.is_event || write.info.resource == "leases" || !write.is_success();
        let call = write.is_outside_write.then_some(write.fingerprint);
        if is_routine
            || !life.contains(&write.phase)
            || is_for_another(write)
            || !distinct.insert((&write.summary, call))
        {
            continue;
        }

        let deletion = before(write, request, Intrusion::DeleteOwner(subject.clone()));
        if distinct.len() <= PLAIN_DELETIONS {
            plans.push(vec![deletion.clone()]);
        }
        if owner.has_had_finalizer {
            plans.push(vec![deletion, Step::new(&write.actor, interruption)]);
        }
        if distinct.len() == INTERRUPTED_DELETIONS {
            break;
        }
    }
    plans
}
