//! The permissions that a node's network needs, in a real cluster and in a test's.

use crate::{Error, ErrorKind};
use k8s_openapi::api::rbac::v1::{ClusterRole, ClusterRoleBinding, Role, RoleBinding};
use kube::{
    Api, Client, Resource,
    api::{Patch, PatchParams},
};
use luthier_macros::compiled_once;
use serde::de::DeserializeOwned;
use serde_json::{Value, json};
use std::fmt::Debug;

/// The role, and its binding, with which nodes enforce NetworkPolicies.
const NODE_NETWORK: &str = "luthier:node-network";

/// The role, and its binding, with which nodes follow the ConfigMap that customizes their DNS.
const DNS_CUSTOMIZATION: &str = "luthier:dns-customization";

/// Lets nodes read what their Services, NetworkPolicies and DNS are made of.
#[compiled_once]
pub async fn allow_node_network(admin: &Client) -> Result<(), Error> {
    let read = ["get", "list", "watch"];
    let role = json!({"rules": [
        { "apiGroups": ["networking.k8s.io"], "resources": ["networkpolicies"], "verbs": read },
        { "apiGroups": [""], "resources": ["namespaces"], "verbs": read },
        // Labels, addresses and ports only: a node must not read the pods of other nodes.
        { "apiGroups": [""], "resources": ["pods/network"], "verbs": ["list", "watch"] },
    ]});
    apply_object::<ClusterRole>(admin, NODE_NETWORK, role).await?;

    let nodes = "system:nodes";
    bind_group(admin, NODE_NETWORK, nodes, NODE_NETWORK).await?;
    bind_group(admin, "luthier:service-proxy", nodes, "system:node-proxier").await?;
    allow_dns_customization(admin).await
}

async fn allow_dns_customization(admin: &Client) -> Result<(), Error> {
    let role = json!({"rules": [{
        "apiGroups": [""],
        "resources": ["configmaps"],
        "resourceNames": ["coredns-custom"],
        "verbs": ["get", "list", "watch"],
    }]});
    let roles = Api::<Role>::namespaced(admin.clone(), "kube-system");
    apply_to(&roles, DNS_CUSTOMIZATION, role).await?;

    let group = "rbac.authorization.k8s.io";
    let binding = json!({
        "subjects": [{ "kind": "Group", "apiGroup": group, "name": "system:nodes" }],
        "roleRef": { "kind": "Role", "apiGroup": group, "name": DNS_CUSTOMIZATION },
    });
    let bindings = Api::<RoleBinding>::namespaced(admin.clone(), "kube-system");
    apply_to(&bindings, DNS_CUSTOMIZATION, binding).await
}

/// Applies the ClusterRoleBinding `name`, which gives the ClusterRole `role` to `group`.
pub(crate) async fn bind_group(
    admin: &Client,
    name: &str,
    group: &str,
    role: &str,
) -> Result<(), Error> {
    let rbac = "rbac.authorization.k8s.io";
    let binding = json!({
        "subjects": [{ "kind": "Group", "apiGroup": rbac, "name": group }],
        "roleRef": { "kind": "ClusterRole", "apiGroup": rbac, "name": role },
    });
    apply_object::<ClusterRoleBinding>(admin, name, binding).await
}

pub(crate) async fn apply_object<K>(admin: &Client, name: &str, object: Value) -> Result<(), Error>
where
    K: Resource<DynamicType = ()> + Clone + Debug + DeserializeOwned,
{
    apply_to(&Api::<K>::all(admin.clone()), name, object).await
}

async fn apply_to<K>(api: &Api<K>, name: &str, mut object: Value) -> Result<(), Error>
where
    K: Resource<DynamicType = ()> + Clone + Debug + DeserializeOwned,
{
    let kind = K::kind(&());
    object["apiVersion"] = json!(K::api_version(&()));
    object["kind"] = json!(kind);
    object["metadata"] = json!({ "name": name });
    let params = PatchParams::apply("luthier").force();
    match api.patch(name, &params, &Patch::Apply(object)).await {
        Ok(_) => Ok(()),
        // An API without the RBAC group has no nodes to authorize.
        Err(kube::Error::Api(status)) if status.code == 404 => Ok(()),
        Err(e) => {
            let text = format!("cannot apply the {kind} {name}: {e}");
            Err(Error::message(ErrorKind::Request, text))
        }
    }
}
