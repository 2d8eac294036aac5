//! Attaching, detaching and expanding CSI volumes. The tests play the attacher and the kubelets.

use crate::faults::{FaultyCluster, PODS, named, pod};
use luthier_controllers::Options;
use luthier_env::Cancel;
use serde_json::{Value, json};

const ATTACHMENTS: &str = "/apis/storage.k8s.io/v1/volumeattachments";
const CLAIMS: &str = "/api/v1/namespaces/default/persistentvolumeclaims";
const CLASSES: &str = "/apis/storage.k8s.io/v1/storageclasses";
const DRIVERS: &str = "/apis/storage.k8s.io/v1/csidrivers";
const EVENTS: &str = "/api/v1/namespaces/default/events";
const NODES: &str = "/api/v1/nodes";
const VOLUMES: &str = "/api/v1/persistentvolumes";

const DRIVER: &str = "disk.example.com";
const UNIQUE_NAME: &str = "kubernetes.io/csi/disk.example.com^disk-1";
const NOWHERE: [&str; 0] = [];

fn run(cluster: &FaultyCluster) -> Cancel {
    cluster.run(Options::default().with_controllers([
        "attachdetach",
        "persistentvolume-binder",
        "persistentvolume-expander",
        "pv-protection",
        "serviceaccount",
    ]))
}

/// Starts the ready nodes `a` and `b`, and the claim `data`, which is bound to the volume `data`.
async fn start(mode: &str) -> (FaultyCluster, Cancel) {
    let cluster = FaultyCluster::idle(0).await;
    for node in ["a", "b"] {
        add_node(&cluster, node).await;
    }
    let class = json!({ "metadata": { "name": "disks" }, "provisioner": DRIVER, "allowVolumeExpansion": true });
    cluster.create(CLASSES, class).await;
    add_volume(&cluster, named("data"), mode).await;

    let controllers = run(&cluster);
    cluster.sleep(1).await;
    (cluster, controllers)
}

async fn add_node(cluster: &FaultyCluster, name: &str) {
    let annotations = json!({ "volumes.kubernetes.io/controller-managed-attach-detach": "true" });
    let node = json!({ "metadata": { "name": name, "annotations": annotations } });
    cluster.create(NODES, node).await;
    set_ready(cluster, name, "True").await;
}

/// Completes and creates a volume with the handle `disk-1`, and a claim of the same name.
async fn add_volume(cluster: &FaultyCluster, mut volume: Value, mode: &str) {
    let name = volume["metadata"]["name"].clone();
    volume["spec"] = json!({
        "capacity": { "storage": "2Gi" }, "accessModes": [mode], "storageClassName": "disks",
        "csi": { "driver": DRIVER, "volumeHandle": "disk-1" },
    });
    cluster.create(VOLUMES, volume).await;

    let spec = json!({
        "resources": { "requests": { "storage": "2Gi" } }, "accessModes": [mode],
        "storageClassName": "disks", "volumeName": name,
    });
    let claim = json!({ "metadata": { "name": name }, "spec": spec });
    cluster.create(CLAIMS, claim).await;
}

async fn add_pod(cluster: &FaultyCluster, name: &str, node: &str, claim: &str) {
    let volume = json!({ "name": "v", "persistentVolumeClaim": { "claimName": claim } });
    let pod = pod(name, node, json!({ "volumes": [volume] }));
    cluster.create(PODS, pod).await;
    cluster.sleep(1).await;
}

async fn delete_pod(cluster: &FaultyCluster, name: &str) {
    cluster.delete(PODS, name).await;
    cluster.sleep(1).await;
}

async fn set_node_status(cluster: &FaultyCluster, node: &str, status: Value) {
    let patch = json!({ "status": status });
    cluster.patch(NODES, &format!("{node}/status"), patch).await;
    cluster.sleep(1).await;
}

async fn set_ready(cluster: &FaultyCluster, node: &str, status: &str) {
    let conditions = json!([{ "type": "Ready", "status": status }]);
    set_node_status(cluster, node, json!({ "conditions": conditions })).await;
}

async fn set_in_use(cluster: &FaultyCluster, node: &str, is_in_use: bool) {
    let names = Vec::from_iter(is_in_use.then_some(UNIQUE_NAME));
    set_node_status(cluster, node, json!({ "volumesInUse": names })).await;
}

