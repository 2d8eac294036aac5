//! The time and order of writes under a backlog and after failures.

use crate::{
    faults::{FaultyCluster, PODS, named},
    proportion::{
        APPS, SERVICES, forget_requests, name_of, ready_endpoints, run_pod, service, sleep_millis,
        start, workload, writes,
    },
};
use luthier_controllers::Options;
use serde_json::{Value, json};
use std::time::Duration;

const DEPLOYMENTS: &str = "/apis/apps/v1/namespaces/default/deployments";
const CONTROLLERS: &[&str] = &[
    "deployment",
    "replicaset",
    "statefulset",
    "daemonset",
    "endpointslice",
];

fn web(mut spec: Value) -> Value {
    spec["template"] = json!({ "spec": { "nodeName": "idle" } });
    workload("web", spec)
}

/// Keeps the queue of the DaemonSet controller, and no other, full for more than 10 s.
async fn overload(cluster: &FaultyCluster) {
    cluster.faults(|faults| faults.latency = Some(Duration::from_millis(200)));
    let nowhere = json!({ "template": { "spec": { "nodeSelector": { "a": "b" } } } });
    for number in 0..280 {
        let set = workload(&format!("d{number}"), nowhere.clone());
        cluster.create(&format!("{APPS}/daemonsets"), set).await;
    }
    cluster.sleep(3).await;
    forget_requests(cluster);
}

async fn progressing(cluster: &FaultyCluster, name: &str) -> Value {
    let deployment = cluster.get(DEPLOYMENTS, name).await;
    let all = deployment["status"]["conditions"].as_array().unwrap();
    all.iter()
        .find(|c| c["type"] == "Progressing")
        .unwrap()
        .clone()
}

#[tokio::test(start_paused = true)]
async fn backlog_batches_endpoints_and_no_status_overtakes_them() {
    let cluster = start(CONTROLLERS).await;
    cluster.create(SERVICES, service("web")).await;
    cluster
        .create(DEPLOYMENTS, web(json!({ "replicas": 4 })))
        .await;
    cluster.sleep(1).await;
    overload(&cluster).await;

    for (number, pod) in cluster.items(PODS).await.iter().enumerate() {
        run_pod(&cluster, name_of(pod), number, true).await;
        sleep_millis(&cluster, 20).await;
    }
    for _ in 0..35 {
        sleep_millis(&cluster, 20).await;
        let set = &cluster.items(&format!("{APPS}/replicasets")).await[0];
        let ready = set["status"]["readyReplicas"].as_u64().unwrap_or(0);
        assert!(ready <= ready_endpoints(&cluster).await as u64);
    }

    let deployment = cluster.get(DEPLOYMENTS, "web").await;
    assert_eq!(deployment["status"]["availableReplicas"], 4);
    for kind in ["/endpointslices", "/replicasets", "/deployments"] {
        assert_eq!(writes(&cluster, &[kind]), 1, "{kind}");
    }
}

#[tokio::test(start_paused = true)]
async fn stateful_set_starts_its_next_pod_after_the_endpoint_of_the_last() {
    let cluster = start(CONTROLLERS).await;
    cluster.create(SERVICES, service("web")).await;
    let set = web(json!({ "replicas": 2 }));
    cluster.create(&format!("{APPS}/statefulsets"), set).await;
    cluster.sleep(1).await;
    forget_requests(&cluster);

    cluster.faults(|faults| faults.latency = Some(Duration::from_millis(200)));
    for number in 0..24 {
        cluster
            .create(SERVICES, service(&format!("s{number}")))
            .await;
    }
    run_pod(&cluster, "web-0", 0, true).await;
    for _ in 0..50 {
        sleep_millis(&cluster, 20).await;
        assert!(writes(&cluster, &["POST", PODS]) <= ready_endpoints(&cluster).await);
    }
    assert!(cluster.has(PODS, "web-1").await);
}

