//! Work in proportion to the change, counted in requests and reconciles.

use crate::{
    faults::{FaultyCluster, JOBS, NAMESPACES, PODS, named, pod},
    harness::TestCluster,
};
use k8s_openapi::api::{
    apps::v1::ReplicaSet,
    core::v1::{Pod, ResourceQuota, Service},
    policy::v1::PodDisruptionBudget,
};
use luthier_controllers::Options;
use serde_json::{Value, json};
use std::{collections::BTreeSet, time::Duration};

pub const APPS: &str = "/apis/apps/v1/namespaces/default";
const CLAIMS: &str = "/api/v1/namespaces/default/persistentvolumeclaims";
const NODES: &str = "/api/v1/nodes";
pub const SERVICES: &str = "/api/v1/namespaces/default/services";
const SLICES: &str = "/apis/discovery.k8s.io/v1/namespaces/default/endpointslices";

/// Returns a workload whose pods have the label `app: NAME`, with `spec` added to its spec.
pub fn workload(name: &str, mut spec: Value) -> Value {
    let labels = json!({ "app": name });
    spec["selector"] = json!({ "matchLabels": labels });
    spec["template"]["metadata"] = json!({ "labels": labels });
    spec["template"]["spec"]["containers"] = json!([{ "name": "c", "image": "none" }]);
    json!({ "metadata": { "name": name }, "spec": spec })
}

fn job(name: &str, mut spec: Value) -> Value {
    spec["manualSelector"] = true.into();
    spec["template"]["spec"]["restartPolicy"] = "Never".into();
    workload(name, spec)
}

pub fn service(name: &str) -> Value {
    let spec = json!({ "selector": { "app": name }, "ports": [{ "port": 80 }] });
    json!({ "metadata": { "name": name }, "spec": spec })
}

pub fn name_of(object: &Value) -> &str {
    object["metadata"]["name"].as_str().unwrap()
}

/// Starts some controllers, and the node `idle`, on which only the test changes pods.
pub async fn start(controllers: &[&str]) -> FaultyCluster {
    let cluster = FaultyCluster::idle(0).await;
    cluster.create(NODES, named("idle")).await;
    let names = controllers.iter().copied().chain(["serviceaccount"]);
    cluster.run(Options::default().with_controllers(names));
    cluster.sleep(1).await;
    cluster
}

/// Reports a pod as running, with an address that follows from `number`.
pub async fn run_pod(cluster: &FaultyCluster, name: &str, number: usize, is_ready: bool) {
    let ready = json!({ "type": "Ready", "status": if is_ready { "True" } else { "False" } });
    let ip = format!("10.1.0.{}", number + 1);
    let status = json!({ "status": { "phase": "Running", "podIP": ip, "conditions": [ready] } });
    cluster.patch(PODS, &format!("{name}/status"), status).await;
}

pub async fn sleep_millis(cluster: &FaultyCluster, millis: u64) {
    cluster.inner.env.sleep(Duration::from_millis(millis)).await;
}

/// Returns the number of the controllers' writes whose method and path contain all `parts`.
pub fn writes(cluster: &FaultyCluster, parts: &[&str]) -> usize {
    let has_all = |write: &&String| parts.iter().all(|part| write.contains(part));
    cluster.faults(|faults| faults.writes.iter().filter(has_all).count())
}

fn reads(cluster: &FaultyCluster, path: &str) -> usize {
    cluster.faults(|faults| faults.reads.iter().filter(|read| *read == path).count())
}

pub fn forget_requests(cluster: &FaultyCluster) {
    cluster.faults(|faults| {
        faults.reads.clear();
        faults.writes.clear();
    });
}

pub async fn ready_endpoints(cluster: &FaultyCluster) -> usize {
    let slices = cluster.items(SLICES).await;
    let lists = slices.iter().filter_map(|s| s["endpoints"].as_array());
    let ready = lists.flatten().filter(|e| e["conditions"]["ready"] == true);
    ready.count()
}

