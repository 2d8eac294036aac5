//! Tests of faults between a decision and its binding, and of faulty plugins.

use crate::test_cluster::{Call, TestCluster, nodes};
use futures::FutureExt;
use k8s_openapi::api::core::v1::{Node, PersistentVolumeClaim};
use kube::{Api, Client, api::Patch};
use luthier_env::{Cancel, Env};
use luthier_sched::{
    Decision, Explanation, FilterPlugin, FirstFit, NodeId, NodeSet, PodInfo, PodUid, Rejection,
    Scheduler, Snapshot, plugins,
};
use luthier_sched_kube::{ClusterSnapshot, DEFAULT_SCHEDULER, Profiles, Scheduling};
use serde_json::json;
use std::{
    future::pending,
    sync::{
        Arc, OnceLock,
        atomic::{AtomicUsize, Ordering::SeqCst},
    },
    time::Duration,
};

/// Counts the bindings that the API server accepts.
fn counted(path: &str, call: Call, taken: &Arc<AtomicUsize>) -> Call {
    let (taken, binds) = (taken.clone(), path.ends_with("/binding"));
    let count = move |answer: &kube::Result<http::Response<_>>| {
        if binds && answer.as_ref().is_ok_and(|a| a.status().is_success()) {
            taken.fetch_add(1, SeqCst);
        }
    };
    call.inspect(count).boxed()
}

/// Schedules four pods, two of them a gang, that fill four nodes exactly. The scheduler is killed
/// just before or after its write number `write`, and another takes over. Returns whether the first
/// scheduler reached that write.
async fn crash_at(write: usize, arrives: bool) -> bool {
    const PODS: [&str; 4] = ["a", "b", "c", "d"];
    let cluster = TestCluster::bare(Env::simulated(1), |_| true).await;
    cluster.group("pair", 2).await;
    for (i, name) in PODS.into_iter().enumerate() {
        cluster.node(name, "1").await;
        let group = (i < 2).then(|| json!({ "podGroupName": "pair" }));
        cluster
            .pod(name, "1", json!({ "schedulingGroup": group }))
            .await;
    }
    let profiles = Profiles::default().with_pod_groups(true);
    let first = cluster.env.node("first", None);
    let reached = Cancel::new();
    let taken = Arc::default();
    let network = cluster.env.clone();
    let at = reached.clone();
    let count = Arc::clone(&taken);
    let mut writes = 0;
    cluster.schedule(&first, profiles.clone(), move |path, call| {
        writes += 1;
        if writes == write {
            at.cancel();
        }
        if writes > write || (writes == write && !arrives) {
            return pending().boxed();
        }
        // A sent request arrives even if its sender is killed.
        let sent = network.spawn("request", counted(path, call, &count));
        sent.map(|answer| answer.expect("the request task completes"))
            .boxed()
    });
    if cluster
        .env
        .timeout(Duration::from_secs(60), reached.cancelled())
        .await
        .is_err()
    {
        return false;
    }
    first.kill();
    let count = taken.clone();
    cluster.schedule(
        &cluster.env.node("second", None),
        profiles,
        move |path, call| counted(path, call, &count),
    );
    let mut used = futures::future::join_all(PODS.map(|pod| cluster.bound(pod))).await;
    used.sort();
    assert_eq!(used, PODS, "write {write}, arrives: {arrives}");
    // Leaves virtual time for a duplicate binding to show up.
    cluster.env.sleep(Duration::from_secs(60)).await;
    assert_eq!(
        taken.load(SeqCst),
        PODS.len(),
        "write {write}, arrives: {arrives}"
    );
    true
}

#[tokio::test(start_paused = true)]
async fn every_pod_is_bound_once_after_a_crash_at_any_write() {
    let mut write = 1;
    while crash_at(write, false).await && crash_at(write, true).await {
        write += 1;
    }
    assert!(
        write > 9,
        "expected four bindings, four events and a status update, got under {write} writes"
    );
}

/// Starts a cluster with one node and the pod `p`, whose first binding gets `answer` instead of
/// being sent. Returns once that binding is in flight.
async fn first_binding_gets(answer: Call) -> TestCluster {
    let cluster = TestCluster::bare(Env::simulated(1), |_| true).await;
    cluster.node("first", "1").await;
    cluster.pod("p", "1", json!({})).await;
    let (sent, mut answer) = (Cancel::new(), Some(answer));
    let in_flight = sent.cancelled();
    cluster.schedule(&cluster.env, Profiles::default(), move |path, call| {
        let instead = answer.take_if(|_| path.ends_with("/binding"));
        instead.inspect(|_| sent.cancel()).unwrap_or(call)
    });
    in_flight.await;
    cluster
}

