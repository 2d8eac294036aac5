use super::{not_found, uses};
use crate::{
    Event, FilterPlugin, NodeId, NodeSet, PodInfo, PodVolume, PreFilterResult, Reason, Rejection,
    Resolution, Snapshot, Volume,
};
use std::{collections::BTreeSet, sync::Arc};

/// Keeps a pod in the zones and regions that the labels of its volumes name.
#[derive(Debug, Default)]
pub struct VolumeZone {
    /// For each label of a volume: its key, and the values that a node may have.
    places: Vec<(&'static str, BTreeSet<Arc<str>>)>,
}

const NAME: &str = "VolumeZone";
const REASON: Reason = Reason::fixed("node(s) had no available volume zone", Resolution::None);

/// Labels that tell where something is. The first two are old names of the others.
const LABELS: [&str; 4] = [
    "failure-domain.beta.kubernetes.io/zone",
    "failure-domain.beta.kubernetes.io/region",
    "topology.kubernetes.io/zone",
    "topology.kubernetes.io/region",
];

fn new_name(label: &'static str) -> &'static str {
    match LABELS.iter().position(|l| *l == label) {
        Some(old @ (0 | 1)) => LABELS[old + 2],
        _ => label,
    }
}

/// Where a volume is. A label may name several places; one that cannot be read counts for nothing.
fn places(volume: &Volume) -> Vec<(&'static str, BTreeSet<Arc<str>>)> {
    let place = |label: &&'static str| {
        let names = volume.labels.get(label)?.split("__").map(str::trim);
        let names: BTreeSet<Arc<str>> = names.map(Into::into).collect();
        (!names.contains("")).then_some((*label, names))
    };
    LABELS.iter().filter_map(place).collect()
}

impl FilterPlugin for VolumeZone {
    fn name(&self) -> &'static str {
        NAME
    }

    fn prepare(&mut self, pod: &PodInfo, cluster: &Snapshot) -> PreFilterResult {
        self.places.clear();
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
                Some(volume) => self.places.extend(places(volume)),
                None => return PreFilterResult::Refuse(not_found("persistentvolume", volume)),
            }
        }
        match self.places.is_empty() {
            true => PreFilterResult::Skip,
            false => PreFilterResult::Filter,
        }
    }

    fn filter(
        &mut self,
        _: &PodInfo,
        cluster: &Snapshot,
        nodes: &mut NodeSet,
        why: &mut Rejection,
    ) {
        let elsewhere = |n: &NodeId| {
            let Some(info) = cluster.info(*n) else {
                return true;
            };
            // A node that says nothing is in a cluster of one place
            LABELS.iter().any(|l| info.labels.contains_key(l))
                && self.places.iter().any(|(label, values)| {
                    let of = |label| info.labels.get(label);
                    let value = of(*label).or_else(|| of(new_name(label)));
                    value.is_none_or(|v| !values.contains(v))
                })
        };
        let elsewhere: NodeSet = nodes.iter().filter(elsewhere).collect();
        why.refuse(NAME, &REASON, &elsewhere);
        nodes.subtract(&elsewhere);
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
