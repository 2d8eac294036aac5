//! The `DisruptionTarget` condition of a pod that was marked and then not deleted.
//!
//! If it stayed, a Job's pod failure policy would mistake a later failure for a disruption.
//!
//! Source: `syncStalePodDisruption` in `pkg/controller/disruption/disruption.go`.

use crate::{
    error::Result,
    pod_status::{condition, is_active},
    time::{add_seconds, api_time, until},
    writer::Writer,
};
use jiff::Timestamp;
use k8s_openapi::api::core::v1::PodCondition;
use luthier_core::Next;
use luthier_kube::TrimmedPod;

const DISRUPTION_TARGET: &str = "DisruptionTarget";
const TIMEOUT_SECONDS: i64 = 120;

/// Returns when the pod's condition becomes stale, if it has one that can.
pub(super) fn expires(pod: &TrimmedPod) -> Option<Timestamp> {
    let marked = condition(pod, DISRUPTION_TARGET).filter(|c| {
        c.status == "True" && c.reason.as_deref() != Some("TerminationByKubelet") && is_active(pod)
    })?;
    let since = marked.last_transition_time.as_ref();
    Some(since.map_or(Timestamp::MIN, |t| add_seconds(t.0, TIMEOUT_SECONDS)))
}

/// Sets the condition to `False` once it is stale.
pub(super) async fn clear(writer: &Writer, pod: &TrimmedPod, now: Timestamp) -> Result<Next> {
    let Some(stale) = expires(pod) else {
        return Ok(Next::Done);
    };
    if let Some(wait) = until(stale, now) {
        return Ok(Next::After(wait));
    }
    let reset = |live: &mut TrimmedPod| {
        let still_stale = expires(live) == Some(stale);
        let observed_generation = live.metadata.generation;
        let all = live
            .status
            .iter_mut()
            .flat_map(|s| s.conditions.iter_mut().flatten());
        for condition in all.filter(|c| c.type_ == DISRUPTION_TARGET) {
            *condition = PodCondition {
                type_: DISRUPTION_TARGET.into(),
                status: "False".into(),
                last_transition_time: Some(api_time(now)),
                observed_generation,
                ..Default::default()
            };
        }
        still_stale
    };
    match writer.update_status_if(pod, reset).await {
        Err(e) if !e.has_code(404) && !e.is_obsolete() => Err(e),
        _ => Ok(Next::Done),
    }
}
