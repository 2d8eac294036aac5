//! A whole cluster in one process, without a socket, in virtual time.

use k8s_openapi::api::{apps::v1::Deployment, core::v1::Pod};
use kube::{
    Api,
    api::{ListParams, PostParams},
    runtime::wait::await_condition,
};
use luthier::{
    ControlPlane,
    core::{Outcome, Reconciled},
    runtime::Simulated,
};
use luthier_sim::{digest, run};
use luthier_store::{MemoryStore, Store};
use serde_json::json;
use std::{sync::Arc, time::Duration};

mod devices;
mod fencing;
mod history;
mod joining;
mod thousand_nodes;

/// Runs a cluster of `nodes` simulated machines until a Deployment of `replicas` is available, and digests its store.
fn deploy(seed: u64, nodes: usize, replicas: i32) -> u64 {
    run(seed, async move |world| {
        let store: Arc<dyn Store> = Arc::new(MemoryStore::new(&world.env));
        let cluster = ControlPlane::builder(world.env.clone())
            .with_observer(Arc::new(complain))
            .with_store(store.clone())
            .start()
            .await
            .expect("starts");
        let mut kubelets = vec![];
        for i in 0..nodes {
            let runtime = Simulated::new(world.env.node(&format!("machine-{i}"), None));
            let agent = cluster.worker(&format!("node-{i}"), runtime);
            kubelets.push(agent.start().await.expect("registers"));
        }
        let deployments = Api::<Deployment>::namespaced(cluster.admin(), "default");
        deployments
            .create(&PostParams::default(), &web(replicas))
            .await
            .expect("is valid");
        let available = move |d: Option<&Deployment>| {
            d.and_then(|d| d.status.as_ref())
                .is_some_and(|s| s.available_replicas == Some(replicas))
        };
        let done = await_condition(deployments, "web", available);
        world
            .env
            .timeout(Duration::from_secs(120), done)
            .await
            .expect("within two virtual minutes")
            .expect("no error");
        let pods = Api::<Pod>::all(cluster.admin())
            .list(&ListParams::default())
            .await
            .expect("lists");
        assert_eq!(pods.items.len(), replicas as usize);
        digest(&*store).await.expect("reads")
    })
}

/// Shows what went wrong if the test fails.
fn complain(r: &Reconciled<'_>) {
    if !matches!(r.outcome, Outcome::Done) {
        println!("{} {:?}: {:?}", r.name, r.key, r.outcome);
    }
}

fn web(replicas: i32) -> Deployment {
    let labels = json!({ "app": "web" });
    let template = json!({ "metadata": { "labels": labels }, "spec": { "containers": [{ "name": "web", "image": "web" }] } });
    let spec = json!({ "replicas": replicas, "selector": { "matchLabels": labels }, "template": template });
    serde_json::from_value(json!({ "metadata": { "name": "web" }, "spec": spec }))
        .expect("a Deployment")
}

#[test]
fn a_deployment_of_fifty_becomes_fifty_ready_pods() {
    deploy(1, 3, 50);
}

#[test]
fn one_seed_gives_one_history_and_another_seed_another() {
    let (first, again, other) = (deploy(7, 2, 5), deploy(7, 2, 5), deploy(8, 2, 5));
    assert_eq!(first, again);
    assert_ne!(first, other);
}
