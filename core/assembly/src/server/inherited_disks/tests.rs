use super::LABEL;
use crate::{ControlPlane, DataDir, Defaults};
use k8s_openapi::api::core::v1::{Node, PersistentVolume};
use kube::{
    Api, ResourceExt,
    api::{ListParams, Patch},
};
use luthier_apiserver::Identity;
use luthier_env::Env;
use serde_json::{Value, json};
use std::{
    fs,
    path::{Path, PathBuf},
    time::Duration,
};
use tempfile::TempDir;

/// Runs a server that creates the CSI volume `name`, and returns `NAME=VALUE` of each label.
async fn run(dir: &Path, name: &str) -> Vec<String> {
    let builder = ControlPlane::builder(Env::real()).data_dir(dir);
    let cluster = builder.listen("127.0.0.1:0").start().await.unwrap();
    let volumes = Api::<PersistentVolume>::all(cluster.api().client(Identity::admin()));
    let volume = json!({
        "metadata": { "name": name },
        "spec": {
            "accessModes": ["ReadWriteOnce"],
            "capacity": { "storage": "1Gi" },
            "csi": { "driver": "example.com", "volumeHandle": name },
            "persistentVolumeReclaimPolicy": "Delete",
        },
    });
    let volume: PersistentVolume = serde_json::from_value(volume).unwrap();
    volumes.create(&Default::default(), &volume).await.unwrap();

    let labelled = ListParams::default().labels(LABEL);
    let listed = volumes.list(&labelled).await.unwrap().items;
    cluster.stop().await;
    listed
        .iter()
        .map(|volume| format!("{}={}", volume.name_any(), volume.labels()[LABEL]))
        .collect()
}

/// Returns a directory whose server has created the volume `old`, and a free path beside it.
async fn original(defaults: Defaults) -> (TempDir, PathBuf, PathBuf) {
    let temp = tempfile::tempdir().unwrap();
    let [dir, free] = ["a", "b"].map(|name| temp.path().join(name));
    DataDir::open(&dir).unwrap().set_defaults(defaults).unwrap();
    run(&dir, "old").await;
    (temp, dir, free)
}

/// Leaves a copy at `to`, and nothing at `from`.
fn move_to_another_disk(from: &Path, to: &Path) {
    luthier_fstree::copy(from, to).unwrap();
    luthier_fstree::remove(from).unwrap();
}

fn pretend_to_come_from_another_machine(dir: &Path) {
    edit_record(dir, "/machine/id");
}

fn edit_record(dir: &Path, pointer: &str) {
    let file = dir.join("place.json");
    let mut record: Value = serde_json::from_slice(&fs::read(&file).unwrap()).unwrap();
    *record.pointer_mut(pointer).unwrap() = "other".into();
    fs::write(file, record.to_string()).unwrap();
}

#[tokio::test]
async fn copy_beside_its_original_labels_only_the_volumes_that_it_has_inherited() {
    for defaults in [Defaults::V0_1_1, Defaults::LATEST] {
        let (_temp, original, copy) = original(defaults).await;
        luthier_fstree::copy(&original, &copy).unwrap();

        assert_eq!(run(&copy, "own").await, ["old=true"]);
        assert_eq!(run(&copy, "later").await, ["old=true"]);
        assert!(run(&original, "later").await.is_empty());
    }
}

#[tokio::test]
async fn rename_changes_no_volume() {
    let (_temp, old, new) = original(Defaults::LATEST).await;
    #[expect(clippy::disallowed_methods, reason = "the user's `mv`")]
    fs::rename(old, &new).unwrap();

    assert!(run(&new, "own").await.is_empty());
}

#[tokio::test]
async fn copy_whose_original_is_out_of_sight_uses_its_volumes_but_deletes_none() {
    let (_temp, old, new) = original(Defaults::LATEST).await;
    move_to_another_disk(&old, &new);

    assert_eq!(run(&new, "own").await, ["old=usable"]);
    assert_eq!(run(&new, "later").await, ["old=usable"]);
}

