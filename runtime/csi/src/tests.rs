//! The plugin between a real kubelet, a real API server and a fake driver.

mod driver;
mod lab;

use crate::{
    api::{
        EXPAND, ExpandRequest, GET_CAPABILITIES, PUBLISH, PathRequest, PublishRequest, STAGE,
        StageRequest, UNPUBLISH, UNSTAGE,
    },
    expansion::Occasion,
    node::report_in_use,
    spec::shared_directory,
};
use driver::{NAME, ZONE_LABEL};
use k8s_openapi::api::{
    core::v1::{Namespace, Node, Secret, Volume},
    storage::v1::CSINode,
};
use kube::{Api, ResourceExt, api::DeleteParams};
use lab::{Lab, NAMESPACE, NODE, claim_source, create, disk, mounted, patch, patch_status};
use luthier_kubelet::{VolumePlugin, VolumeSource};
use luthier_plugins::{Code, PluginHandler};
use serde_json::{Value, json};
use std::{fs, time::Duration};

const MOUNT: &str = "volumes/kubernetes.io~csi/pv/mount";

/// Starts a node whose driver needs no attachment, with one volume.
async fn with_volume(access_mode: &str, volume_mode: &str) -> Lab {
    let lab = Lab::start(json!({"attachRequired": false})).await;
    lab.add_volume(access_mode, volume_mode).await;
    lab
}

async fn listed_drivers(lab: &Lab) -> Value {
    json!(lab.all::<CSINode>().get(NODE).await.unwrap().spec.drivers)
}

#[tokio::test]
async fn driver_is_in_the_node_and_its_csi_node_from_registration_to_removal() {
    let mut lab = Lab::start(json!({})).await;
    let node = lab.all::<Node>().get(NODE).await.unwrap();
    let annotations = node.annotations();
    assert_eq!(node.labels()[ZONE_LABEL], "a");
    assert_eq!(
        annotations["csi.volume.kubernetes.io/nodeid"],
        r#"{"fake.example":"machine"}"#
    );
    assert_eq!(
        annotations["volumes.kubernetes.io/controller-managed-attach-detach"],
        "true"
    );
    let mut entry = json!({"name": NAME, "nodeID": "machine", "topologyKeys": [ZONE_LABEL]});
    assert_eq!(listed_drivers(&lab).await, json!([entry]));

    lab.stop_agent().await;
    lab.start_agent().await;
    lab.driver.set_max_volumes(7);
    lab.register().await;
    entry["allocatable"] = json!({"count": 7});
    assert_eq!(listed_drivers(&lab).await, json!([entry]));

    lab.csi().deregister(&lab.plugin()).await;
    lab.until("the removal", async || {
        listed_drivers(&lab).await == json!([])
    })
    .await;
    let node = lab.all::<Node>().get(NODE).await.unwrap();
    assert!(
        !node
            .annotations()
            .contains_key("csi.volume.kubernetes.io/nodeid")
    );
}

#[tokio::test]
async fn driver_with_a_bad_name_an_old_version_or_a_conflicting_topology_is_rejected() {
    let lab = Lab::start(json!({})).await;
    patch(
        lab.all::<Node>(),
        NODE,
        json!({"metadata": {"labels": {ZONE_LABEL: "b"}}}),
    )
    .await;
    for (name, version, cause) in [
        ("../x", "1.0.0", "not a valid name"),
        ("other", "0.3.0", "needs 1.x"),
        ("other", "1.0.0", "topology value collision"),
    ] {
        let mut plugin = lab.plugin();
        plugin.name = name.to_owned();
        plugin.versions = vec![version.to_owned()];
        let error = lab.csi().register(&plugin).await.unwrap_err().to_string();
        assert!(error.contains(cause), "{error}");
    }
    assert_eq!(listed_drivers(&lab).await.as_array().unwrap().len(), 1);
}