async fn attachment_on(cluster: &FaultyCluster, node: &str) -> String {
    let all = cluster.items(ATTACHMENTS).await;
    let found = all.iter().find(|a| a["spec"]["nodeName"] == node).unwrap();
    found["metadata"]["name"].as_str().unwrap().to_owned()
}

async fn set_attachment_status(cluster: &FaultyCluster, node: &str, status: Value) {
    let path = format!("{}/status", attachment_on(cluster, node).await);
    let patch = json!({ "status": status });
    cluster.patch(ATTACHMENTS, &path, patch).await;
    cluster.sleep(1).await;
}

/// Starts the pod `first` on node `a`, with its volume attached and mounted.
async fn mount_on_a(cluster: &FaultyCluster) {
    add_pod(cluster, "first", "a", "data").await;
    set_attachment_status(cluster, "a", json!({ "attached": true })).await;
    set_in_use(cluster, "a", true).await;
}

/// Returns the nodes that have a VolumeAttachment, sorted.
async fn attached_to(cluster: &FaultyCluster) -> Vec<String> {
    let all = cluster.items(ATTACHMENTS).await;
    let nodes = all.iter().map(|a| a["spec"]["nodeName"].as_str().unwrap());
    let mut nodes = Vec::from_iter(nodes.map(String::from));
    nodes.sort();
    nodes
}

async fn is_listed(cluster: &FaultyCluster, node: &str) -> bool {
    let listed = &cluster.get(NODES, node).await["status"]["volumesAttached"];
    listed[0]["name"] == UNIQUE_NAME
}

async fn assert_event(cluster: &FaultyCluster, object: &str, reason: &str, text: &str) {
    let events = cluster.items(EVENTS).await;
    let matches = |event: &Value| {
        event["involvedObject"]["name"] == object
            && event["reason"] == reason
            && event["message"].as_str().unwrap().contains(text)
    };
    assert!(events.iter().any(matches), "no {text:?} in {events:#?}");
}

#[tokio::test(start_paused = true)]
async fn volume_is_listed_once_attached_and_detached_once_unmounted() {
    let (cluster, _) = start("ReadWriteOnce").await;
    add_pod(&cluster, "first", "a", "data").await;
    let expected = json!({
        "attacher": DRIVER, "nodeName": "a", "source": { "persistentVolumeName": "data" },
    });
    assert_eq!(cluster.items(ATTACHMENTS).await[0]["spec"], expected);
    assert!(!is_listed(&cluster, "a").await);

    set_attachment_status(&cluster, "a", json!({ "attached": true })).await;
    assert!(is_listed(&cluster, "a").await);
    assert_event(&cluster, "first", "SuccessfulAttachVolume", "\"data\"").await;

    // A ready node is never forced.
    set_in_use(&cluster, "a", true).await;
    delete_pod(&cluster, "first").await;
    cluster.sleep(900).await;
    assert_eq!(attached_to(&cluster).await, ["a"]);

    set_in_use(&cluster, "a", false).await;
    assert_eq!(attached_to(&cluster).await, NOWHERE);
    assert!(!is_listed(&cluster, "a").await);
}

#[tokio::test(start_paused = true)]
async fn single_node_volume_moves_only_after_the_attacher_has_detached_it() {
    let (cluster, _) = start("ReadWriteOnce").await;
    mount_on_a(&cluster).await;
    let old = attachment_on(&cluster, "a").await;
    let finalizers = |list: Value| json!({ "metadata": { "finalizers": list } });
    let held = finalizers(json!(["external-attacher/disk"]));
    cluster.patch(ATTACHMENTS, &old, held).await;

    add_pod(&cluster, "second", "b", "data").await;
    let note = "Multi-Attach error for volume \"data\" Volume is already used by pod(s) first";
    assert_event(&cluster, "second", "FailedAttachVolume", note).await;

    delete_pod(&cluster, "first").await;
    set_in_use(&cluster, "a", false).await;
    cluster.sleep(900).await;
    assert_eq!(attached_to(&cluster).await, ["a"]);
    assert!(!is_listed(&cluster, "a").await);

    let released = finalizers(Value::Null);
    cluster.patch(ATTACHMENTS, &old, released).await;
    cluster.sleep(1).await;
    assert_eq!(attached_to(&cluster).await, ["b"]);
}

