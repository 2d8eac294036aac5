//! The choice of the dataplane for service addresses.

use crate::{options::Inputs, overlay_kind::OverlayKind};
use ipnet::IpNet;
use luthier_net::{NodeRanges, Result, ServiceDataplane, UserspaceProxy};
use luthier_net_linux::NftServices;
use std::{net::IpAddr, sync::Arc};

/// A node's dataplane for service addresses: nftables, or else a proxy in this process. Clones
/// share it.
#[derive(Clone, Debug)]
pub struct NodeServices {
    dataplane: Dataplane,
    /// The ranges that another plugin may divide among the nodes.
    plugin_ranges: Vec<IpNet>,
    /// Whether the node routes the others' pod ranges, so that an address shows a pod's node.
    has_overlay: bool,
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
        Ok(Self {
            dataplane,
            plugin_ranges: options.plugin_ranges(),
            has_overlay: options.overlay != OverlayKind::None || options.own_overlay.is_some(),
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
        let of_plugin = &self.plugin_ranges;
        let locates_pods = self.has_overlay || of_plugin.is_empty();
        match &self.dataplane {
            Dataplane::Kernel(kernel) if locates_pods => {
                kernel.set_cluster_ranges(ranges, of_plugin).await
            }
            Dataplane::Kernel(kernel) => {
                // Nodes keep their ranges when the cluster's has changed.
                let mut pods = [&of_plugin[..], &ranges.pods[..]].concat();
                pods.extend(ranges.peers.iter().flat_map(|peer| &peer.pods));
                kernel.set_ranges(pods, ranges.services.clone()).await
            }
            Dataplane::Proxy(proxy) if locates_pods => proxy.set_node_ranges(ranges).await,
            Dataplane::Proxy(proxy) => {
                let mut ranges = ranges.clone();
                ranges.pods.extend(of_plugin);
                proxy.set_node_ranges(&ranges).await
            }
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
