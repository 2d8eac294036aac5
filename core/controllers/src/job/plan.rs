//! The decisions of a Job reconcile, as pure functions.
//!
//! Every pod is counted exactly once. The tracking finalizer keeps a finished pod until the status
//! lists it in `uncountedTerminatedPods`. Then the finalizer is removed, and after that the pod
//! moves from the list to the counters.
//!
//! Source: `trackJobStatusAndRemoveFinalizers` in `pkg/controller/job/job_controller.go`.

use super::{
    backoff::Backoff,
    indexes::Indexes,
    manage::{PodRequest, awaiting_replacement, manage},
    pods::{failures, finished_at, index, is_tracked, restarts},
    policy::{FailureAction, match_failure_policy, match_success_policy},
};
use crate::{
    conditions,
    pod_control::BURST_REPLICAS,
    pod_status::{is_active, is_ready, is_terminating, phase},
    time::{add_seconds, api_time},
};
use jiff::Timestamp;
use k8s_openapi::api::batch::v1::{Job, JobCondition, JobSpec, JobStatus, UncountedTerminatedPods};
use luthier_kube::TrimmedPod;
use std::{
    collections::{BTreeMap, BTreeSet},
    sync::Arc,
};

/// The actions of one reconcile, in the order in which they are applied.
#[derive(Debug, Default)]
pub(crate) struct Plan {
    /// Excess pods to delete without counting them. Their finalizers are removed first.
    pub(crate) discard: Vec<Arc<TrimmedPod>>,
    /// Active pods to delete because the Job is finishing.
    pub(crate) delete: Vec<Arc<TrimmedPod>>,
    pub(crate) create: Vec<PodRequest>,
    pub(crate) status: JobStatus,
    /// Pods whose finalizers are removed after the status is written.
    pub(crate) remove_finalizers: Vec<Arc<TrimmedPod>>,
    /// The time at which to requeue if no event arrives.
    pub(crate) requeue_at: Option<Timestamp>,
    /// The end of `activeDeadlineSeconds`, while the Job runs.
    pub(crate) deadline: Option<Timestamp>,
}

impl Plan {
    /// Returns whether the plan changes neither a pod nor the status.
    pub(crate) fn is_idle(&self, job: &Job) -> bool {
        self.discard.is_empty()
            && self.delete.is_empty()
            && self.create.is_empty()
            && self.remove_finalizers.is_empty()
            && job.status.as_ref() == Some(&self.status)
    }
}

/// The outcome of a Job.
#[derive(Clone, Debug)]
struct Outcome {
    succeeds: bool,
    reason: String,
    message: String,
}

impl Outcome {
    fn fails(reason: &str, message: impl Into<String>) -> Self {
        Self {
            succeeds: false,
            reason: reason.into(),
            message: message.into(),
        }
    }
    fn succeeds(reason: &str, message: impl Into<String>) -> Self {
        Self {
            succeeds: true,
            ..Self::fails(reason, message)
        }
    }
    /// Returns the types of the interim condition and of the terminal condition.
    fn conditions(&self) -> (&'static str, &'static str) {
        if self.succeeds {
            ("SuccessCriteriaMet", "Complete")
        } else {
            ("FailureTarget", "Failed")
        }
    }
    fn condition(&self, kind: &str, at: Timestamp) -> JobCondition {
        condition(kind, "True", &self.reason, &self.message, at)
    }
}

fn condition(kind: &str, status: &str, reason: &str, message: &str, at: Timestamp) -> JobCondition {
    JobCondition {
        type_: kind.into(),
        status: status.into(),
        reason: Some(reason.into()),
        message: Some(message.into()),
        last_probe_time: Some(api_time(at)),
        last_transition_time: Some(api_time(at)),
    }
}

/// Returns whether a Job is complete or has failed.
pub(crate) fn is_finished(job: &Job) -> bool {
    let existing = job
        .status
        .as_ref()
        .and_then(|s| s.conditions.as_deref())
        .unwrap_or(&[]);
    conditions::is_true(existing, "Complete") || conditions::is_true(existing, "Failed")
}

fn number(n: usize) -> i32 {
    i32::try_from(n).unwrap_or(i32::MAX)
}

fn uid(pod: &TrimmedPod) -> &str {
    pod.metadata.uid.as_deref().unwrap_or("")
}

/// A summary of a Job's pods.
pub(super) struct PodSummary<'a> {
    pub(super) spec: &'a JobSpec,
    pub(super) pods: &'a [Arc<TrimmedPod>],
    pub(super) active: Vec<Arc<TrimmedPod>>,
    pub(super) terminating: usize,
    pub(super) completions: Option<usize>,
    /// The succeeded indexes, for an Indexed Job.
    pub(super) succeeded_indexes: Option<Indexes>,
    /// The failed indexes, for a Job with `backoffLimitPerIndex`.
    pub(super) failed_indexes: Option<Indexes>,
    pub(super) succeeded: usize,
    failed: i32,
    /// The pod failure policy's action for each failed pod that is not counted yet, by UID.
    failure_actions: BTreeMap<&'a str, FailureAction>,
}

