//! The labels of k3s that select the nodes of a load balancer.
//!
//! Source: `pkg/cloudprovider/servicelb.go` of k3s.

use k8s_openapi::api::core::v1::{Node, Service};
use kube::ResourceExt;

const ENABLE_LABEL: &str = "svccontroller.k3s.cattle.io/enablelb";
const POOL_LABEL: &str = "svccontroller.k3s.cattle.io/lbpool";

/// The values of those labels on a Node.
#[derive(Debug, PartialEq, Eq)]
pub(super) struct NodeLabels {
    enabled: Option<bool>,
    pool: Option<String>,
}

impl NodeLabels {
    pub(super) fn of(node: &Node) -> Self {
        Self {
            enabled: node.labels().get(ENABLE_LABEL).map(|value| value == "true"),
            pool: node.labels().get(POOL_LABEL).cloned(),
        }
    }
}

/// The nodes that may serve a load balancer, ordered from the narrowest kind to the widest.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(super) enum Selection {
    /// The enabled nodes of one node pool.
    NodePool(String),
    Enabled,
    All,
}

impl Selection {
    /// Returns the selection of `service`. Neither label counts until a node has `enablelb`.
    pub(super) fn of<'a>(
        service: &Service,
        mut nodes: impl Iterator<Item = &'a NodeLabels>,
    ) -> Self {
        if nodes.all(|node| node.enabled.is_none()) {
            return Self::All;
        }
        match service.labels().get(POOL_LABEL) {
            Some(pool) if !pool.is_empty() => Self::NodePool(pool.clone()),
            _ => Self::Enabled,
        }
    }

    pub(super) fn admits(&self, node: &NodeLabels) -> bool {
        let is_enabled = node.enabled == Some(true);
        match self {
            Self::NodePool(pool) => is_enabled && node.pool.as_ref() == Some(pool),
            Self::Enabled => is_enabled,
            Self::All => true,
        }
    }

    /// Returns whether one node can be in both selections.
    pub(super) fn overlaps(&self, other: &Self) -> bool {
        match (self, other) {
            (Self::NodePool(own), Self::NodePool(other)) => own == other,
            _ => true,
        }
    }

    /// Returns the words that follow "node" in a message, with a leading space.
    pub(super) fn qualifier(&self) -> String {
        match self {
            Self::NodePool(pool) => {
                format!(" with the labels {ENABLE_LABEL}=true and {POOL_LABEL}={pool}")
            }
            Self::Enabled => format!(" with the label {ENABLE_LABEL}=true"),
            Self::All => String::new(),
        }
    }
}
