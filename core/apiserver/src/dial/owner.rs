//! The node through whose tunnel an address is reached.
//!
//! An address alone names no node: two sites may use the same one, and a node reports its own. So
//! the node is the one to which the address's pod is bound.

use super::nodes::NodeAddress;
use crate::{
    storage::{Object, View},
    validation::Field,
};
use luthier_object::tree::Tree;
use luthier_tunnel::Destination;
use std::{
    net::{IpAddr, SocketAddr},
    sync::Arc,
};

/// The object in whose name an address is dialed.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) enum Owner {
    Pod {
        namespace: String,
        name: String,
        /// Empty for whichever pod has the name.
        uid: String,
    },
    Node(String),
}

/// An address as the tunnel of its node knows it.
#[derive(Debug)]
pub(super) struct Placement {
    pub(super) node: String,
    pub(super) destination: Destination,
    /// Whether the address is the node's, which unlike a pod's is not unique in the cluster.
    pub(super) is_node_address: bool,
}

impl Owner {
    pub(crate) fn pod(namespace: &str, name: &str, uid: &str) -> Self {
        Self::Pod {
            namespace: namespace.to_owned(),
            name: name.to_owned(),
            uid: uid.to_owned(),
        }
    }

    /// Returns the owner if it is a pod that still exists and has `ip`. A successor under its name
    /// may have the same address on another site.
    pub(crate) fn pod_at(&self, view: &View, ip: IpAddr) -> Option<Arc<Object>> {
        let Self::Pod {
            namespace,
            name,
            uid,
        } = self
        else {
            return None;
        };
        let pod = view.get("", "pods", namespace, name)?;
        let is_meant = uid.is_empty() || pod.uid() == uid.as_str();
        (is_meant && pod_has_address(&pod.tree(), ip)).then(|| Arc::clone(pod))
    }

    /// Returns the place of `address`, unless the owner is a pod that is gone or has another one.
    pub(super) fn place(&self, view: &View, address: SocketAddr) -> Option<Placement> {
        let (namespace, name) = match self {
            Self::Pod {
                namespace, name, ..
            } => (namespace, name),
            Self::Node(node) => {
                return Some(Placement {
                    node: node.clone(),
                    destination: Destination::HostPort(address),
                    is_node_address: true,
                });
            }
        };

        let pod = self.pod_at(view, address.ip())?;
        let pod = pod.tree();
        let node = pod.text(pod.root(), &["spec", "nodeName"]).into_owned();
        let hosts = NodeAddress::of(&view.get("", "nodes", "", &node)?.tree()).hosts;
        Some(Placement {
            node,
            destination: Destination::Pod {
                namespace: namespace.clone(),
                name: name.clone(),
                address,
            },
            is_node_address: hosts.iter().any(|host| host.parse() == Ok(address.ip())),
        })
    }
}

/// Returns whether a pod's status lists `ip`.
fn pod_has_address(pod: &Tree, ip: IpAddr) -> bool {
    let status = Field::root(pod).peek("status");
    let is_it = |field: &Field<'_>| field.text().parse() == Ok(ip);
    is_it(&status.peek("podIP"))
        || (status.peek("podIPs").each()).any(|entry| is_it(&entry.peek("ip")))
}
