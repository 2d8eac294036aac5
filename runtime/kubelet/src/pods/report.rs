//! What the API is told of a pod.

use super::{known::lock, look::Look};
use crate::{
    environment::namespace,
    status::{has_status, status_patch, with_transitions},
};
use k8s_openapi::api::core::v1::{Pod, PodStatus};
use kube::{
    Api,
    api::{DeleteParams, Patch, PatchParams, Preconditions},
};
use luthier_core::error_chain;
use luthier_env::Wall;
use luthier_kube::{ApiError, version_of};
use serde_json::json;
use std::{sync::Arc, time::Duration};

/// How long a look waits for the cache to show what was written.
const SEEN: Duration = Duration::from_secs(5);

/// How long details may wait for more to be written with them. Phase and readiness never wait.
const GATHER: Duration = Duration::from_millis(100);

/// Whether the API has what it should.
pub(super) enum Told {
    /// It has.
    Yes,
    /// It is being written.
    Soon,
    /// Look again after this time.
    Later(Duration),
}

/// Writes the status if the API says something else.
///
/// One write a pod is under way at a time, and what changes meanwhile goes with the next: so however much happens, the API
/// gets the newest state and no queue.
pub(super) fn status(look: &Look<'_>, pod: &Arc<Pod>, mut status: PodStatus, now: Wall) -> Told {
    with_transitions(pod, &mut status, now);
    if has_status(pod.status.as_ref(), &status) {
        let mut known = lock(&look.known);
        known.stale = None;
        if pod.metadata.deletion_timestamp.is_none() {
            known.record(look.agent, "pod-status", None);
        }
        return Told::Yes;
    }
    if look.cx.running("status") {
        return Told::Soon;
    }
    {
        let mut known = lock(&look.known);
        if known.sent.as_ref() == Some(&status) {
            return Told::Yes; // the API keeps it in another form
        }
        let now = look.agent.env.now();
        let until = *known.stale.get_or_insert(now) + GATHER;
        if now < until && !matters(pod, &status) {
            return Told::Later(until - now);
        }
        known.stale = None;
    }
    let (agent, known, pods) = (look.agent.clone(), look.known.clone(), look.pods.clone());
    let pod = pod.clone();
    look.cx.child("status", async move {
        let api = Api::<Pod>::namespaced(agent.client.clone(), namespace(&pod));
        let name = pod.metadata.name.as_deref().unwrap_or_default();
        let patch = status_patch(pod.status.as_ref(), &status);
        let patch = json!({"metadata": {"uid": pod.metadata.uid}, "status": patch});
        let (params, patch) = (PatchParams::default(), Patch::Strategic(patch));
        let written = agent.call(api.patch_status(name, &params, &patch)).await;
        match written {
            Ok(new) => {
                lock(&known).sent = Some(status);
                lock(&known).record(&agent, "pod-status", None);
                let _ = agent
                    .env
                    .timeout(SEEN, pods.observed(version_of(&new)))
                    .await;
            }
            Err(e) if e.is_not_found() || e.is_conflict() => {
                // gone, or another pod by now: the cache will say so
                agent.env.sleep(Duration::from_millis(100)).await;
            }
            Err(e) => {
                lock(&known).record(&agent, "pod-status", Some(&error_chain(&e)));
                agent.env.sleep(Duration::from_secs(1)).await;
            }
        }
    });
    Told::Soon
}

/// Whether others wait for this: a phase, readiness, the end.
fn matters(pod: &Pod, new: &PodStatus) -> bool {
    let ready = |s: &PodStatus| {
        let mut all = s.conditions.iter().flatten();
        all.any(|c| c.type_ == "Ready" && c.status == "True")
    };
    let old = pod.status.as_ref();
    let phase = old.and_then(|s| s.phase.as_deref()).unwrap_or("Pending");
    new.phase.as_deref() != Some(phase)
        || old.is_some_and(ready) != ready(new)
        || pod.metadata.deletion_timestamp.is_some()
}

/// Lets go of a pod that was deleted and has ended: only now does it leave the API.
pub(super) fn delete(look: &Look<'_>, pod: &Arc<Pod>) {
    let (agent, pods, pod) = (look.agent.clone(), look.pods.clone(), pod.clone());
    let known = look.known.clone();
    look.cx.child("delete", async move {
        let api = Api::<Pod>::namespaced(agent.client.clone(), namespace(&pod));
        let name = pod.metadata.name.as_deref().unwrap_or_default();
        let same = Preconditions {
            uid: pod.metadata.uid.clone(),
            resource_version: None,
        };
        let now = DeleteParams::default().grace_period(0).preconditions(same);
        match agent.call(api.delete(name, &now)).await {
            Ok(answer) => {
                if let Some(last) = answer.left() {
                    let seen = pods.observed(version_of(&last));
                    let _ = agent.env.timeout(SEEN, seen).await;
                }
            }
            Err(e) if e.is_not_found() || e.is_conflict() => {}
            Err(e) => {
                let cause = format!("cannot delete the pod: {}", error_chain(&e));
                lock(&known).record(&agent, "pod-status", Some(&cause));
                agent.env.sleep(Duration::from_secs(1)).await;
            }
        }
    });
}
