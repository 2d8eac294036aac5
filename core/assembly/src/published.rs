//! The cluster's recorded settings, as servers publish them for agents and standalone controllers.

#![cfg_attr(
    not(all(feature = "server", feature = "worker", feature = "net-linux")),
    allow(dead_code, reason = "which items are used depends on these features")
)]

use k8s_openapi::api::core::v1::ConfigMap;
use kube::{Api, Client};
use luthier_kube::{ApiError, Informers, Objects};
use std::collections::BTreeMap;

/// The namespace of the ConfigMap.
pub(crate) const NAMESPACE: &str = "kube-public";
/// The name of the ConfigMap.
pub(crate) const NAME: &str = "luthier-settings";

/// The file in which an agent keeps a copy of the settings, as JSON.
pub(crate) const CACHE_FILE: &str = "cluster-settings.json";

/// The key of the cluster's DNS domain.
pub(crate) const CLUSTER_DOMAIN: &str = "cluster-domain";
/// The key of the pod ranges, which are comma-separated.
pub(crate) const CLUSTER_CIDR: &str = "cluster-cidr";
/// The key of the Service ranges, which are comma-separated.
pub(crate) const SERVICE_CIDR: &str = "service-cidr";
/// The key of the overlay.
pub(crate) const OVERLAY: &str = "flannel-backend";
/// Its value in a cluster that encrypts pod traffic.
pub(crate) const ENCRYPTED_OVERLAY: &str = luthier_net_node::OverlayKind::WireGuard.name();
/// The key of the hash of the CA's public key, and the name of the CA's file.
pub(crate) const AUTHORITY: &str = "authority.pem";

/// The DNS domain of a new cluster.
pub(crate) const DEFAULT_DOMAIN: &str = "cluster.local";
/// The pod range of a new cluster.
pub(crate) const DEFAULT_CLUSTER_CIDR: &str = "10.42.0.0/16";

/// Returns the published settings. Other API servers and earlier releases have none.
pub(crate) async fn read(client: &Client) -> kube::Result<BTreeMap<String, String>> {
    let maps = Api::<ConfigMap>::namespaced(client.clone(), NAMESPACE);
    match maps.get(NAME).await {
        Ok(map) => Ok(map.data.unwrap_or_default()),
        Err(e) if matches!(e.status(), Some(403 | 404)) => Ok(BTreeMap::new()),
        Err(e) => Err(e),
    }
}

/// Returns a cache of the ConfigMap.
pub(crate) fn watch(informers: &Informers) -> Objects<ConfigMap> {
    let maps = informers.of::<ConfigMap>().namespace(NAMESPACE);
    maps.fields(format!("metadata.name={NAME}")).start()
}

/// Returns the settings in a cache from [`watch`].
pub(crate) fn cached(maps: &Objects<ConfigMap>) -> BTreeMap<String, String> {
    let map = maps.list().pop();
    map.and_then(|map| map.data.clone()).unwrap_or_default()
}

/// Returns whether the settings ask for an encrypted pod network.
pub(crate) fn is_encrypted(settings: &BTreeMap<String, String>) -> bool {
    settings
        .get(OVERLAY)
        .is_some_and(|overlay| overlay == ENCRYPTED_OVERLAY)
}
