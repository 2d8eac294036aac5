//! Accessors and predicates for a pod's status.
//!
//! Source: `pkg/api/v1/pod/util.go`.

use crate::time::add_seconds;
use jiff::Timestamp;
use k8s_openapi::api::core::v1::PodCondition;
use luthier_kube::TrimmedPod;

/// Returns the pod's phase, or an empty string if it has none yet.
pub(crate) fn phase(pod: &TrimmedPod) -> &str {
    pod.status
        .as_ref()
        .and_then(|s| s.phase.as_deref())
        .unwrap_or("")
}

/// Returns whether the pod's phase is `Succeeded` or `Failed`.
pub(crate) fn is_terminal(pod: &TrimmedPod) -> bool {
    matches!(phase(pod), "Succeeded" | "Failed")
}

/// Returns whether the pod counts as a replica: it is neither terminal nor being deleted.
pub(crate) fn is_active(pod: &TrimmedPod) -> bool {
    !is_terminal(pod) && pod.metadata.deletion_timestamp.is_none()
}

/// Returns whether the pod is being deleted and is not yet terminal.
pub(crate) fn is_terminating(pod: &TrimmedPod) -> bool {
    !is_terminal(pod) && pod.metadata.deletion_timestamp.is_some()
}

/// Returns the pod's condition of this type.
pub(crate) fn condition<'a>(pod: &'a TrimmedPod, kind: &str) -> Option<&'a PodCondition> {
    pod.status
        .as_ref()?
        .conditions
        .as_ref()?
        .iter()
        .find(|c| c.type_ == kind)
}

/// Returns the `Ready` condition if it is true.
fn ready(pod: &TrimmedPod) -> Option<&PodCondition> {
    condition(pod, "Ready").filter(|c| c.status == "True")
}

/// Returns whether the pod is ready.
pub(crate) fn is_ready(pod: &TrimmedPod) -> bool {
    ready(pod).is_some()
}

/// Returns the time at which a ready pod became ready, if it is recorded.
pub(crate) fn ready_since(pod: &TrimmedPod) -> Option<Timestamp> {
    ready(pod)?.last_transition_time.as_ref().map(|t| t.0)
}

/// Returns the time at which a ready pod becomes available: `min_ready_seconds` after it became
/// ready.
pub(crate) fn available_at(pod: &TrimmedPod, min_ready_seconds: i32) -> Option<Timestamp> {
    if !is_ready(pod) {
        None
    } else if min_ready_seconds <= 0 {
        Some(Timestamp::MIN)
    } else {
        ready_since(pod).map(|t| add_seconds(t, min_ready_seconds.into()))
    }
}

/// Returns whether the pod has been ready for at least `min_ready_seconds`.
pub(crate) fn is_available(pod: &TrimmedPod, min_ready_seconds: i32, now: Timestamp) -> bool {
    available_at(pod, min_ready_seconds).is_some_and(|t| t <= now)
}

/// Returns whether an update of a pod can change the controller that it belongs to, or the way in
/// which that counts it. [`when`](luthier_kube::ObjectsExt::when) adds the pod's deletion.
pub(crate) fn replica_changed(old: &TrimmedPod, new: &TrimmedPod) -> bool {
    phase(old) != phase(new)
        || is_ready(old) != is_ready(new)
        || ready_since(old) != ready_since(new)
        || old.metadata.labels != new.metadata.labels
        || old.metadata.owner_references != new.metadata.owner_references
}

/// Returns the node that the pod is bound to, if any.
pub(crate) fn node(pod: &TrimmedPod) -> Option<&str> {
    pod.spec
        .as_ref()?
        .node_name
        .as_deref()
        .filter(|n| !n.is_empty())
}

#[cfg(test)]
pub(crate) mod test_pods {
    use super::*;
    use crate::time::at;
    use k8s_openapi::apimachinery::pkg::apis::meta::v1::{ObjectMeta, Time};
    use luthier_kube::{TrimmedPodSpec, TrimmedPodStatus};

    /// Returns a pod that runs on `node`, or is pending if `node` is empty. With `since`, it has
    /// been ready since that second.
    pub(crate) fn pod(name: &str, node: &str, since: Option<i64>) -> TrimmedPod {
        TrimmedPod {
            metadata: ObjectMeta {
                name: Some(name.into()),
                uid: Some(format!("uid-{name}")),
                namespace: Some("default".into()),
                creation_timestamp: Some(Time(at(0))),
                ..Default::default()
            },
            spec: Some(TrimmedPodSpec {
                node_name: (!node.is_empty()).then(|| node.into()),
                ..Default::default()
            }),
            status: Some(TrimmedPodStatus {
                phase: Some(
                    if node.is_empty() {
                        "Pending"
                    } else {
                        "Running"
                    }
                    .into(),
                ),
                conditions: since.map(|s| {
                    vec![PodCondition {
                        type_: "Ready".into(),
                        status: "True".into(),
                        last_transition_time: Some(Time(at(s))),
                        ..Default::default()
                    }]
                }),
                ..Default::default()
            }),
        }
    }

    #[test]
    fn pod_is_available_after_min_ready_seconds() {
        let p = pod("a", "n", Some(10));
        assert!(!is_available(&p, 5, at(14)));
        assert!(is_available(&p, 5, at(15)));
        assert!(is_available(&p, 0, at(10)));
        assert!(!is_available(&pod("b", "n", None), 0, at(10)));
    }
}
