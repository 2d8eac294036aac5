//! The health checks by which a load balancer outside the cluster chooses nodes: that of the proxy
//! itself, and the `healthCheckNodePort` of Services with `externalTrafficPolicy: Local`.
//!
//! The rules are those of `pkg/proxy/healthcheck` in Kubernetes.

mod listeners;
mod state;

use crate::terms::WITHOUT_PROXY;
use k8s_openapi::api::core::v1::Node;
use listeners::Listeners;
use luthier_env::{Env, lock};
use luthier_kube::{ObjectKey, Objects};
use state::{Proxy, State};
use std::{
    collections::{BTreeMap, BTreeSet},
    net::{IpAddr, Ipv4Addr, SocketAddr},
    sync::{Arc, Mutex},
};

/// The TCP port of the Service proxy's `/healthz` and `/livez`, which is kube-proxy's.
pub const PROXY_HEALTH_PORT: u16 = 10256;
/// The port of `/proxyMode`, on loopback only.
const PROXY_STATUS_PORT: u16 = 10249;

/// The health check of one Service on this node.
#[derive(Copy, Clone, Debug, PartialEq, Eq)]
pub(crate) struct HealthCheck {
    pub(crate) port: u16,
    /// The number of ready endpoints on this node that are not terminating.
    pub(crate) local_endpoints: usize,
}

/// The server of all health checks. Dropping it closes their ports.
#[derive(Debug, Default)]
pub(crate) struct HealthServer {
    listeners: Listeners,
    state: Arc<Mutex<State>>,
}

impl HealthServer {
    /// Also serves the ports of the proxy itself, which runs on the Node `name`.
    pub(crate) fn serve_proxy(&self, nodes: Objects<Node>, name: &str, mode: &'static str) {
        lock(&self.state).proxy = Some(Proxy {
            nodes,
            node: ObjectKey::new("", name),
            mode,
        });
    }

    /// Records that a sync has begun. The proxy turns unhealthy unless one succeeds in time.
    pub(crate) fn begin_sync(&self, env: &Env) {
        lock(&self.state).pending_since.get_or_insert(env.now());
    }

    /// Records that the dataplane has every change.
    pub(crate) fn finish_sync(&self, env: &Env) {
        let mut state = lock(&self.state);
        state.pending_since = None;
        state.updated_at = Some(env.wall());
    }

    /// Returns a function that reports whether a sync is pending.
    #[cfg(test)]
    pub(crate) fn pending_probe(&self) -> impl Fn() -> bool + use<> {
        let state = self.state.clone();
        move || lock(&state).pending_since.is_some()
    }

    /// Serves exactly `checks` on `addresses`. A port that is in use is tried again by each call.
    /// The proxy's health port is closed while a load balancer has taken it.
    pub(crate) fn sync(
        &mut self,
        env: &Env,
        addresses: &BTreeSet<IpAddr>,
        checks: &BTreeMap<ObjectKey, HealthCheck>,
        is_health_port_taken: bool,
    ) {
        let by_port = checks.iter().map(|(key, c)| (c.port, (key.clone(), *c)));
        let mut state = lock(&self.state);
        state.services = by_port.collect();

        let mut ports = Vec::from_iter(state.services.keys().copied());
        let mut wanted = Vec::new();
        if state.proxy.is_some() {
            let on_loopback = |port| SocketAddr::from((Ipv4Addr::LOCALHOST, port));
            wanted.push(on_loopback(PROXY_STATUS_PORT));
            if !is_health_port_taken {
                ports.push(PROXY_HEALTH_PORT);
                wanted.push(on_loopback(PROXY_HEALTH_PORT));
            }
        }
        for port in ports {
            wanted.extend(addresses.iter().map(|ip| SocketAddr::new(*ip, port)));
        }

        let handler = {
            let env = env.clone();
            let state = self.state.clone();
            move |port, path: &str| lock(&state).respond(&env, port, path)
        };
        for (address, error) in self.listeners.sync(env, wanted, &handler) {
            match state.services.get(&address.port()) {
                Some((service, _)) => tracing::warn!(
                    "cannot serve the health check of Service {service} at {address}: {error}"
                ),
                // Several nodes on one machine are normal, and no load balancer asks there.
                None if address.ip().is_loopback() => {
                    tracing::debug!("cannot serve the proxy's status at {address}: {error}");
                }
                None => tracing::warn!(
                    "cannot serve the proxy's health check at {address}: {error}. Another \
                     cluster on this machine may have the port; Services work without it, and only \
                     external load balancers ask there. If another Service proxy serves this node, \
                     start the node {WITHOUT_PROXY}"
                ),
            }
        }
    }
}
