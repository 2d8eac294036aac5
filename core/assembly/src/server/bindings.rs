//! The permissions that nodes need to join and to run, servers to call them, and components to find
//! all servers.

use super::renewal::KUBELET_CLIENT_USER;
use crate::{
    Error,
    node_rights::{allow_node_network, apply_object, bind_group},
};
use k8s_openapi::api::rbac::v1::{ClusterRole, ClusterRoleBinding};
use kube::Client;
use luthier_env::{Env, Impact};
use serde_json::json;
use std::time::Duration;

const RETRY_INTERVAL: Duration = Duration::from_secs(5);

/// The role, and its binding, with which a component outside a server learns the other servers.
const SERVER_DISCOVERY: &str = "luthier:server-discovery";

/// Adds the ClusterRoleBindings that nodes need beyond the Kubernetes defaults: to request and
/// renew their certificates, to read Services and their endpoints, and to enforce NetworkPolicies.
pub(crate) async fn apply(admin: Client) -> Result<(), Error> {
    for (name, group, role) in [
        (
            "luthier:join",
            "system:bootstrappers",
            "system:node-bootstrapper",
        ),
        (
            "luthier:approve-joining",
            "system:bootstrappers",
            "system:certificates.k8s.io:certificatesigningrequests:nodeclient",
        ),
        (
            "luthier:approve-renewal",
            "system:nodes",
            "system:certificates.k8s.io:certificatesigningrequests:selfnodeclient",
        ),
    ] {
        bind_group(&admin, name, group, role).await?;
    }
    allow_kubelet_calls(&admin).await?;
    allow_node_network(&admin).await?;
    allow_server_discovery(&admin).await
}

/// Repeats a failed [`apply`] until it succeeds. A policy or webhook can refuse the writes, and only
/// a server that runs lets anyone correct that. Until then the check `settings` fails.
pub(crate) async fn retry(env: Env, client: Client) {
    let check = env.check(
        "settings",
        "updating the permissions of nodes",
        Impact::Advisory,
    );
    loop {
        env.sleep(RETRY_INTERVAL).await;
        match apply(client.clone()).await {
            Ok(()) => return check.passed(),
            Err(error) => check.failed(error),
        }
    }
}

/// Kubernetes' kubelet asks the API whether its caller may read logs and statistics, or run commands.
async fn allow_kubelet_calls(admin: &Client) -> Result<(), Error> {
    let group = "rbac.authorization.k8s.io";
    let binding = json!({
        "subjects": [{ "kind": "User", "apiGroup": group, "name": KUBELET_CLIENT_USER }],
        "roleRef": { "kind": "ClusterRole", "apiGroup": group, "name": "system:kubelet-api-admin" },
    });
    apply_object::<ClusterRoleBinding>(admin, "luthier:kubelet-api", binding).await
}

async fn allow_server_discovery(admin: &Client) -> Result<(), Error> {
    let role = json!({"rules": [
        { "apiGroups": [""], "resources": ["endpoints"], "resourceNames": ["kubernetes"], "verbs": ["get"] },
    ]});
    apply_object::<ClusterRole>(admin, SERVER_DISCOVERY, role).await?;
    let group = "rbac.authorization.k8s.io";
    let binding = json!({
        "subjects": [
            { "kind": "Group", "apiGroup": group, "name": "system:nodes" },
            { "kind": "User", "apiGroup": group, "name": "system:kube-controller-manager" },
            { "kind": "User", "apiGroup": group, "name": "system:kube-scheduler" },
        ],
        "roleRef": { "kind": "ClusterRole", "apiGroup": group, "name": SERVER_DISCOVERY },
    });
    apply_object::<ClusterRoleBinding>(admin, SERVER_DISCOVERY, binding).await
}