impl PodSummary<'_> {
    /// Returns whether a terminating pod is replaced only after it has reached a terminal phase.
    pub(super) fn waits_for_terminal(&self) -> bool {
        self.spec.pod_replacement_policy.as_deref() == Some("Failed")
            || self.spec.pod_failure_policy.is_some()
    }

    /// Returns whether a pod counts as failed. A terminating pod does at once, unless the Job waits
    /// for its terminal phase.
    fn has_failed(&self, pod: &TrimmedPod) -> bool {
        phase(pod) == "Failed"
            || (!self.waits_for_terminal()
                && pod.metadata.deletion_timestamp.is_some()
                && phase(pod) != "Succeeded")
    }

    /// Like `has_failed`, but excludes pods that this controller discarded, for example on
    /// suspension.
    pub(super) fn failed_by_itself(&self, pod: &TrimmedPod) -> bool {
        self.has_failed(pod) && (is_tracked(pod) || pod.metadata.deletion_timestamp.is_none())
    }

    fn counts(&self, pod: &TrimmedPod) -> bool {
        self.succeeded_indexes.is_none() || index(pod).is_some_and(|i| Some(i) < self.completions)
    }
}

/// Computes the plan for an unfinished Job. `pods` are all the pods that it controls. Finished pods
/// are recorded in `backoff`. The deadline is compared with `passed`, the earliest server's time.
pub(crate) fn plan(
    job: &Job,
    pods: &[Arc<TrimmedPod>],
    backoff: &mut Backoff,
    at: Timestamp,
    passed: Timestamp,
) -> Plan {
    let Some(spec) = &job.spec else {
        return Plan::default();
    };
    let mut status = job.status.clone().unwrap_or_default();
    let uncounted = status.uncounted_terminated_pods.take().unwrap_or_default();
    let tracked: BTreeSet<&str> = pods
        .iter()
        .filter(|p| is_tracked(p))
        .map(|p| uid(p))
        .collect();
    let count = |uids: Option<Vec<String>>, total: &mut Option<i32>| -> BTreeSet<String> {
        let (still_tracked, gone): (BTreeSet<_>, BTreeSet<_>) = uids
            .into_iter()
            .flatten()
            .partition(|u| tracked.contains(u.as_str()));
        if !gone.is_empty() {
            *total = Some(total.unwrap_or(0).saturating_add(number(gone.len())));
        }
        still_tracked
    };
    let mut succeeded = count(uncounted.succeeded, &mut status.succeeded);
    let mut failed = count(uncounted.failed, &mut status.failed);
    let summary = summarize(spec, &status, pods, &succeeded, &failed);
    for pod in pods {
        if phase(pod) == "Succeeded" {
            backoff.succeeded(finished_at(pod));
        } else if summary.failed_by_itself(pod) {
            backoff.failed(uid(pod), finished_at(pod));
        }
    }
    // A failed pod is the only record of its index's failure count, so it stays until it is
    // replaced.
    let awaiting = awaiting_replacement(&summary);

    let suspended = spec.suspend == Some(true);
    let deleting = job.metadata.deletion_timestamp.is_some();
    if status.start_time.is_none() && !suspended {
        status.start_time = Some(api_time(at));
    }
    let mut out = Plan::default();
    let outcome = recorded_outcome(&status)
        .or_else(|| evaluate_outcome(&summary, &status, suspended, passed));
    if let Some(outcome) = &outcome {
        out.delete.clone_from(&summary.active);
        let existing = status.conditions.get_or_insert_default();
        if !conditions::is_true(existing, outcome.conditions().0) {
            conditions::set(existing, outcome.condition(outcome.conditions().0, at));
        }
    } else if !deleting {
        if suspended {
            out.discard.clone_from(&summary.active);
        } else {
            manage(&summary, backoff, &awaiting, &mut out, at);
            let deadline = spec.active_deadline_seconds.zip(status.start_time.as_ref());
            out.deadline = deadline.map(|(s, t)| add_seconds(t.0, s));
        }
        update_suspended(&mut status, suspended, at);
    }

    for pod in pods.iter().filter(|p| is_tracked(p)) {
        let has_succeeded = phase(pod) == "Succeeded";
        let has_failed = summary.has_failed(pod);
        let kept = index(pod)
            .and_then(|i| awaiting.get(&i))
            .is_some_and(|p| uid(p) == uid(pod));
        if !(deleting || outcome.is_some() || has_succeeded || (has_failed && !kept)) {
            continue;
        }
        if succeeded.len() + failed.len() >= BURST_REPLICAS {
            // Removing these finalizers triggers the reconcile that handles the rest.
            break;
        }
        let already_listed = failed.contains(uid(pod));
        if has_succeeded && !already_listed {
            if summary.succeeded_indexes.is_none() {
                succeeded.insert(uid(pod).to_owned());
            }
        } else if (has_failed || outcome.as_ref().is_some_and(|e| !e.succeeds))
            && !already_listed
            && summary.counts(pod)
            && summary.failure_actions.get(uid(pod)) != Some(&FailureAction::Ignored)
        {
            failed.insert(uid(pod).to_owned());
        }
        out.remove_finalizers.push(pod.clone());
    }

    let gone: BTreeSet<&str> = out
        .discard
        .iter()
        .chain(&out.delete)
        .map(|p| uid(p))
        .collect();
    let still_active = summary.active.iter().filter(|p| !gone.contains(uid(p)));
    let some = |n: i32| (n != 0).then_some(n);
    status.active = some(number(still_active.clone().count() + out.create.len()));
    status.ready = Some(number(still_active.filter(|p| is_ready(p)).count()));
    status.terminating = Some(number(summary.terminating + gone.len()));
    if let Some(succeeded_indexes) = &summary.succeeded_indexes {
        status.succeeded = some(number(succeeded_indexes.len()));
        status.completed_indexes = Some(succeeded_indexes.to_string()).filter(|t| !t.is_empty());
    }
    status.failed_indexes = summary.failed_indexes.as_ref().map(ToString::to_string);
    let all_counted = succeeded.is_empty() && failed.is_empty() && out.remove_finalizers.is_empty();
    if let Some(outcome) =
        outcome.filter(|_| all_counted && summary.active.is_empty() && summary.terminating == 0)
    {
        let last = outcome.condition(outcome.conditions().1, at);
        if outcome.succeeds {
            status
                .completion_time
                .clone_from(&last.last_transition_time);
        }
        conditions::set(status.conditions.get_or_insert_default(), last);
    }
    let list = |s: BTreeSet<String>| (!s.is_empty()).then(|| s.into_iter().collect());
    status.uncounted_terminated_pods = Some(UncountedTerminatedPods {
        succeeded: list(succeeded),
        failed: list(failed),
    });
    out.status = status;
    out
}

