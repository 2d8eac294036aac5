//! The permissions that nodes need to join and to run.

use crate::{Error, ErrorKind};
use k8s_openapi::api::rbac::v1::ClusterRoleBinding;
use kube::{
    Api, Client,
    api::{Patch, PatchParams},
};
use serde_json::json;

/// Adds the ClusterRoleBindings that nodes need beyond the Kubernetes defaults: to request and
/// renew their certificates, and to read Services and their endpoints.
pub(super) async fn apply(admin: Client) -> Result<(), Error> {
    let bindings = Api::<ClusterRoleBinding>::all(admin);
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
        (
            "luthier:service-proxy",
            "system:nodes",
            "system:node-proxier",
        ),
    ] {
        let binding = json!({
            "apiVersion": "rbac.authorization.k8s.io/v1",
            "kind": "ClusterRoleBinding",
            "metadata": { "name": name },
            "subjects": [{ "kind": "Group", "apiGroup": "rbac.authorization.k8s.io", "name": group }],
            "roleRef": { "kind": "ClusterRole", "apiGroup": "rbac.authorization.k8s.io", "name": role },
        });
        let applied = bindings
            .patch(
                name,
                &PatchParams::apply("luthier").force(),
                &Patch::Apply(binding),
            )
            .await;
        if matches!(&applied, Err(kube::Error::Api(status)) if status.code == 404) {
            return Ok(()); // an API without the RBAC group has no nodes to authorize
        }
        applied.map_err(|e| {
            let text = format!("cannot apply the ClusterRoleBinding {name}: {e}");
            Error::message(ErrorKind::Request, text)
        })?;
    }
    Ok(())
}
