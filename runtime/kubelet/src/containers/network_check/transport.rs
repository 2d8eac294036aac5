//! The two ways in which a check reaches a container.

use super::{CheckError, Dialer, Duplex, Origin};
use crate::{containers::checkpoint, network, settings::machine::Host, spec::uid_of};
use async_trait::async_trait;
use k8s_openapi::api::core::v1::Pod;
use std::{fmt, net::IpAddr};

/// The source of connections to containers.
#[async_trait]
pub(crate) trait Transport: fmt::Debug + Send + Sync {
    /// Returns the addresses of a pod that a restarted agent has not attached yet. It never
    /// attaches one that is ending.
    async fn former_addresses(&self, dialer: Dialer<'_>, pod: &Pod) -> Vec<IpAddr>;

    async fn dial(
        &self,
        origin: &Origin<'_>,
        host: &str,
        port: u16,
    ) -> Result<Box<dyn Duplex>, CheckError>;

    /// Returns whether its servers know neither TLS nor HTTP/2.
    fn is_plain_http_only(&self) -> bool;
}

/// Returns the transport of a node.
pub(crate) fn transport(host: Option<Host>) -> &'static dyn Transport {
    match host {
        Some(_) => &Sockets,
        None => &PortForwarding,
    }
}

/// The host's TCP sockets.
#[derive(Debug)]
struct Sockets;

#[async_trait]
impl Transport for Sockets {
    async fn former_addresses(&self, dialer: Dialer<'_>, pod: &Pod) -> Vec<IpAddr> {
        let saved = checkpoint::load_pod(dialer.env, dialer.directories, uid_of(pod)).await;
        saved.map(|(_, addresses)| addresses).unwrap_or_default()
    }

    async fn dial(
        &self,
        origin: &Origin<'_>,
        host: &str,
        port: u16,
    ) -> Result<Box<dyn Duplex>, CheckError> {
        origin.open_socket(host, port).await
    }

    fn is_plain_http_only(&self) -> bool {
        false
    }
}

/// The runtime's port forwarding, for containers without sockets.
#[derive(Debug)]
struct PortForwarding;

#[async_trait]
impl Transport for PortForwarding {
    /// Trusts the pod's status, because no address directs these connections.
    async fn former_addresses(&self, _: Dialer<'_>, pod: &Pod) -> Vec<IpAddr> {
        network::reported_addresses(pod)
    }

    async fn dial(
        &self,
        origin: &Origin<'_>,
        _: &str,
        port: u16,
    ) -> Result<Box<dyn Duplex>, CheckError> {
        origin.forward(port).await
    }

    fn is_plain_http_only(&self) -> bool {
        true
    }
}
