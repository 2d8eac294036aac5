//! What may go wrong between a decision and its binding, and in a plugin.

use crate::world::{Call, World, nodes};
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

/// Counts the bindings that the API takes.
fn counted(path: &str, call: Call, taken: &Arc<AtomicUsize>) -> Call {
    let (taken, binds) = (taken.clone(), path.ends_with("/binding"));
    let count = move |answer: &kube::Result<http::Response<_>>| {
        if binds && answer.as_ref().is_ok_and(|a| a.status().is_success()) {
            taken.fetch_add(1, SeqCst);
        }
    };
    call.inspect(count).boxed()
}

/// Four pods, two of them a gang, fill four nodes exactly. The scheduler dies just before or after one of its writes, and another takes over.
/// Returns whether it came to that write.
async fn crash_at(write: usize, arrives: bool) -> bool {
    const PODS: [&str; 4] = ["a", "b", "c", "d"];
    let w = World::bare(Env::simulated(1), |_| true).await;
    w.group("pair", 2).await;
    for (i, name) in PODS.into_iter().enumerate() {
        w.node(name, "1").await;
        let group = (i < 2).then(|| json!({ "podGroupName": "pair" }));
        w.pod(name, "1", json!({ "schedulingGroup": group })).await;
    }
    let profiles = Profiles::default().with_pod_groups(true);
    let (first, reached, taken) = (w.env.node("first", None), Cancel::new(), Arc::default());
    let (network, at, count, mut writes) = (w.env.clone(), reached.clone(), Arc::clone(&taken), 0);
    w.schedule(&first, profiles.clone(), move |path, call| {
        writes += 1;
        if writes == write {
            at.cancel();
        }
        if writes > write || (writes == write && !arrives) {
            return pending().boxed();
        }
        // What was sent arrives, whatever becomes of its sender
        let sent = network.spawn("request", counted(path, call, &count));
        sent.map(|answer| answer.expect("runs")).boxed()
    });
    if w.env
        .timeout(Duration::from_secs(60), reached.cancelled())
        .await
        .is_err()
    {
        return false;
    }
    first.kill();
    let count = taken.clone();
    w.schedule(&w.env.node("second", None), profiles, move |path, call| {
        counted(path, call, &count)
    });
    let mut used = futures::future::join_all(PODS.map(|pod| w.bound(pod))).await;
    used.sort();
    assert_eq!(used, PODS, "write {write}, arrives: {arrives}");
    // Virtual time, in which a second binding would come
    w.env.sleep(Duration::from_secs(60)).await;
    assert_eq!(
        taken.load(SeqCst),
        PODS.len(),
        "write {write}, arrives: {arrives}"
    );
    true
}

#[tokio::test(start_paused = true)]
async fn a_crash_at_any_write_binds_no_pod_twice_and_forgets_none() {
    let mut write = 1;
    while crash_at(write, false).await && crash_at(write, true).await {
        write += 1;
    }
    assert!(
        write > 9,
        "four bindings, four events and a status make more than {write} writes"
    );
}

/// One node, and the pod `p`, whose first binding gets `answer` instead of being sent. Returns when it is on its way.
async fn first_binding_gets(answer: Call) -> World {
    let w = World::bare(Env::simulated(1), |_| true).await;
    w.node("first", "1").await;
    w.pod("p", "1", json!({})).await;
    let (sent, mut answer) = (Cancel::new(), Some(answer));
    let on_its_way = sent.cancelled();
    w.schedule(&w.env, Profiles::default(), move |path, call| {
        let instead = answer.take_if(|_| path.ends_with("/binding"));
        instead.inspect(|_| sent.cancel()).unwrap_or(call)
    });
    on_its_way.await;
    w
}

#[tokio::test(start_paused = true)]
async fn a_refused_binding_is_named_and_tried_again() {
    let status =
        json!({ "kind": "Status", "status": "Failure", "code": 403, "message": "not today" });
    let refusal = http::Response::builder()
        .status(403)
        .body(status.to_string().into_bytes().into());
    let w = first_binding_gets(async { Ok(refusal.unwrap()) }.boxed()).await;
    w.waits("p", "SchedulerError", "binding rejected: not today")
        .await;
    assert_eq!(w.bound("p").await, "first");
}

#[tokio::test(start_paused = true)]
async fn a_binding_without_an_answer_is_tried_again() {
    let w = first_binding_gets(pending().boxed()).await;
    w.waits("p", "SchedulerError", "no answer within 30s").await;
    assert_eq!(w.bound("p").await, "first");
}

#[tokio::test(start_paused = true)]
async fn a_pod_assumed_on_a_node_that_is_deleted_goes_elsewhere() {
    let w = first_binding_gets(pending().boxed()).await;
    w.node("second", "1").await;
    Api::<Node>::all(w.client.clone())
        .delete("first", &Default::default())
        .await
        .unwrap();
    w.waits("p", "SchedulerError", "node \"first\" was deleted")
        .await;
    assert_eq!(w.bound("p").await, "second");
}

#[tokio::test(start_paused = true)]
async fn a_pod_deleted_in_flight_frees_its_room_at_once() {
    let w = first_binding_gets(pending().boxed()).await;
    w.pod("next", "1", json!({})).await;
    w.waits("next", "Unschedulable", "Insufficient cpu").await;
    let begun = w.env.now();
    w.remove("p").await;
    assert_eq!(w.bound("next").await, "first");
    assert!(w.env.now() - begun < Duration::from_secs(5));
}

/// Misbehaves for the pod `poison` until it is mended.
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

/// Mends when dropped, so that a test that fails leaves no thread hanging.
struct Mend(Arc<OnceLock<()>>);

