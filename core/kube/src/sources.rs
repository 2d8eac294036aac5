use crate::{ObjectKey, Objects, controller_of, key_of};
use k8s_openapi::ClusterResourceScope;
use kube::Resource;
use luthier_core::Sources;
use std::any::TypeId;

/// An extension trait that maps changes of Kubernetes objects to reconcile keys.
pub trait KubeSources {
    /// Enqueues the key of each changed object.
    fn objects<K: Resource + Send + Sync + 'static>(&mut self, objects: &Objects<K>) -> &mut Self;

    /// Enqueues the key of the `Parent` that controls each changed child. Ignores other children.
    /// The parent may have cluster scope.
    fn owned<Parent, Child>(&mut self, children: &Objects<Child>) -> &mut Self
    where
        Parent: Resource<DynamicType = ()> + 'static,
        Child: Resource + Send + Sync + 'static;
}

impl KubeSources for Sources<ObjectKey> {
    fn objects<K: Resource + Send + Sync + 'static>(&mut self, objects: &Objects<K>) -> &mut Self {
        self.watch(&**objects, |object| vec![key_of(object)])
    }

    fn owned<Parent, Child>(&mut self, children: &Objects<Child>) -> &mut Self
    where
        Parent: Resource<DynamicType = ()> + 'static,
        Child: Resource + Send + Sync + 'static,
    {
        self.watch(&**children, |child| {
            let owner = controller_of(child).filter(|o| {
                o.kind == Parent::kind(&()) && group(&o.api_version) == Parent::group(&())
            });
            let namespace = child.meta().namespace.as_deref();
            let namespace = namespace.filter(|_| !has_cluster_scope::<Parent>());
            owner
                .map(|o| ObjectKey::new(namespace.unwrap_or_default(), &o.name))
                .into_iter()
                .collect()
        })
    }
}

pub(crate) fn has_cluster_scope<K: Resource + 'static>() -> bool {
    TypeId::of::<K::Scope>() == TypeId::of::<ClusterResourceScope>()
}

fn group(api_version: &str) -> &str {
    api_version.split_once('/').map_or("", |(group, _)| group)
}
