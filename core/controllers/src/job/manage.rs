//! Which pods a running Job creates or drops.

use super::{
    backoff::{Backoff, delay_end},
    plan::{Plan, Tally},
    pods::{failures, finished_at, ignored_failures, index},
    policy::{Failure, judge},
};
use crate::{
    pod_control::BURST,
    pod_facts::{is_active, is_ready, is_terminating},
    replica_set::ranking::least_missed,
};
use jiff::Timestamp;
use k8s_openapi::api::core::v1::Pod;
use std::collections::{BTreeMap, BTreeSet};

/// A pod to be made.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(crate) struct Place {
    pub(crate) index: Option<usize>,
    /// Pods that failed at this index before, and counted.
    pub(crate) failures: i32,
    /// Those that the failure policy ignored.
    pub(crate) ignored_failures: i32,
}

/// Returns the last failed pod of each index that has a backoff limit of its own and is to be tried
/// again.
pub(super) fn awaiting_replacement<'a>(t: &Tally<'a>) -> BTreeMap<usize, &'a Pod> {
    let (Some(done), Some(lost)) = (&t.done, &t.lost) else {
        return BTreeMap::new();
    };
    let active: BTreeSet<usize> = t.active.iter().filter_map(|p| index(p)).collect();
    let open = |i: &usize| {
        Some(*i) < t.completions && !active.contains(i) && !done.contains(*i) && !lost.contains(*i)
    };
    let failed = t.pods.iter().filter(|p| t.failed_by_itself(p));
    let mut failed: Vec<_> = failed
        .filter_map(|p| Some((index(p).filter(open)?, &**p)))
        .collect();
    failed.sort_by_key(|(_, p)| (attempt(p), finished_at(p)));
    let mut last = BTreeMap::new();
    last.extend(failed);
    last
}

/// Returns the number of a pod among those of its index, from 1.
fn attempt(pod: &Pod) -> usize {
    let before = failures(pod).saturating_add(ignored_failures(pod));
    usize::try_from(before).unwrap_or(0) + 1
}

/// Makes or drops pods until as many run as should.
pub(super) fn manage(
    t: &Tally<'_>,
    backoff: &Backoff,
    awaiting: &BTreeMap<usize, &Pod>,
    out: &mut Plan,
    at: Timestamp,
) {
    let parallelism = usize::try_from(t.spec.parallelism.unwrap_or(1)).unwrap_or(0);
    let want = match t.completions {
        Some(n) => n.saturating_sub(t.succeeded).min(parallelism),
        None if t.succeeded > 0 => t.active.len(),
        None => parallelism,
    };
    let mut left = t.active.clone();
    if t.done.is_some() {
        // Two pods of one index, or one of an index that is too high, are one too many.
        let mut seen = BTreeSet::new();
        left.sort_by_key(|p| {
            (
                !is_ready(p),
                p.metadata.creation_timestamp.clone(),
                p.metadata.name.clone(),
            )
        });
        (left, out.drop) = left
            .into_iter()
            .partition(|p| index(p).is_some_and(|i| Some(i) < t.completions && seen.insert(i)));
    }
    let surplus = left.len().saturating_sub(want).min(BURST);
    out.drop.extend(least_missed(&left, &[], surplus, at));
    let busy = left.len() + if t.waits() { t.terminating } else { 0 };
    let missing = want.saturating_sub(busy).min(BURST);
    if !out.drop.is_empty() || missing == 0 {
        return;
    }
    out.again = backoff.ends().filter(|end| t.lost.is_none() && *end > at);
    if out.again.is_some() {
        return;
    }
    let Some(done) = &t.done else {
        out.create = vec![Place::default(); missing];
        return;
    };
    let mut taken = t.lost.clone().unwrap_or_default().union(done);
    let occupying = t
        .pods
        .iter()
        .filter(|p| is_active(p) || (t.waits() && is_terminating(p)));
    let occupied = occupying
        .filter_map(|p| index(p))
        .filter(|i| Some(*i) < t.completions);
    occupied.for_each(|i| taken.insert(i));
    // An index that waits for its delay keeps its share of the parallelism.
    for i in taken.missing(t.completions.unwrap_or(0)).take(missing) {
        let mut place = Place {
            index: Some(i),
            ..Default::default()
        };
        if let Some(last) = awaiting.get(&i) {
            let end = delay_end(finished_at(last), attempt(last));
            if end > at {
                out.again = Some(out.again.map_or(end, |other| other.min(end)));
                continue;
            }
            let ignored = judge(t.spec.pod_failure_policy.as_ref(), last) == Failure::Ignored;
            place.failures = failures(last).saturating_add((!ignored).into());
            place.ignored_failures = ignored_failures(last).saturating_add(ignored.into());
        }
        out.create.push(place);
    }
}
