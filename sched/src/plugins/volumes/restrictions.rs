//! Source: `pkg/scheduler/framework/plugins/volumerestrictions/volume_restrictions.go`.

use super::{binding::share_a_claim, not_found, uses};
use crate::{
    AccessMode, Disk, Event, FilterPlugin, NodeId, NodeSet, PodInfo, PodVolume, PreFilterResult,
    Reason, Rejection, Resolution, Snapshot,
};

/// A filter that rejects nodes on which an inline disk conflicts with another pod's, and all nodes
/// while a `ReadWriteOncePod` claim is in use.
#[derive(Debug, Default)]
pub struct VolumeRestrictions;

const NAME: &str = "VolumeRestrictions";
const DISK_CONFLICT: Reason =
    Reason::fixed("node(s) had no available disk", Resolution::Preemption);
const READ_WRITE_ONCE_POD_CONFLICT: Reason = Reason::fixed(
    "node(s) unavailable due to PersistentVolumeClaim with ReadWriteOncePod access mode already in-use by another pod",
    Resolution::Preemption,
);

fn disks(pod: &PodInfo) -> impl Iterator<Item = &Disk> {
    pod.volumes.iter().filter_map(|v| match v {
        PodVolume::Disk(disk) => Some(disk),
        _ => None,
    })
}

fn disks_conflict(a: &PodInfo, b: &PodInfo) -> bool {
    disks(a).any(|disk| disks(b).any(|other| disk.conflicts(other)))
}

/// Returns whether one of the pod's `ReadWriteOncePod` claims is in use.
fn is_in_use(pod: &PodInfo, cluster: &Snapshot) -> bool {
    let storage = cluster.storage();
    pod.volumes.iter().any(|volume| match volume {
        PodVolume::Claim(name) => {
            let claim = storage.claim(&pod.namespace, name);
            claim.is_some_and(|c| c.access.contains(&AccessMode::OnePod))
                && !storage.users(&pod.namespace, name).is_empty()
        }
        _ => false,
    })
}

impl FilterPlugin for VolumeRestrictions {
    fn name(&self) -> &'static str {
        NAME
    }

    fn reads_annotations(&self) -> bool {
        false
    }

    fn prepare(&mut self, pod: &PodInfo, cluster: &Snapshot) -> PreFilterResult {
        for volume in &pod.volumes {
            if let PodVolume::Claim(name) = volume
                && cluster.storage().claim(&pod.namespace, name).is_none()
            {
                return PreFilterResult::Refuse(not_found("persistentvolumeclaim", name));
            }
        }
        if disks(pod).next().is_some() || is_in_use(pod, cluster) {
            PreFilterResult::Filter
        } else {
            PreFilterResult::Skip
        }
    }

    fn filter(
        &mut self,
        pod: &PodInfo,
        cluster: &Snapshot,
        nodes: &mut NodeSet,
        why: &mut Rejection,
    ) {
        if disks(pod).next().is_some() {
            let taken = |n: &NodeId| cluster.pods(*n).iter().any(|p| disks_conflict(pod, p));
            let taken: NodeSet = nodes.iter().filter(taken).collect();
            why.refuse(NAME, &DISK_CONFLICT, &taken);
            nodes.subtract(&taken);
        }
        if is_in_use(pod, cluster) {
            why.refuse(NAME, &READ_WRITE_ONCE_POD_CONFLICT, nodes);
            nodes.clear();
        }
    }

    fn may_help(&self, pod: &PodInfo, event: &Event) -> bool {
        match event {
            _ if event.is_taint_update() => true,
            Event::NodeAdded(_) => true,
            Event::PodRemoved(other) => disks_conflict(pod, other) || share_a_claim(pod, other),
            Event::ClaimChanged(claim) => uses(pod, claim),
            _ => false,
        }
    }
}
