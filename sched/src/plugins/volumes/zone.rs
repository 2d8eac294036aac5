//! Source: `pkg/scheduler/framework/plugins/volumezone/volume_zone.go`.

use super::{not_found, uses};
use crate::{
    Event, FilterPlugin, NodeId, NodeSet, PodInfo, PodVolume, PreFilterResult, Reason, Rejection,
    Resolution, Snapshot, Volume,
};
use std::{collections::BTreeSet, sync::Arc};

/// A filter that restricts a pod to the zones and regions in the labels of its volumes.
#[derive(Debug, Default)]
pub struct VolumeZone {
    /// For each topology label of the pod's volumes, the key and the values that a node may have.
    topologies: Vec<(&'static str, BTreeSet<Arc<str>>)>,
}

const NAME: &str = "VolumeZone";
const REASON: Reason = Reason::fixed("node(s) had no available volume zone", Resolution::None);

/// The zone and region labels. The first two are the deprecated names of the last two.
const TOPOLOGY_LABELS: [&str; 4] = [
    "failure-domain.beta.kubernetes.io/zone",
    "failure-domain.beta.kubernetes.io/region",
    "topology.kubernetes.io/zone",
    "topology.kubernetes.io/region",
];

fn stable_label(label: &'static str) -> &'static str {
    match TOPOLOGY_LABELS.iter().position(|l| *l == label) {
        Some(old @ (0 | 1)) => TOPOLOGY_LABELS[old + 2],
        _ => label,
    }
}

/// Returns a volume's topology labels. A label may list several values separated by `__`. Malformed
/// labels are ignored.
fn topologies(volume: &Volume) -> Vec<(&'static str, BTreeSet<Arc<str>>)> {
    let topology = |label: &&'static str| {
        let names = volume.labels.get(label)?.split("__").map(str::trim);
        let names: BTreeSet<Arc<str>> = names.map(Into::into).collect();
        (!names.contains("")).then_some((*label, names))
    };
    TOPOLOGY_LABELS.iter().filter_map(topology).collect()
}

impl FilterPlugin for VolumeZone {
    fn name(&self) -> &'static str {
        NAME
    }

    fn reads_annotations(&self) -> bool {
        false
    }

    fn prepare(&mut self, pod: &PodInfo, cluster: &Snapshot) -> PreFilterResult {
        self.topologies.clear();
        let storage = cluster.storage();
        for volume in &pod.volumes {
            let PodVolume::Claim(name) = volume else {
                continue;
            };
            let Some(claim) = storage.claim(&pod.namespace, name) else {
                return PreFilterResult::Refuse(not_found("persistentvolumeclaim", name));
            };
            let Some(volume) = &claim.volume else {
                if claim.class.is_empty() {
                    let why = "PersistentVolumeClaim had no pv name and storageClass name";
                    return PreFilterResult::Refuse(why.into());
                }
                match storage.class(&claim.class) {
                    Some(class) if class.waits => continue,
                    Some(_) => {
                        return PreFilterResult::Refuse("PersistentVolume had no name".into());
                    }
                    None => {
                        let what = "storageclass.storage.k8s.io";
                        return PreFilterResult::Refuse(not_found(what, &claim.class));
                    }
                }
            };
            match storage.volume(volume) {
                Some(volume) => self.topologies.extend(topologies(volume)),
                None => return PreFilterResult::Refuse(not_found("persistentvolume", volume)),
            }
        }
        if self.topologies.is_empty() {
            PreFilterResult::Skip
        } else {
            PreFilterResult::Filter
        }
    }

    fn filter(
        &mut self,
        _: &PodInfo,
        cluster: &Snapshot,
        nodes: &mut NodeSet,
        why: &mut Rejection,
    ) {
        let mismatched = |n: &NodeId| {
            let Some(info) = cluster.info(*n) else {
                return true;
            };
            // A node without topology labels is assumed to be in a single-zone cluster, and passes.
            TOPOLOGY_LABELS.iter().any(|l| info.labels.contains_key(l))
                && self.topologies.iter().any(|(label, values)| {
                    let of = |label| info.labels.get(label);
                    let value = of(*label).or_else(|| of(stable_label(label)));
                    value.is_none_or(|v| !values.contains(v))
                })
        };
        let mismatched: NodeSet = nodes.iter().filter(mismatched).collect();
        why.refuse(NAME, &REASON, &mismatched);
        nodes.subtract(&mismatched);
    }

    fn may_help(&self, pod: &PodInfo, event: &Event) -> bool {
        match event {
            _ if event.is_taint_update() => true,
            Event::NodeAdded(_) | Event::StorageChanged => true,
            Event::NodeChanged { old, new } => old.labels != new.labels,
            Event::ClaimChanged(claim) => uses(pod, claim),
            _ => false,
        }
    }
}
