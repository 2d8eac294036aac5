use super::uses;
use crate::{
    Event, FilterPlugin, NodeId, NodeSet, PodInfo, PodVolume, PreFilterResult, Reason, Rejection,
    Resolution, Snapshot, SnapshotVersion,
};
use std::{
    collections::{BTreeMap, BTreeSet},
    sync::Arc,
};

/// Keeps pods off nodes to which their drivers can attach no more volumes.
#[derive(Debug, Default)]
pub struct NodeVolumeLimits {
    /// By driver and node, how many volumes are attached; of which state of a node's pods.
    counts: BTreeMap<Arc<str>, Vec<i64>>,
    versions: Vec<u64>,
    kin: Option<SnapshotVersion>,
}

const NAME: &str = "NodeVolumeLimits";
const REASON: Reason = Reason::fixed("node(s) exceed max volume count", Resolution::Preemption);

/// A volume as its driver knows it: the driver, and the name that it has there.
type Attached = (Arc<str>, Arc<str>);

/// What a driver attaches for `pod`. A claim without a volume counts by who will make it one.
fn attached(pod: &PodInfo, cluster: &Snapshot) -> BTreeSet<Attached> {
    let storage = cluster.storage();
    let of = |name: &Arc<str>| {
        let claim = storage.claim(&pod.namespace, name)?;
        if let Some(volume) = claim.volume.as_deref().and_then(|v| storage.volume(v)) {
            return volume.handle.clone();
        }
        let maker = storage.class(&claim.class)?.maker.clone()?;
        // No driver gives such a name
        Some((maker, format!("\0{}/{name}", pod.namespace).into()))
    };
    let claims = pod.volumes.iter().filter_map(PodVolume::claim);
    claims.filter_map(of).collect()
}

/// What the pods of a node have attached there, and what is there besides.
fn on_node(cluster: &Snapshot, node: NodeId) -> (BTreeSet<Attached>, BTreeSet<Attached>) {
    let pods = cluster.pods(node).iter();
    let by_pods: BTreeSet<_> = pods.flat_map(|pod| attached(pod, cluster)).collect();
    let all = cluster.storage().attached_to(cluster.name(node));
    let all = all.map(|(driver, id)| (driver.clone(), id.clone()));
    let besides = all.filter(|a| !by_pods.contains(a)).collect();
    (by_pods, besides)
}

impl NodeVolumeLimits {
    /// Counts again what is attached to nodes whose pods have changed.
    fn count(&mut self, cluster: &Snapshot) {
        let stamp = cluster.version();
        if !self
            .kin
            .as_ref()
            .is_some_and(|kin| kin.has_same_origin(&stamp))
        {
            *self = Self {
                kin: Some(stamp),
                ..Self::default()
            };
        }
        let now = cluster.pods_versions();
        // No node's pods have this number, so that a new node is counted
        self.versions.resize(now.len(), u64::MAX);
        for counts in self.counts.values_mut() {
            counts.resize(now.len(), 0);
        }
        for (block, versions) in now.chunks(256).enumerate() {
            // Few have changed, and slices are compared much faster than numbers one by one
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
        let (by_pods, besides) = on_node(cluster, node);
        for (driver, _) in by_pods.into_iter().chain(besides) {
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

    fn prepare(&mut self, pod: &PodInfo, _: &Snapshot) -> PreFilterResult {
        match pod.volumes.iter().any(|v| v.claim().is_some()) {
            true => PreFilterResult::Filter,
            false => PreFilterResult::Skip,
        }
    }

    fn filter(
        &mut self,
        pod: &PodInfo,
        cluster: &Snapshot,
        nodes: &mut NodeSet,
        why: &mut Rejection,
    ) {
        let new = attached(pod, cluster);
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
            let more = new.iter().filter(|(d, _)| d == driver).count() as i64;
            let counts = &*self.counts_of(driver.clone());
            let tight = nodes.where_negative((limits, counts), |limit, count| limit - count - more);
            // Only there it matters whether some are attached already
            for node in tight.iter() {
                let (by_pods, _) = on_node(cluster, node);
                let known = new.iter().filter(|a| a.0 == *driver && by_pods.contains(a));
                let more = more - known.count() as i64;
                if more > 0 && counts[node.index()] + more > limits[node.index()] {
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
