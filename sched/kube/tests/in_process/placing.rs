//! Where pods go when nothing goes wrong.

use crate::world::{World, configured, nodes};
use futures::StreamExt;
use k8s_openapi::api::core::v1::Pod;
use luthier_env::Env;
use luthier_sched_kube::Profiles;
use serde_json::json;
use std::{collections::BTreeMap, sync::Arc};

#[tokio::test(start_paused = true)]
async fn a_pod_that_fits_nowhere_is_told_why_and_runs_when_there_is_room() {
    let w = World::new().await;
    w.node("small", "1").await;
    w.node("busy", "2").await;
    w.pod("tenant", "1500m", json!({ "nodeName": "busy" }))
        .await;
    w.pod("guest", "1800m", json!({})).await;
    let why = "0/2 nodes are available: 2 Insufficient cpu. no new claims to deallocate, preemption: 0/2 nodes are available: \
        1 No preemption victims found for incoming pod, 1 Preemption is not helpful for scheduling.";
    assert_eq!(
        w.waits("guest", "Unschedulable", "2 Insufficient").await,
        why
    );
    w.event("guest", "FailedScheduling", why).await;
    w.remove("tenant").await;
    assert_eq!(w.bound("guest").await, "busy");
}

#[tokio::test(start_paused = true)]
async fn pods_spread_and_those_of_another_scheduler_are_left_alone() {
    let w = World::new().await;
    for name in ["a", "b", "c"] {
        w.node(name, "4").await;
    }
    w.pod("other", "100m", json!({ "schedulerName": "mine" }))
        .await;
    for i in 0..9 {
        w.pod(&format!("p{i}"), "100m", json!({})).await;
    }
    let placed = |pods: &[Arc<Pod>]| {
        let nodes = nodes(pods);
        (nodes.values().flatten().count() == 9).then_some(nodes)
    };
    let placed = w.until(placed).await;
    assert_eq!(placed["other"], None);
    for name in ["a", "b", "c"] {
        let here = placed.values().flatten().filter(|n| *n == name).count();
        assert_eq!(here, 3, "{placed:?}");
    }
}

#[tokio::test(start_paused = true)]
async fn a_thousand_pods_are_bound_beside_each_other() {
    let w = World::new().await;
    for n in 0..50 {
        w.node(&format!("n{n}"), "4").await;
    }
    let all = (0..1000).map(|i| async move { format!("p{i}") });
    let w = &w;
    futures::stream::iter(all)
        .for_each_concurrent(32, |name| async move {
            w.pod(&name.await, "100m", json!({})).await;
        })
        .await;
    let placed = w
        .until(|pods| (nodes(pods).values().flatten().count() == 1000).then(|| nodes(pods)))
        .await;
    let mut here = BTreeMap::new();
    for node in placed.into_values().flatten() {
        *here.entry(node).or_insert(0) += 1;
    }
    assert!(here.values().all(|n| (15..=25).contains(n)), "{here:?}");
}

#[tokio::test(start_paused = true)]
async fn a_pod_of_higher_priority_has_others_make_room() {
    let w = World::new().await;
    w.node("only", "1").await;
    w.pod("idle", "800m", json!({})).await;
    assert_eq!(w.bound("idle").await, "only");
    w.pod("fire", "800m", json!({ "priorityClassName": "urgent" }))
        .await;

    // It is asked to end, and told why; that it does is an agent's work
    let asked = |pods: &[Arc<Pod>]| {
        let idle = pods
            .iter()
            .find(|p| p.metadata.name.as_deref() == Some("idle"))?;
        idle.metadata.deletion_timestamp.as_ref()?;
        let conditions = idle.status.as_ref()?.conditions.clone()?;
        conditions
            .into_iter()
            .find(|c| c.type_ == "DisruptionTarget")
    };
    let told = w.until(asked).await;
    assert_eq!(told.reason.as_deref(), Some("PreemptionByScheduler"));
    // The room is kept for it, whoever else comes
    w.pod("late", "800m", json!({})).await;
    w.remove("idle").await;
    assert_eq!(w.bound("fire").await, "only");
    assert_eq!(nodes(&w.pods.list())["late"], None);
}

#[tokio::test(start_paused = true)]
async fn room_is_no_longer_kept_for_a_pod_that_cannot_have_it() {
    let w = World::new().await;
    w.node("only", "2").await;
    w.pod("idle", "2", json!({ "nodeName": "only" })).await;
    w.pod("fire", "2", json!({ "priorityClassName": "urgent" }))
        .await;
    w.event("idle", "Preempted", "on node only").await;
    w.pod(
        "rival",
        "1",
        json!({ "nodeName": "only", "priorityClassName": "urgent" }),
    )
    .await;
    w.pod("small", "1", json!({})).await;
    w.remove("idle").await;
    assert_eq!(w.bound("small").await, "only");
    w.until_pod("fire", |pod| {
        pod.status
            .as_ref()?
            .nominated_node_name
            .is_none()
            .then_some(())
    })
    .await;
}

#[tokio::test(start_paused = true)]
async fn each_pod_is_placed_and_counted_by_its_profile() {
    let packing = json!({ "name": "NodeResourcesFit", "args": { "scoringStrategy": { "type": "MostAllocated" } } });
    let profiles = configured(json!({ "profiles": [
        { "schedulerName": "default-scheduler" },
        { "schedulerName": "packing", "pluginConfig": [packing] },
    ] }));
    let w = World::with(Env::simulated(1), profiles.clone()).await;
    w.node("busy", "4").await;
    w.node("empty", "4").await;
    w.pod("tenant", "3", json!({ "nodeName": "busy" })).await;
    w.pod("huge", "9", json!({})).await;
    w.waits("huge", "Unschedulable", "2 Insufficient cpu").await;
    for (profile, node) in [("packing", "busy"), ("default-scheduler", "empty")] {
        w.pod(profile, "100m", json!({ "schedulerName": profile }))
            .await;
        let event = w.event(profile, "Scheduled", &format!("to {node}")).await;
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
async fn a_server_without_dynamic_resources_is_scheduled_for() {
    let w = World::bare(Env::simulated(1), |group| group != "resource.k8s.io").await;
    w.schedule(&w.env, Profiles::default(), |_, call| call);
    w.node("only", "1").await;
    w.pod("p", "1", json!({})).await;
    assert_eq!(w.bound("p").await, "only");
}
