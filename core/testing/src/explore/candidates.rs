//! The choice of the disturbances to try, from the record of a run.

use super::{
    Disturbance, actors,
    order::Order,
    runner::Record,
    step::{Action, NthRequest, Step},
};
use crate::{
    CrashPoint,
    faults::{Trace, TracedRequest, resource_of},
    process::Moment,
};
use luthier_env::Rng;
use std::collections::{BTreeMap, BTreeSet};

/// The number of failures in a row that tests whether an operator keeps retrying.
const OUTAGE_ATTEMPTS: usize = 3;
/// Reconciles that run at once would make every get look new.
const MAX_CALL_SITES: usize = 3;
const STEPS_IN_COMBINATION: usize = 3;
/// There is one combination for this many steps.
const STEPS_PER_COMBINATION: usize = 5;

/// The rank of the events that are neither the first nor the last of their resource.
const INNER_EVENT_RANK: usize = 2;

/// A process, a verb and a resource.
pub(super) type RequestKind = (String, String, String);

/// The chance that the disturbance of a write does lasting harm, the greatest first.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
enum Risk {
    /// The run sent it once, so it has a condition, which may not hold at the next attempt.
    SentOnce,
    /// A status or an Event, which mostly follows from what the other writes have done.
    Report,
    /// The run sent the same again, so the next reconcile is likely to make up for it.
    Repeated,
}

/// The number of times that a run sent each request, by its fingerprint.
struct Repeats(BTreeMap<u64, usize>);

impl Repeats {
    fn new(trace: &Trace) -> Self {
        let mut counts = BTreeMap::new();
        for request in &trace.requests {
            count(&mut counts, request.fingerprint);
        }
        Self(counts)
    }

    fn risk(&self, write: &TracedRequest) -> Risk {
        if self.0[&write.fingerprint] > 1 {
            Risk::Repeated
        } else if write.is_event || write.info.subresource == "status" {
            Risk::Report
        } else {
            Risk::SentOnce
        }
    }
}

/// Returns the plans of the first round, with the kinds of disturbance taking turns. Each fault takes
/// the writes in the order of their [`Risk`].
pub(super) fn first_round(
    points: &[CrashPoint],
    undisturbed: &Record,
    order: &mut Order,
) -> Vec<Vec<Step>> {
    let Record {
        trace, observed, ..
    } = undisturbed;
    let repeats = Repeats::new(trace);
    let mut drifts = undisturbed.drifts.clone();
    order.shuffle(&mut drifts);
    let steps = crash_steps(points, trace, &repeats, order)
        .into_iter()
        .chain(request_steps(trace, &repeats, order))
        .chain(event_steps(trace, order))
        .chain(observed.spec_changes.iter().cloned())
        .chain(drifts);
    let plans = steps
        .map(|step| vec![step])
        .chain(actors::plans(trace, &observed.written, order));

    let mut counts = BTreeMap::new();
    let turns = Vec::from_iter(plans.map(|plan| {
        let kind = plan[0].disturbance();
        // The kinds of other actors are many, and each has few plans.
        let stride = if kind.is_other_actor() { 2 } else { 1 };
        (stride * count(&mut counts, kind), plan)
    }));
    order.by_rank(turns)
}

fn crash_steps(
    points: &[CrashPoint],
    trace: &Trace,
    repeats: &Repeats,
    order: &mut Order,
) -> Vec<Step> {
    let mut counts = BTreeMap::new();
    let mut risks = BTreeMap::new();
    for write in trace.requests.iter().filter(|request| request.is_write) {
        let number = count(&mut counts, &write.actor);
        risks.insert((&*write.actor, number), repeats.risk(write));
    }

    let mut steps = vec![];
    let mut risk = None;
    for point in points {
        let moment = point.moment;
        let number = point.number();
        // The point after a write counts only accepted ones, but follows the point before it.
        if moment == Moment::Before {
            risk = risks.get(&(point.process(), number)).copied();
        }
        let step = Step::new(point.process(), Action::Crash { moment, number });
        steps.push((risk.unwrap_or(Risk::Repeated), step));
    }
    order.by_rank(steps)
}

