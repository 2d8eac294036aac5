//! The pods that a running Job creates or discards.
//!
//! Source: `manageJob` in `pkg/controller/job/job_controller.go`.

use super::{
    backoff::{Backoff, delay_end},
    plan::{Plan, PodSummary},
    pods::{failures, finished_at, ignored_failures, index},
    policy::{FailureAction, match_failure_policy},
};
use crate::{
    pod_control::BURST_REPLICAS,
    pod_status::{is_active, is_ready, is_terminating},
    replica_set::ranking::pods_to_delete,
};
use jiff::Timestamp;
use luthier_kube::TrimmedPod;
use std::collections::{BTreeMap, BTreeSet};

/// A pod to create.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(crate) struct PodRequest {
    pub(crate) index: Option<usize>,
    /// The number of earlier failures at this index that count against its backoff limit.
    pub(crate) failures: i32,
    /// The number of earlier failures at this index that the pod failure policy ignored.
    pub(crate) ignored_failures: i32,
}

/// Returns the last failed pod of each index that will be retried under `backoffLimitPerIndex`.
pub(super) fn awaiting_replacement<'a>(t: &PodSummary<'a>) -> BTreeMap<usize, &'a TrimmedPod> {
    let (Some(succeeded_indexes), Some(failed_indexes)) = (&t.succeeded_indexes, &t.failed_indexes)
    else {
        return BTreeMap::new();
    };
    let active: BTreeSet<usize> = t.active.iter().filter_map(|p| index(p)).collect();
    let open = |i: &usize| {
        Some(*i) < t.completions
            && !active.contains(i)
            && !succeeded_indexes.contains(*i)
            && !failed_indexes.contains(*i)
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

/// Returns a pod's attempt number at its index, starting at 1.
fn attempt(pod: &TrimmedPod) -> usize {
    let before = failures(pod).saturating_add(ignored_failures(pod));
    usize::try_from(before).unwrap_or(0) + 1
}

/// Plans the creations and deletions that bring the active pods to the desired number.
pub(super) fn manage(
    t: &PodSummary<'_>,
    backoff: &Backoff,
    awaiting: &BTreeMap<usize, &TrimmedPod>,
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
    if t.succeeded_indexes.is_some() {
        // Discard pods whose index is a duplicate or out of range.
        let mut seen = BTreeSet::new();
        left.sort_by_key(|p| {
            (
                !is_ready(p),
                p.metadata.creation_timestamp.clone(),
                p.metadata.name.clone(),
            )
        });
        (left, out.discard) = left
            .into_iter()
            .partition(|p| index(p).is_some_and(|i| Some(i) < t.completions && seen.insert(i)));
    }
    let surplus = left.len().saturating_sub(want).min(BURST_REPLICAS);
    out.discard.extend(pods_to_delete(&left, &[], surplus, at));
    let busy = left.len()
        + if t.waits_for_terminal() {
            t.terminating
        } else {
            0
        };
    let missing = want.saturating_sub(busy).min(BURST_REPLICAS);
    if !out.discard.is_empty() || missing == 0 {
        return;
    }
    out.requeue_at = backoff
        .ends()
        .filter(|end| t.failed_indexes.is_none() && *end > at);
    if out.requeue_at.is_some() {
        return;
    }
    let Some(succeeded_indexes) = &t.succeeded_indexes else {
        out.create = vec![PodRequest::default(); missing];
        return;
    };
    let mut taken = t
        .failed_indexes
        .clone()
        .unwrap_or_default()
        .union(succeeded_indexes);
    let occupying = t
        .pods
        .iter()
        .filter(|p| is_active(p) || (t.waits_for_terminal() && is_terminating(p)));
    let occupied = occupying
        .filter_map(|p| index(p))
        .filter(|i| Some(*i) < t.completions);
    occupied.for_each(|i| taken.insert(i));
    // An index in backoff still counts against the parallelism.
    for i in taken.missing(t.completions.unwrap_or(0)).take(missing) {
        let mut request = PodRequest {
            index: Some(i),
            ..Default::default()
        };
        if let Some(last) = awaiting.get(&i) {
            let end = delay_end(finished_at(last), attempt(last));
            if end > at {
                out.requeue_at = Some(out.requeue_at.map_or(end, |other| other.min(end)));
                continue;
            }
            let ignored = match_failure_policy(t.spec.pod_failure_policy.as_ref(), last)
                == FailureAction::Ignored;
            request.failures = failures(last).saturating_add((!ignored).into());
            request.ignored_failures = ignored_failures(last).saturating_add(ignored.into());
        }
        out.create.push(request);
    }
}