impl Drop for Mend {
    fn drop(&mut self) {
        self.0.get_or_init(|| ());
    }
}

async fn is_named_contained_and_retried(env: Env, fault: Fault, text: &str) {
    let mend = Mend(Arc::default());
    let plugin = Faulty(fault, mend.0.clone());
    let profiles = Profiles::only(DEFAULT_SCHEDULER, move || {
        plugins::kubernetes().filter(plugin.clone())
    });
    let w = World::with(env, profiles.with_time_limit(Duration::from_millis(500))).await;
    w.node("only", "2").await;
    w.pod("poison", "1", json!({})).await;
    w.waits("poison", "SchedulerError", text).await;
    w.event("poison", "FailedScheduling", text).await;
    w.pod("bystander", "1", json!({})).await;
    assert_eq!(w.bound("bystander").await, "only");
    assert_eq!(nodes(&w.pods.list())["poison"], None);
    drop(mend);
    assert_eq!(w.bound("poison").await, "only");
}

#[tokio::test(start_paused = true)]
async fn a_plugin_that_panics_is_named_contained_and_retried() {
    for (fault, place) in [
        (Fault::PanicsInFilter, "filter"),
        (Fault::PanicsInReserve, "reserve"),
    ] {
        let text = format!("plugin \"Faulty\" panicked: in {place}");
        is_named_contained_and_retried(Env::simulated(1), fault, &text).await;
    }
}

#[tokio::test]
async fn a_plugin_that_hangs_is_named_contained_and_retried() {
    let text = "plugin \"Faulty\" did not return within 500ms";
    is_named_contained_and_retried(Env::real(), Fault::Hangs, text).await;
}

/// Takes a gang whole, and panics when the pod `other` is released.
#[derive(Debug)]
struct PanicsOnRelease;

impl Scheduler for PanicsOnRelease {
    fn schedule(&mut self, pods: &[Arc<PodInfo>], cluster: &Snapshot) -> Decision {
        Decision::Group(vec![cluster.node("n1").expect("there"); pods.len()])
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
async fn a_panic_over_another_pod_does_not_fail_the_next_gang() {
    let profiles = Profiles::only(DEFAULT_SCHEDULER, || PanicsOnRelease).with_pod_groups(true);
    let w = World::with(Env::simulated(1), profiles).await;
    w.node("n1", "2").await;
    w.pod("other", "1", json!({ "nodeName": "n1" })).await;
    w.env.sleep(Duration::from_secs(1)).await;
    w.remove("other").await;
    w.group("job", 2).await;
    let begun = w.env.now();
    w.member("a", "1").await;
    w.member("b", "1").await;
    w.bound("a").await;
    assert!(
        w.env.now() - begun < Duration::from_secs(1),
        "it backed off"
    );
}

/// Accepts a gang whole, and panics whenever a reservation is released.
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
    let w = World::with(Env::simulated(1), profiles.with_pod_groups(true)).await;
    w.node("n1", "2").await;
    w.group("job", 2).await;
    let begun = w.env.now();
    w.member("a", "1").await;
    w.member("b", "1").await;
    w.bound("a").await;
    w.bound("b").await;
    assert!(
        w.env.now() - begun < Duration::from_secs(1),
        "a member backed off"
    );
}

#[tokio::test(start_paused = true)]
async fn a_binding_is_in_flight_once_it_has_its_volume() {
    let w = World::bare(Env::simulated(1), |_| true).await;
    w.node("n1", "9").await;
    w.node("n2", "9").await;
    let class = json!({ "metadata": { "name": "late" }, "provisioner": "example.com/disk", "volumeBindingMode": "WaitForFirstConsumer" });
    w.post("/apis/storage.k8s.io/v1/storageclasses", class)
        .await
        .unwrap();
    let names = || (0..Scheduling::MAX_CALLS_IN_FLIGHT).map(|n| format!("p{n}"));
    for name in names() {
        let spec = json!({ "storageClassName": "late", "accessModes": ["ReadWriteOnce"], "resources": { "requests": { "storage": "1" } } });
        let claim = json!({ "metadata": { "name": name }, "spec": spec });
        w.post("/api/v1/namespaces/default/persistentvolumeclaims", claim)
            .await
            .unwrap();
        let volume = json!({ "name": "v", "persistentVolumeClaim": { "claimName": name } });
        w.pod(&name, "1m", json!({ "volumes": [volume] })).await;
    }
    w.schedule(&w.env, Profiles::default(), |path, call| {
        match path.contains("/pods/p") && path.ends_with("/binding") {
            true => pending().boxed(),
            false => call,
        }
    });
    let is_placed = async |name| {
        w.env.sleep(Duration::from_secs(1)).await;
        w.pod(name, "1m", json!({})).await;
        w.env
            .timeout(Duration::from_secs(5), w.bound(name))
            .await
            .is_ok()
    };
    assert!(is_placed("while-they-wait").await);
    let claims = Api::<PersistentVolumeClaim>::namespaced(w.client.clone(), "default");
    for name in names() {
        let metadata = json!({ "annotations": { "pv.kubernetes.io/bind-completed": "yes" } });
        let bound = Patch::Merge(json!({ "metadata": metadata, "spec": { "volumeName": name } }));
        claims
            .patch(&name, &Default::default(), &bound)
            .await
            .unwrap();
    }
    assert!(!is_placed("while-they-bind").await);
}

#[tokio::test(start_paused = true)]
async fn nothing_is_listed_for_a_pod_that_is_missing() {
    let w = World::new().await;
    let direct = w.client.clone();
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