#[tokio::test]
async fn copy_at_the_path_of_its_original_deletes_no_volume() {
    let (_temp, path, aside) = original(Defaults::LATEST).await;
    #[expect(clippy::disallowed_methods, reason = "the user's `mv`")]
    fs::rename(&path, &aside).unwrap();
    luthier_fstree::copy(&aside, &path).unwrap();

    assert_eq!(run(&path, "own").await, ["old=usable"]);
}

#[tokio::test]
async fn directory_without_a_record_holds_the_volumes_that_are_older_than_itself() {
    let (_temp, original, copy) = original(Defaults::V0_1_1).await;
    // The times of objects have whole seconds.
    Env::real().sleep(Duration::from_secs(1)).await;
    fs::remove_file(original.join("place.json")).unwrap();
    luthier_fstree::copy(&original, &copy).unwrap();

    assert_eq!(run(&copy, "own").await, ["old=usable"]);
    assert_eq!(run(&copy, "later").await, ["old=usable"]);
    assert!(DataDir::open(&copy).unwrap().has_inherited_store().unwrap());
    assert!(run(&original, "later").await.is_empty());
}

#[tokio::test]
async fn directory_without_a_record_holds_its_volumes_if_its_node_is_another_machine() {
    let (_temp, dir, _) = original(Defaults::V0_1_1).await;
    let builder = ControlPlane::builder(Env::real()).data_dir(&dir);
    let cluster = builder.listen("127.0.0.1:0").start().await.unwrap();
    let mut node = Node::default();
    node.metadata.name = Some(crate::machine::name_in(&dir));
    let info = node
        .status
        .get_or_insert_default()
        .node_info
        .get_or_insert_default();
    info.machine_id = "other".into();
    info.system_uuid = "other".into();
    let nodes = Api::all(cluster.api().client(Identity::admin()));
    nodes.create(&Default::default(), &node).await.unwrap();
    cluster.stop().await;
    fs::remove_file(dir.join("place.json")).unwrap();

    // A container may have neither ID, and then cannot compare them.
    let expected =
        luthier_directory::Place::is_other_machine("other", "other").then_some("old=usable");
    assert_eq!(run(&dir, "own").await, expected.as_slice());
}

#[tokio::test]
async fn same_inode_at_another_path_after_a_reboot_deletes_no_volume() {
    let (_temp, old, new) = original(Defaults::LATEST).await;
    edit_record(&old, "/boot_id");
    #[expect(clippy::disallowed_methods, reason = "looks like a mounted clone")]
    fs::rename(old, &new).unwrap();

    assert_eq!(run(&new, "own").await, ["old=usable"]);
}

#[tokio::test]
async fn move_of_a_copy_weakens_no_hold() {
    let (temp, original, copy) = original(Defaults::LATEST).await;
    luthier_fstree::copy(&original, &copy).unwrap();
    run(&copy, "own").await;
    let moved = temp.path().join("moved");
    move_to_another_disk(&copy, &moved);

    assert_eq!(run(&moved, "later").await, ["old=true", "own=usable"]);
}

#[tokio::test]
async fn copy_with_a_full_store_starts_only_once_it_has_room_for_the_labels() {
    let (_temp, original, copy) = original(Defaults::LATEST).await;
    luthier_fstree::copy(&original, &copy).unwrap();
    let builder = || {
        ControlPlane::builder(Env::real())
            .data_dir(&copy)
            .listen("127.0.0.1:0")
    };

    let refusal = builder().with_quota_bytes(1024).start().await.unwrap_err();
    assert!(
        refusal.to_string().contains("a larger `with_quota_bytes`"),
        "{refusal}"
    );

    let cluster = builder().start().await.unwrap();
    let volumes = Api::<PersistentVolume>::all(cluster.api().client(Identity::admin()));
    assert_eq!(volumes.get("old").await.unwrap().labels()[LABEL], "true");

    // The alarm is still raised.
    let unlabelled = Patch::Merge(json!({ "metadata": { "labels": null } }));
    let write = volumes.patch("old", &Default::default(), &unlabelled).await;
    assert!(write.unwrap_err().to_string().contains("space exceeded"));
    cluster.stop().await;
}

