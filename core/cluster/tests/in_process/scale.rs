//! A scale test: 100 pods on 10 simulated nodes, and 10,000 on 1,000 in a full run.

use k8s_openapi::api::apps::v1::Deployment;
use kube::{Api, api::PostParams, runtime::wait::await_condition};
use luthier::{
    ControlPlane,
    core::{ReconcileEvent, ReconcileOutcome},
    runtime::Simulated,
};
use luthier_lab::few_or_all;
use luthier_sim::run;
use serde_json::json;
use std::{sync::Arc, time::Duration};

const REPLICAS: i32 = 100;

#[test]
fn ten_pods_for_each_node_become_ready() {
    run(1, async |sim| {
        let env = sim.env;
        let cluster = ControlPlane::builder(env.clone()).with_observer(Arc::new(print_failure));
        let cluster = cluster
            .start()
            .await
            .expect("the control plane should start");
        let mut kubelets = vec![];
        for i in 0..few_or_all(10, 1000) {
            let runtime = Simulated::new(env.node(&format!("machine-{i}"), None));
            let agent = cluster.kubelet(&format!("node-{i}"), runtime);
            let agent = agent.informers(cluster.informers().clone()).events(false);
            kubelets.push(agent.start().await.expect("the kubelet should register"));
        }
        let deployments = Api::<Deployment>::namespaced(cluster.admin(), "default");
        let names: Vec<_> = (0..few_or_all(1, 100))
            .map(|i| format!("web-{i}"))
            .collect();
        for name in &names {
            let new = deployment(name);
            let created = deployments.create(&PostParams::default(), &new).await;
            created.expect("the write should be accepted");
        }
        let available = |d: Option<&Deployment>| {
            let status = d.and_then(|d| d.status.as_ref());
            status.is_some_and(|s| s.available_replicas == Some(REPLICAS))
        };
        for name in &names {
            let done = await_condition(deployments.clone(), name, available);
            let done = env.timeout(Duration::from_secs(600), done).await;
            done.expect("the condition should hold before the timeout")
                .expect("the watch should not fail");
        }
    });
}

/// Prints a failed reconcile, which is shown if the test fails.
fn print_failure(r: &ReconcileEvent<'_>) {
    if !matches!(r.outcome, ReconcileOutcome::Done) {
        println!("{} {:?}: {:?}", r.name, r.key, r.outcome);
    }
}

fn deployment(name: &str) -> Deployment {
    let labels = json!({ "app": name });
    let pod = json!({ "containers": [{ "name": "web", "image": "web" }] });
    let template = json!({ "metadata": { "labels": labels }, "spec": pod });
    let spec = json!({ "replicas": REPLICAS, "selector": { "matchLabels": labels }, "template": template });
    serde_json::from_value(json!({ "metadata": { "name": name }, "spec": spec }))
        .expect("the object should deserialize")
}
