//! The custom resource and its controller.

use k8s_openapi::api::{apps::v1::Deployment, core::v1::ConfigMap};
use kube::{Api, CustomResource, ResourceExt};
use luthier::operator::{ApiError, Controller, Next, ObjectKey, Parts, ReconcileResult, Writer};
use serde::{Deserialize, Serialize};
use serde_json::json;
use std::sync::Arc;

/// The desired state of a `WebApp`.
#[derive(CustomResource, Clone, Debug, Deserialize, Serialize, schemars::JsonSchema)]
#[kube(group = "example.luthier.dev", version = "v1", kind = "WebApp")]
#[kube(namespaced, status = "WebAppStatus")]
pub struct WebAppSpec {
    /// The container image to run.
    pub image: String,
    /// The command to run, in place of the image's.
    pub command: Option<Vec<String>>,
    /// The desired number of pods.
    pub replicas: i32,
}

/// The observed state of a `WebApp`.
#[derive(Clone, Debug, PartialEq, Deserialize, Serialize, schemars::JsonSchema)]
pub struct WebAppStatus {
    /// The number of ready pods.
    pub serving: i32,
}

/// Returns a controller that runs a Deployment for each `WebApp`, and lists it in `kube-public`.
pub fn web_apps(parts: &Parts) -> Controller<WebApp> {
    Controller::new("webapps", parts, &parts.informers.all(), apply)
        .owns(&parts.informers.all::<Deployment>())
        .watches(&parts.informers.namespaced("kube-public"), listed_app)
        .with_finalizer("example.luthier.dev/listing", unlist)
}

/// Returns the `WebApp` that a listing is for.
pub fn listed_app(listing: &ConfigMap) -> Option<ObjectKey> {
    let (namespace, name) = listing.metadata.name.as_ref()?.split_once('.')?;
    Some(ObjectKey::new(namespace, name))
}

/// Applies the Deployment and the listing of `app`, and reports its ready pods.
pub async fn apply(app: Arc<WebApp>, writer: Writer) -> ReconcileResult {
    let deployment: Deployment = writer.apply_owned(&*app, app.deployment()).await?;
    writer.apply::<ConfigMap>(app.listing()).await?;
    let ready = deployment.status.and_then(|status| status.ready_replicas);
    let serving = ready.unwrap_or(0);
    writer.apply_status(&*app, WebAppStatus { serving }).await?;
    Ok(Next::Done)
}

/// Deletes the listing. It is in another namespace, where the `WebApp` cannot own it.
async fn unlist(app: Arc<WebApp>, writer: Writer) -> ReconcileResult {
    let listings = Api::<ConfigMap>::namespaced(writer.client(), "kube-public");
    let name = app.listing_name();
    match listings.delete(&name, &Default::default()).await {
        Err(error) if !error.is_not_found() => Err(error.into()),
        _ => Ok(Next::Done),
    }
}

impl WebApp {
    pub(crate) fn deployment(&self) -> serde_json::Value {
        let (spec, labels) = (&self.spec, json!({ "webapp": self.name_any() }));
        let container = json!({ "name": "web", "image": spec.image, "command": spec.command });
        let pod =
            json!({ "metadata": { "labels": labels }, "spec": { "containers": [container] } });
        let selector = json!({ "matchLabels": labels });
        json!({ "spec": { "replicas": spec.replicas, "selector": selector, "template": pod } })
    }

    pub(crate) fn listing(&self) -> serde_json::Value {
        let metadata = json!({ "namespace": "kube-public", "name": self.listing_name() });
        json!({ "metadata": metadata, "data": { "image": self.spec.image } })
    }

    pub(crate) fn listing_name(&self) -> String {
        let namespace = self.namespace().unwrap_or_default();
        format!("{namespace}.{}", self.name_any())
    }
}
