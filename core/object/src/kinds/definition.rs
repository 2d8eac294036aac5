//! The data that a CustomResourceDefinition adds to a kind.

use crate::schema::{Name, TypeId};
use std::collections::BTreeMap;

/// The part of a [`Kind`](super::Kind) that only custom resources have.
#[derive(Debug, Clone)]
pub struct Definition {
    /// The type of `metadata`, also in embedded resources.
    pub metadata: TypeId,
    /// The fields behind the scale subresource, if it is enabled.
    pub scale: Option<ScalePaths>,
    /// The fields that selectors can use besides `metadata.name` and `metadata.namespace`, such as
    /// `.spec.color`.
    pub selectable: Vec<String>,
    /// Whether the definition has changed since its creation. If so, stored objects may not match
    /// the schema.
    pub changed: bool,
    /// The warning for clients, if this version is deprecated.
    pub warning: Option<String>,
    /// The version in which objects are stored.
    pub storage_version: String,
    /// The map and list types whose members are not nullable, with the members' default in JSON.
    pub nulls: BTreeMap<TypeId, Option<Name>>,
}

/// The paths of the fields that a custom resource's scale subresource exposes.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct ScalePaths {
    /// The path of the desired replica count.
    pub spec: Vec<String>,
    /// The path of the current replica count.
    pub status: Vec<String>,
    /// The path of the serialized label selector; empty if there is none.
    pub selector: Vec<String>,
}
