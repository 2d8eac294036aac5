//! The Nodes as the peers of the mesh.

use super::Context;
use crate::published::DEFAULT_CLUSTER_CIDR;
use ipnet::IpNet;
use luthier_net_kube::MeshView;
use luthier_net_node::{MeshPeers, MeshPlan};
use std::{collections::BTreeMap, net::IpAddr};

/// Returns the ranges from which nodes get their pod ranges.
pub(super) fn cluster_ranges(cx: &Context) -> Vec<IpNet> {
    let mut cluster = cx.access.ranges.pods.clone();
    // A cluster of an earlier release may have recorded none.
    if cluster.is_empty() {
        cluster.extend(DEFAULT_CLUSTER_CIDR.parse::<IpNet>().ok());
    }
    cluster
}

pub(super) fn view(cx: &Context) -> MeshView {
    let mut reserved = cx.access.ranges.services.clone();
    reserved.extend(cx.network.virtual_ip.map(IpNet::from));
    // The worker has checked the pool with its other settings.
    MeshView::new(&cx.informers, &cx.name, cluster_ranges(cx))
        .with_reserved(reserved, cx.network.pool().unwrap_or_default())
        .with_api_servers(cx.informers.all())
}

#[derive(Debug)]
pub(super) struct Nodes(pub(super) MeshView);

#[async_trait::async_trait]
impl MeshPeers for Nodes {
    async fn ready(&self) {
        self.0.ready().await;
        self.0.refresh();
    }

    fn plan(&self) -> MeshPlan {
        let plan = self.0.plan();
        MeshPlan::new(plan.own.clone(), plan.peers.clone())
            .with_addresses(plan.addresses.clone(), plan.ignored.clone())
    }

    fn set_holders(&self, holders: BTreeMap<IpAddr, String>) {
        self.0.set_holders(holders);
    }

    fn clear(&self) {
        self.0.clear();
    }
}
