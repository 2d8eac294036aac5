//! The `requests` benchmark: writes, a long list, and many watchers.

use crate::{
    Outcome,
    measurements::{Measurements, median},
    objects::STEP_TIMEOUT,
    process::Up,
    up::node,
};
use futures::{StreamExt, TryStreamExt, future::try_join_all, stream};
use k8s_openapi::api::core::v1::{ConfigMap, Pod, ServiceAccount};
use kube::{
    Api, Client,
    api::{Patch, PatchParams, PostParams, WatchEvent, WatchParams},
    runtime::wait::await_condition,
};
use luthier::{ControlPlane, env::Env};
use serde_json::json;
use std::time::Duration;

/// The number of concurrent requests.
const CONCURRENT_REQUESTS: usize = 32;
const WRITES: usize = 5_000;
const LISTED_PODS: usize = 20_000;
const WATCHERS: usize = 500;

/// Measures write throughput in process and over HTTPS, and the latency of a long list and of an
/// event with many watchers.
pub(crate) async fn run(measurements: &mut Measurements) -> Outcome {
    let env = Env::real();
    let cluster = ControlPlane::builder(env.clone()).start().await?;
    writes(measurements, &env, "in process", &cluster.admin()).await?;
    cluster.stop().await;

    let mut up = Up::start(&env, &[])?;
    let client = up.client(&env).await?;
    node(&env, &client).await?;
    writes(measurements, &env, "HTTPS", &client).await?;
    create(&client, WRITES..LISTED_PODS).await?;
    let mut times = vec![];
    for _ in 0..5 {
        let request = http_get("/api/v1/namespaces/default/pods")?;
        let started = env.now();
        let text = client.request_text(request).await?;
        times.push(env.now() - started);
        let last = format!("\"pod-{}\"", LISTED_PODS - 1);
        if !text.contains(&last) {
            return Err("the list is incomplete".into());
        }
    }
    measurements.time("HTTPS: list of 20,000 pods", median(times));
    watchers(measurements, &env, &client).await?;
    up.end()
}

fn http_get(path: &str) -> Outcome<http::Request<Vec<u8>>> {
    Ok(http::Request::get(path).body(vec![])?)
}

/// Creates pods that no scheduler handles.
async fn create(client: &Client, numbers: std::ops::Range<usize>) -> Outcome {
    let pods = Api::<Pod>::default_namespaced(client.clone());
    let container = json!({ "name": "main", "image": "host:/bin/true", "env": [{ "name": "A", "value": "b" }] });
    let spec = json!({ "schedulerName": "nobody", "containers": [container] });
    let each = stream::iter(numbers.map(Ok));
    each.try_for_each_concurrent(CONCURRENT_REQUESTS, |n| {
        let metadata = json!({ "name": format!("pod-{n}"), "labels": { "app": "bench" } });
        let pod = serde_json::from_value(json!({ "metadata": metadata, "spec": spec }));
        let pods = &pods;
        async move {
            pods.create(&PostParams::default(), &pod?).await?;
            Outcome::Ok(())
        }
    })
    .await
}

async fn writes(measurements: &mut Measurements, env: &Env, how: &str, client: &Client) -> Outcome {
    let accounts = Api::<ServiceAccount>::default_namespaced(client.clone());
    let account_exists = await_condition(accounts, "default", |a: Option<&ServiceAccount>| {
        a.is_some()
    });
    env.timeout(STEP_TIMEOUT, account_exists).await??; // Pods need it.
    let rate = |time: Duration| WRITES as f64 / time.as_secs_f64();
    let started = env.now();
    create(client, 0..WRITES).await?;
    let created = env.now();
    measurements.rate(format!("{how}: pods created"), rate(created - started));
    let pods = Api::<Pod>::default_namespaced(client.clone());
    let patch = Patch::Merge(json!({ "metadata": { "annotations": { "seen": "yes" } } }));
    let each = stream::iter((0..WRITES).map(Ok));
    each.try_for_each_concurrent(CONCURRENT_REQUESTS, |n| {
        let (pods, patch) = (&pods, &patch);
        async move {
            let name = format!("pod-{n}");
            pods.patch(&name, &PatchParams::default(), patch).await?;
            Outcome::Ok(())
        }
    })
    .await?;
    measurements.rate(format!("{how}: pods updated"), rate(env.now() - created));
    Ok(())
}

/// Measures the time until one event has reached the last of many watchers.
async fn watchers(measurements: &mut Measurements, env: &Env, client: &Client) -> Outcome {
    let maps = Api::<ConfigMap>::default_namespaced(client.clone());
    let wanted = WatchParams::default().labels("for=watchers").timeout(290);
    let watches = (0..WATCHERS).map(|_| maps.watch(&wanted, "0"));
    let watches = try_join_all(watches).await?.into_iter();
    let mut watches: Vec<_> = watches.map(StreamExt::boxed).collect();
    let mut times = vec![];
    for n in 0..10 {
        let metadata = json!({ "name": format!("event-{n}"), "labels": { "for": "watchers" } });
        let map = serde_json::from_value(json!({ "metadata": metadata }))?;
        let started = env.now();
        let delivered = try_join_all(watches.iter_mut().map(|watch| async {
            loop {
                match watch.try_next().await? {
                    Some(WatchEvent::Added(_)) => return Outcome::Ok(()),
                    Some(_) => {}
                    None => return Err("a watch ended".into()),
                }
            }
        }));
        let write = async {
            maps.create(&PostParams::default(), &map).await?;
            Outcome::Ok(())
        };
        env.timeout(STEP_TIMEOUT, futures::future::try_join(delivered, write))
            .await??;
        times.push(env.now() - started);
    }
    measurements.time("HTTPS: one event to 500 watchers", median(times));
    Ok(())
}
