//! A simulated node: its options and its Node object.

#[cfg(feature = "nodes")]
pub(super) mod agent;

use ipnet::Ipv4Net;
use k8s_openapi::api::core::v1::{Node, NodeSpec, Taint};
use kube::api::ObjectMeta;
use std::net::Ipv4Addr;

pub(super) const MAX_NODES: usize = 5000;
const POD_PREFIX_BITS: u8 = 22;
const FIRST_POD_RANGE: Ipv4Addr = Ipv4Addr::new(10, 128, 0, 0);

/// The name, labels, taints and capacity of a node, for
/// [`Builder::with_node`](super::Builder::with_node).
///
/// A node has 16 CPUs, 64 GiB of memory and room for 110 pods unless its capacity is set.
#[derive(Clone, Debug)]
#[must_use]
pub struct NodeOptions {
    pub(super) name: String,
    pub(super) labels: Vec<(String, String)>,
    pub(super) taints: Vec<Taint>,
    pub(super) capacity: Vec<(String, String)>,
}

impl NodeOptions {
    /// Creates the options of a node named `name`.
    pub fn new(name: impl Into<String>) -> Self {
        Self {
            name: name.into(),
            labels: vec![],
            taints: vec![],
            capacity: vec![],
        }
    }

    /// Adds a label. It may be one that only an administrator can set, such as a role.
    pub fn with_label(mut self, key: impl Into<String>, value: impl Into<String>) -> Self {
        self.labels.push((key.into(), value.into()));
        self
    }

    /// Adds a taint. `effect` is `NoSchedule`, `PreferNoSchedule` or `NoExecute`.
    pub fn with_taint(mut self, key: &str, value: &str, effect: &str) -> Self {
        self.taints.push(Taint {
            key: key.to_owned(),
            value: Some(value.to_owned()).filter(|value| !value.is_empty()),
            effect: effect.to_owned(),
            ..Taint::default()
        });
        self
    }

    /// Sets the capacity of `cpu`, `memory`, `ephemeral-storage`, `pods` (at most 1000),
    /// `hugepages-SIZE` or an extended resource to a quantity, such as `500m` or `8Gi`.
    pub fn with_capacity(
        mut self,
        resource: impl Into<String>,
        quantity: impl Into<String>,
    ) -> Self {
        self.capacity.push((resource.into(), quantity.into()));
        self
    }

    /// Returns the Node as an administrator registers it. `index` is its position in the cluster.
    pub(super) fn object(&self, index: usize) -> Node {
        let range = pod_range(index).to_string();
        Node {
            metadata: ObjectMeta {
                name: Some(self.name.clone()),
                labels: Some(self.labels.iter().cloned().collect()),
                ..ObjectMeta::default()
            },
            spec: Some(NodeSpec {
                pod_cidr: Some(range.clone()),
                pod_cidrs: Some(vec![range]),
                taints: Some(self.taints.clone()),
                ..NodeSpec::default()
            }),
            status: None,
        }
    }
}

pub(super) fn pod_range(index: usize) -> Ipv4Net {
    let offset = (index as u32) << (32 - POD_PREFIX_BITS);
    let first = Ipv4Addr::from_bits(FIRST_POD_RANGE.to_bits() + offset);
    Ipv4Net::new_assert(first, POD_PREFIX_BITS)
}
