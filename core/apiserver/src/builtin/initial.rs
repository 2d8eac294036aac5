//! The initial objects of a cluster: namespaces, priority classes, roles and the Service
//! `kubernetes`.
//!
//! Sources: `pkg/controlplane/controller/systemnamespaces`,
//! `pkg/controlplane/controller/kubernetesservice` and `pkg/apis/scheduling/v1/helpers.go`.

mod create;

pub(crate) use create::{create, ensure, ensure_service};

use serde_json::{Value, json};
use std::net::IpAddr;

/// An object that is created in a new cluster.
#[derive(Clone, Debug)]
#[non_exhaustive]
pub struct Initial {
    /// The API group.
    pub group: &'static str,
    /// The API version.
    pub version: &'static str,
    /// The plural resource name.
    pub resource: &'static str,
    /// The namespace; empty for a cluster-scoped object.
    pub namespace: String,
    /// The object, with apiVersion and kind.
    pub object: Value,
}

/// Returns the objects that an API server creates at startup if they are missing, in creation
/// order. `address` is the first of the service range; `port` is the server's port.
pub(crate) fn objects(address: IpAddr, port: u16, roles: Vec<Initial>) -> Vec<Initial> {
    let namespaces = ["default", "kube-system", "kube-public", "kube-node-lease"];
    let mut all: Vec<Initial> = namespaces
        .iter()
        .map(|name| Initial {
            group: "",
            version: "v1",
            resource: "namespaces",
            namespace: String::new(),
            object: json!({"apiVersion": "v1", "kind": "Namespace", "metadata": {"name": name}}),
        })
        .collect();
    let priority = |name: &str, value: i64, what: &str| Initial {
        group: "scheduling.k8s.io",
        version: "v1",
        resource: "priorityclasses",
        namespace: String::new(),
        object: json!({
            "apiVersion": "scheduling.k8s.io/v1", "kind": "PriorityClass", "metadata": {"name": name}, "value": value, "description": what
        }),
    };
    all.push(priority(
        "system-node-critical",
        2_000_001_000,
        "Used for system critical pods that must not be moved from their current node.",
    ));
    all.push(priority(
        "system-cluster-critical",
        2_000_000_000,
        "Used for system critical pods that must run in the cluster, but can be moved to another node if necessary.",
    ));
    all.extend(roles);
    all.push(Initial {
        group: "",
        version: "v1",
        resource: "services",
        namespace: "default".into(),
        object: json!({
            "apiVersion": "v1", "kind": "Service",
            "metadata": {"name": "kubernetes", "namespace": "default", "labels": {"component": "apiserver", "provider": "kubernetes"}},
            "spec": {
                "type": "ClusterIP", "sessionAffinity": "None", "clusterIP": address.to_string(), "clusterIPs": [address.to_string()],
                "ports": [{"name": "https", "port": 443, "protocol": "TCP", "targetPort": port}]
            }
        }),
    });
    all
}