fn request_steps(trace: &Trace, repeats: &Repeats, order: &mut Order) -> Vec<Step> {
    let mut sites = BTreeMap::new();
    let mut latest = BTreeMap::new();
    let mut kinds = BTreeSet::new();
    let mut writes = vec![];
    let mut others = vec![];
    for (traced, request) in numbered(trace) {
        // An operator repeats its reads and idle writes at every reconcile. They are worth another
        // try once the scenario has given it something new to do.
        // All calls to one path of a host have the same summary, and none has a version.
        let call = (traced.info.subresource == "proxy").then_some(traced.fingerprint);
        let outcome = (traced.status, &traced.version, call);
        // A get that follows another request than before may come from another place in the code.
        let before = latest.insert(&traced.actor, &traced.summary);
        let site = before.filter(|_| traced.info.verb == "get");
        let key = (&traced.actor, &traced.summary, outcome, traced.phase);
        let known: &mut BTreeSet<_> = sites.entry(key).or_default();
        if known.len() == MAX_CALL_SITES || !known.insert(site) {
            continue;
        }
        if !has_effect(traced) {
            others.extend(faults(traced, request));
            continue;
        }
        let risk = repeats.risk(traced);
        let steps = faults(traced, request.clone()).into_iter();
        writes.extend(steps.map(|step| (risk, step)));
        if kinds.insert(kind_of(traced)) {
            let times = OUTAGE_ATTEMPTS;
            others.push(Step::new(&traced.actor, Action::Fail { request, times }));
        }
    }
    order.shuffle(&mut others);
    [order.by_rank(writes), others].concat()
}

fn event_steps(trace: &Trace, order: &mut Order) -> Vec<Step> {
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

    // No later event makes up for the last one of a resource, which is often a deletion.
    let distance_from_ends = |step: &Step| match &step.action {
        Action::Lag { resource, number } | Action::Miss { resource, number } => {
            (*number).min(counts[&(&step.subject, resource)] + 1 - number)
        }
        _ => 0,
    };
    let max_rank = if order.is_default() {
        usize::MAX
    } else {
        INNER_EVENT_RANK
    };
    let ranked = steps
        .into_iter()
        .map(|step| (distance_from_ends(&step).min(max_rank), step));
    order.by_rank(ranked.collect())
}

/// Returns faults for the first request of each kind that is not yet `known`, and adds the kinds.
/// Such requests belong to the code that recovers, which an undisturbed run never reaches.
pub(super) fn for_new_requests(trace: &Trace, known: &mut BTreeSet<RequestKind>) -> Vec<Step> {
    let new = numbered(trace).filter(|(traced, _)| known.insert(kind_of(traced)));
    new.flat_map(|(traced, request)| faults(traced, request))
        .collect()
}

/// Draws plans of several steps. Each has at most one crash.
pub(super) fn combinations(steps: &[Step], rng: &mut Rng) -> Vec<Vec<Step>> {
    let mut plans = vec![];
    for _ in 0..steps.len() / STEPS_PER_COMBINATION {
        let mut plan: Vec<Step> = vec![];
        for _ in 0..STEPS_IN_COMBINATION {
            let step = &steps[rng.below(steps.len() as u64) as usize];
            let kind = step.disturbance();
            let is_single = kind == Disturbance::Crash;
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
    if has_effect(traced) && traced.is_success() {
        actions.push(Action::Lose { request });
    }
    let steps = actions.into_iter();
    steps.map(|fault| Step::new(&traced.actor, fault)).collect()
}

pub(super) fn has_effect(traced: &TracedRequest) -> bool {
    traced.is_write || traced.is_outside_write
}

/// Returns the requests that a rule can select, each with its position among those of its kind.
pub(super) fn numbered(trace: &Trace) -> impl Iterator<Item = (&TracedRequest, NthRequest)> {
    let mut counts = BTreeMap::new();
    // A method such as OPTIONS has no verb.
    let is_selectable = |r: &&TracedRequest| r.info.is_resource && !r.info.verb.is_empty();
    let selectable = trace.requests.iter().filter(is_selectable);
    selectable.map(move |traced| {
        let request = NthRequest {
            verb: traced.info.verb.clone(),
            resource: resource_of(&traced.info),
            number: count(&mut counts, kind_of(traced)),
        };
        (traced, request)
    })
}

pub(super) fn kind_of(traced: &TracedRequest) -> RequestKind {
    let info = &traced.info;
    (traced.actor.clone(), info.verb.clone(), resource_of(info))
}

/// Counts one more `key`, and returns its total.
pub(super) fn count<K: Ord>(counts: &mut BTreeMap<K, usize>, key: K) -> usize {
    let total = counts.entry(key).or_default();
    *total += 1;
    *total
}
