//! What a Job's turn comes to, from its pods: no clock, no client.
//!
//! No pod is forgotten, and none counts twice: a finalizer keeps each pod that is over until the status names it as
//! uncounted; then the finalizer goes, and once it is gone the pod moves from the uncounted into the numbers.

use super::{
    backoff::Backoff,
    indexes::Indexes,
    manage::{Place, awaiting_replacement, manage},
    pods::{failures, finished_at, index, is_tracked, restarts},
    policy::{Failure, enough, judge},
};
use crate::{
    conditions,
    pod_control::BURST,
    pod_facts::{is_active, is_ready, is_terminating, phase},
    time::{plus, stamp},
};
use jiff::Timestamp;
use k8s_openapi::api::{
    batch::v1::{Job, JobCondition, JobSpec, JobStatus, UncountedTerminatedPods},
    core::v1::Pod,
};
use std::{
    collections::{BTreeMap, BTreeSet},
    sync::Arc,
};

/// What to do, in this order.
#[derive(Debug, Default)]
pub(crate) struct Plan {
    /// Pods that are not needed, and are not to count: their finalizers go first.
    pub(crate) drop: Vec<Arc<Pod>>,
    /// Pods that end with the Job.
    pub(crate) delete: Vec<Arc<Pod>>,
    pub(crate) create: Vec<Place>,
    pub(crate) status: JobStatus,
    /// Pods whose finalizers may go once the status is written.
    pub(crate) let_go: Vec<Arc<Pod>>,
    /// When to look again if nothing happens.
    pub(crate) again: Option<Timestamp>,
}

/// How a Job ends.
#[derive(Clone, Debug)]
struct End {
    succeeds: bool,
    reason: String,
    message: String,
}

impl End {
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
    /// The condition that says it will end, and the one that says it has.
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
        last_probe_time: Some(stamp(at)),
        last_transition_time: Some(stamp(at)),
    }
}

/// Whether a Job has ended.
pub(crate) fn is_finished(job: &Job) -> bool {
    let known = job
        .status
        .as_ref()
        .and_then(|s| s.conditions.as_deref())
        .unwrap_or(&[]);
    conditions::is_true(known, "Complete") || conditions::is_true(known, "Failed")
}

fn number(n: usize) -> i32 {
    i32::try_from(n).unwrap_or(i32::MAX)
}

fn uid(pod: &Pod) -> &str {
    pod.metadata.uid.as_deref().unwrap_or("")
}

/// What the pods of a Job come to.
pub(super) struct Tally<'a> {
    pub(super) spec: &'a JobSpec,
    pub(super) pods: &'a [Arc<Pod>],
    pub(super) active: Vec<Arc<Pod>>,
    pub(super) terminating: usize,
    pub(super) completions: Option<usize>,
    /// Succeeded indexes, if the Job has indexes.
    pub(super) done: Option<Indexes>,
    /// Failed indexes, if each has a limit of its own.
    pub(super) lost: Option<Indexes>,
    pub(super) succeeded: usize,
    failed: i32,
    /// What the policy says to each pod that failed and is not counted yet.
    verdicts: BTreeMap<&'a str, Failure>,
}

impl Tally<'_> {
    /// Whether a terminating pod is replaced only once it has ended.
    pub(super) fn waits(&self) -> bool {
        self.spec.pod_replacement_policy.as_deref() == Some("Failed")
            || self.spec.pod_failure_policy.is_some()
    }

    /// Whether a pod has failed, or will: one that is being deleted counts at once unless the Job waits for its end.
    fn has_failed(&self, pod: &Pod) -> bool {
        phase(pod) == "Failed"
            || (!self.waits()
                && pod.metadata.deletion_timestamp.is_some()
                && phase(pod) != "Succeeded")
    }

    /// Like `has_failed`, but not for a pod that this controller dropped, for instance on suspension.
    pub(super) fn failed_by_itself(&self, pod: &Pod) -> bool {
        self.has_failed(pod) && (is_tracked(pod) || pod.metadata.deletion_timestamp.is_none())
    }

    fn counts(&self, pod: &Pod) -> bool {
        self.done.is_none() || index(pod).is_some_and(|i| Some(i) < self.completions)
    }
}

