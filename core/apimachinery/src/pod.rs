//! The rules that derive a pod's totals and QoS class from its resources.
//!
//! The API server holds a pod as a tree, and the other components as a struct. Each form implements
//! [`View`], which only finds fields, so that the rules exist once.
//!
//! Sources: `k8s.io/component-helpers/resource/helpers.go` and
//! `pkg/apis/core/v1/helper/qos/qos.go`.

mod qos;
mod totals;

pub use qos::{QosClass, qos_class};
pub use totals::{Amounts, Resizes, Totals, is_pod_level_resource};

use crate::quantity::Quantity;
use std::borrow::Cow;

/// Read access to the fields of a pod that concern resources.
pub trait View<'a> {
    /// A reference to a map of quantities, which may be absent.
    type List: Copy;

    /// Returns the entries of a list.
    fn amounts(&self, list: Self::List) -> impl Iterator<Item = (&'a str, Quantity)>;

    /// Returns the regular containers, and then the init containers in their order.
    fn containers(&self) -> impl Iterator<Item = Container<'a, Self::List>>;

    /// Returns `spec.resources`.
    fn pod_level(&self) -> Option<Requirements<Self::List>>;

    /// Returns `spec.overhead`.
    fn overhead(&self) -> Self::List;

    /// Returns the containers whose status has `resources`, by name.
    fn held_by_containers(&self) -> impl Iterator<Item = (Cow<'a, str>, Held<Self::List>)>;

    /// Returns the pod's own resources in its status, if that has `resources`.
    fn held_by_pod(&self) -> Option<Held<Self::List>>;

    /// Returns the reason of the first condition of a type.
    fn condition_reason(&self, condition: &str) -> Option<Cow<'a, str>>;
}

/// A container in a pod's spec.
#[derive(Debug)]
pub struct Container<'a, List> {
    /// The name.
    pub name: Cow<'a, str>,
    /// The part of the pod's life in which it runs.
    pub role: Role,
    /// The resources in the spec.
    pub declared: Requirements<List>,
}

/// The part of a pod's life in which a container runs.
#[derive(Copy, Clone, Debug, PartialEq, Eq)]
pub enum Role {
    /// It ends before the next init container starts.
    Init,
    /// It starts among the init containers, and runs until the pod ends (KEP-753).
    Sidecar,
    /// It starts after the init containers.
    Regular,
}

impl Role {
    /// Returns the role of an init container with this `restartPolicy`.
    pub fn of_init_container(restart_policy: &str) -> Self {
        if restart_policy == "Always" {
            Self::Sidecar
        } else {
            Self::Init
        }
    }
}

/// The content of a `resources` field.
#[derive(Copy, Clone, Debug)]
pub struct Requirements<List> {
    /// The requests.
    pub requests: List,
    /// The limits.
    pub limits: List,
}

impl<List> Requirements<List> {
    fn get(self, side: Side) -> List {
        match side {
            Side::Requests => self.requests,
            Side::Limits => self.limits,
        }
    }
}

/// One of the two lists of [`Requirements`].
#[derive(Copy, Clone, Debug, PartialEq, Eq)]
pub enum Side {
    /// The requests.
    Requests,
    /// The limits.
    Limits,
}

/// The resources in a status, which differ from the spec's during a resize.
#[derive(Copy, Clone, Debug)]
pub struct Held<List> {
    /// The resources in force.
    pub actual: Requirements<List>,
    /// The requests that the node has admitted.
    pub allocated: List,
}
