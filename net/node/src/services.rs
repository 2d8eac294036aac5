//! The choice of the dataplane for service addresses.

use crate::{options::Inputs, overlay_kind::OverlayKind};
use ipnet::IpNet;
use luthier_net::{NodeRanges, Result, ServiceDataplane, UserspaceProxy};
use luthier_net_linux::NftServices;
use std::{net::IpAddr, sync::Arc};
use tokio::sync::Mutex;

/// A node's dataplane for service addresses: nftables, or else a proxy in this process. Clones
/// share it.
#[derive(Clone, Debug)]
pub struct NodeServices {
    dataplane: Dataplane,
    /// The ranges that another plugin may divide among the nodes.
    plugin_ranges: Vec<IpNet>,
    needs_own_pods: bool,
    /// Held while they are written, so that an older state cannot overtake a newer one.
    clients: Arc<Mutex<Clients>>,
}

#[derive(Debug, Default)]
struct Clients {
    ranges: NodeRanges,
    own_pods: Option<Vec<IpAddr>>,
}

#[derive(Clone, Debug)]
enum Dataplane {
    Kernel(Arc<NftServices>),
    Proxy(Arc<UserspaceProxy>),
}

impl NodeServices {
    pub(crate) fn open(inputs: &Inputs, addresses: Vec<IpAddr>) -> Result<Self> {
        let env = &inputs.env;
        let dataplane = match inputs.nft.clone() {
            Some(nft) => {
                let kernel = NftServices::open(env, nft, inputs.options.id, addresses)?;
                Dataplane::Kernel(Arc::new(kernel))
            }
            None => Dataplane::Proxy(Arc::new(UserspaceProxy::new(env, addresses))),
        };

        let options = &inputs.options;
        let plugin_ranges = options.plugin_ranges();
        let has_overlay = options.overlay != OverlayKind::None || options.own_overlay.is_some();
        Ok(Self {
            dataplane,
            needs_own_pods: !has_overlay && !plugin_ranges.is_empty(),
            plugin_ranges,
            clients: Arc::default(),
        })
    }

    /// Returns the dataplane, which takes the services.
    pub fn dataplane(&self) -> Arc<dyn ServiceDataplane> {
        match &self.dataplane {
            Dataplane::Kernel(kernel) => kernel.clone(),
            Dataplane::Proxy(proxy) => proxy.clone(),
        }
    }

    /// Sets the ranges by which the dataplane tells pods from other clients. Call it before the
    /// first service is set, and after each change.
    ///
    /// Beside another plugin, every client in the [cluster's ranges](crate::NetworkOptions::with_cluster)
    /// is a pod, as with kube-proxy's `--detect-local-mode=ClusterCIDR`.
    pub async fn set_ranges(&self, ranges: &NodeRanges) -> Result<()> {
        let mut clients = self.clients.lock().await;
        clients.ranges = ranges.clone();
        self.write(&clients).await
    }

    /// Returns whether another program both attaches the pods and connects the nodes, so that a
    /// pod's address does not show its node.
    pub fn needs_own_pods(&self) -> bool {
        self.needs_own_pods
    }

    /// Sets the addresses of this node's pods, in place of its pod ranges. They keep their source
    /// at this node's own ports of a service that keeps client addresses.
    pub async fn set_own_pods(&self, addresses: Vec<IpAddr>) -> Result<()> {
        let mut clients = self.clients.lock().await;
        clients.own_pods = Some(addresses);
        self.write(&clients).await
    }

    async fn write(&self, clients: &Clients) -> Result<()> {
        let mut ranges = clients.ranges.clone();
        let mut cluster = self.plugin_ranges.clone();
        if let Some(own) = &clients.own_pods {
            // Nodes keep their ranges when the cluster's has changed.
            cluster.append(&mut ranges.pods);
            cluster.extend(ranges.peers.drain(..).flat_map(|peer| peer.pods));
            ranges.pods.extend(own.iter().copied().map(IpNet::from));
            ranges
                .pods
                .retain(|pod| cluster.iter().any(|range| range.contains(pod)));
        }

        match &self.dataplane {
            Dataplane::Kernel(kernel) => kernel.set_cluster_ranges(&ranges, &cluster).await,
            Dataplane::Proxy(proxy) => proxy.set_node_ranges(&ranges).await,
        }
    }

    /// Checks that the kernel would accept the dataplane's rules.
    pub async fn check(&self) -> Result<()> {
        match &self.dataplane {
            Dataplane::Kernel(kernel) => kernel.check().await,
            Dataplane::Proxy(_) => Ok(()),
        }
    }

    /// Fails while the kernel rejects the dataplane's rules.
    pub fn status(&self) -> Result<()> {
        match &self.dataplane {
            Dataplane::Kernel(kernel) => kernel.status(),
            Dataplane::Proxy(_) => Ok(()),
        }
    }
}