#[tokio::test(start_paused = true)]
async fn controllers_that_keep_up_report_each_ready_pod_at_once_with_one_write() {
    let on_node = json!({ "spec": { "nodeName": "idle" } });
    let deployment = workload("web", json!({ "replicas": 20, "template": on_node }));
    let parallel =
        json!({ "replicas": 20, "podManagementPolicy": "Parallel", "template": on_node });
    let batch = job("web", json!({ "parallelism": 20, "template": on_node }));

    for (collection, object, ready) in [
        (format!("{APPS}/deployments"), deployment, "readyReplicas"),
        (
            format!("{APPS}/statefulsets"),
            workload("web", parallel),
            "readyReplicas",
        ),
        (JOBS.to_owned(), batch, "ready"),
    ] {
        let workloads = ["deployment", "replicaset", "statefulset", "job"];
        let cluster = start(&[&workloads[..], &["endpoint", "endpointslice"]].concat()).await;
        let reported = async || cluster.get(&collection, "web").await["status"][ready].take();
        cluster.create(SERVICES, service("web")).await;
        cluster.create(&collection, object).await;
        cluster.sleep(2).await;
        forget_requests(&cluster);

        let pods = cluster.items(PODS).await;
        for (number, pod) in pods.iter().enumerate() {
            run_pod(&cluster, name_of(pod), number, true).await;
            sleep_millis(&cluster, 20).await;

            assert_eq!(reported().await, number + 1, "{collection}");
            assert_eq!(ready_endpoints(&cluster).await, number + 1);
        }

        assert_eq!(pods.len(), 20);
        for kind in [
            "/replicasets/",
            "/endpointslices/",
            "/endpoints/",
            &collection,
        ] {
            let count = writes(&cluster, &[kind]);
            assert!(count <= 20, "{count} writes to {kind} for {collection}");
        }
    }
}

#[tokio::test(start_paused = true)]
async fn first_and_final_statuses_are_written_at_once_after_a_burst() {
    let cluster = start(&["deployment", "replicaset"]).await;
    let deployments = format!("{APPS}/deployments");
    for number in 0..80 {
        let empty = workload(&format!("empty-{number}"), json!({ "replicas": 0 }));
        cluster.create(&deployments, empty).await;
    }
    cluster.sleep(1).await;
    forget_requests(&cluster);

    for name in ["quick", "stuck"] {
        let spec = json!({ "replicas": 2, "template": { "spec": { "nodeName": "idle" } } });
        cluster.create(&deployments, workload(name, spec)).await;
    }
    sleep_millis(&cluster, 100).await;
    let pods = cluster.items(PODS).await;
    let quick = pods.iter().map(name_of).filter(|n| n.starts_with("quick"));
    for (number, name) in quick.enumerate() {
        run_pod(&cluster, name, number, true).await;
        sleep_millis(&cluster, 50).await;
    }

    let quick = cluster.get(&deployments, "quick").await;
    assert_eq!(quick["status"]["availableReplicas"], 2);
    let stuck = cluster.get(&deployments, "stuck").await;
    assert_eq!(stuck["status"]["replicas"], 2);
}

#[tokio::test(start_paused = true)]
async fn endpoints_are_published_and_withdrawn_at_once_after_a_burst() {
    let cluster = start(&["replicaset", "endpointslice"]).await;
    let spec = json!({ "replicas": 3, "template": { "spec": { "nodeName": "idle" } } });
    let sets = format!("{APPS}/replicasets");
    cluster.create(&sets, workload("web", spec)).await;
    cluster.create(SERVICES, service("web")).await;
    cluster.sleep(1).await;
    for number in 0..70 {
        cluster
            .create(SERVICES, service(&format!("s{number}")))
            .await;
    }
    cluster.sleep(1).await;
    forget_requests(&cluster);

    let pods = cluster.items(PODS).await;
    for (number, pod) in pods.iter().enumerate() {
        run_pod(&cluster, name_of(pod), number, true).await;
        sleep_millis(&cluster, 5).await;
        assert_eq!(ready_endpoints(&cluster).await, number + 1);
    }

    run_pod(&cluster, name_of(&pods[0]), 0, false).await;
    sleep_millis(&cluster, 5).await;
    assert_eq!(ready_endpoints(&cluster).await, 2);
}

#[tokio::test(start_paused = true)]
async fn endpoint_that_fails_is_withdrawn_at_once_while_other_pods_are_starting() {
    let cluster = start(&["replicaset", "endpointslice"]).await;
    let spec = json!({ "replicas": 3, "template": { "spec": { "nodeName": "idle" } } });
    cluster.create(SERVICES, service("web")).await;
    cluster
        .create(&format!("{APPS}/replicasets"), workload("web", spec))
        .await;
    cluster.sleep(1).await;
    let pods = cluster.items(PODS).await;
    run_pod(&cluster, name_of(&pods[0]), 0, true).await;
    cluster.sleep(1).await;

    for is_ready in [true, false] {
        run_pod(&cluster, name_of(&pods[1]), 1, is_ready).await;
        sleep_millis(&cluster, 5).await;
        assert_eq!(ready_endpoints(&cluster).await, 1 + usize::from(is_ready));
    }
}

