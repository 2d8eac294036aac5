//! The same controller, using only kube-rs.

use crate::WebApp;
use futures::StreamExt;
use k8s_openapi::api::{apps::v1::Deployment, core::v1::ConfigMap};
use kube::{
    Api, Client, Resource, ResourceExt,
    api::{DeleteParams, Patch, PatchParams},
    runtime::{
        Controller,
        controller::Action,
        finalizer::{self, Event, finalizer},
        reflector::ObjectRef,
        watcher,
    },
};
use serde_json::json;
use std::{sync::Arc, time::Duration};

type Error = finalizer::Error<kube::Error>;

/// Reconciles all `WebApp`s until `stop` completes. Their definition must be installed.
pub async fn run(client: Client, stop: impl Future<Output = ()> + Send + Sync + 'static) {
    let (apps, deployments) = (Api::all(client.clone()), Api::all(client.clone()));
    Controller::<WebApp>::new(apps, watcher::Config::default())
        .owns::<Deployment>(deployments, watcher::Config::default())
        .watches(listings(&client), watcher::Config::default(), listed_app)
        .graceful_shutdown_on(stop)
        .run(reconcile, error_policy, Arc::new(client))
        .for_each(async |_| ())
        .await;
}

fn listed_app(listing: ConfigMap) -> Option<ObjectRef<WebApp>> {
    let (namespace, name) = listing.metadata.name.as_ref()?.split_once('.')?;
    Some(ObjectRef::new(name).within(namespace))
}

async fn reconcile(app: Arc<WebApp>, client: Arc<Client>) -> Result<Action, Error> {
    let apps = Api::namespaced((*client).clone(), &app.namespace().unwrap_or_default());
    let step = |event| async {
        match event {
            Event::Apply(app) => apply(&app, &apps, &client).await?,
            Event::Cleanup(app) => unlist(&app, &client).await?,
        }
        Ok(Action::await_change())
    };
    finalizer(&apps, "example.luthier.dev/listing", app, step).await
}

async fn apply(app: &WebApp, apps: &Api<WebApp>, client: &Client) -> kube::Result<()> {
    let (name, params) = (app.name_any(), PatchParams::apply("webapps").force());
    let mut desired = app.deployment();
    (desired["apiVersion"], desired["kind"]) = ("apps/v1".into(), "Deployment".into());
    desired["metadata"] =
        json!({ "name": name, "ownerReferences": [app.controller_owner_ref(&())] });
    let deployments = Api::namespaced(client.clone(), &app.namespace().unwrap_or_default());
    let desired = Patch::Apply(desired);
    let deployment: Deployment = deployments.patch(&name, &params, &desired).await?;

    let mut listing = app.listing();
    (listing["apiVersion"], listing["kind"]) = ("v1".into(), "ConfigMap".into());
    listings(client)
        .patch(&app.listing_name(), &params, &Patch::Apply(listing))
        .await?;

    let ready = deployment.status.and_then(|status| status.ready_replicas);
    let status = Patch::Merge(json!({ "status": { "serving": ready.unwrap_or(0) } }));
    apps.patch_status(&name, &PatchParams::default(), &status)
        .await?;
    Ok(())
}

async fn unlist(app: &WebApp, client: &Client) -> kube::Result<()> {
    let (name, params) = (app.listing_name(), DeleteParams::default());
    match listings(client).delete(&name, &params).await {
        Err(kube::Error::Api(status)) if status.code == 404 => Ok(()),
        deleted => deleted.map(drop),
    }
}

fn listings(client: &Client) -> Api<ConfigMap> {
    Api::namespaced(client.clone(), "kube-public")
}

fn error_policy(_: Arc<WebApp>, _: &Error, _: Arc<Client>) -> Action {
    Action::requeue(Duration::from_secs(1))
}
