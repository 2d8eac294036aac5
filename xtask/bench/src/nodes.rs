//! The `nodes` benchmark: 1,000 simulated nodes in one process.

use crate::{Outcome, measurements::Measurements, objects::deployment};
use k8s_openapi::api::apps::v1::Deployment;
use kube::{Api, api::PostParams, runtime::wait::await_condition};
use luthier::{ControlPlane, env::Env, kubelet::Kubelet, runtime::Simulated};
use serde_json::json;
use std::time::Duration;

const NODES: usize = 1000;
const DEPLOYMENTS: usize = 100;
const REPLICAS: usize = 100;

/// Measures the time until 10,000 pods on 1,000 simulated nodes are Ready.
pub(crate) async fn run(measurements: &mut Measurements) -> Outcome {
    let env = Env::real();
    let started = env.now();
    let (cluster, kubelets) = become_ready(&env).await?;
    let took = (env.now() - started).as_secs_f64();
    futures::future::join_all(kubelets.into_iter().map(Kubelet::stop)).await;
    cluster.stop().await;
    measurements.add("in process: 10,000 pods on 1,000 nodes", took, "s");
    Ok(())
}

async fn become_ready(env: &Env) -> Outcome<(ControlPlane, Vec<Kubelet>)> {
    let cluster = ControlPlane::builder(env.clone()).start().await?;
    let mut kubelets = vec![];
    for i in 0..NODES {
        let runtime = Simulated::new(env.node(&format!("machine-{i}"), None));
        let agent = cluster.kubelet(&format!("node-{i}"), runtime);
        let agent = agent.informers(cluster.informers().clone());
        kubelets.push(agent.start().await?);
    }
    let deployments = Api::<Deployment>::namespaced(cluster.admin(), "default");
    let names: Vec<_> = (0..DEPLOYMENTS).map(|i| format!("web-{i}")).collect();
    for name in &names {
        let new = deployment(name, REPLICAS, &json!({ "name": "web", "image": "web" }));
        deployments.create(&PostParams::default(), &new).await?;
    }
    let available = |d: Option<&Deployment>| {
        let status = d.and_then(|d| d.status.as_ref());
        status.is_some_and(|s| s.available_replicas == Some(REPLICAS as i32))
    };
    for name in &names {
        let done = await_condition(deployments.clone(), name, available);
        env.timeout(Duration::from_secs(600), done).await??;
    }
    Ok((cluster, kubelets))
}
