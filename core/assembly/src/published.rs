//! The cluster's recorded settings, as servers publish them for agents and standalone controllers.

#![cfg_attr(not(all(feature = "server", feature = "worker")), allow(dead_code))]

use k8s_openapi::api::core::v1::ConfigMap;
use kube::{Api, Client};
use luthier_kube::ApiError;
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
