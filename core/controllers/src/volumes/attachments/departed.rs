//! The volumes that a deleted Node had attached and did not use.
//!
//! Source: `nodeDelete` and `processVolumesInUse` in
//! `pkg/controller/volume/attachdetach/attach_detach_controller.go`. A kubelet reports a volume in
//! its Node before it mounts it, so it mounts none once the Node is gone.

use super::{
    VolumeId,
    plan::{self, Health},
};
use k8s_openapi::api::core::v1::Node;
use kube::ResourceExt;
use luthier_core::Delta;
use luthier_env::lock;
use std::{
    collections::{BTreeMap, BTreeSet},
    sync::{Arc, Mutex},
};

/// The names of those Nodes, by volume. A new leader knows none, which only makes a wait longer.
#[derive(Clone, Debug, Default)]
pub(super) struct Departed(Arc<Mutex<BTreeMap<VolumeId, BTreeSet<String>>>>);

impl Departed {
    pub(super) fn follow(&self, delta: &Delta<Node>) {
        match delta {
            // A deletion may arrive without the updates just before it, in which a ready node
            // could have reported a mount.
            Delta::Delete(node)
                if plan::is_managed(node) && plan::health(node) != Health::Ready =>
            {
                let in_use = BTreeSet::from_iter(plan::in_use(node));
                let unused = plan::listed(node).filter(|name| !in_use.contains(name));
                let mut all = lock(&self.0);
                for id in unused.filter_map(VolumeId::parse) {
                    all.entry(id).or_default().insert(node.name_any());
                }
            }
            Delta::Upsert { old: None, new } => {
                let name = new.name_any();
                lock(&self.0).retain(|_, nodes| {
                    nodes.remove(&name);
                    !nodes.is_empty()
                });
            }
            _ => {}
        }
    }

    /// Returns the Nodes that did not use a volume. It forgets those that are not among `holders`.
    pub(super) fn without_use(
        &self,
        id: &VolumeId,
        holders: &BTreeSet<String>,
    ) -> BTreeSet<String> {
        let mut all = lock(&self.0);
        let mut nodes = all.remove(id).unwrap_or_default();
        nodes.retain(|node| holders.contains(node));
        if !nodes.is_empty() {
            all.insert(id.clone(), nodes.clone());
        }
        nodes
    }
}
