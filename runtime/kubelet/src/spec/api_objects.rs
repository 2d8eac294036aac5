//! The API objects that a pod's volumes and environment were made from.

use k8s_openapi::api::core::v1::{ConfigMap, PersistentVolume, Secret};
use luthier_env::WallTime;
use std::{collections::BTreeMap, sync::Arc};

/// The objects that a pod references, by name. `None` marks one that does not exist.
#[derive(Clone, Debug, Default)]
pub(crate) struct Fetched {
    pub(crate) config_maps: BTreeMap<String, Option<Arc<ConfigMap>>>,
    pub(crate) secrets: BTreeMap<String, Option<Arc<Secret>>>,
    /// Claims by name, with the volume that each is bound to.
    pub(crate) claims: BTreeMap<String, PersistentVolume>,
    /// Tokens by the volume's name and the path in it.
    pub(crate) tokens: BTreeMap<(String, String), Token>,
    /// The cause of a missing claim or token, by volume name.
    pub(crate) failures: BTreeMap<String, String>,
}

/// A service account's token for one pod.
#[derive(Clone, Debug)]
pub(crate) struct Token {
    pub(crate) text: String,
    /// The time of renewal: after 80 % of the token's lifetime, or after 24 hours if that is
    /// earlier.
    pub(crate) renew: WallTime,
}
