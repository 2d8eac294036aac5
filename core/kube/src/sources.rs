use crate::{ObjectKey, Objects, controller_of, key_of, kind::has_cluster_scope};
use kube::{Resource, core::TypeMeta};
use luthier_core::Sources;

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
        let parent = TypeMeta {
            api_version: Parent::api_version(&()).into_owned(),
            kind: Parent::kind(&()).into_owned(),
        };
        self.watch(&**children, move |child| {
            Vec::from_iter(owner_key(child, &parent, has_cluster_scope::<Parent>()))
        })
    }
}

/// Returns the key of the controller of `child`, if it has the group and kind of `parent`.
pub(crate) fn owner_key(
    child: &impl Resource,
    parent: &TypeMeta,
    has_cluster_scope: bool,
) -> Option<ObjectKey> {
    let owner = controller_of(child)?;
    if owner.kind != parent.kind || group(&owner.api_version) != group(&parent.api_version) {
        return None;
    }
    let namespace = child.meta().namespace.as_deref();
    let namespace = namespace.filter(|_| !has_cluster_scope);
    Some(ObjectKey::new(namespace.unwrap_or_default(), &owner.name))
}

pub(crate) fn group(api_version: &str) -> &str {
    api_version.split_once('/').map_or("", |(group, _)| group)
}
