//! What a Deployment says about itself, and whether it gets on.

use super::rollout::{Limits, total};
use crate::{
    conditions,
    time::{plus, stamp},
};
use jiff::Timestamp;
use k8s_openapi::api::apps::v1::{Deployment, DeploymentCondition, DeploymentStatus, ReplicaSet};
use std::sync::Arc;

pub(crate) const PROGRESSING: &str = "Progressing";
const AVAILABLE: &str = "Available";
const FAILURE: &str = "ReplicaFailure";

/// A condition that begins now.
pub(crate) fn condition(
    kind: &str,
    status: &str,
    reason: &str,
    message: impl Into<String>,
    at: Timestamp,
) -> DeploymentCondition {
    DeploymentCondition {
        type_: kind.into(),
        status: status.into(),
        reason: Some(reason.into()),
        message: Some(message.into()),
        last_update_time: Some(stamp(at)),
        last_transition_time: Some(stamp(at)),
    }
}

/// The deadline by which something must move, in seconds, if there is one.
fn deadline(d: &Deployment) -> Option<i32> {
    let seconds = d.spec.as_ref()?.progress_deadline_seconds;
    seconds.filter(|s| *s != i32::MAX)
}

/// Counts the pods of all sets. `asked` is how many pods they are asked for together, those planned now included.
pub(crate) fn count(
    d: &Deployment,
    limits: Limits,
    new: Option<&ReplicaSet>,
    all: &[Arc<ReplicaSet>],
    asked: i32,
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
        unavailable_replicas: some((asked - available).max(0)),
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
    let known = status.conditions.get_or_insert_default();
    let minimum = if available >= limits.fewest() {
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
    conditions::set(known, minimum);
    status
}

fn replicas(s: &ReplicaSet) -> i32 {
    s.status.as_ref().map_or(0, |s| s.replicas)
}

/// Whether every pod is of the present template and available, and no other is left.
pub(crate) fn is_complete(d: &Deployment, limits: Limits, s: &DeploymentStatus) -> bool {
    let is = |n: Option<i32>| n.unwrap_or(0) == limits.replicas;
    is(s.updated_replicas)
        && is(s.replicas)
        && is(s.available_replicas)
        && s.observed_generation >= d.metadata.generation
}

/// Says in `status` whether the rollout gets on, and why pods could not be made.
/// Returns when to look again, if nothing happens before.
pub(crate) fn judge(
    d: &Deployment,
    limits: Limits,
    new: Option<&ReplicaSet>,
    all: &[Arc<ReplicaSet>],
    status: &mut DeploymentStatus,
    at: Timestamp,
) -> Option<Timestamp> {
    let complete = is_complete(d, limits, status);
    let before = d.status.clone().unwrap_or_default();
    let moved = moves(&before, status);
    let settled = status.replicas == status.updated_replicas;
    let known = status.conditions.get_or_insert_default();
    let mut again = None;
    match deadline(d) {
        None => conditions::remove(known, PROGRESSING),
        Some(seconds) => {
            let what = match new {
                Some(s) => format!("ReplicaSet {:?}", s.metadata.name.as_deref().unwrap_or("")),
                None => format!("Deployment {:?}", d.metadata.name.as_deref().unwrap_or("")),
            };
            let current = conditions::find(known, PROGRESSING).cloned();
            let reason = current
                .as_ref()
                .and_then(|c| c.reason.as_deref())
                .unwrap_or("");
            if settled && reason == "NewReplicaSetAvailable" {
                // it was done before, and pods that come and go since are no rollout
            } else if complete {
                let done = format!("{what} has successfully progressed.");
                conditions::set(
                    known,
                    condition(PROGRESSING, "True", "NewReplicaSetAvailable", done, at),
                );
            } else if moved {
                let mut on = condition(
                    PROGRESSING,
                    "True",
                    "ReplicaSetUpdated",
                    format!("{what} is progressing."),
                    at,
                );
                if let Some(c) = current.as_ref().filter(|c| c.status == "True") {
                    on.last_transition_time = c.last_transition_time.clone();
                }
                conditions::remove(known, PROGRESSING); // its time of update is new even if nothing else is
                conditions::set(known, on);
            } else if let Some(c) = &current {
                let by = c
                    .last_update_time
                    .as_ref()
                    .map(|t| plus(t.0, seconds.into()));
                if reason == "ProgressDeadlineExceeded" || by.is_some_and(|t| t < at) {
                    let late = format!("{what} has timed out progressing.");
                    conditions::set(
                        known,
                        condition(PROGRESSING, "False", "ProgressDeadlineExceeded", late, at),
                    );
                }
            }
            again = conditions::find(known, PROGRESSING)
                .filter(|c| !complete && c.reason.as_deref() != Some("ProgressDeadlineExceeded"))
                .and_then(|c| c.last_update_time.as_ref())
                .map(|t| plus(t.0, i64::from(seconds) + 1));
        }
    }
    let trouble = |s: &ReplicaSet| {
        let of = s.status.as_ref()?.conditions.as_ref()?;
        of.iter().find(|c| c.type_ == FAILURE).cloned()
    };
    match new
        .and_then(trouble)
        .or_else(|| all.iter().find_map(|s| trouble(s)))
    {
        Some(c) => conditions::set(
            known,
            DeploymentCondition {
                type_: c.type_,
                status: c.status,
                reason: c.reason,
                message: c.message,
                last_update_time: c.last_transition_time.clone(),
                last_transition_time: c.last_transition_time,
            },
        ),
        None => conditions::remove(known, FAILURE),
    }
    again
}

/// Whether anything got better since `before`.
fn moves(before: &DeploymentStatus, now: &DeploymentStatus) -> bool {
    let n = |v: Option<i32>| v.unwrap_or(0);
    let old = |s: &DeploymentStatus| n(s.replicas) - n(s.updated_replicas);
    n(now.updated_replicas) > n(before.updated_replicas)
        || old(now) < old(before)
        || n(now.ready_replicas) > n(before.ready_replicas)
        || n(now.available_replicas) > n(before.available_replicas)
}

/// Says that the Deployment was paused or goes on, if that is news.
pub(crate) fn pause(d: &Deployment, status: &mut DeploymentStatus, at: Timestamp) {
    if deadline(d).is_none() {
        return;
    }
    let known = status.conditions.get_or_insert_default();
    let reason = conditions::find(known, PROGRESSING)
        .and_then(|c| c.reason.as_deref())
        .unwrap_or("");
    let paused = d.spec.as_ref().and_then(|s| s.paused) == Some(true);
    match (paused, reason) {
        (_, "ProgressDeadlineExceeded") | (true, "DeploymentPaused") => {}
        (true, _) => conditions::set(
            known,
            condition(
                PROGRESSING,
                "Unknown",
                "DeploymentPaused",
                "Deployment is paused",
                at,
            ),
        ),
        (false, "DeploymentPaused") => conditions::set(
            known,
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
