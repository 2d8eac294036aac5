//! Disruption budgets whose controller learns late of an eviction.

use crate::faults::{FaultyCluster, PODS, pod};
use luthier_controllers::Options;
use serde_json::{Value, json};
use std::time::Duration;

const BUDGETS: &str = "/apis/policy/v1/namespaces/default/poddisruptionbudgets";

/// Starts a cluster whose budget allows the eviction of one of the pods `a` and `b`.
async fn cluster() -> FaultyCluster {
    let cluster = FaultyCluster::idle(0).await;
    let controllers = ["disruption-controller", "serviceaccount-controller"];
    cluster.run(Options::default().with_controllers(controllers));
    cluster.sleep(3).await;

    create_ready(&cluster, "a").await;
    create_ready(&cluster, "b").await;
    let spec = json!({ "minAvailable": 1, "selector": {} });
    let budget = json!({ "metadata": { "name": "all" }, "spec": spec });
    cluster.create(BUDGETS, budget).await;
    cluster.sleep(1).await;
    cluster
}

async fn create_ready(cluster: &FaultyCluster, name: &str) {
    let spec = json!({ "terminationGracePeriodSeconds": 0 });
    cluster.create(PODS, pod(name, "node", spec)).await;
    let ready = json!({ "type": "Ready", "status": "True" });
    let status = json!({ "status": { "phase": "Running", "conditions": [ready] } });
    cluster.patch(PODS, &format!("{name}/status"), status).await;
}

async fn evict(cluster: &FaultyCluster, name: &str) {
    let eviction =
        json!({ "apiVersion": "policy/v1", "kind": "Eviction", "metadata": { "name": name } });
    cluster
        .create(&format!("{PODS}/{name}/eviction"), eviction)
        .await;
}

async fn status(cluster: &FaultyCluster) -> Value {
    cluster.get(BUDGETS, "all").await["status"].take()
}

#[tokio::test(start_paused = true)]
async fn pod_that_has_replaced_an_evicted_one_unnoticed_counts_as_healthy() {
    for stale in ["/pods", "/poddisruptionbudgets"] {
        let cluster = cluster().await;
        cluster.faults(|faults| faults.stale = Some(stale));
        evict(&cluster, "a").await;
        create_ready(&cluster, "a").await;
        cluster.sleep(1).await;

        cluster.faults(|faults| faults.stale = None);
        cluster.sleep(2).await;

        let status = status(&cluster).await;
        assert_eq!(status["disruptedPods"], Value::Null, "{stale}");
        assert_eq!(status["disruptionsAllowed"], 1, "{stale}");
    }
}

#[tokio::test(start_paused = true)]
async fn evicted_replacement_stays_disrupted_while_the_cache_shows_it_ready() {
    let cluster = cluster().await;
    // No status is written for the replacement, whose eviction is requested at once.
    cluster.faults(|faults| faults.failing = Some("/all/status"));
    cluster.delete(PODS, "a").await;
    create_ready(&cluster, "a").await;
    cluster.inner.env.sleep(Duration::from_millis(10)).await;

    cluster.faults(|faults| faults.stale = Some("/pods"));
    evict(&cluster, "a").await;
    cluster.faults(|faults| faults.failing = None);
    cluster.sleep(5).await;

    assert_eq!(status(&cluster).await["disruptionsAllowed"], 0);
}

#[tokio::test(start_paused = true)]
async fn pod_can_be_evicted_again_as_soon_as_it_is_replaced() {
    let cluster = cluster().await;
    for round in 0..5 {
        cluster.faults(|faults| faults.failing = Some("/all/status"));
        evict(&cluster, "a").await;
        create_ready(&cluster, "a").await;
        cluster.faults(|faults| faults.failing = None);
        cluster.inner.env.sleep(Duration::from_millis(300)).await;

        assert_eq!(status(&cluster).await["disruptionsAllowed"], 1, "{round}");
    }
}
