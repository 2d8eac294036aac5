//! The worker of a test cluster, which is given its client and has no certificates.

use super::{
    Access, Certificates, KnownRanges, Worker,
    addresses::{Addresses, Given, Servers},
    runtime::CONTAINERS_DIR,
};
use crate::{
    ClusterNetwork, Error, OverlayKind, cluster_network::dns_addresses, machine::Survey,
    published::DEFAULT_DOMAIN,
};
use ipnet::IpNet;
use kube::Client;
use luthier_pki::ServerIdentity;
use std::{
    net::{IpAddr, SocketAddr},
    path::{Path, PathBuf},
};
use tokio::io::DuplexStream;

/// A cluster with one node, whose masters reach the kubelet through [`connect_to_kubelet`].
#[expect(missing_debug_implementations, reason = "a client has no `Debug`")]
pub struct GivenCluster {
    /// A client with the identity of the node.
    pub client: Client,
    /// The certificate of the cluster's CA.
    pub authority_pem: String,
    /// The endpoint of the Service `kubernetes`.
    pub api: SocketAddr,
    /// The range of ClusterIPs.
    pub services: IpNet,
    /// The range of pod addresses.
    pub pods: IpNet,
}

impl GivenCluster {
    pub(super) fn access(self, given: Given) -> Result<(Access, Addresses), Error> {
        let ranges = KnownRanges {
            services: vec![self.services],
            pods: vec![self.pods],
        };
        let servers = Servers::At(vec![self.api.ip()]);
        let addresses = given.complete(&ranges, servers, None, Survey::take(&[]))?;

        let network = ClusterNetwork::default().with_overlay(OverlayKind::None);
        let access = Access {
            client: self.client,
            authority_pem: self.authority_pem,
            serving: ServerIdentity::pending(),
            certificates: Certificates::None,
            api: Some(self.api),
            advertised_api: Some(self.api),
            store_sockets: None,
            ranges,
            domain: DEFAULT_DOMAIN.to_owned(),
            #[cfg(feature = "net-linux")]
            cluster_dns: cluster_dns(self.services),
            network,
            defaults: crate::Defaults::LATEST,
        };
        Ok((access, addresses))
    }
}

/// Returns the addresses of the cluster DNS for a range of ClusterIPs.
pub fn cluster_dns(services: IpNet) -> Vec<IpAddr> {
    dns_addresses(&[], &[services])
}

/// Opens a connection to the kubelet's API that is trusted without a certificate.
pub fn connect_to_kubelet(worker: &Worker) -> DuplexStream {
    worker.kubelet.connect()
}

/// Returns the directory of the images and writable layers in a worker's data directory.
pub fn image_store_in(data_dir: &Path) -> PathBuf {
    data_dir.join(CONTAINERS_DIR)
}
