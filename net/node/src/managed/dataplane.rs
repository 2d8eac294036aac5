//! Keeps a dataplane in step with services and with the node's addresses.

use luthier_net::{
    Frontend, NodeAddresses, Protocol, Result, Service, ServiceDataplane, ServiceState,
};
use std::{
    collections::BTreeMap,
    net::{IpAddr, Ipv4Addr, SocketAddr},
    sync::Arc,
};

/// The pods behind each port of a node.
pub type NodePorts = BTreeMap<(Protocol, u16), Vec<SocketAddr>>;

pub(super) fn services_of(ports: &NodePorts) -> impl Iterator<Item = (Frontend, Service)> {
    ports.iter().map(|(&(protocol, port), pods)| {
        let frontend = Frontend::node_port(protocol, port);
        (frontend, Service::new(frontend.to_string(), pods.clone()))
    })
}

pub(super) struct Dataplane {
    inner: Arc<dyn ServiceDataplane>,
    /// The addresses and the services in force, unless the last change has failed.
    applied: Option<(Vec<IpAddr>, ServiceState)>,
}

impl Dataplane {
    pub(super) fn new(inner: Arc<dyn ServiceDataplane>) -> Self {
        Self {
            inner,
            applied: None,
        }
    }

    /// Puts `next` in force, on a node with `addresses`.
    pub(super) async fn sync(
        &mut self,
        addresses: &[IpAddr],
        mut next: ServiceState,
    ) -> Result<()> {
        match self.applied.take() {
            Some((known, applied)) if known == addresses && self.inner.verify().await.is_ok() => {
                next.generation = applied.generation;
                if applied.services != next.services {
                    next.generation += 1;
                    self.inner.apply(&applied.delta(&next)).await?;
                }
            }
            _ => {
                let mut served = NodeAddresses::new(addresses.iter().copied());
                served.node_ports.insert(Ipv4Addr::LOCALHOST.into());
                self.inner.set_node_addresses(&served).await?;
                self.inner.resync(&next).await?;
            }
        }
        self.applied = Some((addresses.to_vec(), next));
        Ok(())
    }
}