/// Decides for a Job that has not ended. `pods` are all it controls. Those that ended are recorded in
/// `backoff`.
pub(crate) fn plan(job: &Job, pods: &[Arc<Pod>], backoff: &mut Backoff, at: Timestamp) -> Plan {
    let Some(spec) = &job.spec else {
        return Plan::default();
    };
    let mut status = job.status.clone().unwrap_or_default();
    let uncounted = status.uncounted_terminated_pods.take().unwrap_or_default();
    let held: BTreeSet<&str> = pods
        .iter()
        .filter(|p| is_tracked(p))
        .map(|p| uid(p))
        .collect();
    let count = |uids: Option<Vec<String>>, total: &mut Option<i32>| -> BTreeSet<String> {
        let (still, gone): (BTreeSet<_>, BTreeSet<_>) = uids
            .into_iter()
            .flatten()
            .partition(|u| held.contains(u.as_str()));
        if !gone.is_empty() {
            *total = Some(total.unwrap_or(0).saturating_add(number(gone.len())));
        }
        still
    };
    let mut succeeded = count(uncounted.succeeded, &mut status.succeeded);
    let mut failed = count(uncounted.failed, &mut status.failed);
    let tally = tally(spec, &status, pods, &succeeded, &failed);
    for pod in pods {
        if phase(pod) == "Succeeded" {
            backoff.succeeded(finished_at(pod));
        } else if tally.failed_by_itself(pod) {
            backoff.failed(uid(pod), finished_at(pod));
        }
    }
    // Only such a pod records how often its index failed, so it stays until it is replaced.
    let awaiting = awaiting_replacement(&tally);

    let suspended = spec.suspend == Some(true);
    let ending = job.metadata.deletion_timestamp.is_some();
    if status.start_time.is_none() && !suspended {
        status.start_time = Some(stamp(at));
    }
    let mut out = Plan::default();
    let end = decided(&status).or_else(|| end(&tally, &status, suspended, at));
    if let Some(end) = &end {
        out.delete.clone_from(&tally.active);
        let known = status.conditions.get_or_insert_default();
        if !conditions::is_true(known, end.conditions().0) {
            conditions::set(known, end.condition(end.conditions().0, at));
        }
    } else if !ending {
        if suspended {
            out.drop.clone_from(&tally.active);
        } else {
            manage(&tally, backoff, &awaiting, &mut out, at);
            let deadline = spec.active_deadline_seconds.zip(status.start_time.as_ref());
            let deadline = deadline.map(|(s, t)| plus(t.0, s));
            out.again = out.again.into_iter().chain(deadline).min();
        }
        suspend(&mut status, suspended, at);
    }

    for pod in pods.iter().filter(|p| is_tracked(p)) {
        let (well, ill) = (phase(pod) == "Succeeded", tally.has_failed(pod));
        let kept = index(pod)
            .and_then(|i| awaiting.get(&i))
            .is_some_and(|p| uid(p) == uid(pod));
        if !(ending || end.is_some() || well || (ill && !kept)) {
            continue;
        }
        if succeeded.len() + failed.len() >= BURST {
            break; // the rest at the next turn, which comes when these are let go
        }
        let known = failed.contains(uid(pod));
        if well && !known {
            if tally.done.is_none() {
                succeeded.insert(uid(pod).to_owned());
            }
        } else if (ill || end.as_ref().is_some_and(|e| !e.succeeds))
            && !known
            && tally.counts(pod)
            && tally.verdicts.get(uid(pod)) != Some(&Failure::Ignored)
        {
            failed.insert(uid(pod).to_owned());
        }
        out.let_go.push(pod.clone());
    }

    let gone: BTreeSet<&str> = out.drop.iter().chain(&out.delete).map(|p| uid(p)).collect();
    let stay = tally.active.iter().filter(|p| !gone.contains(uid(p)));
    let some = |n: i32| (n != 0).then_some(n);
    status.active = some(number(stay.clone().count() + out.create.len()));
    status.ready = Some(number(stay.filter(|p| is_ready(p)).count()));
    status.terminating = Some(number(tally.terminating + gone.len()));
    if let Some(done) = &tally.done {
        status.succeeded = some(number(done.len()));
        status.completed_indexes = Some(done.to_string()).filter(|t| !t.is_empty());
    }
    status.failed_indexes = tally.lost.as_ref().map(ToString::to_string);
    let all_counted = succeeded.is_empty() && failed.is_empty() && out.let_go.is_empty();
    if let Some(end) =
        end.filter(|_| all_counted && tally.active.is_empty() && tally.terminating == 0)
    {
        let last = end.condition(end.conditions().1, at);
        if end.succeeds {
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

fn tally<'a>(
    spec: &'a JobSpec,
    status: &JobStatus,
    pods: &'a [Arc<Pod>],
    succeeded: &BTreeSet<String>,
    failed: &BTreeSet<String>,
) -> Tally<'a> {
    let completions = spec.completions.and_then(|n| usize::try_from(n).ok());
    let most = completions.unwrap_or(0);
    let indexed = spec.completion_mode.as_deref() == Some("Indexed");
    let parse = |t: &Option<String>| Indexes::parse(t.as_deref().unwrap_or(""), most);
    let mut t = Tally {
        spec,
        pods,
        active: pods.iter().filter(|p| is_active(p)).cloned().collect(),
        terminating: pods.iter().filter(|p| is_terminating(p)).count(),
        completions,
        done: indexed.then(|| parse(&status.completed_indexes)),
        lost: spec
            .backoff_limit_per_index
            .filter(|_| indexed)
            .map(|_| parse(&status.failed_indexes)),
        succeeded: usize::try_from(status.succeeded.unwrap_or(0)).unwrap_or(0) + succeeded.len(),
        failed: status
            .failed
            .unwrap_or(0)
            .saturating_add(number(failed.len())),
        verdicts: BTreeMap::new(),
    };
    for pod in pods
        .iter()
        .filter(|p| is_tracked(p) && t.counts(p))
        .collect::<Vec<_>>()
    {
        if phase(pod) == "Succeeded" && !succeeded.contains(uid(pod)) {
            t.succeeded += 1;
            if let (Some(done), Some(i)) = (&mut t.done, index(pod)) {
                done.insert(i);
            }
        } else if t.has_failed(pod) && !failed.contains(uid(pod)) {
            let verdict = judge(spec.pod_failure_policy.as_ref(), pod);
            t.failed = t
                .failed
                .saturating_add(i32::from(verdict != Failure::Ignored));
            if let (Some(lost), Some(i), Some(limit)) =
                (&mut t.lost, index(pod), spec.backoff_limit_per_index)
                && (verdict == Failure::Index
                    || (verdict != Failure::Ignored && failures(pod) >= limit))
            {
                lost.insert(i);
            }
            t.verdicts.insert(uid(pod), verdict);
        }
    }
    if let Some(done) = &t.done {
        t.succeeded = done.len();
    }
    t
}

/// The end that the status has announced.
fn decided(status: &JobStatus) -> Option<End> {
    let known = status.conditions.as_deref().unwrap_or(&[]);
    let announced = |kind| conditions::find(known, kind).filter(|c| c.status == "True");
    let text = |t: &Option<String>| t.clone().unwrap_or_default();
    let (c, succeeds) = announced("SuccessCriteriaMet")
        .map(|c| (c, true))
        .or_else(|| announced("FailureTarget").map(|c| (c, false)))?;
    Some(End {
        succeeds,
        reason: text(&c.reason),
        message: text(&c.message),
    })
}

/// Whether the Job ends now.
fn end(t: &Tally<'_>, status: &JobStatus, suspended: bool, at: Timestamp) -> Option<End> {
    let spec = t.spec;
    if let Some(why) = t.verdicts.values().find_map(|v| match v {
        Failure::Job(why) => Some(why),
        _ => None,
    }) {
        return Some(End::fails("PodFailurePolicy", why));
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
        return Some(End::fails(
            "BackoffLimitExceeded",
            "Job has reached the specified backoff limit",
        ));
    }
    let deadline = spec.active_deadline_seconds.zip(status.start_time.as_ref());
    if !suspended && deadline.is_some_and(|(s, t)| plus(t.0, s) <= at) {
        return Some(End::fails(
            "DeadlineExceeded",
            "Job was active longer than specified deadline",
        ));
    }
    let wanted = t.completions;
    if let (Some(lost), Some(done)) = (&t.lost, &t.done) {
        let most = spec
            .max_failed_indexes
            .and_then(|n| usize::try_from(n).ok());
        if most.is_some_and(|m| lost.len() > m) {
            let why = "Job has exceeded the specified maximal number of failed indexes";
            return Some(End::fails("MaxFailedIndexesExceeded", why));
        }
        if lost.len() > 0 && Some(lost.len() + done.len()) >= wanted {
            return Some(End::fails("FailedIndexes", "Job has failed indexes"));
        }
    }
    if let Some(done) = &t.done
        && let Some(why) = enough(spec.success_policy.as_ref(), done, wanted.unwrap_or(0))
    {
        return Some(End::succeeds("SuccessPolicy", why));
    }
    let reached = wanted.map_or(t.succeeded > 0, |n| t.succeeded >= n);
    (reached && t.active.is_empty()).then(|| {
        End::succeeds(
            "CompletionsReached",
            "Reached expected number of succeeded pods",
        )
    })
}

/// Says whether the Job is suspended, if that is news.
fn suspend(status: &mut JobStatus, suspended: bool, at: Timestamp) {
    let known = status.conditions.get_or_insert_default();
    let was = conditions::find(known, "Suspended").map(|c| c.status == "True");
    if suspended && was != Some(true) {
        conditions::set(
            known,
            condition("Suspended", "True", "JobSuspended", "Job suspended", at),
        );
        status.start_time = None;
    } else if !suspended && was == Some(true) {
        conditions::set(
            known,
            condition("Suspended", "False", "JobResumed", "Job resumed", at),
        );
        status.start_time = Some(stamp(at));
    }
    if status.conditions.as_ref().is_some_and(Vec::is_empty) {
        status.conditions = None;
    }
}
