//! One bound for typed objects of either scope.

use kube::{
    Api, Client, Resource,
    core::{ClusterResourceScope, NamespaceResourceScope},
};
use serde::{Serialize, de::DeserializeOwned};
use std::fmt::Debug;

/// The Rust type of a kind, with namespace or cluster scope. It is implemented for the types of
/// k8s-openapi and for those that derive `kube::CustomResource`.
pub trait Kind:
    Resource<DynamicType = ()> + Clone + Debug + Serialize + DeserializeOwned + Send + Sync + 'static
{
    #[doc(hidden)]
    const IS_NAMESPACED: bool;

    #[doc(hidden)]
    fn api(client: Client, namespace: &str) -> Api<Self>;
}

impl<K> Kind for K
where
    K: Resource<DynamicType = ()> + Clone + Debug + Serialize + DeserializeOwned,
    K: Send + Sync + 'static,
    K::Scope: Scope<K>,
{
    const IS_NAMESPACED: bool = K::Scope::IS_NAMESPACED;

    fn api(client: Client, namespace: &str) -> Api<Self> {
        K::Scope::api(client, namespace)
    }
}

pub trait Scope<K> {
    const IS_NAMESPACED: bool;

    fn api(client: Client, namespace: &str) -> Api<K>;
}

impl<K: Resource<DynamicType = (), Scope = Self>> Scope<K> for NamespaceResourceScope {
    const IS_NAMESPACED: bool = true;

    fn api(client: Client, namespace: &str) -> Api<K> {
        Api::namespaced(client, namespace)
    }
}

impl<K: Resource<DynamicType = (), Scope = Self>> Scope<K> for ClusterResourceScope {
    const IS_NAMESPACED: bool = false;

    fn api(client: Client, _: &str) -> Api<K> {
        Api::all(client)
    }
}
