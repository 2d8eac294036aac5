//! The choice of the disturbances to try, from the record of a run.

use super::{
    Disturbance,
    step::{Action, NthRequest, Step},
};
use crate::{
    CrashPoint,
    faults::{Trace, TracedRequest, resource_of},
};
use luthier_env::Rng;
use std::collections::{BTreeMap, BTreeSet};

/// The number of failures in a row that tests whether an operator keeps retrying.
const OUTAGE_ATTEMPTS: usize = 3;
const STEPS_IN_COMBINATION: usize = 3;
/// There is one combination for this many steps.
const STEPS_PER_COMBINATION: usize = 5;

/// A process, a verb and a resource.
pub(super) type RequestKind = (String, String, String);

/// Returns every single step for an undisturbed run, with the kinds of disturbance taking turns.
pub(super) fn single_steps(points: &[CrashPoint], trace: &Trace, edits: &[Step]) -> Vec<Step> {
    let crashes = points.iter().map(|point| {
        let crash = Action::Crash {
            moment: point.moment,
            number: point.number(),
        };
        Step::new(point.process(), crash)
    });
    let steps = crashes
        .chain(request_steps(trace))
        .chain(event_steps(trace))
        .chain(edits.iter().cloned());

    let mut counts = BTreeMap::new();
    let mut turns: Vec<_> = steps
        .map(|step| (count(&mut counts, step.disturbance()), step))
        .collect();
    turns.sort_by_key(|(turn, _)| *turn);
    turns.into_iter().map(|(_, step)| step).collect()
}

fn request_steps(trace: &Trace) -> Vec<Step> {
    let mut distinct = BTreeSet::new();
    let mut kinds = BTreeSet::new();
    let mut writes = vec![];
    let mut others = vec![];
    for (traced, request) in numbered(trace) {
        // An operator repeats its reads and idle writes at every reconcile. They are worth another
        // try once the scenario has given it something new to do.
        let outcome = (traced.status, &traced.version);
        if !distinct.insert((&traced.actor, &traced.summary, outcome, traced.phase)) {
            continue;
        }
        if !traced.is_write {
            others.extend(faults(traced, request));
            continue;
        }
        writes.extend(faults(traced, request.clone()));
        if kinds.insert(kind_of(traced)) {
            let times = OUTAGE_ATTEMPTS;
            others.push(Step::new(&traced.actor, Action::Fail { request, times }));
        }
    }
    [writes, others].concat()
}

fn event_steps(trace: &Trace) -> Vec<Step> {
    let mut counts = BTreeMap::new();
    let mut steps = vec![];
    for (actor, resource) in &trace.events {
        let number = count(&mut counts, (actor, resource));
        let resource = || resource.clone();
        if number == 1 {
            let resource = resource();
            steps.push(Step::new(actor, Action::LagAll { resource }));
        }
        let lag = Action::Lag {
            resource: resource(),
            number,
        };
        let miss = Action::Miss {
            resource: resource(),
            number,
        };
        steps.extend([Step::new(actor, lag), Step::new(actor, miss)]);
    }
    steps
}

/// Returns faults for the first request of each kind that is not yet `known`, and adds the kinds.
/// Such requests belong to the code that recovers, which an undisturbed run never reaches.
pub(super) fn for_new_requests(trace: &Trace, known: &mut BTreeSet<RequestKind>) -> Vec<Step> {
    let new = numbered(trace).filter(|(traced, _)| known.insert(kind_of(traced)));
    new.flat_map(|(traced, request)| faults(traced, request))
        .collect()
}

/// Draws plans of several steps. Each has at most one crash, and one change of a spec.
pub(super) fn combinations(steps: &[Step], rng: &mut Rng) -> Vec<Vec<Step>> {
    let mut plans = vec![];
    for _ in 0..steps.len() / STEPS_PER_COMBINATION {
        let mut plan: Vec<Step> = vec![];
        for _ in 0..STEPS_IN_COMBINATION {
            let step = &steps[rng.below(steps.len() as u64) as usize];
            let kind = step.disturbance();
            let is_single = matches!(kind, Disturbance::Crash | Disturbance::SpecChange);
            let clashes = |other: &Step| other == step || is_single && other.disturbance() == kind;
            if step.setbacks() == 1 && !plan.iter().any(clashes) {
                plan.push(step.clone());
            }
        }
        if plan.len() > 1 {
            plans.push(plan);
        }
    }
    plans
}

fn faults(traced: &TracedRequest, request: NthRequest) -> Vec<Step> {
    let mut actions = vec![Action::Fail {
        request: request.clone(),
        times: 1,
    }];
    // Without an effect, a lost response is just another failure.
    if traced.is_write && traced.is_success() {
        actions.push(Action::Lose { request });
    }
    let steps = actions.into_iter();
    steps.map(|fault| Step::new(&traced.actor, fault)).collect()
}

/// Returns the requests that a rule can select, each with its position among those of its kind.
fn numbered(trace: &Trace) -> impl Iterator<Item = (&TracedRequest, NthRequest)> {
    let mut counts = BTreeMap::new();
    let selectable = trace.requests.iter().filter(|r| r.info.is_resource);
    selectable.map(move |traced| {
        let request = NthRequest {
            verb: traced.info.verb.clone(),
            resource: resource_of(&traced.info),
            number: count(&mut counts, kind_of(traced)),
        };
        (traced, request)
    })
}

fn kind_of(traced: &TracedRequest) -> RequestKind {
    let info = &traced.info;
    (traced.actor.clone(), info.verb.clone(), resource_of(info))
}

/// Counts one more `key`, and returns its total.
fn count<K: Ord>(counts: &mut BTreeMap<K, usize>, key: K) -> usize {
    let total = counts.entry(key).or_default();
    *total += 1;
    *total
}
