//! Tests of a whole cluster in one process, most of them in virtual time.

use k8s_openapi::api::{apps::v1::Deployment, core::v1::Pod};
use kube::{
    Api,
    api::{ListParams, PostParams},
    runtime::wait::await_condition,
};
use luthier::{
    ControlPlane,
    core::{ReconcileEvent, ReconcileOutcome},
    runtime::Simulated,
};
use luthier_sim::{digest, run};
use luthier_store::{MemoryStore, Store};
use serde_json::json;
use std::{sync::Arc, time::Duration};

mod builder;
mod cluster_identity;
mod contracts;
mod devices;
mod fencing;
mod history;
mod identities;
mod joining;
mod orchestrator;
mod own_kinds;
mod scale;
mod server;
mod test_cluster;
mod worker;

/// Runs a cluster of `nodes` simulated nodes until a Deployment of `replicas` is available, and
/// returns the digest of its store.
fn deploy(seed: u64, nodes: usize, replicas: i32) -> u64 {
    run(seed, async move |sim| {
        let store: Arc<dyn Store> = Arc::new(MemoryStore::new(&sim.env));
        let cluster = ControlPlane::builder(sim.env.clone())
            .with_observer(Arc::new(print_failure))
            .with_store(store.clone())
            .start()
            .await
            .expect("the control plane should start");
        let mut kubelets = vec![];
        for i in 0..nodes {
            let runtime = Simulated::new(sim.env.node(&format!("machine-{i}"), None));
            let agent = cluster.kubelet(&format!("node-{i}"), runtime);
            kubelets.push(agent.start().await.expect("the kubelet should register"));
        }
        let deployments = Api::<Deployment>::namespaced(cluster.admin(), "default");
        deployments
            .create(&PostParams::default(), &web(replicas))
            .await
            .expect("the write should be accepted");
        let available = move |d: Option<&Deployment>| {
            d.and_then(|d| d.status.as_ref())
                .is_some_and(|s| s.available_replicas == Some(replicas))
        };
        let done = await_condition(deployments, "web", available);
        sim.env
            .timeout(Duration::from_secs(120), done)
            .await
            .expect("the condition should hold before the timeout")
            .expect("the watch should not fail");
        let pods = Api::<Pod>::all(cluster.admin())
            .list(&ListParams::default())
            .await
            .expect("the read should succeed");
        assert_eq!(pods.items.len(), replicas as usize);
        digest(&*store).await.expect("the read should succeed")
    })
}

/// Prints a failed reconcile, which is shown if the test fails.
fn print_failure(r: &ReconcileEvent<'_>) {
    if !matches!(r.outcome, ReconcileOutcome::Done) {
        println!("{} {:?}: {:?}", r.name, r.key, r.outcome);
    }
}

fn web(replicas: i32) -> Deployment {
    let labels = json!({ "app": "web" });
    let template = json!({ "metadata": { "labels": labels }, "spec": { "containers": [{ "name": "web", "image": "web" }] } });
    let spec = json!({ "replicas": replicas, "selector": { "matchLabels": labels }, "template": template });
    serde_json::from_value(json!({ "metadata": { "name": "web" }, "spec": spec }))
        .expect("the object should deserialize")
}

#[test]
fn deployment_of_fifty_replicas_becomes_available() {
    deploy(1, 3, 50);
}

#[test]
fn store_digest_is_determined_by_seed() {
    let (first, again, other) = (deploy(7, 2, 5), deploy(7, 2, 5), deploy(8, 2, 5));
    assert_eq!(first, again);
    assert_ne!(first, other);
}
