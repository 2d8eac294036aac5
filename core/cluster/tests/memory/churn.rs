//! A simulated cluster in which namespaces, CRDs and workloads come and go under new names.

use crate::heap;
use futures::future::try_join_all;
use http::Request;
use luthier::{
    ControlPlane,
    runtime::Simulated,
    store::{MemoryStore, Store},
    testing::{Result, secs},
};
use serde_json::{Value, json};
use std::{ops::Range, sync::Arc};

const DEFINITIONS: &str = "/apis/apiextensions.k8s.io/v1/customresourcedefinitions";
const REPLICAS: usize = 1;
const CONCURRENT_ROUNDS: usize = 10;
/// Enough to fill the API server's cache of 32 decoded requests.
const WARM_UP_ROUNDS: usize = 40;
const MEASURED_ROUNDS: usize = 20;
/// Deleted owners and written events are remembered, up to bounds of 4,096 that are not reached.
const MAX_BYTES_PER_ROUND: usize = 3 << 10;

#[test]
fn deleted_objects_leave_no_memory_behind() -> Result {
    let _turn = heap::exclusive();
    luthier_sim::run(1, async move |sim| -> Result {
        let store = Arc::new(MemoryStore::new(&sim.env));
        let builder = ControlPlane::builder(sim.env.clone()).with_store(store.clone());
        // The scheduler's history would take hundreds of pods to fill.
        let cluster = builder.without_scheduler().start().await?;
        let runtime = Simulated::new(sim.env.clone());
        let _kubelet = cluster.kubelet("node-1", runtime).start().await?;

        let before = live_bytes_after(&cluster, &store, 0..WARM_UP_ROUNDS).await?;
        let measured = WARM_UP_ROUNDS..WARM_UP_ROUNDS + MEASURED_ROUNDS;
        let after = live_bytes_after(&cluster, &store, measured).await?;

        let growth = after.saturating_sub(before) / MEASURED_ROUNDS;
        println!("{before} live bytes, then {after}");
        assert!(growth < MAX_BYTES_PER_ROUND, "a round keeps {growth} bytes");
        Ok(())
    })
}

/// Runs the rounds, and measures once the API server and the store have dropped their history.
async fn live_bytes_after(
    cluster: &ControlPlane,
    store: &MemoryStore,
    rounds: Range<usize>,
) -> Result<usize> {
    let names = Vec::from_iter(rounds.map(|number| format!("churn-{number:03}")));
    for batch in names.chunks(CONCURRENT_ROUNDS) {
        try_join_all(batch.iter().map(|name| round(cluster, name))).await?;
    }

    cluster.env().sleep(secs(400)).await;
    store.compact(store.status().await?.revision).await?;
    cluster.env().sleep(secs(1)).await;
    Ok(heap::live_bytes())
}

async fn round(cluster: &ControlPlane, name: &str) -> Result {
    let group = format!("{name}.example.test");
    let metadata = json!({ "name": name });
    let namespace = json!({ "metadata": metadata });
    let namespace = create(cluster, "/api/v1/namespaces", namespace).await?;
    let definition = create(cluster, DEFINITIONS, definition(&group)).await?;

    let things = format!("/apis/{group}/v1/namespaces/{name}/things");
    until(cluster, &things, Value::is_object).await?;
    let version = format!("{group}/v1");
    let thing = json!({ "apiVersion": version, "kind": "Thing", "metadata": metadata });
    create(cluster, &things, thing).await?;

    let spec = json!({ "selector": { "app": name }, "ports": [{ "port": 80 }] });
    let service = json!({ "metadata": metadata, "spec": spec });
    create(cluster, &format!("{namespace}/services"), service).await?;
    let deployments = format!("/apis/apps/v1/namespaces/{name}/deployments");
    let deployment = create(cluster, &deployments, deployment(name)).await?;
    let is_ready = |found: &Value| found["status"]["readyReplicas"] == REPLICAS;
    until(cluster, &deployment, is_ready).await?;

    for path in [namespace, definition] {
        let request = Request::delete(&path).body(vec![])?;
        cluster.admin().request_text(request).await?;
        until(cluster, &path, Value::is_null).await?;
    }
    Ok(())
}

fn definition(group: &str) -> Value {
    json!({
        "metadata": { "name": format!("things.{group}") },
        "spec": {
            "group": group,
            "scope": "Namespaced",
            "names": { "plural": "things", "kind": "Thing" },
            "versions": [{
                "name": "v1", "served": true, "storage": true,
                "schema": { "openAPIV3Schema": { "type": "object" } },
            }],
        },
    })
}

fn deployment(name: &str) -> Value {
    json!({
        "metadata": { "name": name },
        "spec": {
            "replicas": REPLICAS,
            "selector": { "matchLabels": { "app": name } },
            "template": {
                "metadata": { "labels": { "app": name } },
                "spec": { "nodeName": "node-1", "containers": [{ "name": name, "image": "web" }] },
            },
        },
    })
}

/// Creates an object, and returns its path.
async fn create(cluster: &ControlPlane, collection: &str, object: Value) -> Result<String> {
    let request = Request::post(collection).header("content-type", "application/json");
    let request = request.body(serde_json::to_vec(&object)?)?;
    cluster.admin().request_text(request).await?;
    let name = object["metadata"]["name"].as_str().ok_or("no name")?;
    Ok(format!("{collection}/{name}"))
}

/// Reads an object until `holds` returns true. A missing object is null.
async fn until(cluster: &ControlPlane, path: &str, holds: impl Fn(&Value) -> bool) -> Result {
    let env = cluster.env();
    let deadline = env.now() + secs(120);
    loop {
        let request = Request::get(path).body(vec![])?;
        let object: Value = match cluster.admin().request(request).await {
            Err(kube::Error::Api(status)) if status.code == 404 => Value::Null,
            result => result?,
        };
        if holds(&object) {
            return Ok(());
        }
        assert!(env.now() < deadline, "{path} is still {object}");
        env.sleep(secs(1)).await;
    }
}
