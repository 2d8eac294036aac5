//! Tests of scheduling and preemption without faults.

use crate::test_cluster::{TestCluster, configured, nodes};
use futures::StreamExt;
use k8s_openapi::api::core::v1::Pod;
use luthier_env::Env;
use luthier_sched_kube::Profiles;
use serde_json::json;
use std::{collections::BTreeMap, sync::Arc};

#[tokio::test(start_paused = true)]
async fn unschedulable_pod_gets_a_reason_and_is_bound_once_it_fits() {
    let cluster = TestCluster::new().await;
    cluster.node("small", "1").await;
    cluster.node("busy", "2").await;
    cluster
        .pod("tenant", "1500m", json!({ "nodeName": "busy" }))
        .await;
    cluster.pod("guest", "1800m", json!({})).await;
    let why = "0/2 nodes are available: 2 Insufficient cpu. no new claims to deallocate, preemption: 0/2 nodes are available: \
        1 No preemption victims found for incoming pod, 1 Preemption is not helpful for scheduling.";
    assert_eq!(
        cluster
            .failed_scheduling("guest", "Unschedulable", "2 Insufficient")
            .await,
        why
    );
    cluster.event("guest", "FailedScheduling", why).await;
    cluster.remove("tenant").await;
    assert_eq!(cluster.bound("guest").await, "busy");
}

#[tokio::test(start_paused = true)]
async fn pods_are_spread_and_those_of_another_scheduler_are_ignored() {
    let cluster = TestCluster::new().await;
    for name in ["a", "b", "c"] {
        cluster.node(name, "4").await;
    }
    cluster
        .pod("other", "100m", json!({ "schedulerName": "mine" }))
        .await;
    for i in 0..9 {
        cluster.pod(&format!("p{i}"), "100m", json!({})).await;
    }
    let placed = |pods: &[Arc<Pod>]| {
        let nodes = nodes(pods);
        (nodes.values().flatten().count() == 9).then_some(nodes)
    };
    let placed = cluster.until(placed).await;
    assert_eq!(placed["other"], None);
    for name in ["a", "b", "c"] {
        let here = placed.values().flatten().filter(|n| *n == name).count();
        assert_eq!(here, 3, "{placed:?}");
    }
}

#[tokio::test(start_paused = true)]
async fn thousand_concurrent_pods_are_spread_evenly() {
    let cluster = TestCluster::new().await;
    for n in 0..50 {
        cluster.node(&format!("n{n}"), "4").await;
    }
    let all = (0..1000).map(|i| async move { format!("p{i}") });
    let cluster = &cluster;
    futures::stream::iter(all)
        .for_each_concurrent(32, |name| async move {
            cluster.pod(&name.await, "100m", json!({})).await;
        })
        .await;
    let placed = cluster
        .until(|pods| (nodes(pods).values().flatten().count() == 1000).then(|| nodes(pods)))
        .await;
    let mut here = BTreeMap::new();
    for node in placed.into_values().flatten() {
        *here.entry(node).or_insert(0) += 1;
    }
    assert!(here.values().all(|n| (15..=25).contains(n)), "{here:?}");
}

#[tokio::test(start_paused = true)]
async fn higher_priority_pod_preempts_and_keeps_its_nomination() {
    let cluster = TestCluster::new().await;
    cluster.node("only", "1").await;
    cluster.pod("idle", "800m", json!({})).await;
    assert_eq!(cluster.bound("idle").await, "only");
    cluster
        .pod("fire", "800m", json!({ "priorityClassName": "urgent" }))
        .await;

    // The victim is marked for deletion. Without a kubelet, it stays until the test removes it.
    let disruption = |pods: &[Arc<Pod>]| {
        let idle = pods
            .iter()
            .find(|p| p.metadata.name.as_deref() == Some("idle"))?;
        idle.metadata.deletion_timestamp.as_ref()?;
        let conditions = idle.status.as_ref()?.conditions.clone()?;
        conditions
            .into_iter()
            .find(|c| c.type_ == "DisruptionTarget")
    };
    let condition = cluster.until(disruption).await;
    assert_eq!(condition.reason.as_deref(), Some("PreemptionByScheduler"));
    // The nomination keeps a later pod off the node.
    cluster.pod("late", "800m", json!({})).await;
    cluster.remove("idle").await;
    assert_eq!(cluster.bound("fire").await, "only");
    assert_eq!(nodes(&cluster.pods.list())["late"], None);
}

#[tokio::test(start_paused = true)]
async fn nomination_is_cleared_when_the_pod_can_no_longer_fit() {
    let cluster = TestCluster::new().await;
    cluster.node("only", "2").await;
    cluster
        .pod("idle", "2", json!({ "nodeName": "only" }))
        .await;
    cluster
        .pod("fire", "2", json!({ "priorityClassName": "urgent" }))
        .await;
    cluster.event("idle", "Preempted", "on node only").await;
    cluster
        .pod(
            "rival",
            "1",
            json!({ "nodeName": "only", "priorityClassName": "urgent" }),
        )
        .await;
    cluster.pod("small", "1", json!({})).await;
    cluster.remove("idle").await;
    assert_eq!(cluster.bound("small").await, "only");
    cluster
        .until_pod("fire", |pod| {
            pod.status
                .as_ref()?
                .nominated_node_name
                .is_none()
                .then_some(())
        })
        .await;
}

#[tokio::test(start_paused = true)]
async fn each_pod_is_scheduled_and_counted_by_its_profile() {
    let packing = json!({ "name": "NodeResourcesFit", "args": { "scoringStrategy": { "type": "MostAllocated" } } });
    let profiles = configured(json!({ "profiles": [
        { "schedulerName": "default-scheduler" },
        { "schedulerName": "packing", "pluginConfig": [packing] },
    ] }));
    let cluster = TestCluster::with(Env::simulated(1), profiles.clone()).await;
    cluster.node("busy", "4").await;
    cluster.node("empty", "4").await;
    cluster
        .pod("tenant", "3", json!({ "nodeName": "busy" }))
        .await;
    cluster.pod("huge", "9", json!({})).await;
    cluster
        .failed_scheduling("huge", "Unschedulable", "2 Insufficient cpu")
        .await;
    for (profile, node) in [("packing", "busy"), ("default-scheduler", "empty")] {
        cluster
            .pod(profile, "100m", json!({ "schedulerName": profile }))
            .await;
        let event = cluster
            .event(profile, "Scheduled", &format!("to {node}"))
            .await;
        assert_eq!(event.reporting_component.as_deref(), Some(profile));
    }
    let metrics = profiles.metrics().to_string();
    for line in [
        r#"scheduler_schedule_attempts_total{profile="packing",result="scheduled"} 1"#,
        r#"scheduler_pending_pods{queue="unschedulable"} 1"#,
        "scheduler_pod_scheduling_attempts_count 2",
    ] {
        assert!(
            metrics.lines().any(|l| l == line),
            "no `{line}` in\n{metrics}"
        );
    }
}

#[tokio::test(start_paused = true)]
async fn pods_are_scheduled_without_the_resource_api_group() {
    let cluster = TestCluster::bare(Env::simulated(1), |group| group != "resource.k8s.io").await;
    cluster.schedule(&cluster.env, Profiles::default(), |_, call| call);
    cluster.node("only", "1").await;
    cluster.pod("p", "1", json!({})).await;
    assert_eq!(cluster.bound("p").await, "only");
}