#[tokio::test(start_paused = true)]
async fn rejected_binding_is_reported_and_retried() {
    let status =
        json!({ "kind": "Status", "status": "Failure", "code": 403, "message": "not today" });
    let refusal = http::Response::builder()
        .status(403)
        .body(status.to_string().into_bytes().into());
    let cluster = first_binding_gets(async { Ok(refusal.unwrap()) }.boxed()).await;
    cluster
        .failed_scheduling("p", "SchedulerError", "binding rejected: not today")
        .await;
    assert_eq!(cluster.bound("p").await, "first");
}

#[tokio::test(start_paused = true)]
async fn binding_without_a_response_is_retried() {
    let cluster = first_binding_gets(pending().boxed()).await;
    cluster
        .failed_scheduling("p", "SchedulerError", "no response within 30s")
        .await;
    assert_eq!(cluster.bound("p").await, "first");
}

#[tokio::test(start_paused = true)]
async fn pod_assumed_on_a_deleted_node_is_rescheduled() {
    let cluster = first_binding_gets(pending().boxed()).await;
    cluster.node("second", "1").await;
    Api::<Node>::all(cluster.client.clone())
        .delete("first", &Default::default())
        .await
        .unwrap();
    cluster
        .failed_scheduling("p", "SchedulerError", "node \"first\" was deleted")
        .await;
    assert_eq!(cluster.bound("p").await, "second");
}

#[tokio::test(start_paused = true)]
async fn pod_deleted_during_binding_frees_its_resources_immediately() {
    let cluster = first_binding_gets(pending().boxed()).await;
    cluster.pod("next", "1", json!({})).await;
    cluster
        .failed_scheduling("next", "Unschedulable", "Insufficient cpu")
        .await;
    let started = cluster.env.now();
    cluster.remove("p").await;
    assert_eq!(cluster.bound("next").await, "first");
    assert!(cluster.env.now() - started < Duration::from_secs(5));
}

/// A plugin that misbehaves for the pod `poison` until it is repaired.
#[derive(Clone, Debug)]
struct Faulty(Fault, Arc<OnceLock<()>>);

#[derive(Copy, Clone, Debug)]
enum Fault {
    PanicsInFilter,
    PanicsInReserve,
    Hangs,
}

impl Faulty {
    fn on(&self, pod: &PodInfo) -> Option<Fault> {
        (&*pod.name == "poison" && self.1.get().is_none()).then_some(self.0)
    }
}

impl FilterPlugin for Faulty {
    fn name(&self) -> &'static str {
        "Faulty"
    }

    fn filter(&mut self, pod: &PodInfo, _: &Snapshot, _: &mut NodeSet, _: &mut Rejection) {
        match self.on(pod) {
            Some(Fault::PanicsInFilter) => panic!("in filter"),
            Some(Fault::Hangs) => *self.1.wait(),
            _ => {}
        }
    }

    fn reserve(&mut self, pod: &PodInfo, _: NodeId, _: &mut Snapshot) {
        assert!(
            !matches!(self.on(pod), Some(Fault::PanicsInReserve)),
            "in reserve"
        );
    }
}

/// A guard that repairs the plugin when dropped, so that a failing test leaves no hung thread.
struct RepairOnDrop(Arc<OnceLock<()>>);

impl Drop for RepairOnDrop {
    fn drop(&mut self) {
        self.0.get_or_init(|| ());
    }
}

async fn assert_reported_and_retried(env: Env, fault: Fault, text: &str) {
    let repair = RepairOnDrop(Arc::default());
    let plugin = Faulty(fault, repair.0.clone());
    let profiles = Profiles::only(DEFAULT_SCHEDULER, move || {
        plugins::kubernetes().filter(plugin.clone())
    });
    let cluster =
        TestCluster::with(env, profiles.with_time_limit(Duration::from_millis(500))).await;
    cluster.node("only", "2").await;
    cluster.pod("poison", "1", json!({})).await;
    cluster
        .failed_scheduling("poison", "SchedulerError", text)
        .await;
    cluster.event("poison", "FailedScheduling", text).await;
    cluster.pod("bystander", "1", json!({})).await;
    assert_eq!(cluster.bound("bystander").await, "only");
    assert_eq!(nodes(&cluster.pods.list())["poison"], None);
    drop(repair);
    assert_eq!(cluster.bound("poison").await, "only");
}

