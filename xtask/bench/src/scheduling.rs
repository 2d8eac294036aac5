//! Scheduler throughput through the API. As in kube-scheduler's own benchmark, the nodes are
//! objects without agents, and no controllers run.

use crate::{Outcome, measurements::Measurements, objects::STEP_TIMEOUT, process::Up};
use futures::{StreamExt, TryStreamExt, stream};
use http::{Method, Request, header::CONTENT_TYPE};
use k8s_openapi::api::core::v1::{Node, Pod};
use kube::Client;
use luthier::{
    ComponentRunner, ControlPlane, ControlPlaneComponent,
    core::Delta,
    env::{Cancel, Env},
    kube::Informers,
    sched_kube::Profiles,
};
use serde_json::{Value, json};
use std::time::Duration;
use workloads::{WORKLOADS, Workload};

mod workloads;

const NODES: usize = 5_000;
const PODS: &str = "/api/v1/namespaces/default/pods";
/// The number of concurrent requests.
const CONCURRENT_REQUESTS: usize = 64;

/// The transport between the scheduler and the API server.
#[derive(Copy, Clone, PartialEq)]
pub(crate) enum Transport {
    /// In process, with the memory store.
    Process,
    /// HTTPS to `luthier up`, with its store on disk.
    Https,
}

/// Runs the workload named `only`, or all workloads.
pub(crate) async fn run(
    measurements: &mut Measurements,
    only: Option<&str>,
    through: Transport,
) -> Outcome {
    let names: Vec<_> = WORKLOADS.iter().map(|w| w.name).collect();
    if let Some(name) = only.filter(|name| !names.contains(name)) {
        return Err(format!(
            "unknown workload {name}; expected one of {}",
            names.join(", ")
        )
        .into());
    }
    for workload in WORKLOADS
        .iter()
        .filter(|w| only.is_none_or(|name| name == w.name))
    {
        eprintln!("  {}", workload.name);
        let env = Env::real();
        let (how, (created, bound)) = match through {
            Transport::Process => {
                let api = ControlPlane::builder(env.clone())
                    .without_controllers()
                    .without_scheduler();
                let api = api.with_api(|api| api.with_pod_groups()).start().await?;
                ("in process", measure(&env, &api.admin(), workload).await?)
            }
            Transport::Https => {
                let api_alone = [
                    "--disable-agent",
                    "--disable-scheduler",
                    "--disable-controller-manager",
                    "--enable-pod-groups",
                ];
                let mut up = Up::start(&env, &api_alone)?;
                (
                    "HTTPS",
                    measure(&env, &up.client(&env).await?, workload).await?,
                )
            }
        };
        env.kill();
        let Workload {
            name,
            pods,
            upstream,
            ..
        } = workload;
        let rate = |time: Duration| *pods as f64 / time.as_secs_f64();
        measurements.rate(format!("{how}: {name}, {pods} pods bound"), rate(bound));
        measurements.rate(
            format!("{how}: {name}, created and bound"),
            rate(created + bound),
        );
        if let Some(upstream) = upstream {
            let what = format!("{how}: {name}, bound to scheduler_perf's threshold");
            measurements.ratio(what, rate(bound) / upstream);
        }
    }
    Ok(())
}