#[tokio::test(start_paused = true)]
async fn changes_that_outrun_their_writes_are_batched_and_a_single_one_is_published_at_once() {
    let cluster = start(&["endpoint", "endpointslice"]).await;
    for number in 0..200 {
        let mut pod = pod(&format!("p{number}"), "idle", json!({}));
        pod["metadata"]["labels"] = json!({ "app": "web" });
        cluster.create(PODS, pod).await;
        run_pod(&cluster, &format!("p{number}"), number, true).await;
    }
    cluster.create(SERVICES, service("web")).await;
    cluster.sleep(1).await;
    forget_requests(&cluster);

    cluster.faults(|faults| faults.latency = Some(Duration::from_millis(40)));
    for number in 0..100 {
        run_pod(&cluster, &format!("p{number}"), number, false).await;
        sleep_millis(&cluster, 4).await;
    }
    cluster.sleep(1).await;
    assert_eq!(ready_endpoints(&cluster).await, 100);
    assert!(writes(&cluster, &["/endpoints/"]) <= 15);
    assert!(writes(&cluster, &["/endpointslices/"]) <= 30);

    cluster.faults(|faults| faults.latency = None);
    run_pod(&cluster, "p0", 0, true).await;
    sleep_millis(&cluster, 1).await;
    assert_eq!(ready_endpoints(&cluster).await, 101);
}

#[tokio::test(start_paused = true)]
async fn update_that_changes_no_count_and_no_endpoint_wakes_no_controller() {
    let w = TestCluster::start(1).await;
    w.create::<Service>(service("web")).await;
    let set = workload("web", json!({ "replicas": 3 }));
    w.create::<ReplicaSet>(set).await;
    let budget = json!({ "minAvailable": 1, "selector": { "matchLabels": { "app": "web" } } });
    let budget = json!({ "metadata": { "name": "web" }, "spec": budget });
    w.create::<PodDisruptionBudget>(budget).await;
    let quota = json!({ "metadata": { "name": "web" }, "spec": { "hard": { "pods": "9" } } });
    w.create::<ResourceQuota>(quota).await;
    w.env.sleep(Duration::from_secs(10)).await;

    let reconciles = || {
        let counts = w.reconciles.lock().unwrap();
        [
            "endpoints",
            "endpointslice",
            "replicaset",
            "disruption",
            "resourcequota",
        ]
        .map(|name| counts[format!("{name}-controller").as_str()])
    };
    let before = reconciles();
    for pod in w.list::<Pod>().await {
        let patch = json!({ "metadata": { "annotations": { "a.test/note": "1" } } });
        w.patch::<Pod>(&pod.metadata.name.unwrap(), patch).await;
    }
    w.env.sleep(Duration::from_secs(1)).await;
    assert_eq!(reconciles(), before);
}

#[tokio::test(start_paused = true)]
async fn restart_at_rest_makes_no_request_for_any_object() {
    let cluster = FaultyCluster::idle(2).await;
    let options = || Options::default().with_cluster_cidrs(["10.42.0.0/16".parse().unwrap()]);
    let first = cluster.run(options());
    cluster.sleep(1).await;
    for kind in ["deployments", "statefulsets", "daemonsets"] {
        cluster
            .create(&format!("{APPS}/{kind}"), workload(kind, json!({})))
            .await;
        cluster.create(SERVICES, service(kind)).await;
    }
    cluster.create(JOBS, job("batch", json!({}))).await;
    cluster.sleep(10).await;
    assert_eq!(cluster.items(PODS).await.len(), 5);

    first.cancel();
    cluster.sleep(1).await;
    forget_requests(&cluster);
    cluster.run(options());
    cluster.sleep(10).await;

    cluster.faults(|faults| {
        faults
            .reads
            .retain(|path| path.contains("/default/") || path.contains("/nodes/"));
        assert_eq!(faults.reads, [""; 0]);
        assert_eq!(faults.writes, [""; 0]);
    });
}

#[tokio::test(start_paused = true)]
async fn pods_of_a_terminating_namespace_are_not_replaced_one_by_one() {
    let cluster = start(&["replicaset"]).await;
    cluster.create(NAMESPACES, named("team")).await;
    cluster.sleep(1).await;
    let set = workload("web", json!({ "replicas": 10 }));
    cluster
        .create("/apis/apps/v1/namespaces/team/replicasets", set)
        .await;
    cluster.sleep(1).await;
    cluster.delete(NAMESPACES, "team").await;
    cluster.sleep(1).await;
    forget_requests(&cluster);

    let pods = "/api/v1/namespaces/team/pods";
    for pod in cluster.items(pods).await {
        cluster.delete(pods, name_of(&pod)).await;
        sleep_millis(&cluster, 20).await;
    }
    assert_eq!(writes(&cluster, &["POST", pods]), 1);

    cluster.sleep(30).await;
    forget_requests(&cluster);
    cluster.sleep(30).await;
    assert_eq!(writes(&cluster, &[]), 0);
}

