//! Source: `pkg/scheduler/framework/plugins/nodevolumelimits/csi.go`.

use super::uses;
use crate::{
    Event, FilterPlugin, NodeId, NodeSet, PodInfo, PodVolume, PreFilterResult, Reason, Rejection,
    Resolution, Snapshot, SnapshotVersion,
};
use std::{
    collections::{BTreeMap, BTreeSet},
    sync::Arc,
};

/// A filter that rejects nodes on which the pod would exceed a CSI driver's volume attach limit.
#[derive(Debug, Default)]
pub struct NodeVolumeLimits {
    /// The number of attached volumes by driver and node, and the version of each node's pods that
    /// was counted.
    counts: BTreeMap<Arc<str>, Vec<i64>>,
    versions: Vec<u64>,
    origin: Option<SnapshotVersion>,
}

const NAME: &str = "NodeVolumeLimits";
const REASON: Reason = Reason::fixed("node(s) exceed max volume count", Resolution::Preemption);

/// A CSI volume: the driver's name and the volume handle.
type CsiVolume = (Arc<str>, Arc<str>);

/// Returns the CSI volumes of `pod`. An unbound claim counts against the provisioner of its class.
fn csi_volumes(pod: &PodInfo, cluster: &Snapshot) -> BTreeSet<CsiVolume> {
    let storage = cluster.storage();
    let of = |name: &Arc<str>| {
        let claim = storage.claim(&pod.namespace, name)?;
        if let Some(volume) = claim.volume.as_deref().and_then(|v| storage.volume(v)) {
            return volume.handle.clone();
        }
        let provisioner = storage.class(&claim.class)?.maker.clone()?;
        // A placeholder that cannot collide with a real volume handle.
        Some((provisioner, format!("\0{}/{name}", pod.namespace).into()))
    };
    let claims = pod.volumes.iter().filter_map(PodVolume::claim);
    claims.filter_map(of).collect()
}

/// Returns the volumes of the node's pods, and the other volumes that are attached to the node.
fn on_node(cluster: &Snapshot, node: NodeId) -> (BTreeSet<CsiVolume>, BTreeSet<CsiVolume>) {
    let pods = cluster.pods(node).iter();
    let by_pods: BTreeSet<_> = pods.flat_map(|pod| csi_volumes(pod, cluster)).collect();
    let all = cluster.storage().attached_to(cluster.name(node));
    let all = all.map(|(driver, id)| (driver.clone(), id.clone()));
    let other_attached = all.filter(|a| !by_pods.contains(a)).collect();
    (by_pods, other_attached)
}

impl NodeVolumeLimits {
    /// Recounts the attached volumes of the nodes whose pods have changed.
    fn count(&mut self, cluster: &Snapshot) {
        let stamp = cluster.version();
        if !self
            .origin
            .as_ref()
            .is_some_and(|origin| origin.has_same_origin(&stamp))
        {
            *self = Self {
                origin: Some(stamp),
                ..Self::default()
            };
        }
        let now = cluster.pods_versions();
        // `u64::MAX` is never a real version, so a new node is always counted.
        self.versions.resize(now.len(), u64::MAX);
        for counts in self.counts.values_mut() {
            counts.resize(now.len(), 0);
        }
        for (block, versions) in now.chunks(256).enumerate() {
            // Few nodes change, and comparing slices is much faster than comparing single versions.
            if self.versions[block * 256..].starts_with(versions) {
                continue;
            }
            for (i, version) in (block * 256..).zip(versions) {
                if std::mem::replace(&mut self.versions[i], *version) != *version {
                    self.count_node(cluster, NodeId(i as u32));
                }
            }
        }
    }

    fn count_node(&mut self, cluster: &Snapshot, node: NodeId) {
        let i = node.index();
        self.counts.values_mut().for_each(|counts| counts[i] = 0);
        let (by_pods, other_attached) = on_node(cluster, node);
        for (driver, _) in by_pods.into_iter().chain(other_attached) {
            self.counts_of(driver)[i] += 1;
        }
    }

    fn counts_of(&mut self, driver: Arc<str>) -> &mut [i64] {
        let counts = self.counts.entry(driver);
        counts.or_insert_with(|| vec![0; self.versions.len()])
    }
}

impl FilterPlugin for NodeVolumeLimits {
    fn name(&self) -> &'static str {
        NAME
    }

    fn reads_annotations(&self) -> bool {
        false
    }

    fn prepare(&mut self, pod: &PodInfo, _: &Snapshot) -> PreFilterResult {
        if pod.volumes.iter().any(|v| v.claim().is_some()) {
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
        let new = csi_volumes(pod, cluster);
        if new.is_empty() {
            return;
        }
        self.count(cluster);
        let drivers: BTreeSet<_> = new.iter().map(|(driver, _)| driver).collect();
        let mut full = NodeSet::default();
        for driver in drivers {
            let Some(limits) = cluster.attach_limits(driver) else {
                continue;
            };
            let additional = new.iter().filter(|(d, _)| d == driver).count() as i64;
            let counts = &*self.counts_of(driver.clone());
            let near_limit =
                nodes.where_negative((limits, counts), |limit, count| limit - count - additional);
            // Only on these nodes does it matter whether some of the volumes are already attached.
            for node in near_limit.iter() {
                let (by_pods, _) = on_node(cluster, node);
                let already_attached = new.iter().filter(|a| a.0 == *driver && by_pods.contains(a));
                let additional = additional - already_attached.count() as i64;
                if additional > 0 && counts[node.index()] + additional > limits[node.index()] {
                    full.insert(node);
                }
            }
        }
        why.refuse(NAME, &REASON, &full);
        nodes.subtract(&full);
    }

    fn may_help(&self, pod: &PodInfo, event: &Event) -> bool {
        match event {
            Event::NodeAdded(_) | Event::StorageChanged => true,
            Event::NodeChanged { old, new } => {
                let grew = |(driver, limit): (&Arc<str>, &i64)| {
                    old.attach_limits.get(driver).is_none_or(|l| l < limit)
                };
                old.attach_limits.len() > new.attach_limits.len()
                    || new.attach_limits.iter().any(grew)
            }
            Event::PodRemoved(other) => other.volumes.iter().any(|v| v.claim().is_some()),
            Event::ClaimChanged(claim) => uses(pod, claim),
            _ => false,
        }
    }
}