#[tokio::test]
async fn volume_is_in_use_from_before_its_attachment_until_it_is_unstaged() {
    let lab = Lab::start(json!({})).await;
    lab.add_volume("ReadWriteOnce", "Filesystem").await;
    let directory = lab.add_pod("a").await;
    let in_use = [disk().to_string()];
    lab.until("volumesInUse", async || {
        lab.volumes_in_use().await == in_use
    })
    .await;
    assert_eq!(lab.driver.calls(), [""; 0]);

    lab.attach(json!({"attached": true, "attachmentMetadata": {"lun": "3"}}))
        .await;
    lab.await_phase("a", "Running").await;
    lab.add_pod("b").await;
    lab.await_phase("b", "Running").await;
    let staged = lab.driver.requests::<StageRequest>(STAGE);
    let published = lab.driver.requests::<PublishRequest>(PUBLISH).remove(0);
    assert_eq!(staged.len(), 1);
    assert_eq!(staged[0].publish_context["lun"], "3");
    assert_eq!(published.staging_path, staged[0].staging_path);
    assert_eq!(
        published.target_path,
        directory.join(MOUNT).display().to_string()
    );
    assert_eq!(
        published.capability.unwrap().mount.unwrap().flags,
        ["noatime"]
    );

    // A failing unstage holds up the detachment, but not the pod.
    lab.delete_pod("a").await;
    lab.await_removal("a").await;
    assert_eq!(lab.driver.calls(), [STAGE, PUBLISH, UNPUBLISH]);
    lab.driver.fail(UNSTAGE, Code::Internal);
    lab.delete_pod("b").await;
    lab.await_removal("b").await;
    assert_eq!(lab.volumes_in_use().await, in_use);

    lab.driver.recover();
    lab.until("the release", async || {
        lab.volumes_in_use().await.is_empty()
    })
    .await;
    assert_eq!(lab.driver.calls(), [STAGE, PUBLISH, UNPUBLISH, UNSTAGE]);
    assert!(!lab.root().join(shared_directory(&disk())).exists());
}

#[tokio::test]
async fn failed_call_is_undone_only_if_its_outcome_is_uncertain() {
    for (method, code, expected) in [
        (STAGE, Code::InvalidArgument, &[STAGE][..]),
        (STAGE, Code::DeadlineExceeded, &[STAGE, UNSTAGE]),
        (PUBLISH, Code::InvalidArgument, &[STAGE, PUBLISH, UNSTAGE]),
        (
            PUBLISH,
            Code::Aborted,
            &[STAGE, PUBLISH, UNPUBLISH, UNSTAGE],
        ),
    ] {
        let lab = with_volume("ReadWriteOnce", "Filesystem").await;
        lab.driver.fail(method, code);
        lab.add_pod("a").await;
        lab.await_event("the disk is on fire").await;
        lab.delete_pod("a").await;
        lab.await_removal("a").await;
        assert_eq!(lab.driver.calls(), expected, "{code:?}");
    }
}

#[tokio::test]
async fn teardown_does_not_overtake_a_call_that_is_still_running() {
    let lab = with_volume("ReadWriteOnce", "Filesystem").await;
    let hold = lab.driver.hold(PUBLISH);
    lab.add_pod("a").await;
    lab.await_calls(&[STAGE, PUBLISH]).await;
    lab.delete_pod("a").await;

    // Another pod's whole life fits into the wait.
    lab.add_pod_with("b", json!({"emptyDir": {}}), mounted())
        .await;
    lab.await_phase("b", "Running").await;
    lab.delete_pod("b").await;
    lab.await_removal("b").await;
    assert_eq!(lab.driver.calls(), [STAGE, PUBLISH]);

    hold.cancel();
    lab.await_removal("a").await;
    assert_eq!(lab.driver.calls(), [STAGE, PUBLISH, UNPUBLISH, UNSTAGE]);
}

