//! The `up` and `host-pods` benchmarks: start time, idle cost and pod latency of `luthier up`.

use crate::{
    Outcome,
    measurements::{Measurements, median},
    objects::{Pods, STEP_TIMEOUT, deployment},
    process::Up,
};
use k8s_openapi::api::{apps::v1::Deployment, core::v1::Node};
use kube::{
    Api, Client,
    api::{DeleteParams, ListParams, PostParams},
    runtime::wait::await_condition,
};
use luthier::env::Env;
use serde_json::json;
use std::time::Duration;

/// The time without requests after which a cluster counts as idle.
const IDLE_DELAY: Duration = Duration::from_secs(20);
/// The period of an idle node's status report, which is its rarest write.
const IDLE_SAMPLE_DURATION: Duration = Duration::from_secs(300);

/// Measures the time from process start to a ready API and a Ready node, then the idle costs.
pub(crate) async fn idle(measurements: &mut Measurements) -> Outcome {
    let env = Env::real();
    let (mut api, mut ready, mut last) = (vec![], vec![], None);
    for _ in 0..5 {
        drop(last.take());
        let mut up = Up::start(&env, &[])?;
        let client = up.client(&env).await?;
        api.push(env.now() - up.started);
        node(&env, &client).await?;
        ready.push(env.now() - up.started);
        last = Some(up);
    }
    measurements.time("luthier up: start to API", median(api));
    measurements.time("luthier up: start to node Ready", median(ready));
    let up = last.ok_or("no cluster was started")?;
    env.sleep(IDLE_DELAY).await;

    let cpu = up.cpu()?;
    let written = up.written_bytes()?;
    let started = env.now();
    env.sleep(IDLE_SAMPLE_DURATION).await;
    let seconds = (env.now() - started).as_secs_f64();
    let used = (up.cpu()? - cpu).as_secs_f64() / seconds;
    let write_rate = (up.written_bytes()? - written) / seconds;

    for (part, field) in [
        ("", "VmRSS"),
        (", anonymous", "RssAnon"),
        (", file-backed", "RssFile"),
    ] {
        measurements.add(
            format!("luthier up: idle memory{part}"),
            up.memory(field)?,
            "MB",
        );
    }
    measurements.add("luthier up: idle CPU", used * 100.0, "% a core");
    measurements.add("luthier up: idle writes to disk", write_rate, "bytes/s");
    up.end()
}

/// Waits until the node is Ready.
pub(crate) async fn node(env: &Env, client: &Client) -> Outcome {
    let nodes = Api::<Node>::all(client.clone());
    let name = loop {
        let found = nodes.list(&ListParams::default()).await?;
        if let Some(name) = found.items.into_iter().find_map(|n| n.metadata.name) {
            break name;
        }
    };
    env.timeout(STEP_TIMEOUT, await_condition(nodes, &name, is_ready))
        .await??;
    Ok(())
}

pub(crate) fn is_ready(node: Option<&Node>) -> bool {
    let conditions = node.and_then(|n| n.status.as_ref()?.conditions.as_ref());
    let mut conditions = conditions.into_iter().flatten();
    conditions.any(|c| c.type_ == "Ready" && c.status == "True")
}

/// Measures the time from creating a Deployment until its `host:` pods are Ready.
pub(crate) async fn pods(measurements: &mut Measurements) -> Outcome {
    let env = Env::real();
    let mut up = Up::start(&env, &[])?;
    let client = up.client(&env).await?;
    node(&env, &client).await?;
    let deployments = Api::<Deployment>::default_namespaced(client.clone());
    let sleep = json!({ "name": "sleep", "image": "host:/bin/sleep", "args": ["100000"] });
    for (count, runs) in [(1, 5), (50, 3)] {
        let mut times = vec![];
        for run in 0..runs {
            let name = format!("sleep-{count}-{run}");
            let mut pods = Pods::watch(&env, &client, &name).await?;
            let started = env.now();
            let new = deployment(&name, count, &sleep);
            deployments.create(&PostParams::default(), &new).await?;
            pods.ready(count).await?;
            times.push(env.now() - started);
            deployments.delete(&name, &DeleteParams::default()).await?;
            pods.ready(0).await?;
        }
        let what = format!("luthier up: apply to Ready, pods: {count}");
        measurements.time(what, median(times));
    }
    up.end()
}