/// Returns the time to create the pods, and the time from the scheduler's start until a watch has
/// reported every pod as bound.
async fn measure(env: &Env, client: &Client, workload: &Workload) -> Outcome<(Duration, Duration)> {
    prepare(client, workload).await?;
    let informers = Informers::new(env.clone(), client.clone());
    let pods = informers.all::<Pod>();
    informers.all::<Node>().ready().await;
    pods.ready().await;

    let started = env.now();
    create(client, PODS, "measured", workload.pods, workload.pod).await?;
    let created = env.now();
    let role = ControlPlaneComponent::Scheduler(Profiles::default().with_pod_groups(true));
    let stop = Cancel::new();
    let scheduler = ComponentRunner::new(env.clone(), role, client.clone(), informers);
    let scheduler = env.spawn("scheduler", scheduler.run(stop.clone()));
    let counts = |pod: &Pod| {
        pod.spec.as_ref().is_some_and(|s| s.node_name.is_some())
            && pod
                .metadata
                .name
                .as_ref()
                .is_some_and(|name| name.starts_with("measured"))
    };
    let bindings = pods.subscribe().filter(|delta| {
        let new = matches!(delta, Delta::Upsert { old, new } if counts(new) && !old.as_deref().is_some_and(counts));
        std::future::ready(new)
    });
    luthier::env::select! {
        all = env.timeout(STEP_TIMEOUT, bindings.take(workload.pods).count()) => drop(all?),
        failed = churn(env, client), if workload.churn => failed?,
    }
    let bound = env.now();
    stop.cancel();
    scheduler.await?;
    Ok((created - started, bound - created))
}

async fn prepare(client: &Client, workload: &Workload) -> Outcome {
    let account = json!({ "metadata": { "name": "default" } });
    send(
        client,
        Method::POST,
        "/api/v1/namespaces/default/serviceaccounts",
        account,
    )
    .await?;
    let class = json!({ "metadata": { "name": "urgent" }, "value": 10 });
    send(
        client,
        Method::POST,
        "/apis/scheduling.k8s.io/v1/priorityclasses",
        class,
    )
    .await?;
    create(client, "/api/v1/nodes", "node", NODES, workloads::node).await?;
    // New nodes have the `not-ready` taint.
    let ready = stream::iter(0..NODES).map(Ok).try_for_each_concurrent(
        CONCURRENT_REQUESTS,
        |n| async move {
            let taints =
                (n < workload.tainted).then(|| json!([{ "key": "foo", "effect": "NoSchedule" }]));
            let path = format!("/api/v1/nodes/node-{n}");
            send(
                client,
                Method::PATCH,
                &path,
                json!({ "spec": { "taints": taints } }),
            )
            .await
        },
    );
    ready.await?;
    for (path, prefix, count, make) in workload.before {
        create(client, path, prefix, *count, *make).await?;
    }
    Ok(())
}

/// Creates and deletes a node, a Service and an unschedulable high-priority pod, ten times a
/// second.
async fn churn(env: &Env, client: &Client) -> Outcome {
    let service: fn(usize) -> Value =
        |_| json!({ "spec": { "selector": { "app": "x" }, "ports": [{ "port": 80 }] } });
    let kinds = [
        ("/api/v1/namespaces/default/services", service),
        ("/api/v1/nodes", workloads::node),
        (PODS, workloads::too_large),
    ];
    loop {
        for (path, make) in kinds {
            create(client, path, "churn", 1, make).await?;
        }
        env.sleep(Duration::from_millis(100)).await;
        for (path, _) in kinds {
            send(
                client,
                Method::DELETE,
                &format!("{path}/churn-0"),
                json!({}),
            )
            .await?;
        }
    }
}

/// Creates objects named `prefix-0`, `prefix-1` and so on.
async fn create(
    client: &Client,
    path: &str,
    prefix: &str,
    count: usize,
    make: fn(usize) -> Value,
) -> Outcome {
    let all = stream::iter(0..count)
        .map(Ok)
        .try_for_each_concurrent(CONCURRENT_REQUESTS, |n| {
            let mut object = make(n);
            object["metadata"]["name"] = format!("{prefix}-{n}").into();
            send(client, Method::POST, path, object)
        });
    all.await
}

async fn send(client: &Client, method: Method, path: &str, body: Value) -> Outcome {
    let media = match method {
        Method::PATCH => "application/merge-patch+json",
        _ => "application/json",
    };
    let request = Request::builder()
        .method(method)
        .uri(path)
        .header(CONTENT_TYPE, media);
    client
        .request_text(request.body(body.to_string().into_bytes())?)
        .await?;
    Ok(())
}
