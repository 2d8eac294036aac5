//! The two programs under measurement: the tutorial's, and its plain equivalent on kube-runtime.

use futures::StreamExt;
use kube::{
    Api, CustomResourceExt, Resource, ResourceExt,
    api::{Patch, PatchParams},
    runtime::{self, controller::Action, watcher},
};
use std::time::Duration;

/// The default of luthier's `Options`. Without a limit, kube-runtime would reconcile all objects at
/// once, and need much more memory.
const WORKERS: u16 = 4;

pub(crate) fn definition() -> serde_json::Value {
    json!(Site::crd())
}

pub(crate) fn run_tutorial() -> crate::Outcome {
    main()
}

#[tokio::main]
pub(crate) async fn run_peer() -> crate::Outcome {
    let client = kube::Client::try_default().await?;
    let sites = Api::<Site>::all(client.clone());
    let maps = Api::<ConfigMap>::all(client.clone());
    let retry = |_, _: &kube::Error, _| Action::requeue(Duration::from_secs(1));
    runtime::Controller::new(sites, watcher::Config::default())
        .with_config(runtime::Config::default().concurrency(WORKERS))
        .owns(maps, watcher::Config::default())
        .run(publish_plainly, retry, Arc::new(client))
        .for_each(async |_| {})
        .await;
    Ok(())
}

async fn publish_plainly(site: Arc<Site>, client: Arc<kube::Client>) -> kube::Result<Action> {
    let name = site.name_any();
    let namespace = site.namespace().unwrap_or_default();
    let params = PatchParams::apply("sites").force();

    let page = json!({
        "apiVersion": "v1",
        "kind": "ConfigMap",
        "metadata": { "name": name, "ownerReferences": [site.controller_owner_ref(&())] },
        "data": { "page": site.spec.text },
    });
    let maps = Api::<ConfigMap>::namespaced((*client).clone(), &namespace);
    maps.patch(&name, &params, &Patch::Apply(page)).await?;

    let status = json!({
        "apiVersion": "example.com/v1",
        "kind": "Site",
        "status": SiteStatus { published: true },
    });
    let sites = Api::<Site>::namespaced((*client).clone(), &namespace);
    sites
        .patch_status(&name, &params, &Patch::Apply(status))
        .await?;
    Ok(Action::await_change())
}

include!("../../../core/cluster/examples/tutorials/operator.rs");
