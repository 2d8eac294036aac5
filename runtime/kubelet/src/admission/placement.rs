//! Checks a pod against the labels and taints of its Node.
//!
//! Source: `pkg/kubelet/lifecycle/predicate.go`.

use crate::spec::rejection::Rejection;
use k8s_openapi::api::core::v1::{Node, Pod};
use luthier_kube::rules::{missing_node_label, required_node_affinity, selects_node, tolerates};

/// Checks `nodeSelector`, the required node affinity and the Node's NoExecute taints.
pub(crate) fn check(pod: &Pod, node: &Node) -> Result<(), Rejection> {
    let Some(spec) = &pod.spec else {
        return Ok(());
    };
    let mismatch = |field: &str| {
        let message = format!(
            "Predicate NodeAffinity failed: node(s) didn't match Pod's node affinity/selector \
             ({field})"
        );
        Err(Rejection::new("NodeAffinity", message))
    };

    if let Some(key) = missing_node_label(spec, node) {
        return mismatch(&format!("spec.nodeSelector[{key}]"));
    }
    if required_node_affinity(spec).is_some_and(|required| !selects_node(required, node)) {
        return mismatch("spec.affinity.nodeAffinity");
    }

    for taint in node.spec.iter().flat_map(|s| s.taints.iter().flatten()) {
        let mut tolerations = spec.tolerations.iter().flatten();
        if taint.effect == "NoExecute" && !tolerations.any(|t| tolerates(t, taint)) {
            let message = format!(
                "Predicate TaintToleration failed: node(s) had taints that the pod didn't \
                 tolerate (spec.tolerations lacks {}:NoExecute)",
                taint.key
            );
            return Err(Rejection::new("TaintToleration", message));
        }
    }
    Ok(())
}
