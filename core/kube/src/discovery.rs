//! The resources of the kinds that a writer learns only at run time.

use crate::requests::invalid;
use kube::{
    Client, Error,
    core::{GroupVersionKind, TypeMeta},
    discovery::{ApiResource, Scope, pinned_kind},
};
use luthier_env::lock;
use luthier_macros::compiled_once;
use std::{collections::BTreeMap, sync::Mutex};

/// The resource that serves a kind.
#[derive(Clone)]
pub(crate) struct Served {
    pub(crate) resource: ApiResource,
    pub(crate) has_cluster_scope: bool,
}

/// A cache of the API's discovery, by `apiVersion` and `kind`. It holds only served kinds.
#[derive(Default)]
pub(crate) struct Discovery(Mutex<BTreeMap<(String, String), Served>>);

impl Discovery {
    #[compiled_once]
    pub(crate) async fn find(&self, client: &Client, types: &TypeMeta) -> Result<Served, Error> {
        let key = (types.api_version.clone(), types.kind.clone());
        let cached = lock(&self.0).get(&key).cloned();
        if let Some(served) = cached {
            return Ok(served);
        }

        let kind = GroupVersionKind::try_from(types).map_err(|e| invalid(e.to_string()))?;
        let (resource, capabilities) = pinned_kind(client, &kind).await?;
        let served = Served {
            resource,
            has_cluster_scope: capabilities.scope == Scope::Cluster,
        };
        lock(&self.0).insert(key, served.clone());
        Ok(served)
    }

    /// Drops a kind, whose definition may have been replaced by one with another plural or scope.
    pub(crate) fn forget(&self, resource: &ApiResource) {
        lock(&self.0).remove(&(resource.api_version.clone(), resource.kind.clone()));
    }
}
