//! An operator that serves each ConfigMap with the label `example.com/site` as a web site, by a
//! Deployment of nginx and a Service. It knows nothing of Luthier: see `tests/system.rs`.

use futures::StreamExt;
use k8s_openapi::api::{
    apps::v1::Deployment,
    core::v1::{ConfigMap, Service},
};
use kube::{
    Api, Client, Resource, ResourceExt,
    api::{Patch, PatchParams},
    runtime::{Controller, controller::Action, watcher::Config},
};
use serde_json::json;
use std::{sync::Arc, time::Duration};

const LABEL: &str = "example.com/site";
const RETRY_DELAY: Duration = Duration::from_secs(1);

#[tokio::main(flavor = "current_thread")]
async fn main() -> kube::Result<()> {
    let client = Client::try_default().await?;
    let sites = Api::<ConfigMap>::default_namespaced(client.clone());
    let services = Api::<Service>::default_namespaced(client.clone());
    let deployments = Api::<Deployment>::default_namespaced(client.clone());
    let retry = |_, _: &kube::Error, _| Action::requeue(RETRY_DELAY);

    Controller::new(sites, Config::default().labels(LABEL))
        .owns(services, Config::default())
        .owns(deployments, Config::default())
        .shutdown_on_signal()
        .run(reconcile, retry, Arc::new(client))
        .for_each(async |outcome| match outcome {
            Ok((site, _)) => println!("serving {}", site.name),
            Err(error) => eprintln!("{error:?}"),
        })
        .await;
    Ok(())
}

async fn reconcile(site: Arc<ConfigMap>, client: Arc<Client>) -> kube::Result<Action> {
    // The garbage collector may already be deleting the children.
    if site.metadata.deletion_timestamp.is_some() {
        return Ok(Action::await_change());
    }

    let name = site.name_any();
    let labels = json!({ LABEL: name });
    let metadata = json!({ "name": name, "ownerReferences": [site.owner_ref(&())] });
    let nginx = json!({
        "name": "nginx",
        "image": "nginx:1",
        "volumeMounts": [{ "name": "pages", "mountPath": "/usr/share/nginx/html" }],
    });
    let deployment = json!({
        "apiVersion": "apps/v1",
        "kind": "Deployment",
        "metadata": metadata,
        "spec": {
            "selector": { "matchLabels": labels },
            "template": {
                "metadata": { "labels": labels },
                "spec": {
                    "containers": [nginx],
                    "volumes": [{ "name": "pages", "configMap": { "name": name } }],
                },
            },
        },
    });
    let service = json!({
        "apiVersion": "v1",
        "kind": "Service",
        "metadata": metadata,
        "spec": { "selector": labels, "ports": [{ "port": 80 }] },
    });

    let params = PatchParams::apply("site-operator").force();
    let services = Api::<Service>::default_namespaced(Client::clone(&client));
    services
        .patch(&name, &params, &Patch::Apply(service))
        .await?;
    let deployments = Api::<Deployment>::default_namespaced(Client::clone(&client));
    deployments
        .patch(&name, &params, &Patch::Apply(deployment))
        .await?;
    Ok(Action::await_change())
}
