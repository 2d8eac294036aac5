//! [`PortForwarder`], which passes single ports on to another network.

use super::{Balancer, Budgets, EndpointSockets, Port};
use crate::{Protocol, Service};
use luthier_env::Env;
use std::{collections::BTreeMap, io, net::SocketAddr, sync::Arc};

/// A set of listening ports, each of which leads to one address on another network.
///
/// It copies traffic as [`UserspaceProxy`](super::UserspaceProxy) does, within the same bounds.
/// A port may lead to its own address there. Dropping it closes the ports.
#[derive(Debug)]
pub struct PortForwarder {
    env: Env,
    sockets: Arc<dyn EndpointSockets>,
    budgets: Budgets,
    ports: BTreeMap<(Protocol, SocketAddr), Port>,
}

impl PortForwarder {
    /// Creates a forwarder without ports, which reaches its targets through `sockets`.
    pub fn new(env: &Env, sockets: Arc<dyn EndpointSockets>) -> Self {
        Self {
            env: env.clone(),
            sockets,
            budgets: Budgets::of_process(),
            ports: BTreeMap::new(),
        }
    }

    /// Leaves exactly the `wanted` ports open, each leading to its target. Returns those that
    /// cannot be opened, which the next call tries again. Established TCP connections are kept.
    pub async fn set(
        &mut self,
        wanted: &BTreeMap<(Protocol, SocketAddr), SocketAddr>,
    ) -> Vec<(SocketAddr, io::Error)> {
        let closing = self
            .ports
            .extract_if(.., |key, _| !wanted.contains_key(key));
        for (_, port) in closing.collect::<Vec<_>>() {
            port.close().await;
        }

        let mut failures = Vec::new();
        let no_clients: Arc<[ipnet::IpNet]> = Arc::default();
        for (&(protocol, address), &target) in wanted {
            let service = Service::new(address.to_string(), [target]);
            if let Some(port) = self.ports.get(&(protocol, address)) {
                port.balancer.set(&service, &no_clients);
                continue;
            }
            let balancer = Balancer::new(&self.env, &service, &no_clients, self.sockets.clone());
            match Port::open(&self.env, protocol, address, balancer, &self.budgets) {
                Ok(port) => drop(self.ports.insert((protocol, address), port)),
                Err(error) => failures.push((address, error)),
            }
        }
        failures
    }
}