fn summarize<'a>(
    spec: &'a JobSpec,
    status: &JobStatus,
    pods: &'a [Arc<TrimmedPod>],
    succeeded: &BTreeSet<String>,
    failed: &BTreeSet<String>,
) -> PodSummary<'a> {
    let completions = spec.completions.and_then(|n| usize::try_from(n).ok());
    let max_count = completions.unwrap_or(0);
    let indexed = spec.completion_mode.as_deref() == Some("Indexed");
    let parse = |t: &Option<String>| Indexes::parse(t.as_deref().unwrap_or(""), max_count);
    let mut t = PodSummary {
        spec,
        pods,
        active: pods.iter().filter(|p| is_active(p)).cloned().collect(),
        terminating: pods.iter().filter(|p| is_terminating(p)).count(),
        completions,
        succeeded_indexes: indexed.then(|| parse(&status.completed_indexes)),
        failed_indexes: spec
            .backoff_limit_per_index
            .filter(|_| indexed)
            .map(|_| parse(&status.failed_indexes)),
        succeeded: usize::try_from(status.succeeded.unwrap_or(0)).unwrap_or(0) + succeeded.len(),
        failed: status
            .failed
            .unwrap_or(0)
            .saturating_add(number(failed.len())),
        failure_actions: BTreeMap::new(),
    };
    for pod in pods
        .iter()
        .filter(|p| is_tracked(p) && t.counts(p))
        .collect::<Vec<_>>()
    {
        // An index keeps its first result: the API server rejects one that is in both sets.
        let is_in = |set: &Option<Indexes>, i| set.as_ref().is_some_and(|set| set.contains(i));
        let undecided = index(pod)
            .filter(|i| !is_in(&t.succeeded_indexes, *i) && !is_in(&t.failed_indexes, *i));
        if phase(pod) == "Succeeded" && !succeeded.contains(uid(pod)) {
            t.succeeded += 1;
            if let (Some(succeeded_indexes), Some(i)) = (&mut t.succeeded_indexes, undecided) {
                succeeded_indexes.insert(i);
            }
        } else if t.has_failed(pod) && !failed.contains(uid(pod)) {
            let action = match_failure_policy(spec.pod_failure_policy.as_ref(), pod);
            t.failed = t
                .failed
                .saturating_add(i32::from(action != FailureAction::Ignored));
            if let (Some(failed_indexes), Some(i), Some(limit)) = (
                &mut t.failed_indexes,
                undecided,
                spec.backoff_limit_per_index,
            ) && (action == FailureAction::Index
                || (action != FailureAction::Ignored && failures(pod) >= limit))
            {
                failed_indexes.insert(i);
            }
            t.failure_actions.insert(uid(pod), action);
        }
    }
    if let Some(succeeded_indexes) = &t.succeeded_indexes {
        t.succeeded = succeeded_indexes.len();
    }
    t
}

