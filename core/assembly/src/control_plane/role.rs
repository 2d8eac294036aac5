//! The role label of a server's Node. A kubelet may not set it on its own Node.

use super::components::account;
use crate::ControlPlane;
use k8s_openapi::api::core::v1::Node;
use kube::{
    Api, ResourceExt,
    api::{Patch, PatchParams},
    runtime::wait::await_condition,
};
use luthier_env::{Impact, error_chain};
use serde_json::json;
use std::time::Duration;

const LABEL: &str = "node-role.kubernetes.io/control-plane";
const MIN_WRITE_INTERVAL: Duration = Duration::from_secs(1);

impl ControlPlane {
    /// Labels the Node `name` whenever it exists without the label, until this server stops.
    pub(crate) fn keep_role_label(&self, name: String) {
        let Some(served) = self.served() else { return };
        let env = self.env().clone();
        let nodes = Api::all(self.api().client(account("luthier-node-role-labeler")));
        let check = env.check(
            "node-role",
            format!("labelling node {name}"),
            Impact::Advisory,
        );
        served.resources.spawn(self.env(), "node role", async move {
            loop {
                match label(&nodes, &name).await {
                    Ok(()) => check.passed(),
                    Err(error) => check.failed(error_chain(&error)),
                }
                env.sleep(MIN_WRITE_INTERVAL).await;
            }
        });
    }
}

/// Waits until the Node lacks the label, and adds it.
async fn label(nodes: &Api<Node>, name: &str) -> kube::Result<()> {
    let lacks_label = |node: Option<&Node>| node.is_some_and(|n| !n.labels().contains_key(LABEL));
    // The store's own checks report why a watch fails.
    if await_condition(nodes.clone(), name, lacks_label)
        .await
        .is_ok()
    {
        let patch = Patch::Merge(json!({ "metadata": { "labels": { LABEL: "true" } } }));
        nodes.patch(name, &PatchParams::default(), &patch).await?;
    }
    Ok(())
}