#[tokio::test]
async fn copy_from_another_machine_deletes_no_volume_and_uses_them_only_under_older_defaults() {
    for (defaults, labelled) in [
        (Defaults::V0_1_1, ["old=usable"]),
        (Defaults::LATEST, ["old=true"]),
    ] {
        let (_temp, old, new) = original(defaults).await;
        move_to_another_disk(&old, &new);
        pretend_to_come_from_another_machine(&new);

        assert_eq!(run(&new, "own").await, labelled, "{defaults}");
    }
}

#[cfg(feature = "etcd")]
#[tokio::test]
async fn restore_labels_the_volumes_unless_it_replaces_the_store_of_the_original() {
    use crate::admin::Snapshot;

    let (temp, original, trial) = original(Defaults::LATEST).await;
    let env = Env::real();
    let file = temp.path().join("snapshot");
    Snapshot::save(&env, &original, &file).await.unwrap();
    let restore = async |dir: &Path| {
        luthier_fstree::remove(dir.join("store")).unwrap();
        let snapshot = Snapshot::read(&file).unwrap();
        let restored = snapshot.restore(&env, dir).await.unwrap();
        if let Some(keys) = restored.missing_keys {
            luthier_fstree::copy(&original.join("pki"), &keys).unwrap();
        }
    };

    for rehearsal in ["first", "second"] {
        restore(&trial).await;
        assert_eq!(run(&trial, "own").await, ["old=true"], "{rehearsal}");
    }

    let staging = temp.path().join("staging");
    run(&staging, "of-another-cluster").await;
    luthier_fstree::remove(staging.join("pki")).unwrap();
    restore(&staging).await;
    assert_eq!(run(&staging, "own").await, ["old=true"]);

    for recovery in ["first", "second"] {
        restore(&original).await;
        restore(&original).await;
        assert!(run(&original, "own").await.is_empty(), "{recovery}");
    }
}

#[cfg(feature = "etcd")]
#[tokio::test]
async fn backup_from_before_a_rename_is_restored_in_place_without_labels() {
    let (temp, old, new) = original(Defaults::LATEST).await;
    let env = Env::real();
    let backup = crate::admin::Backup::at(temp.path().join("saved")).without_volumes();
    backup.save(&env, &old).await.unwrap();
    #[expect(clippy::disallowed_methods, reason = "the user's `mv`")]
    fs::rename(old, &new).unwrap();

    luthier_fstree::remove(new.join("store")).unwrap();
    backup.restore(&env, &new).await.unwrap();

    assert!(run(&new, "own").await.is_empty());
}

#[tokio::test]
async fn only_the_claims_and_snapshots_that_wait_for_a_driver_are_inherited() {
    use luthier_store::{MemoryStore, StoreExt};

    let store = MemoryStore::new(&Env::real());
    for (name, provisioner) in [("cloud", "example.com"), ("local", "rancher.io/local-path")] {
        let class = json!({ "metadata": { "name": name }, "provisioner": provisioner });
        let key = format!("/registry/storage.k8s.io/storageclasses/{name}");
        store.put(key, class.to_string()).await.unwrap();
    }
    for (name, spec) in [
        (
            "bound",
            json!({ "storageClassName": "cloud", "volumeName": "v" }),
        ),
        ("classless", json!({})),
        ("local", json!({ "storageClassName": "local" })),
        ("pending", json!({ "storageClassName": "cloud" })),
    ] {
        let claim = json!({ "metadata": { "name": name }, "spec": spec });
        let key = format!("/registry/core/persistentvolumeclaims/default/{name}");
        store.put(key, claim.to_string()).await.unwrap();
    }
    for (name, status) in [
        ("requested", Value::Null),
        ("taken", json!({ "boundVolumeSnapshotContentName": "c" })),
    ] {
        let snapshot = json!({ "metadata": { "name": name }, "status": status });
        let key = format!("/registry/snapshot.storage.k8s.io/volumesnapshots/default/{name}");
        store.put(key, snapshot.to_string()).await.unwrap();
    }

    let found = super::list(&store).await.unwrap();

    let names = Vec::from_iter(found.iter().map(|claim| claim.text(&["metadata", "name"])));
    assert_eq!(names, ["classless", "pending", "requested"]);
}
