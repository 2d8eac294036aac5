//! A custom controller that creates a Deployment for each `WebApp` and reports its ready replicas.
//!
//! The reconcile logic is [`serve`], a plain function that takes a client. Two drivers call it:
//!
//! - [`WebApps`] is a [`ControlLoop`](luthier_core::ControlLoop) for Luthier's `Runner`. It shares
//!   caches with other loops, and runs in its own process, inside the control plane or in a
//!   simulation.
//! - [`plain::run`] uses the `Controller` of kube-rs, and nothing from Luthier.
//!
//! `tests/in_process.rs` runs both against an in-process cluster, in virtual time and without
//! sockets. `src/main.rs` runs either against the cluster in the kubeconfig:
//!
//! ```text
//! export KUBECONFIG=luthier-data/kubeconfig
//! cargo run -p luthier-example-controller            # or, with kube-rs alone: -- plain
//! kubectl apply -f examples/custom-controller/web-app.yaml
//! kubectl get webapps,deployments,pods
//! ```

pub mod plain;
mod web_apps;

pub use web_apps::WebApps;

use k8s_openapi::{
    api::apps::v1::Deployment,
    apiextensions_apiserver::pkg::apis::apiextensions::v1::CustomResourceDefinition,
};
use kube::{
    Api, Client, CustomResource, CustomResourceExt, Resource, ResourceExt,
    api::{Patch, PatchParams},
    runtime::{conditions::is_crd_established, wait::await_condition},
};
use schemars::JsonSchema;
use serde::{Deserialize, Serialize};
use serde_json::json;
use std::error::Error;

/// The desired state of a `WebApp`.
#[derive(CustomResource, Clone, Debug, Deserialize, Serialize, JsonSchema)]
#[kube(
    group = "example.luthier.dev",
    version = "v1",
    kind = "WebApp",
    namespaced,
    status = "WebAppStatus",
    printcolumn = r#"{"name": "Serving", "type": "integer", "jsonPath": ".status.serving"}"#
)]
pub struct WebAppSpec {
    /// The container image to run.
    pub image: String,
    /// The command to run. If empty, the image's default is used.
    #[serde(default)]
    pub command: Vec<String>,
    /// The desired number of pods.
    pub replicas: i32,
}

/// The observed state of a `WebApp`.
#[derive(Clone, Debug, Default, Deserialize, Serialize, JsonSchema)]
pub struct WebAppStatus {
    /// The number of ready pods.
    pub serving: i32,
}

/// Applies the `WebApp` CustomResourceDefinition and waits until it is established.
///
/// # Errors
/// If the API request or the wait fails.
pub async fn define(client: &Client) -> Result<(), Box<dyn Error + Send + Sync>> {
    let definitions = Api::<CustomResourceDefinition>::all(client.clone());
    let (name, params) = (WebApp::crd_name(), PatchParams::apply("webapps").force());
    let definition = Patch::Apply(WebApp::crd());
    definitions.patch(name, &params, &definition).await?;
    await_condition(definitions, name, is_crd_established()).await?;
    Ok(())
}

/// Reconciles one `WebApp`: applies its Deployment and updates its status. It is idempotent.
///
/// A deleted `WebApp` needs no cleanup, because the garbage collector follows the owner reference.
///
/// # Errors
/// If an API request fails. The caller should retry.
pub async fn serve(client: &Client, app: &WebApp) -> Result<(), kube::Error> {
    let (name, namespace) = (app.name_any(), app.namespace().unwrap_or_default());
    let deployments = Api::<Deployment>::namespaced(client.clone(), &namespace);
    let params = PatchParams::apply("webapps").force();
    let desired = Patch::Apply(deployment(app));
    let applied = deployments.patch(&name, &params, &desired).await?;

    let serving = applied.status.and_then(|s| s.ready_replicas).unwrap_or(0);
    if app.status.as_ref().is_none_or(|s| s.serving != serving) {
        let apps = Api::<WebApp>::namespaced(client.clone(), &namespace);
        let status = Patch::Merge(json!({ "status": { "serving": serving } }));
        apps.patch_status(&name, &PatchParams::default(), &status)
            .await?;
    }
    Ok(())
}

fn deployment(app: &WebApp) -> serde_json::Value {
    let labels = json!({ "webapp": app.name_any() });
    let container = json!({ "name": "web", "image": app.spec.image, "command": app.spec.command });
    json!({
        "apiVersion": "apps/v1",
        "kind": "Deployment",
        "metadata": { "name": app.name_any(), "ownerReferences": [app.controller_owner_ref(&())] },
        "spec": {
            "replicas": app.spec.replicas,
            "selector": { "matchLabels": labels },
            "template": { "metadata": { "labels": labels }, "spec": { "containers": [container] } },
        },
    })
}
