//! The attributes of a write.

use super::Request;
use luthier_object::{kinds::Kind, tree::Tree};
use std::sync::Arc;

/// The operation of a write, as admission sees it.
#[derive(Copy, Clone, Debug, PartialEq, Eq)]
pub enum Operation {
    /// The object is created.
    Create,
    /// The object is changed.
    Update,
    /// The object is deleted.
    Delete,
    /// A stream to the object is opened.
    Connect,
}

/// The attributes of a write that is being admitted and validated.
#[derive(Debug)]
pub struct Write<'a> {
    /// The request, with its user and target.
    pub request: &'a Request,
    /// The operation: create, update, delete or connect.
    pub operation: Operation,
    /// The kind of the parent resource: Pod for `pods/binding`.
    pub kind: &'a Arc<Kind>,
    /// The subresource, such as `status`; empty for the object itself.
    pub subresource: &'a str,
    /// The namespace; empty for a cluster-scoped object.
    pub namespace: &'a str,
    /// The object's name; empty until a name is generated.
    pub name: &'a str,
    /// The current object with its `resourceVersion`, if it exists.
    pub old: Option<&'a Tree>,
}