#[tokio::test(start_paused = true)]
async fn shared_volume_is_attached_to_each_node_of_its_pods() {
    let (cluster, _) = start("ReadWriteMany").await;
    mount_on_a(&cluster).await;
    add_pod(&cluster, "second", "b", "data").await;
    assert_eq!(attached_to(&cluster).await, ["a", "b"]);
}

#[tokio::test(start_paused = true)]
async fn two_volumes_with_one_handle_count_as_one() {
    let (cluster, _) = start("ReadWriteOnce").await;
    mount_on_a(&cluster).await;
    add_volume(&cluster, named("alias"), "ReadWriteOnce").await;
    add_pod(&cluster, "second", "b", "alias").await;
    assert_event(&cluster, "second", "FailedAttachVolume", "Multi-Attach").await;
    assert_eq!(attached_to(&cluster).await, ["a"]);
}

#[tokio::test(start_paused = true)]
async fn stale_cache_of_attachments_does_not_attach_to_a_second_node() {
    let (cluster, _) = start("ReadWriteOnce").await;
    cluster.faults(|faults| faults.stale = Some("volumeattachments"));
    add_pod(&cluster, "first", "b", "data").await;
    add_pod(&cluster, "second", "a", "data").await;
    cluster.sleep(300).await;
    assert_eq!(attached_to(&cluster).await, ["b"]);
}

#[tokio::test(start_paused = true)]
async fn create_without_a_response_keeps_the_volume_off_other_nodes_for_a_while() {
    let (cluster, _) = start("ReadWriteOnce").await;
    cluster.faults(|faults| faults.failing = Some("volumeattachments"));
    add_pod(&cluster, "first", "a", "data").await;
    assert_event(&cluster, "first", "FailedAttachVolume", "cannot create").await;
    delete_pod(&cluster, "first").await;
    cluster.faults(|faults| faults.failing = None);

    add_pod(&cluster, "second", "b", "data").await;
    cluster.sleep(60).await;
    assert_eq!(attached_to(&cluster).await, NOWHERE);
    cluster.sleep(60).await;
    assert_eq!(attached_to(&cluster).await, ["b"]);
}

#[tokio::test(start_paused = true)]
async fn new_leader_finds_an_attachment_whose_volume_object_is_gone() {
    let (cluster, controllers) = start("ReadWriteOnce").await;
    add_pod(&cluster, "first", "a", "data").await;
    let finalizers = |list: Value| json!({ "metadata": { "finalizers": list } });
    let old = attachment_on(&cluster, "a").await;
    let held = finalizers(json!(["external-attacher/disk"]));
    cluster.patch(ATTACHMENTS, &old, held).await;
    controllers.cancel();
    cluster.sleep(1).await;

    delete_pod(&cluster, "first").await;
    let released = finalizers(Value::Null);
    cluster.patch(VOLUMES, "data", released).await;
    cluster.delete(VOLUMES, "data").await;
    add_volume(&cluster, named("renamed"), "ReadWriteOnce").await;
    add_pod(&cluster, "second", "b", "renamed").await;
    run(&cluster);
    cluster.sleep(60).await;

    assert_eq!(attached_to(&cluster).await, ["a"]);
    let metadata = &cluster.get(ATTACHMENTS, &old).await["metadata"];
    assert!(metadata["deletionTimestamp"].is_string());
}

#[tokio::test(start_paused = true)]
async fn stale_caches_do_not_detach_a_volume_that_is_mounted_or_needed() {
    let (cluster, _) = start("ReadWriteOnce").await;
    add_pod(&cluster, "first", "a", "data").await;
    set_attachment_status(&cluster, "a", json!({ "attached": true })).await;

    cluster.faults(|faults| faults.stale = Some("nodes"));
    set_in_use(&cluster, "a", true).await;
    delete_pod(&cluster, "first").await;
    assert!(is_listed(&cluster, "a").await);

    cluster.faults(|faults| faults.stale = Some("pods"));
    add_pod(&cluster, "second", "a", "data").await;
    set_in_use(&cluster, "a", false).await;
    cluster.sleep(60).await;
    assert!(is_listed(&cluster, "a").await);
    assert_eq!(attached_to(&cluster).await, ["a"]);
}