#[tokio::test]
async fn restarted_agent_unpublishes_for_a_removed_pod_and_keeps_the_volume_of_another() {
    let mut lab = Lab::start(json!({})).await;
    lab.add_volume("ReadWriteOnce", "Filesystem").await;
    lab.attach(json!({"attached": true})).await;
    let removed = lab.add_pod("removed").await;
    let kept = lab.add_pod("kept").await;
    lab.await_phase("removed", "Running").await;
    lab.await_phase("kept", "Running").await;

    lab.stop_agent().await;
    let force = DeleteParams::default().grace_period(0);
    lab.pods().delete("removed", &force).await.unwrap();
    lab.start_agent().await;
    lab.register().await;
    lab.until("the cleanup", async || !removed.exists()).await;
    let unpublished = lab.driver.requests::<PathRequest>(UNPUBLISH);
    assert_eq!(unpublished.len(), 1);
    assert_eq!(
        unpublished[0].path,
        removed.join(MOUNT).display().to_string()
    );
    assert!(kept.join(MOUNT).exists() && !lab.driver.calls().contains(&UNSTAGE));
    assert_eq!(lab.volumes_in_use().await, [disk().to_string()]);

    // Only the volume's own file is left to tell the next agent that it is staged.
    lab.driver.fail(UNSTAGE, Code::Internal);
    lab.delete_pod("kept").await;
    lab.until("the cleanup", async || !kept.exists()).await;
    lab.stop_agent().await;
    lab.driver.recover();
    lab.start_agent().await;
    assert_eq!(lab.volumes_in_use().await, [disk().to_string()]);
    lab.register().await;
    lab.until("the release", async || {
        lab.volumes_in_use().await.is_empty()
    })
    .await;
    assert!(!lab.root().join(shared_directory(&disk())).exists());
}

#[tokio::test]
async fn files_that_a_pod_wrote_where_nothing_was_mounted_are_not_deleted() {
    let lab = with_volume("ReadWriteOnce", "Filesystem").await;
    // The pod starts although this driver does not even create the target.
    lab.driver.make_minimal();
    let file = lab.add_pod("a").await.join(MOUNT).join("file");
    lab.await_phase("a", "Running").await;
    fs::write(&file, "the only copy").unwrap();

    lab.delete_pod("a").await;
    lab.await_event("has files although nothing is mounted")
        .await;
    assert_eq!(fs::read_to_string(&file).unwrap(), "the only copy");

    fs::remove_file(file).unwrap();
    lab.await_removal("a").await;
}

#[tokio::test]
async fn drain_stops_an_unrelated_pod_while_a_volume_is_torn_down() {
    luthier_lab::pace_clock!();
    let mut lab = with_volume("ReadWriteOnce", "Filesystem").await;
    lab.add_pod("user").await;
    let other = lab
        .add_pod_with("other", json!({"emptyDir": {}}), mounted())
        .await;
    let uid = other.file_name().unwrap().to_str().unwrap();
    lab.await_phase("user", "Running").await;
    lab.await_phase("other", "Running").await;

    // A drain that gave up on this call before it stopped the other pod would not unstage.
    let hold = lab.driver.hold(UNPUBLISH);
    let (kubelet, _csi) = lab.take_agent();
    let release = async {
        lab.until("the other pod's end", async || lab.has_exited(uid).await)
            .await;
        hold.cancel();
    };
    futures::future::join(Box::pin(kubelet.drain(Duration::from_secs(1))), release).await;
    assert_eq!(lab.driver.calls(), [STAGE, PUBLISH, UNPUBLISH, UNSTAGE]);
}

#[tokio::test]
async fn second_pod_waits_for_a_read_write_once_pod_volume() {
    let lab = with_volume("ReadWriteOncePod", "Filesystem").await;
    lab.add_pod("a").await;
    lab.await_phase("a", "Running").await;
    lab.add_pod("b").await;
    lab.await_event("ReadWriteOncePod access mode and is already in use by another pod")
        .await;
    lab.delete_pod("a").await;
    lab.await_phase("b", "Running").await;
}

