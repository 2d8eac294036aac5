//! The status of a Deployment: replica counts and conditions.
//!
//! Source: `pkg/controller/deployment/progress.go`.

use super::rollout::{Limits, total};
use crate::{
    conditions::{self, Condition},
    progress::Progress,
    time::{add_seconds, api_time},
};
use jiff::Timestamp;
use k8s_openapi::api::apps::v1::{Deployment, DeploymentCondition, DeploymentStatus, ReplicaSet};
use luthier_kube::VersionedField;
use std::{collections::BTreeSet, sync::Arc};

pub(crate) const PROGRESSING: &str = "Progressing";
const AVAILABLE: &str = "Available";
const FAILURE: &str = "ReplicaFailure";

/// Returns a condition whose update and transition times are `at`.
pub(crate) fn condition(
    kind: &str,
    status: &str,
    reason: &str,
    message: impl Into<String>,
    at: Timestamp,
) -> DeploymentCondition {
    DeploymentCondition {
        type_: VersionedField::present(kind.into()),
        status: VersionedField::present(status.into()),
        reason: Some(reason.into()),
        message: Some(message.into()),
        last_update_time: Some(api_time(at)),
        last_transition_time: Some(api_time(at)),
    }
}

/// Returns `progressDeadlineSeconds`, or `None` if the deadline is disabled.
fn deadline(d: &Deployment) -> Option<i32> {
    let seconds = d.spec.optional()?.progress_deadline_seconds;
    seconds.filter(|s| *s != i32::MAX)
}

/// Returns the status with replica counts and the `Available` condition. `desired` is the total
/// size of all ReplicaSets, including the changes planned in this reconcile.
pub(crate) fn count(
    d: &Deployment,
    limits: Limits,
    new: Option<&ReplicaSet>,
    all: &[Arc<ReplicaSet>],
    desired: i32,
    at: Timestamp,
) -> DeploymentStatus {
    let old = d.status.clone().unwrap_or_default();
    let sum = |f: fn(&ReplicaSet) -> i32| total(all.iter().map(|s| f(s)));
    let available = sum(|s| {
        s.status
            .as_ref()
            .and_then(|s| s.available_replicas)
            .unwrap_or(0)
    });
    let some = |n: i32| (n != 0).then_some(n);
    let mut status = DeploymentStatus {
        observed_generation: d.metadata.generation,
        replicas: some(sum(replicas)),
        updated_replicas: some(new.map_or(0, replicas)),
        ready_replicas: some(sum(|s| {
            s.status
                .as_ref()
                .and_then(|s| s.ready_replicas)
                .unwrap_or(0)
        })),
        available_replicas: some(available),
        unavailable_replicas: some((desired - available).max(0)),
        terminating_replicas: all
            .iter()
            .map(|s| match &s.status {
                Some(s) if s.observed_generation.is_some() => s.terminating_replicas,
                _ => Some(0),
            })
            .try_fold(0i32, |sum, n| Some(sum.saturating_add(n?))),
        collision_count: old.collision_count,
        conditions: old.conditions,
    };
    let existing = status.conditions.get_or_insert_default();
    let minimum = if available >= limits.min_available() {
        condition(
            AVAILABLE,
            "True",
            "MinimumReplicasAvailable",
            "Deployment has minimum availability.",
            at,
        )
    } else {
        condition(
            AVAILABLE,
            "False",
            "MinimumReplicasUnavailable",
            "Deployment does not have minimum availability.",
            at,
        )
    };
    conditions::set(existing, minimum);
    status
}

fn replicas(s: &ReplicaSet) -> i32 {
    s.status.as_ref().map_or(0, |s| s.replicas)
}

/// Returns whether the rollout is complete: every pod is updated and available, and no old pod is
/// left.
pub(crate) fn is_complete(d: &Deployment, limits: Limits, s: &DeploymentStatus) -> bool {
    let is = |n: Option<i32>| n.unwrap_or(0) == limits.replicas;
    is(s.updated_replicas)
        && is(s.replicas)
        && is(s.available_replicas)
        && s.observed_generation >= d.metadata.generation
}

/// Returns whether the stored status reports a complete rollout that has left no old pod. That of a
/// paused Deployment never does, because its next plan may depend on the status.
pub(crate) fn is_at_rest(d: &Deployment) -> bool {
    let is_paused = d.spec.optional().is_some_and(|s| s.paused == Some(true));
    let counts = d.status.as_ref().map(|status| progress(d, status));
    !is_paused && counts.is_some_and(|counts| counts.is_final(d.metadata.generation))
}

/// Returns whether a controller with a backlog may hold back `new`.
///
/// That excludes the start of a rollout, which starts its progress deadline.
pub(crate) fn is_interim(d: &Deployment, new: &DeploymentStatus) -> bool {
    let Some(old) = &d.status else {
        return false;
    };

    old.observed_generation == new.observed_generation
        && progress(d, new).is_interim_after(&progress(d, old))
        && condition_states(new) == condition_states(old)
}

fn progress(d: &Deployment, status: &DeploymentStatus) -> Progress {
    Progress {
        observed_generation: status.observed_generation,
        desired: Limits::of(d).replicas,
        replicas: status.replicas.unwrap_or(0),
        updated: status.updated_replicas.unwrap_or(0),
        ready: status.ready_replicas.unwrap_or(0),
        available: status.available_replicas.unwrap_or(0),
        leaving: status.terminating_replicas.unwrap_or(0),
    }
}