/// Returns the outcome that an interim condition in the status has already fixed.
fn recorded_outcome(status: &JobStatus) -> Option<Outcome> {
    let existing = status.conditions.as_deref().unwrap_or(&[]);
    let announced = |kind| conditions::find(existing, kind).filter(|c| c.status == "True");
    let text = |t: &Option<String>| t.clone().unwrap_or_default();
    let (c, succeeds) = announced("SuccessCriteriaMet")
        .map(|c| (c, true))
        .or_else(|| announced("FailureTarget").map(|c| (c, false)))?;
    Some(Outcome {
        succeeds,
        reason: text(&c.reason),
        message: text(&c.message),
    })
}

/// Returns the Job's outcome if it meets a success or failure criterion now.
fn evaluate_outcome(
    t: &PodSummary<'_>,
    status: &JobStatus,
    suspended: bool,
    passed: Timestamp,
) -> Option<Outcome> {
    let spec = t.spec;
    if let Some(message) = t.failure_actions.values().find_map(|v| match v {
        FailureAction::Job(message) => Some(message),
        _ => None,
    }) {
        return Some(Outcome::fails("PodFailurePolicy", message));
    }
    let limit = spec.backoff_limit.unwrap_or(6);
    let on_failure = spec
        .template
        .spec
        .as_ref()
        .and_then(|s| s.restart_policy.as_deref())
        == Some("OnFailure");
    let running = t
        .pods
        .iter()
        .filter(|p| matches!(phase(p), "Running" | "Pending"));
    let restarted: i64 = running.map(|p| restarts(p)).sum();
    if t.failed > limit || (on_failure && restarted > 0 && restarted >= limit.into()) {
        return Some(Outcome::fails(
            "BackoffLimitExceeded",
            "Job has reached the specified backoff limit",
        ));
    }
    let deadline = spec.active_deadline_seconds.zip(status.start_time.as_ref());
    if !suspended && deadline.is_some_and(|(s, t)| add_seconds(t.0, s) <= passed) {
        return Some(Outcome::fails(
            "DeadlineExceeded",
            "Job was active longer than specified deadline",
        ));
    }
    let wanted = t.completions;
    if let (Some(failed_indexes), Some(succeeded_indexes)) =
        (&t.failed_indexes, &t.succeeded_indexes)
    {
        let max_count = spec
            .max_failed_indexes
            .and_then(|n| usize::try_from(n).ok());
        if max_count.is_some_and(|m| failed_indexes.len() > m) {
            let message = "Job has exceeded the specified maximal number of failed indexes";
            return Some(Outcome::fails("MaxFailedIndexesExceeded", message));
        }
        if failed_indexes.len() > 0
            && Some(failed_indexes.len() + succeeded_indexes.len()) >= wanted
        {
            return Some(Outcome::fails("FailedIndexes", "Job has failed indexes"));
        }
    }
    if let Some(succeeded_indexes) = &t.succeeded_indexes
        && let Some(message) = match_success_policy(
            spec.success_policy.as_ref(),
            succeeded_indexes,
            wanted.unwrap_or(0),
        )
    {
        return Some(Outcome::succeeds("SuccessPolicy", message));
    }
    let reached = wanted.map_or(t.succeeded > 0, |n| t.succeeded >= n);
    (reached && t.active.is_empty()).then(|| {
        Outcome::succeeds(
            "CompletionsReached",
            "Reached expected number of succeeded pods",
        )
    })
}

/// Sets the `Suspended` condition and the start time if the Job was just suspended or resumed.
fn update_suspended(status: &mut JobStatus, suspended: bool, at: Timestamp) {
    let existing = status.conditions.get_or_insert_default();
    let was = conditions::find(existing, "Suspended").map(|c| c.status == "True");
    if suspended && was != Some(true) {
        conditions::set(
            existing,
            condition("Suspended", "True", "JobSuspended", "Job suspended", at),
        );
        status.start_time = None;
    } else if !suspended && was == Some(true) {
        conditions::set(
            existing,
            condition("Suspended", "False", "JobResumed", "Job resumed", at),
        );
        status.start_time = Some(api_time(at));
    }
    if status.conditions.as_ref().is_some_and(Vec::is_empty) {
        status.conditions = None;
    }
}