#[tokio::test]
async fn inline_volume_gets_its_pods_secret_identity_and_token_and_is_published_again() {
    let lab = Lab::start(json!({
        "volumeLifecycleModes": ["Ephemeral"], "podInfoOnMount": true,
        "tokenRequests": [{"audience": "vault"}], "requiresRepublish": true
    }))
    .await;
    create(
        lab.all::<Namespace>(),
        json!({"metadata": {"name": "other"}}),
    )
    .await;
    for namespace in [NAMESPACE, "other"] {
        let secret = json!({"metadata": {"name": "s"}, "stringData": {"of": namespace}});
        create(
            Api::<Secret>::namespaced(lab.admin.clone(), namespace),
            secret,
        )
        .await;
    }
    let source = json!({"csi": {
        "driver": NAME, "readOnly": true, "nodePublishSecretRef": {"name": "s"},
        "volumeAttributes": {"csi.storage.k8s.io/pod.namespace": "other"}
    }});
    lab.add_pod_with("a", source, mounted()).await;

    let requests = || lab.driver.requests::<PublishRequest>(PUBLISH);
    lab.until("a second publication", async || requests().len() > 1)
        .await;
    let request = requests().remove(0);
    assert!(request == requests()[1], "the token is reused");
    let attribute = |name: &str| &request.volume_context[&format!("csi.storage.k8s.io/{name}")];
    assert_eq!(
        [attribute("pod.namespace"), attribute("ephemeral")],
        [NAMESPACE, "true"]
    );
    assert_eq!(request.secrets["of"], NAMESPACE);
    assert!(request.read_only && request.staging_path.is_empty());
    let tokens: Value = serde_json::from_str(attribute("serviceAccount.tokens")).unwrap();
    assert!(
        tokens["vault"]["token"].is_string() && tokens["vault"]["expirationTimestamp"].is_string()
    );
}