/// Returns the type, status and reason of each condition. The reasons of a rollout that is under
/// way count as one.
fn condition_states(status: &DeploymentStatus) -> BTreeSet<[&str; 3]> {
    let all = status.conditions.iter().flatten();
    all.map(|c| match c.reason() {
        "NewReplicaSetCreated" | "FoundNewReplicaSet" => {
            [c.kind(), c.status(), "ReplicaSetUpdated"]
        }
        reason => [c.kind(), c.status(), reason],
    })
    .collect()
}

/// Sets the `Progressing` and `ReplicaFailure` conditions in `status`. Returns the time at which to
/// check the progress deadline if no event arrives.
pub(crate) fn update_progress(
    d: &Deployment,
    limits: Limits,
    new: Option<&ReplicaSet>,
    all: &[Arc<ReplicaSet>],
    status: &mut DeploymentStatus,
    at: Timestamp,
) -> Option<Timestamp> {
    let complete = is_complete(d, limits, status);
    let before = d.status.clone().unwrap_or_default();
    let progressed = has_progressed(&before, status);
    let settled = status.replicas == status.updated_replicas;
    let existing = status.conditions.get_or_insert_default();
    let mut requeue_at = None;
    match deadline(d) {
        None => conditions::remove(existing, PROGRESSING),
        Some(seconds) => {
            let subject = match new {
                Some(s) => format!("ReplicaSet {:?}", s.metadata.name.as_deref().unwrap_or("")),
                None => format!("Deployment {:?}", d.metadata.name.as_deref().unwrap_or("")),
            };
            let current = conditions::find(existing, PROGRESSING).cloned();
            let reason = current
                .as_ref()
                .and_then(|c| c.reason.as_deref())
                .unwrap_or("");
            if settled && reason == "NewReplicaSetAvailable" {
                // The rollout completed earlier. Pods replaced since then do not start a new one.
            } else if complete {
                let done = format!("{subject} has successfully progressed.");
                conditions::set(
                    existing,
                    condition(PROGRESSING, "True", "NewReplicaSetAvailable", done, at),
                );
            } else if progressed {
                let mut progressing = condition(
                    PROGRESSING,
                    "True",
                    "ReplicaSetUpdated",
                    format!("{subject} is progressing."),
                    at,
                );
                if let Some(c) = current.as_ref().filter(|c| c.status() == "True") {
                    progressing.last_transition_time = c.last_transition_time.clone();
                }
                // Remove it first, so that `lastUpdateTime` changes even if the reason does not.
                conditions::remove(existing, PROGRESSING);
                conditions::set(existing, progressing);
            } else if let Some(c) = &current {
                let expiry = c
                    .last_update_time
                    .as_ref()
                    .map(|t| add_seconds(t.0, seconds.into()));
                if reason == "ProgressDeadlineExceeded" || expiry.is_some_and(|t| t < at) {
                    let message = format!("{subject} has timed out progressing.");
                    conditions::set(
                        existing,
                        condition(
                            PROGRESSING,
                            "False",
                            "ProgressDeadlineExceeded",
                            message,
                            at,
                        ),
                    );
                }
            }
            requeue_at = conditions::find(existing, PROGRESSING)
                .filter(|c| !complete && c.reason.as_deref() != Some("ProgressDeadlineExceeded"))
                .and_then(|c| c.last_update_time.as_ref())
                .map(|t| add_seconds(t.0, i64::from(seconds) + 1));
        }
    }
    let replica_failure = |s: &ReplicaSet| {
        let of = s.status.as_ref()?.conditions.as_ref()?;
        conditions::find(of, FAILURE).cloned()
    };
    match new
        .and_then(replica_failure)
        .or_else(|| all.iter().find_map(|s| replica_failure(s)))
    {
        Some(c) => conditions::set(
            existing,
            DeploymentCondition {
                type_: c.type_,
                status: c.status,
                reason: c.reason,
                message: c.message,
                last_update_time: c.last_transition_time.clone(),
                last_transition_time: c.last_transition_time,
            },
        ),
        None => conditions::remove(existing, FAILURE),
    }
    requeue_at
}

/// Returns whether the rollout has made progress since `before`.
fn has_progressed(before: &DeploymentStatus, now: &DeploymentStatus) -> bool {
    let n = |v: Option<i32>| v.unwrap_or(0);
    let old = |s: &DeploymentStatus| n(s.replicas) - n(s.updated_replicas);
    n(now.updated_replicas) > n(before.updated_replicas)
        || old(now) < old(before)
        || n(now.ready_replicas) > n(before.ready_replicas)
        || n(now.available_replicas) > n(before.available_replicas)
}

/// Sets the `Progressing` condition if the Deployment has just been paused or resumed.
pub(crate) fn update_pause_condition(d: &Deployment, status: &mut DeploymentStatus, at: Timestamp) {
    if deadline(d).is_none() {
        return;
    }
    let existing = status.conditions.get_or_insert_default();
    let reason = conditions::find(existing, PROGRESSING)
        .and_then(|c| c.reason.as_deref())
        .unwrap_or("");
    let paused = d.spec.optional().and_then(|s| s.paused) == Some(true);
    match (paused, reason) {
        (_, "ProgressDeadlineExceeded") | (true, "DeploymentPaused") => {}
        (true, _) => conditions::set(
            existing,
            condition(
                PROGRESSING,
                "Unknown",
                "DeploymentPaused",
                "Deployment is paused",
                at,
            ),
        ),
        (false, "DeploymentPaused") => conditions::set(
            existing,
            condition(
                PROGRESSING,
                "Unknown",
                "DeploymentResumed",
                "Deployment is resumed",
                at,
            ),
        ),
        (false, _) => {}
    }
}
