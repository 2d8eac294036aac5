//! The `/stats/summary` endpoint.

use super::{HandlerResult, full, http_error};
use crate::agent::Agent;
use http::StatusCode;
use luthier_runtime::PodStats;
use serde_json::{Value, json};

/// Returns the CPU and memory usage of the node's pods: the part of the Summary API that metrics
/// servers read.
pub(super) async fn summary(agent: &Agent) -> HandlerResult {
    let failed =
        |e: luthier_runtime::Error| http_error(StatusCode::INTERNAL_SERVER_ERROR, e.to_string());
    let all = agent.runtime.stats(None).await.map_err(failed)?;
    let views = agent.runtime.views().await.map_err(failed)?;
    let pods: Vec<Value> = all
        .iter()
        .filter_map(|stats| {
            let view = views.iter().find(|v| v.pod_uid == stats.pod_uid)?;
            let sandbox = view.sandbox()?;
            let reference =
                json!({"name": sandbox.name, "namespace": sandbox.namespace, "uid": view.pod_uid});
            Some(pod(reference, stats))
        })
        .collect();
    let cpu: u64 = all
        .iter()
        .flat_map(|p| &p.containers)
        .map(|c| c.cpu_usage)
        .sum();
    let memory: u64 = all
        .iter()
        .flat_map(|p| &p.containers)
        .map(|c| c.memory_working_set)
        .sum();
    let now = crate::status::time(agent.env.wall());
    let node = json!({
        "nodeName": agent.name,
        "cpu": {"time": now, "usageCoreNanoSeconds": cpu},
        "memory": {"time": now, "workingSetBytes": memory}
    });
    let summary = json!({"node": node, "pods": pods});
    Ok(full("application/json", summary.to_string()))
}

fn pod(reference: Value, stats: &PodStats) -> Value {
    let containers = stats.containers.iter().map(|c| {
        let at = crate::status::time(c.at);
        json!({
            "name": c.name,
            "cpu": {"time": at, "usageCoreNanoSeconds": c.cpu_usage},
            "memory": {"time": at, "workingSetBytes": c.memory_working_set},
        })
    });
    json!({"podRef": reference, "containers": containers.collect::<Vec<_>>()})
}
