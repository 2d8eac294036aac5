//! One bound for the objects whose kind is their Rust type, and for [`DynamicObject`].

use crate::requests::invalid;
use k8s_openapi::{ClusterResourceScope, NamespaceResourceScope};
use kube::{
    Error, Resource,
    core::{DynamicObject, DynamicResourceScope, TypeMeta},
    discovery::ApiResource,
};
use std::any::TypeId;

/// A resource whose objects name their kind: each type with `DynamicType = ()`, and
/// [`DynamicObject`].
pub trait KnownKind: Resource {
    /// Returns the kind of all objects of this type, unless they can differ.
    fn fixed() -> Option<ApiResource>;

    /// Returns the argument with which the functions of [`Resource`] describe `resource`.
    fn dynamic_type(resource: &ApiResource) -> Self::DynamicType;

    /// Returns the `apiVersion` and `kind` of this object.
    fn type_meta(&self) -> Option<TypeMeta>;
}

impl<K: Resource> KnownKind for K
where
    K::DynamicType: Describes<K>,
{
    fn fixed() -> Option<ApiResource> {
        <K::DynamicType as Describes<K>>::fixed()
    }

    fn dynamic_type(resource: &ApiResource) -> K::DynamicType {
        <K::DynamicType as Describes<K>>::of(resource)
    }

    fn type_meta(&self) -> Option<TypeMeta> {
        <K::DynamicType as Describes<K>>::type_meta(self)
    }
}

/// The two cases of [`KnownKind`]. Implementations cannot differ in an associated type alone.
pub trait Describes<K> {
    /// See [`KnownKind::fixed`].
    fn fixed() -> Option<ApiResource>;
    /// See [`KnownKind::dynamic_type`].
    fn of(resource: &ApiResource) -> Self;
    /// See [`KnownKind::type_meta`].
    fn type_meta(object: &K) -> Option<TypeMeta>;
}

impl<K: Resource<DynamicType = ()>> Describes<K> for () {
    fn fixed() -> Option<ApiResource> {
        Some(ApiResource::erase::<K>(&()))
    }

    fn of(_: &ApiResource) -> Self {}

    fn type_meta(_: &K) -> Option<TypeMeta> {
        Some(types_of(&ApiResource::erase::<K>(&())))
    }
}

impl Describes<DynamicObject> for ApiResource {
    fn fixed() -> Option<ApiResource> {
        None
    }

    fn of(resource: &ApiResource) -> Self {
        resource.clone()
    }

    fn type_meta(object: &DynamicObject) -> Option<TypeMeta> {
        object.types.clone()
    }
}

/// The scope of a kind whose objects may be in namespaces.
pub trait MayBeNamespaced {}

impl MayBeNamespaced for NamespaceResourceScope {}
impl MayBeNamespaced for DynamicResourceScope {}

pub(crate) fn has_cluster_scope<K: Resource + 'static>() -> bool {
    TypeId::of::<K::Scope>() == TypeId::of::<ClusterResourceScope>()
}

pub(crate) fn types_of(resource: &ApiResource) -> TypeMeta {
    TypeMeta {
        api_version: resource.api_version.clone(),
        kind: resource.kind.clone(),
    }
}

/// Returns the `apiVersion` and `kind` of `object`, which a dynamic one may lack.
pub(crate) fn required_types(object: &impl KnownKind) -> Result<TypeMeta, Error> {
    object.type_meta().ok_or_else(|| {
        let name = object.meta().name.as_deref().unwrap_or_default();
        invalid(format!("the object {name:?} has no apiVersion and kind"))
    })
}
