//! Writes that would make a CSI driver change a disk of the cluster from which this one was copied.

use super::{ADMIN, expect, server};
use crate::test_fixture::{settle, write};
use luthier_apiserver::ApiServer;
use serde_json::{Value, json};

const LABEL: &str = "luthier.dev/inherited";
const VOLUME: &str = "/api/v1/persistentvolumes/disk";
const CLAIMS: &str = "/api/v1/namespaces/default/persistentvolumeclaims";
const ATTACHMENTS: &str = "/apis/storage.k8s.io/v1/volumeattachments";
const DEFINITIONS: &str = "/apis/apiextensions.k8s.io/v1/customresourcedefinitions";
const CONTENTS: &str = "/apis/snapshot.storage.k8s.io/v1/volumesnapshotcontents";

async fn server_with_volume() -> ApiServer {
    let api = server().await;
    let volume = json!({
        "metadata": {"name": "disk"},
        "spec": {
            "accessModes": ["ReadWriteOnce"],
            "capacity": {"storage": "1Gi"},
            "csi": {"driver": "example.com", "volumeHandle": "disk"},
            "persistentVolumeReclaimPolicy": "Delete",
        },
    });
    write(&api, "POST /api/v1/persistentvolumes", volume).await;
    api
}

fn attachment(node: &str) -> Value {
    let source = json!({"persistentVolumeName": "disk"});
    let spec = json!({"attacher": "example.com", "nodeName": node, "source": source});
    json!({"metadata": {"name": node}, "spec": spec})
}

async fn patch(api: &ApiServer, path: &str, body: Value, code: u16) -> Value {
    expect(api, ADMIN, &format!("PATCH {path}"), body, code).await
}

/// Sets the label, or removes it if `value` is null.
async fn label(api: &ApiServer, path: &str, value: Value) {
    let labels = json!({"metadata": {"labels": {LABEL: value}}});
    patch(api, path, labels, 200).await;
    settle(api).await;
}

#[tokio::test(start_paused = true)]
async fn inherited_volume_is_never_both_released_and_to_be_deleted() {
    let api = server_with_volume().await;
    label(&api, VOLUME, json!("true")).await;
    let status = format!("{VOLUME}/status");
    let released = json!({"status": {"phase": "Released"}});
    let policy = |name| json!({"spec": {"persistentVolumeReclaimPolicy": name}});

    let refusal = patch(&api, &status, released.clone(), 403).await;
    let remedy = format!("`kubectl label persistentvolumes disk {LABEL}-`");
    assert!(refusal["message"].as_str().unwrap().contains(&remedy));

    patch(&api, VOLUME, policy("Retain"), 200).await;
    patch(&api, &status, released, 200).await;
    patch(&api, VOLUME, policy("Delete"), 403).await;

    label(&api, VOLUME, Value::Null).await;
    patch(&api, VOLUME, policy("Delete"), 200).await;
}

#[tokio::test(start_paused = true)]
async fn inherited_volume_is_neither_attached_nor_detached() {
    let api = server_with_volume().await;
    let create = format!("POST {ATTACHMENTS}");
    let delete = format!("DELETE {ATTACHMENTS}/old");
    write(&api, &create, attachment("old")).await;

    label(&api, VOLUME, json!("true")).await;
    expect(&api, ADMIN, &create, attachment("new"), 403).await;
    expect(&api, ADMIN, &delete, Value::Null, 403).await;

    label(&api, VOLUME, Value::Null).await;
    expect(&api, ADMIN, &create, attachment("new"), 201).await;
    expect(&api, ADMIN, &delete, Value::Null, 200).await;
}

#[tokio::test(start_paused = true)]
async fn usable_volume_is_attached_and_detached_but_not_released() {
    let api = server_with_volume().await;
    label(&api, VOLUME, json!("usable")).await;

    write(&api, &format!("POST {ATTACHMENTS}"), attachment("a")).await;
    let detach = format!("DELETE {ATTACHMENTS}/a");
    expect(&api, ADMIN, &detach, Value::Null, 200).await;

    let released = json!({"status": {"phase": "Released"}});
    patch(&api, &format!("{VOLUME}/status"), released, 403).await;
}

#[tokio::test(start_paused = true)]
async fn volume_that_is_replaced_by_a_manifest_of_the_original_keeps_its_label() {
    let api = server_with_volume().await;
    let mut saved = expect(&api, ADMIN, &format!("GET {VOLUME}"), Value::Null, 200).await;
    saved["metadata"] = json!({"name": "disk"});
    label(&api, VOLUME, json!("true")).await;

    let replaced = expect(&api, ADMIN, &format!("PUT {VOLUME}"), saved, 200).await;

    assert_eq!(replaced["metadata"]["labels"][LABEL], "true");
}