#[tokio::test(start_paused = true)]
async fn plugin_panic_is_reported_contained_and_retried() {
    for (fault, place) in [
        (Fault::PanicsInFilter, "filter"),
        (Fault::PanicsInReserve, "reserve"),
    ] {
        let text = format!("plugin \"Faulty\" panicked: in {place}");
        assert_reported_and_retried(Env::simulated(1), fault, &text).await;
    }
}

#[tokio::test]
async fn plugin_hang_is_reported_contained_and_retried() {
    let text = "plugin \"Faulty\" did not return within 500ms";
    assert_reported_and_retried(Env::real(), Fault::Hangs, text).await;
}

/// A scheduler that accepts a whole gang, and panics when the pod `other` is released.
#[derive(Debug)]
struct PanicsOnRelease;

impl Scheduler for PanicsOnRelease {
    fn schedule(&mut self, pods: &[Arc<PodInfo>], cluster: &Snapshot) -> Decision {
        Decision::Group(vec![
            cluster.node("n1").expect("node n1 exists");
            pods.len()
        ])
    }

    fn release(&mut self, pod: &PodUid, node: NodeId, cluster: &mut Snapshot) {
        assert!(cluster.pods(node).iter().all(|p| &*p.name != "other"));
        cluster.remove_pod(pod, node);
    }

    fn explain(&mut self, pod: &Arc<PodInfo>, cluster: &Snapshot) -> Explanation {
        FirstFit.explain(pod, cluster)
    }
}

#[tokio::test(start_paused = true)]
async fn panic_for_another_pod_does_not_fail_the_next_gang() {
    let profiles = Profiles::only(DEFAULT_SCHEDULER, || PanicsOnRelease).with_pod_groups(true);
    let cluster = TestCluster::with(Env::simulated(1), profiles).await;
    cluster.node("n1", "2").await;
    cluster.pod("other", "1", json!({ "nodeName": "n1" })).await;
    cluster.env.sleep(Duration::from_secs(1)).await;
    cluster.remove("other").await;
    cluster.group("job", 2).await;
    let started = cluster.env.now();
    cluster.member("a", "1").await;
    cluster.member("b", "1").await;
    cluster.bound("a").await;
    assert!(
        cluster.env.now() - started < Duration::from_secs(1),
        "the gang backed off"
    );
}

/// A scheduler that accepts a whole gang, and panics whenever a reservation is released.
#[derive(Debug)]
struct PanicsOnEveryRelease;

impl Scheduler for PanicsOnEveryRelease {
    fn schedule(&mut self, pods: &[Arc<PodInfo>], cluster: &Snapshot) -> Decision {
        FirstFit.schedule(pods, cluster)
    }

    fn release(&mut self, _: &PodUid, _: NodeId, _: &mut Snapshot) {
        panic!("in release");
    }

    fn explain(&mut self, pod: &Arc<PodInfo>, cluster: &Snapshot) -> Explanation {
        FirstFit.explain(pod, cluster)
    }
}

#[tokio::test(start_paused = true)]
async fn panic_while_ending_a_gang_trial_does_not_fail_the_first_binding() {
    let profiles = Profiles::only(DEFAULT_SCHEDULER, || PanicsOnEveryRelease);
    let cluster = TestCluster::with(Env::simulated(1), profiles.with_pod_groups(true)).await;
    cluster.node("n1", "2").await;
    cluster.group("job", 2).await;
    let started = cluster.env.now();
    cluster.member("a", "1").await;
    cluster.member("b", "1").await;
    cluster.bound("a").await;
    cluster.bound("b").await;
    assert!(
        cluster.env.now() - started < Duration::from_secs(1),
        "a member backed off"
    );
}

/// Starts the nodes `n1` and `n2` and the class `late`, but no scheduler.
async fn cluster_with_late_binding() -> TestCluster {
    let cluster = TestCluster::bare(Env::simulated(1), |_| true).await;
    cluster.node("n1", "9").await;
    cluster.node("n2", "9").await;
    let class = json!({ "metadata": { "name": "late" }, "provisioner": "example.com/disk", "volumeBindingMode": "WaitForFirstConsumer" });
    cluster
        .post("/apis/storage.k8s.io/v1/storageclasses", class)
        .await
        .expect("the StorageClass is created");
    cluster
}