#[tokio::test(start_paused = true)]
async fn unready_or_deleted_node_loses_a_mounted_volume_after_six_minutes() {
    for is_deleted in [false, true] {
        let (cluster, _) = start("ReadWriteOnce").await;
        mount_on_a(&cluster).await;
        if is_deleted {
            cluster.delete(NODES, "a").await;
        } else {
            set_ready(&cluster, "a", "Unknown").await;
        }
        // The time counts from when no pod needs the volume there.
        cluster.sleep(600).await;
        delete_pod(&cluster, "first").await;
        add_pod(&cluster, "second", "b", "data").await;

        cluster.sleep(350).await;
        assert_eq!(attached_to(&cluster).await, ["a"]);
        cluster.sleep(15).await;
        assert_eq!(attached_to(&cluster).await, ["b"]);
    }
}

#[tokio::test(start_paused = true)]
async fn deleted_node_loses_a_volume_at_once_only_if_it_was_unready_and_did_not_use_it() {
    for (ready, is_in_use, expected) in [
        ("Unknown", false, "b"),
        ("Unknown", true, "a"),
        ("True", false, "a"),
    ] {
        let (cluster, _) = start("ReadWriteOnce").await;
        mount_on_a(&cluster).await;
        set_in_use(&cluster, "a", is_in_use).await;
        set_ready(&cluster, "a", ready).await;

        cluster.delete(NODES, "a").await;
        delete_pod(&cluster, "first").await;
        add_pod(&cluster, "second", "b", "data").await;
        assert_eq!(
            attached_to(&cluster).await,
            [expected],
            "{ready} {is_in_use}"
        );
    }
}

#[tokio::test(start_paused = true)]
async fn hundred_failing_nodes_do_not_keep_a_shared_volume_from_another() {
    let (cluster, _) = start("ReadWriteMany").await;
    cluster.faults(|faults| faults.failing = Some("-failing"));
    for number in 0..100 {
        let node = format!("a{number}-failing");
        add_node(&cluster, &node).await;
        add_pod(&cluster, &format!("p{number}"), &node, "data").await;
    }

    add_pod(&cluster, "last", "b", "data").await;
    // The next attempt comes after a backoff of up to 30 s.
    cluster.sleep(60).await;
    assert_eq!(attached_to(&cluster).await, ["b"]);
}

#[tokio::test(start_paused = true)]
async fn out_of_service_taint_detaches_at_once() {
    let (cluster, _) = start("ReadWriteOnce").await;
    mount_on_a(&cluster).await;
    delete_pod(&cluster, "first").await;

    let taint = json!({ "key": "node.kubernetes.io/out-of-service", "effect": "NoExecute" });
    let patch = json!({ "spec": { "taints": [taint] } });
    cluster.patch(NODES, "a", patch).await;
    cluster.sleep(1).await;
    assert_eq!(attached_to(&cluster).await, NOWHERE);
    assert!(!is_listed(&cluster, "a").await);
}

#[tokio::test(start_paused = true)]
async fn silence_and_errors_of_the_attacher_become_events_of_the_pod() {
    let (cluster, _) = start("ReadWriteOnce").await;
    add_pod(&cluster, "first", "a", "data").await;
    cluster.sleep(135).await;
    let note = "timed out waiting for external-attacher of disk.example.com CSI driver";
    assert_event(&cluster, "first", "FailedAttachVolume", note).await;

    let error = json!({ "attached": false, "attachError": { "message": "no slot" } });
    set_attachment_status(&cluster, "a", error).await;
    let note = "AttachVolume.Attach failed for volume \"data\" : no slot";
    assert_event(&cluster, "first", "FailedAttachVolume", note).await;
}

#[tokio::test(start_paused = true)]
async fn driver_that_needs_no_attachment_loses_those_made_before_it_said_so() {
    let (cluster, _) = start("ReadWriteOnce").await;
    add_pod(&cluster, "first", "a", "data").await;
    assert_eq!(attached_to(&cluster).await, ["a"]);

    let driver = json!({ "metadata": { "name": DRIVER }, "spec": { "attachRequired": false } });
    cluster.create(DRIVERS, driver).await;
    add_pod(&cluster, "second", "b", "data").await;
    assert_eq!(attached_to(&cluster).await, NOWHERE);
}