#[tokio::test(start_paused = true)]
async fn orphan_is_adopted_from_among_many_others() {
    let cluster = start(&["replicaset"]).await;
    for number in 0..70 {
        let mut pod = pod(&format!("p{number}"), "idle", json!({}));
        pod["metadata"]["labels"] = json!({ "app": format!("a{number}") });
        cluster.create(PODS, pod).await;
    }
    cluster
        .create(&format!("{APPS}/replicasets"), workload("a7", json!({})))
        .await;
    cluster.sleep(1).await;

    let adopted = cluster.get(PODS, "p7").await;
    assert_eq!(adopted["metadata"]["ownerReferences"][0]["name"], "a7");
    assert_eq!(writes(&cluster, &[PODS]), 1);
}

#[tokio::test(start_paused = true)]
async fn nodes_that_join_one_by_one_get_distinct_ranges_without_a_list_for_each() {
    let cluster = FaultyCluster::idle(1).await;
    let ranges = ["10.42.0.0/16".parse().unwrap()];
    let options = Options::default().with_controllers(["nodeipam"]);
    cluster.run(options.with_cluster_cidrs(ranges));
    cluster.sleep(1).await;
    forget_requests(&cluster);

    for number in 0..10 {
        cluster
            .create(NODES, named(&format!("late-{number}")))
            .await;
        sleep_millis(&cluster, 100).await;
    }

    let nodes = cluster.items(NODES).await;
    let ranges = nodes.iter().filter_map(|n| n["spec"]["podCIDR"].as_str());
    assert_eq!(BTreeSet::from_iter(ranges).len(), 11);
    assert_eq!(reads(&cluster, NODES), 0);
}

#[tokio::test(start_paused = true)]
async fn claims_that_are_deleted_together_share_lists_and_a_used_one_stays() {
    let cluster = FaultyCluster::idle(0).await;
    let resources = json!({ "requests": { "storage": "1Gi" } });
    let spec = json!({ "accessModes": ["ReadWriteOnce"], "resources": resources });
    for number in 0..40 {
        let name = format!("c{number}");
        let metadata = json!({ "name": name, "finalizers": ["kubernetes.io/pvc-protection"] });
        cluster
            .create(CLAIMS, json!({ "metadata": metadata, "spec": spec }))
            .await;
    }
    cluster.run(Options::default().with_controllers(["serviceaccount", "pvc-protection"]));
    cluster.sleep(1).await;

    // The controller learns of the pod only from its lists, and of all deletions at once.
    cluster.faults(|faults| faults.stale = Some("s"));
    let volume = json!({ "name": "v", "persistentVolumeClaim": { "claimName": "c39" } });
    cluster
        .create(PODS, pod("user", "idle", json!({ "volumes": [volume] })))
        .await;
    for number in 0..40 {
        cluster.delete(CLAIMS, &format!("c{number}")).await;
    }
    forget_requests(&cluster);
    cluster.faults(|faults| faults.stale = Some("/pods"));
    cluster.sleep(2).await;

    let left = cluster.items(CLAIMS).await;
    assert_eq!(Vec::from_iter(left.iter().map(name_of)), ["c39"]);
    let lists = reads(&cluster, PODS);
    assert!(lists <= 20, "{lists} lists");
}

#[tokio::test(start_paused = true)]
async fn lease_renewals_of_healthy_nodes_cause_no_reconcile() {
    let w = TestCluster::start(20).await;
    w.env.sleep(Duration::from_secs(15)).await;
    let reconciles = || w.reconciles.lock().unwrap()["node-lifecycle-controller"];

    // There are 200 renewals. What remains is 20 ticks, and a timer for each grace period.
    let before = reconciles();
    w.env.sleep(Duration::from_secs(100)).await;
    let count = reconciles() - before;
    assert!(count <= 120, "{count} reconciles");
}

#[tokio::test(start_paused = true)]
async fn new_deployment_gets_its_pods_without_a_read_of_it_or_its_set() {
    let cluster = start(&["deployment", "replicaset"]).await;
    forget_requests(&cluster);
    let deployment = workload("web", json!({ "replicas": 3 }));
    cluster
        .create(&format!("{APPS}/deployments"), deployment)
        .await;
    cluster.sleep(2).await;

    assert_eq!(cluster.items(PODS).await.len(), 3);
    cluster.faults(|faults| {
        faults.reads.retain(|path| path.starts_with(APPS));
        assert_eq!(faults.reads, [""; 0]);
    });
}