/// Creates a pod, and a claim of the same name that waits for it.
async fn add_pod_with_claim(cluster: &TestCluster, name: &str) {
    let spec = json!({ "storageClassName": "late", "accessModes": ["ReadWriteOnce"], "resources": { "requests": { "storage": "1" } } });
    let claim = json!({ "metadata": { "name": name }, "spec": spec });
    cluster
        .post("/api/v1/namespaces/default/persistentvolumeclaims", claim)
        .await
        .expect("the claim is created");

    let volume = json!({ "name": "v", "persistentVolumeClaim": { "claimName": name } });
    cluster
        .pod(name, "1m", json!({ "volumes": [volume] }))
        .await;
}

/// Binds a claim to a new volume that only `hosts` can reach.
async fn provision(cluster: &TestCluster, name: &str, hosts: &[&str]) {
    let on_hosts = json!({ "key": "kubernetes.io/hostname", "operator": "In", "values": hosts });
    let spec = json!({
        "storageClassName": "late", "accessModes": ["ReadWriteOnce"], "capacity": { "storage": "1" },
        "hostPath": { "path": "/data" },
        "nodeAffinity": { "required": { "nodeSelectorTerms": [{ "matchExpressions": [on_hosts] }] } },
    });
    let volume = json!({ "metadata": { "name": name }, "spec": spec });
    let created = cluster.post("/api/v1/persistentvolumes", volume);
    created.await.expect("the volume is created");

    let claims = Api::<PersistentVolumeClaim>::namespaced(cluster.client.clone(), "default");
    let metadata = json!({ "annotations": { "pv.kubernetes.io/bind-completed": "yes" } });
    let bound = Patch::Merge(json!({ "metadata": metadata, "spec": { "volumeName": name } }));
    claims
        .patch(name, &Default::default(), &bound)
        .await
        .expect("the claim is bound");
}

#[tokio::test(start_paused = true)]
async fn pod_follows_a_volume_that_was_provisioned_for_another_node() {
    let cluster = cluster_with_late_binding().await;
    add_pod_with_claim(&cluster, "p").await;
    cluster.schedule(&cluster.env, Profiles::default(), |_, call| call);
    cluster.env.sleep(Duration::from_secs(1)).await;

    let claims = Api::<PersistentVolumeClaim>::namespaced(cluster.client.clone(), "default");
    let annotations = claims.get("p").await.unwrap().metadata.annotations.unwrap();
    let selected = &annotations["volume.kubernetes.io/selected-node"];
    let other = if selected == "n1" { "n2" } else { "n1" };
    provision(&cluster, "p", &[other]).await;
    assert_eq!(cluster.bound("p").await, other);
}

#[tokio::test(start_paused = true)]
async fn binding_counts_as_in_flight_only_after_its_volume_is_bound() {
    let cluster = cluster_with_late_binding().await;
    let names = || (0..Scheduling::MAX_CALLS_IN_FLIGHT).map(|n| format!("p{n}"));
    for name in names() {
        add_pod_with_claim(&cluster, &name).await;
    }
    cluster.schedule(&cluster.env, Profiles::default(), |path, call| {
        if path.contains("/pods/p") && path.ends_with("/binding") {
            pending().boxed()
        } else {
            call
        }
    });
    let is_placed = async |name| {
        cluster.env.sleep(Duration::from_secs(1)).await;
        cluster.pod(name, "1m", json!({})).await;
        cluster
            .env
            .timeout(Duration::from_secs(5), cluster.bound(name))
            .await
            .is_ok()
    };
    assert!(is_placed("while-they-wait").await);
    for name in names() {
        provision(&cluster, &name, &["n1", "n2"]).await;
    }
    assert!(!is_placed("while-they-bind").await);
}

#[tokio::test(start_paused = true)]
async fn snapshot_for_a_missing_pod_lists_nothing() {
    let cluster = TestCluster::new().await;
    let direct = cluster.client.clone();
    let only_the_pod = tower::service_fn(move |request: http::Request<_>| {
        assert!(request.uri().path().ends_with("/pods/missing"));
        let direct = direct.clone();
        async move { direct.send(request).await }
    });
    let client = Client::new(only_the_pod, "default");
    assert!(
        ClusterSnapshot::take_for(&client, "default", "missing")
            .await
            .unwrap()
            .is_none()
    );
}