#[tokio::test(start_paused = true)]
async fn deleted_attachment_of_a_needed_volume_is_made_again() {
    let (cluster, _) = start("ReadWriteOnce").await;
    mount_on_a(&cluster).await;
    let name = attachment_on(&cluster, "a").await;
    cluster.delete(ATTACHMENTS, &name).await;
    cluster.sleep(1).await;
    assert_eq!(attachment_on(&cluster, "a").await, name);
    assert!(!is_listed(&cluster, "a").await);
}

#[tokio::test(start_paused = true)]
async fn attachment_with_a_name_of_its_own_is_left_alone() {
    let (cluster, _) = start("ReadWriteOnce").await;
    let spec = json!({ "attacher": DRIVER, "nodeName": "b", "source": { "persistentVolumeName": "data" } });
    let foreign = json!({ "metadata": { "name": "by-hand" }, "spec": spec });
    cluster.create(ATTACHMENTS, foreign).await;
    cluster.sleep(600).await;
    assert_eq!(attached_to(&cluster).await, ["b"]);
}

#[tokio::test(start_paused = true)]
async fn restart_writes_nothing_for_a_settled_volume() {
    let (cluster, controllers) = start("ReadWriteOnce").await;
    mount_on_a(&cluster).await;
    controllers.cancel();
    cluster.sleep(1).await;
    cluster.faults(|faults| faults.writes.clear());

    run(&cluster);
    cluster.sleep(600).await;
    assert_eq!(cluster.faults(|faults| faults.writes.clone()), NOWHERE);
}

#[tokio::test(start_paused = true)]
async fn pods_and_nodes_without_csi_volumes_cause_no_reconcile() {
    let cluster = crate::harness::TestCluster::start(3).await;
    let deployment = crate::workloads::deployment("web", 20);
    cluster
        .create::<k8s_openapi::api::apps::v1::Deployment>(deployment)
        .await;
    cluster.env.sleep(std::time::Duration::from_secs(60)).await;

    let reconciles = cluster.reconciles.lock().unwrap();
    assert!(reconciles.contains_key("replicaset-controller"));
    assert!(!reconciles.contains_key("persistentvolume-attach-detach-controller"));
}

#[tokio::test(start_paused = true)]
async fn claim_that_asks_for_more_reports_that_it_waits_for_a_resizer() {
    let (cluster, _) = start("ReadWriteOnce").await;
    let larger = json!({ "spec": { "resources": { "requests": { "storage": "3Gi" } } } });
    cluster.patch(CLAIMS, "data", larger).await;
    cluster.sleep(1).await;
    assert_event(&cluster, "data", "ExternalExpanding", "external controller").await;
}

#[tokio::test(start_paused = true)]
async fn claim_of_a_half_expanded_volume_has_the_size_of_its_file_system() {
    let (cluster, _) = start("ReadWriteOnce").await;
    let mut volume = named("grown");
    volume["metadata"]["annotations"] =
        json!({ "volume.alpha.kubernetes.io/pre-resize-capacity": "1Gi" });
    add_volume(&cluster, volume, "ReadWriteOnce").await;
    cluster.sleep(1).await;
    let status = &cluster.get(CLAIMS, "grown").await["status"];
    assert_eq!(status["capacity"]["storage"], "1Gi");
}

#[tokio::test(start_paused = true)]
async fn node_that_registers_again_keeps_its_attachment_until_it_has_reported_its_volumes() {
    let (cluster, _) = start("ReadWriteOnce").await;
    mount_on_a(&cluster).await;
    cluster.delete(NODES, "a").await;
    cluster.create(NODES, named("a")).await;
    set_ready(&cluster, "a", "True").await;
    delete_pod(&cluster, "first").await;
    add_pod(&cluster, "second", "b", "data").await;
    cluster.sleep(60).await;
    assert_eq!(attached_to(&cluster).await, ["a"]);

    let annotations = json!({ "volumes.kubernetes.io/controller-managed-attach-detach": "true" });
    let patch = json!({ "metadata": { "annotations": annotations } });
    cluster.patch(NODES, "a", patch).await;
    cluster.sleep(25).await;
    assert_eq!(attached_to(&cluster).await, ["b"]);
}
