//! The same controller, using only kube-rs.

use crate::{WebApp, serve};
use futures::StreamExt;
use k8s_openapi::api::apps::v1::Deployment;
use kube::{
    Api, Client,
    runtime::{Controller, controller::Action, watcher},
};
use std::{sync::Arc, time::Duration};

/// Reconciles all `WebApp`s until `stop` completes.
pub async fn run(client: Client, stop: impl Future<Output = ()> + Send + Sync + 'static) {
    let (apps, deployments) = (Api::all(client.clone()), Api::all(client.clone()));
    Controller::<WebApp>::new(apps, watcher::Config::default())
        .owns::<Deployment>(deployments, watcher::Config::default())
        .graceful_shutdown_on(stop)
        .run(reconcile, error_policy, Arc::new(client))
        .for_each(async |_| ())
        .await;
}

async fn reconcile(app: Arc<WebApp>, client: Arc<Client>) -> Result<Action, kube::Error> {
    serve(&client, &app).await?;
    Ok(Action::await_change())
}

fn error_policy(_: Arc<WebApp>, _: &kube::Error, _: Arc<Client>) -> Action {
    Action::requeue(Duration::from_secs(1))
}