#[tokio::test]
async fn driver_is_not_called_for_an_unused_volume_a_wrong_mode_or_an_unwanted_inline_volume() {
    let lab = with_volume("ReadWriteOnce", "Block").await;
    lab.add_pod_with("unused", claim_source(), json!({})).await;
    lab.add_pod("mounting").await;
    lab.add_pod_with("inline", json!({"csi": {"driver": NAME}}), mounted())
        .await;

    lab.await_phase("unused", "Running").await;
    lab.await_event("volume v has volumeMode Block, but is specified in volumeMounts")
        .await;
    lab.await_event(r#"volume mode "Ephemeral" not supported by driver"#)
        .await;
    assert_eq!(lab.driver.calls(), [""; 0]);
}

#[tokio::test]
async fn block_volume_is_linked_in_volume_devices_and_found_after_a_restart() {
    let mut lab = with_volume("ReadWriteOnce", "Block").await;
    let usage = json!({"volumeDevices": [{"name": "v", "devicePath": "/dev/xvda"}]});
    let directory = lab.add_pod_with("a", claim_source(), usage).await;
    lab.await_phase("a", "Running").await;
    let request = lab.driver.requests::<PublishRequest>(PUBLISH).remove(0);
    let target = fs::read_link(directory.join("volumeDevices/kubernetes.io~csi/pv")).unwrap();
    assert_eq!(target.display().to_string(), request.target_path);
    assert!(
        request
            .staging_path
            .ends_with("csi/volumeDevices/staging/pv")
    );

    lab.stop_agent().await;
    lab.delete_pod("a").await;
    lab.start_agent().await;
    lab.register().await;
    lab.await_removal("a").await;
    let unstaged = lab.driver.requests::<PathRequest>(UNSTAGE);
    assert_eq!(unstaged[0].path, request.staging_path);
    assert!(!target.parent().unwrap().exists());
}

#[tokio::test]
async fn block_volume_gets_a_staging_path_without_staging_and_needs_a_device() {
    let lab = with_volume("ReadWriteOnce", "Block").await;
    lab.driver.make_minimal();
    let usage = json!({"volumeDevices": [{"name": "v", "devicePath": "/dev/xvda"}]});
    lab.add_pod_with("a", claim_source(), usage).await;
    lab.await_event("the driver has reported success, but")
        .await;

    let request = lab.driver.requests::<PublishRequest>(PUBLISH).remove(0);
    assert!(
        request
            .staging_path
            .ends_with("csi/volumeDevices/staging/pv")
    );
    assert_eq!(lab.driver.calls(), [PUBLISH]);
}

#[tokio::test]
async fn crashed_driver_fails_only_an_expansion_that_was_asked_for() {
    let lab = Lab::start(json!({"attachRequired": false})).await;
    let bound = lab.add_volume("ReadWriteOnce", "Filesystem").await;
    let path = lab.add_pod("a").await.join(MOUNT);
    lab.await_phase("a", "Running").await;
    let pod = lab.pods().get("a").await.unwrap();
    let volume = Volume::default();
    let source = VolumeSource::new(&volume, Some(&bound));
    let spec = lab.csi().spec(source, &path).unwrap();
    let expand = async || lab.csi().expand(&pod, &spec, Occasion::Online).await;

    lab.driver.fail(GET_CAPABILITIES, Code::Unavailable);
    expand().await.unwrap();

    let pending = json!({
        "allocatedResources": {"storage": "2Gi"},
        "allocatedResourceStatuses": {"storage": "NodeResizePending"}
    });
    patch_status(lab.claims(), "data", pending).await;
    assert_eq!(expand().await.unwrap_err().code(), Some(Code::Unavailable));
}

#[tokio::test]
async fn expansion_of_a_mounted_volume_ends_in_the_claims_status() {
    let lab = with_volume("ReadWriteOnce", "Filesystem").await;
    lab.add_pod("a").await;
    lab.await_phase("a", "Running").await;
    let size = json!({"storage": "2Gi"});
    let pending = json!({
        "allocatedResources": size,
        "allocatedResourceStatuses": {"storage": "NodeResizePending"},
        "conditions": [{"type": "FileSystemResizePending", "status": "True"}]
    });
    let status = async || json!(lab.claims().get("data").await.unwrap().status);

    lab.driver.fail(EXPAND, Code::OutOfRange);
    patch_status(lab.claims(), "data", pending.clone()).await;
    lab.touch("a", "1").await;
    let progress = async || status().await["allocatedResourceStatuses"]["storage"].clone();
    lab.until("the failure", async || {
        progress().await == "NodeResizeInfeasible"
    })
    .await;
    assert_eq!(status().await["conditions"][1]["type"], "NodeResizeError");

    lab.driver.recover();
    patch_status(lab.claims(), "data", pending).await;
    lab.touch("a", "2").await;
    lab.until("the new capacity", async || {
        status().await["capacity"] == size
    })
    .await;
    let conditions = &status().await["conditions"];
    assert!(progress().await.is_null() && conditions[0].is_null());
    let request = lab.driver.requests::<ExpandRequest>(EXPAND).pop().unwrap();
    assert_eq!(request.capacity.unwrap().required_bytes, 2 << 30);
    assert!(request.staging_path.ends_with("globalmount"));
}

#[tokio::test]
async fn statistics_come_from_the_driver() {
    luthier_lab::pace_clock!();
    let lab = Lab::start(json!({"attachRequired": false})).await;
    let bound = lab.add_volume("ReadWriteOnce", "Filesystem").await;
    let path = lab.add_pod("a").await.join(MOUNT);
    lab.await_phase("a", "Running").await;

    let volume = Volume::default();
    let source = VolumeSource::new(&volume, Some(&bound));
    let stats = async || lab.csi().stats(source, &path).await;
    lab.until("a measurement", async || stats().await.is_ok())
        .await;
    let stats = stats().await.unwrap();
    assert_eq!(
        [
            stats.capacity_bytes,
            stats.used_bytes,
            stats.available_bytes
        ],
        [10, 4, 6]
    );
}

#[tokio::test]
async fn pod_fails_and_the_limit_is_updated_when_the_node_can_attach_no_more() {
    let lab = Lab::start(json!({"nodeAllocatableUpdatePeriodSeconds": 600})).await;
    lab.add_volume("ReadWriteOnce", "Filesystem").await;
    lab.driver.set_max_volumes(1);
    lab.attach(json!({"attached": false, "attachError": {"message": "full", "errorCode": 8}}))
        .await;

    lab.add_pod("a").await;
    lab.await_phase("a", "Failed").await;
    assert_eq!(
        lab.pod_status("a").await["reason"],
        "VolumeAttachmentLimitExceeded"
    );
    assert_eq!(listed_drivers(&lab).await[0]["allocatable"]["count"], 1);
    lab.until("the release", async || {
        lab.volumes_in_use().await.is_empty()
    })
    .await;
}

#[tokio::test]
async fn new_node_reports_the_volumes_on_disk_before_the_controller_relies_on_it() {
    let mut lab = Lab::start(json!({})).await;
    lab.add_volume("ReadWriteOnce", "Filesystem").await;
    lab.attach(json!({"attached": true})).await;
    lab.add_pod("a").await;
    lab.await_phase("a", "Running").await;

    lab.stop_agent().await;
    let nodes = lab.all::<Node>();
    let force = DeleteParams::default().grace_period(0);
    lab.pods().delete("a", &force).await.unwrap();
    nodes.delete(NODE, &force).await.unwrap();
    lab.start_agent().await;

    let managed = "volumes.kubernetes.io/controller-managed-attach-detach";
    lab.until("the annotation", async || {
        nodes
            .get(NODE)
            .await
            .unwrap()
            .annotations()
            .contains_key(managed)
    })
    .await;
    assert_eq!(lab.volumes_in_use().await, [disk().to_string()]);
}

#[tokio::test]
async fn volume_with_a_damaged_file_stays_in_use_until_it_is_unmounted() {
    for is_staged in [false, true] {
        let mut lab = Lab::start(json!({})).await;
        if !is_staged {
            lab.driver.make_minimal();
        }
        lab.add_volume("ReadWriteOnce", "Filesystem").await;
        lab.attach(json!({"attached": true})).await;
        let pod_dir = lab.add_pod("a").await;
        lab.await_phase("a", "Running").await;

        lab.stop_agent().await;
        let file = if is_staged {
            let directory = lab.root().join(shared_directory(&disk()));
            directory.join("vol_data.json")
        } else {
            pod_dir.join(MOUNT).with_file_name("vol_data.json")
        };
        fs::write(file, "damaged").unwrap();
        // A pod that is still there would write the file again.
        let force = DeleteParams::default().grace_period(0);
        lab.pods().delete("a", &force).await.unwrap();
        lab.start_agent().await;
        report_in_use(&lab.csi().host).await.unwrap();
        assert_eq!(lab.volumes_in_use().await, [disk().to_string()]);

        lab.register().await;
        lab.until("the cleanup", async || !pod_dir.exists()).await;
        if is_staged {
            report_in_use(&lab.csi().host).await.unwrap();
            assert_eq!(lab.volumes_in_use().await, [disk().to_string()]);

            lab.add_pod("b").await;
            lab.await_phase("b", "Running").await;
            lab.delete_pod("b").await;
        }
        lab.until("the release", async || {
            lab.volumes_in_use().await.is_empty()
        })
        .await;
        assert_eq!(lab.driver.calls().contains(&UNSTAGE), is_staged);
    }
}
