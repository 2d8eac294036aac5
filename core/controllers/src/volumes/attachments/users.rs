//! The rules for which pods need a volume, and on how many nodes it may be.
//!
//! Sources: `pkg/controller/volume/attachdetach/util/util.go`, and `IsPodTerminated` and
//! `IsMultiAttachAllowed` in `pkg/volume/util/util.go`.

use crate::{
    pod_status::is_terminal,
    volumes::{claim_of, phase, unused_claims::holds, volume_named_by},
};
use k8s_openapi::api::core::v1::{PersistentVolume, PersistentVolumeClaim};
use luthier_kube::{TrimmedContainerStatus, TrimmedPod};

/// Returns whether a pod needs `volume` on its node, through `claim`.
pub(super) fn needs(
    pod: &TrimmedPod,
    claim: &PersistentVolumeClaim,
    volume: &PersistentVolume,
) -> bool {
    let is_bound = phase(claim) == "Bound"
        && volume_named_by(claim) == volume.metadata.name.as_deref()
        && claim_of(volume).is_some_and(|reference| reference.uid == claim.metadata.uid);
    is_bound && holds(pod, claim) && !is_terminated(pod)
}

/// Returns whether a pod has ended, or is being deleted and has no container that may be running.
pub(super) fn is_terminated(pod: &TrimmedPod) -> bool {
    if is_terminal(pod) {
        return true;
    }

    let is_stopped = |container: &TrimmedContainerStatus| {
        let state = container.state.as_ref();
        state.is_some_and(|state| state.terminated.is_some() || state.waiting.is_some())
    };
    let lists = pod.status.iter().flat_map(|status| {
        [
            &status.init_container_statuses,
            &status.container_statuses,
            &status.ephemeral_container_statuses,
        ]
    });
    pod.metadata.deletion_timestamp.is_some() && lists.flatten().flatten().all(is_stopped)
}

/// Returns whether a volume's access modes confine it to one node.
pub(super) fn is_single_node(volume: &PersistentVolume) -> bool {
    let modes = volume.spec.as_ref().and_then(|s| s.access_modes.as_deref());
    let modes = modes.unwrap_or_default();
    let is_shared = |mode: &String| mode == "ReadWriteMany" || mode == "ReadOnlyMany";
    !modes.is_empty() && !modes.iter().any(is_shared)
}