#[tokio::test(start_paused = true)]
async fn service_whose_writes_fail_does_not_delay_its_workload() {
    let cluster = start(CONTROLLERS).await;
    cluster.faults(|faults| faults.failing = Some("/endpointslices"));
    cluster.create(SERVICES, service("web")).await;
    cluster.create(DEPLOYMENTS, web(json!({}))).await;
    cluster.sleep(5).await;

    run_pod(&cluster, name_of(&cluster.items(PODS).await[0]), 0, true).await;
    sleep_millis(&cluster, 20).await;
    let deployment = cluster.get(DEPLOYMENTS, "web").await;
    assert_eq!(deployment["status"]["availableReplicas"], 1);
}

#[tokio::test(start_paused = true)]
async fn held_statuses_move_no_progress_deadline() {
    let cluster = start(CONTROLLERS).await;
    overload(&cluster).await;
    let short = workload("short", json!({ "progressDeadlineSeconds": 3 }));
    cluster.create(DEPLOYMENTS, short).await;
    let long = cluster.create(DEPLOYMENTS, web(json!({}))).await;

    cluster.sleep(6).await;
    let reason = async |name| progressing(&cluster, name).await["reason"].take();
    assert_eq!(reason("short").await, "ProgressDeadlineExceeded");
    assert_eq!(
        reason("web").await,
        "NewReplicaSetCreated",
        "its pod is held"
    );

    cluster.sleep(16).await;
    assert_eq!(reason("web").await, "ReplicaSetUpdated");
    let second = |time: &Value| {
        let time: jiff::Timestamp = time.as_str().unwrap().parse().unwrap();
        time.as_second()
    };
    let start = second(&progressing(&cluster, "web").await["lastUpdateTime"]);
    assert!(start <= second(&long["metadata"]["creationTimestamp"]) + 1);
}

#[tokio::test(start_paused = true)]
async fn change_of_a_failing_workload_does_not_wait_for_its_backoff() {
    let cluster = start(CONTROLLERS).await;
    let sets = format!("{APPS}/replicasets");
    let rejected = json!({ "template": { "spec": { "serviceAccountName": "missing" } } });
    cluster.create(&sets, workload("web", rejected)).await;
    cluster.sleep(50).await;
    assert!(cluster.items(PODS).await.is_empty());

    let mended = json!({ "template": { "spec": { "serviceAccountName": "default" } } });
    cluster.patch(&sets, "web", json!({ "spec": mended })).await;
    sleep_millis(&cluster, 300).await;
    assert_eq!(cluster.items(PODS).await.len(), 1);
}

#[tokio::test(start_paused = true)]
async fn range_of_a_deleted_node_goes_to_a_waiting_node_at_once() {
    const NODES: &str = "/api/v1/nodes";
    let cluster = FaultyCluster::idle(0).await;
    let options = Options::default().with_controllers(["nodeipam"]);
    cluster.run(options.with_cluster_cidrs(["10.42.0.0/24".parse().unwrap()]));
    for name in ["first", "second"] {
        cluster.create(NODES, named(name)).await;
        cluster.sleep(1).await;
    }

    cluster.delete(NODES, "first").await;
    sleep_millis(&cluster, 20).await;
    let second = cluster.get(NODES, "second").await;
    assert_eq!(second["spec"]["podCIDR"], "10.42.0.0/24");
}

#[tokio::test(start_paused = true)]
async fn terminating_service_cidr_goes_with_its_last_service() {
    const CIDRS: &str = "/apis/networking.k8s.io/v1/servicecidrs";
    let cluster = FaultyCluster::start(0).await;
    let mut cidr = named("more");
    cidr["spec"] = json!({ "cidrs": ["10.200.0.0/24"] });
    cluster.create(CIDRS, cidr).await;
    cluster.sleep(1).await;
    let mut web = service("web");
    web["spec"]["clusterIP"] = "10.200.0.5".into();
    cluster.create(SERVICES, web).await;
    cluster.delete(CIDRS, "more").await;
    cluster.sleep(13).await;
    assert!(cluster.has(CIDRS, "more").await);

    cluster.delete(SERVICES, "web").await;
    sleep_millis(&cluster, 100).await;
    assert!(!cluster.has(CIDRS, "more").await);
}