#[tokio::test(start_paused = true)]
async fn claim_of_an_inherited_volume_keeps_its_size_and_attributes() {
    let api = server_with_volume().await;
    let class = json!({
        "metadata": {"name": "growing"}, "provisioner": "example.com", "allowVolumeExpansion": true,
    });
    write(&api, "POST /apis/storage.k8s.io/v1/storageclasses", class).await;
    let claim = json!({
        "metadata": {"name": "data"},
        "spec": {
            "accessModes": ["ReadWriteOnce"],
            "resources": {"requests": {"storage": "1Gi"}},
            "storageClassName": "growing",
            "volumeName": "disk",
        },
    });
    write(&api, &format!("POST {CLAIMS}"), claim).await;
    let claim = format!("{CLAIMS}/data");
    let bound = json!({"status": {"phase": "Bound"}});
    patch(&api, &format!("{claim}/status"), bound, 200).await;
    let larger = json!({"spec": {"resources": {"requests": {"storage": "2Gi"}}}});
    let faster = json!({"spec": {"volumeAttributesClassName": "fast"}});

    label(&api, VOLUME, json!("true")).await;
    patch(&api, &claim, larger.clone(), 403).await;
    patch(&api, &claim, faster, 403).await;
    patch(
        &api,
        &claim,
        json!({"metadata": {"labels": {"a": "b"}}}),
        200,
    )
    .await;

    label(&api, VOLUME, Value::Null).await;
    patch(&api, &claim, larger, 200).await;
}

#[tokio::test(start_paused = true)]
async fn volume_that_is_provisioned_for_an_inherited_claim_is_inherited() {
    let api = server().await;
    for (name, labels) in [
        ("old", json!({LABEL: "true"})),
        ("usable", json!({LABEL: "usable"})),
        ("new", Value::Null),
    ] {
        let size = json!({"storage": "1Gi"});
        let claim = json!({
            "metadata": {"name": name, "labels": labels},
            "spec": {"accessModes": ["ReadWriteOnce"], "resources": {"requests": size}},
        });
        write(&api, &format!("POST {CLAIMS}"), claim).await;
        settle(&api).await;
        let volume = json!({
            "metadata": {"name": name},
            "spec": {
                "accessModes": ["ReadWriteOnce"],
                "capacity": size,
                "claimRef": {"namespace": "default", "name": name},
                "csi": {"driver": "example.com", "volumeHandle": name},
            },
        });

        let created = write(&api, "POST /api/v1/persistentvolumes", volume).await;

        assert_eq!(created["metadata"]["labels"], labels, "{name}");
    }
}

async fn define(api: &ApiServer, kind: &str, scope: &str) {
    let plural = kind.to_lowercase() + "s";
    let schema = json!({"type": "object", "x-kubernetes-preserve-unknown-fields": true});
    let definition = json!({
        "metadata": {
            "name": format!("{plural}.snapshot.storage.k8s.io"),
            "annotations": {"api-approved.kubernetes.io": "unapproved, for a test"},
        },
        "spec": {
            "group": "snapshot.storage.k8s.io",
            "scope": scope,
            "names": {"plural": plural, "kind": kind},
            "versions": [{
                "name": "v1", "served": true, "storage": true,
                "schema": {"openAPIV3Schema": schema},
            }],
        },
    });
    write(api, &format!("POST {DEFINITIONS}"), definition).await;
    settle(api).await;
}

#[tokio::test(start_paused = true)]
async fn content_that_is_created_for_an_inherited_snapshot_is_inherited() {
    let api = server().await;
    define(&api, "VolumeSnapshot", "Namespaced").await;
    define(&api, "VolumeSnapshotContent", "Cluster").await;
    let version = "snapshot.storage.k8s.io/v1";

    for (name, labels) in [("old", json!({LABEL: "usable"})), ("new", Value::Null)] {
        let metadata = json!({"name": name, "labels": labels});
        let snapshot =
            json!({"apiVersion": version, "kind": "VolumeSnapshot", "metadata": metadata});
        let request = format!("POST /apis/{version}/namespaces/default/volumesnapshots");
        write(&api, &request, snapshot).await;
        settle(&api).await;
        let content = json!({
            "apiVersion": version,
            "kind": "VolumeSnapshotContent",
            "metadata": {"name": name},
            "spec": {"volumeSnapshotRef": {"namespace": "default", "name": name}},
        });

        let created = write(&api, &format!("POST {CONTENTS}"), content).await;

        assert_eq!(created["metadata"]["labels"], labels, "{name}");
    }
}

#[tokio::test(start_paused = true)]
async fn inherited_snapshot_is_deleted_only_with_the_policy_retain() {
    let api = server().await;
    define(&api, "VolumeSnapshotContent", "Cluster").await;
    let content = json!({
        "apiVersion": "snapshot.storage.k8s.io/v1",
        "kind": "VolumeSnapshotContent",
        "metadata": {"name": "old", "labels": {LABEL: "true"}, "finalizers": ["example.com/driver"]},
        "spec": {"deletionPolicy": "Delete"},
    });
    write(&api, &format!("POST {CONTENTS}"), content).await;
    let path = format!("{CONTENTS}/old");
    let delete = format!("DELETE {path}");
    let policy = |name| json!({"spec": {"deletionPolicy": name}});

    expect(&api, ADMIN, &delete, Value::Null, 403).await;
    expect(&api, ADMIN, &format!("DELETE {CONTENTS}"), Value::Null, 403).await;

    settle(&api).await;
    let undefine = format!("DELETE {DEFINITIONS}/volumesnapshotcontents.snapshot.storage.k8s.io");
    expect(&api, ADMIN, &undefine, Value::Null, 403).await;

    patch(&api, &path, policy("Retain"), 200).await;
    expect(&api, ADMIN, &delete, Value::Null, 200).await;
    patch(&api, &path, policy("Delete"), 403).await;
}
