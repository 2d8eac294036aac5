//! The choice of the dataplane for service addresses.

use crate::options::Inputs;
use luthier_net::{NodeRanges, Result, ServiceDataplane, UserspaceProxy};
use luthier_net_linux::NftServices;
use std::{net::IpAddr, sync::Arc};

/// A node's dataplane for service addresses: nftables, or else a proxy in this process. Clones
/// share it.
#[derive(Clone, Debug)]
pub struct NodeServices(Dataplane);

#[derive(Clone, Debug)]
enum Dataplane {
    Kernel(Arc<NftServices>),
    Proxy(Arc<UserspaceProxy>),
}

impl NodeServices {
    pub(crate) fn open(inputs: &Inputs, addresses: Vec<IpAddr>) -> Result<Self> {
        let env = &inputs.env;
        Ok(Self(match inputs.nft.clone() {
            Some(nft) => {
                let kernel = NftServices::open(env, nft, inputs.options.id, addresses)?;
                Dataplane::Kernel(Arc::new(kernel))
            }
            None => Dataplane::Proxy(Arc::new(UserspaceProxy::new(env, addresses))),
        }))
    }

    /// Returns the dataplane, which takes the services.
    pub fn dataplane(&self) -> Arc<dyn ServiceDataplane> {
        match &self.0 {
            Dataplane::Kernel(kernel) => kernel.clone(),
            Dataplane::Proxy(proxy) => proxy.clone(),
        }
    }

    /// Sets the ranges by which the dataplane tells pods from other clients. Call it before the
    /// first service is set, and after each change.
    pub async fn set_ranges(&self, ranges: &NodeRanges) -> Result<()> {
        match &self.0 {
            Dataplane::Kernel(kernel) => kernel.set_node_ranges(ranges).await,
            Dataplane::Proxy(proxy) => proxy.set_node_ranges(ranges).await,
        }
    }

    /// Checks that the kernel would accept the dataplane's rules.
    pub async fn check(&self) -> Result<()> {
        match &self.0 {
            Dataplane::Kernel(kernel) => kernel.check().await,
            Dataplane::Proxy(_) => Ok(()),
        }
    }

    /// Fails while the kernel rejects the dataplane's rules.
    pub fn status(&self) -> Result<()> {
        match &self.0 {
            Dataplane::Kernel(kernel) => kernel.status(),
            Dataplane::Proxy(_) => Ok(()),
        }
    }
}
