//! The `inprocess` benchmark: an embedded cluster, without sockets.

use crate::{
    Outcome,
    measurements::{Measurements, median},
    objects::{Pods, deployment},
};
use k8s_openapi::api::apps::v1::Deployment;
use kube::{Api, api::PostParams};
use luthier::{ControlPlane, env::Env, kubelet::Machine, runtime::Simulated};
use serde_json::json;
use std::time::Duration;

const NODES: usize = 3;
const RUNS: usize = 9;

/// Measures the time until an embedded API is ready, and until a Deployment has 50 Ready pods.
pub(crate) async fn run(measurements: &mut Measurements) -> Outcome {
    let env = Env::real();
    let mut times = vec![];
    for _ in 0..RUNS {
        let started = env.now();
        let builder = ControlPlane::builder(env.clone());
        let api = builder.without_controllers().without_scheduler();
        let api = api.start().await?;
        api.admin().apiserver_version().await?;
        times.push(env.now() - started);
        api.stop().await;
    }
    measurements.time("in process: API ready, the first time", times[0]);
    measurements.time("in process: API ready", median(times));

    let mut times = vec![];
    for _ in 0..RUNS {
        times.push(deploy(&env, 50).await?);
    }
    let what = "in process: Deployment of 50 to 50 Ready pods";
    measurements.time(format!("{what}, the first time"), times[0]);
    measurements.time(what, median(times));
    Ok(())
}

async fn deploy(env: &Env, replicas: usize) -> Outcome<Duration> {
    let cluster = ControlPlane::builder(env.clone()).start().await?;
    let mut kubelets = vec![];
    for i in 0..NODES {
        let agent = cluster.kubelet(&format!("node-{i}"), Simulated::new(env.clone()));
        let agent = agent
            .machine(Machine::simulated(4000, 16 << 30, 110))
            .informers(cluster.informers().clone());
        kubelets.push(agent.start().await?);
    }
    let client = cluster.admin();
    let mut pods = Pods::watch(env, &client, "web").await?;
    let web = deployment("web", replicas, &json!({ "name": "web", "image": "web" }));
    let started = env.now();
    let deployments = Api::<Deployment>::default_namespaced(client);
    deployments.create(&PostParams::default(), &web).await?;
    pods.ready(replicas).await?;
    let took = env.now() - started;
    for kubelet in kubelets {
        kubelet.stop().await;
    }
    cluster.stop().await;
    Ok(took)
}
