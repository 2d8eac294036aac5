//! The time from apply to Ready, and an idle node's memory.

use crate::{
    Outcome,
    measurements::{Measurements, median},
    objects::{Pods, deployment},
    process::Up,
    up,
};
use k8s_openapi::api::apps::v1::Deployment;
use kube::{
    Api,
    api::{DeleteParams, PostParams},
};
use luthier::env::Env;
use luthier_lab::Image;
use serde_json::json;
use std::time::Duration;

const DEPLOYMENTS: usize = 21;

/// Creates Deployments of one pod from a cached image, and then lets the node idle.
pub(super) async fn start(measurements: &mut Measurements) -> Outcome {
    let env = Env::real();
    let mut node = Up::start(&env, &["--network", "ptp"])?;
    let client = node.client(&env).await?;
    up::node(&env, &client).await?;
    node.import(&Image::busybox()?.archive("docker.io/library/busybox:1")?)?;
    let deployments = Api::<Deployment>::default_namespaced(client.clone());
    let container = json!({
        "name": "main", "image": "busybox:1", "imagePullPolicy": "Never",
        "command": ["sh", "-c", "trap exit TERM; sleep 1000 & wait"],
    });
    let mut times = vec![];
    for run in 0..DEPLOYMENTS {
        let name = format!("busybox-{run}");
        let mut pods = Pods::watch(&env, &client, &name).await?;
        let (new, started) = (deployment(&name, 1, &container), env.now());
        deployments.create(&PostParams::default(), &new).await?;
        pods.ready(1).await?;
        times.push(env.now() - started);
        deployments.delete(&name, &DeleteParams::default()).await?;
        pods.ready(0).await?;
    }
    measurements.time("net: apply to Ready", median(times));
    env.sleep(Duration::from_secs(20)).await;
    measurements.add("net: idle node", node.memory("VmRSS")?, "MB");
    node.end()
}
