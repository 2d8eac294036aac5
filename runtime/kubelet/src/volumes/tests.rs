//! The setup of volumes and mounts in temporary directories.

use super::{
    built_in::*,
    mounts::{MountPlan, MountSpec},
    *,
};
use crate::agent::volume_plugin::Warning;
use luthier_runtime::Mount;
use serde_json::{Value, from_value, json};
use std::{os::unix::fs::MetadataExt, sync::Arc};

#[derive(Default)]
struct Report {
    warnings: Vec<Warning>,
    errors: Vec<String>,
}

/// A kubelet's root directory with one pod. Dropping it unmounts everything.
struct Node {
    root: tempfile::TempDir,
    pod: Pod,
    fetched: Fetched,
}

impl Node {
    fn new(volumes: Value, mounts: Value) -> Self {
        let spec =
            json!({"volumes": volumes, "containers": [{"name": "c", "volumeMounts": mounts}]});
        let mut fetched = Fetched::default();
        let map = from_value(json!({"data": {"key": "value"}})).unwrap();
        fetched.config_maps.insert("m".into(), Some(Arc::new(map)));
        let secret = from_value(json!({"data": {"key": "aGk="}})).unwrap();
        fetched.secrets.insert("s".into(), Some(Arc::new(secret)));
        Self {
            root: tempfile::tempdir().unwrap(),
            pod: from_value(json!({"spec": spec})).unwrap(),
            fetched,
        }
    }

    fn pod_dir(&self) -> PathBuf {
        self.root.path().join("pods/uid")
    }

    /// Returns the place of `VOLUME` or `VOLUME/FILE`.
    fn volume(&self, path: &str) -> PathBuf {
        let mut parts = path.split('/');
        let name = parts.next().unwrap();
        let volume = volumes(&self.pod).find(|volume| volume.name == name);
        let mut place = layout::built_in(&self.pod_dir(), volume.unwrap());
        place.extend(parts);
        place
    }

    fn set_up(&self, may_mount: bool) -> Report {
        let refs = References::default();
        let mut report = Report::default();
        for volume in volumes(&self.pod) {
            let setup = Setup {
                base: self.volume(&volume.name).parent().unwrap().to_owned(),
                fs_group: fs_group(&self.pod),
                may_mount,
            };
            match setup.apply(
                &volume.name,
                plan(&self.pod, volume, &self.fetched, &refs, &mut 0),
            ) {
                Ok(warning) => report.warnings.extend(warning),
                Err(e) => report.errors.push(e.to_string()),
            }
        }
        report
    }

    fn mounts(&self) -> Result<Vec<Mount>, String> {
        let container = &self.pod.spec.as_ref().unwrap().containers[0];
        let env = [("UP".to_owned(), "../x".to_owned())];
        let mounts = container.volume_mounts.iter().flatten();
        let wanted = mounts.map(|mount| MountSpec::of(&self.pod, mount, &env));
        let directory = self.pod_dir();
        let plan = MountPlan {
            wanted: wanted.collect::<Result<_, _>>()?,
            termination_file: termination_file(&directory, "c", 0),
            container: "c".into(),
            message: "/dev/termination-log".into(),
            hosts: Some("managed".into()),
            has_recursive_read_only: true,
            directory,
        };
        plan.apply().map_err(|e| e.to_string())
    }

    fn mount_count(&self) -> usize {
        let root = self.root.path().to_str().unwrap();
        let table = fs::read_to_string("/proc/self/mountinfo").unwrap();
        table.lines().filter(|line| line.contains(root)).count()
    }
}

impl Drop for Node {
    fn drop(&mut self) {
        unmount_volumes(self.root.path()).unwrap();
    }
}

#[test]
fn projected_volumes_and_read_only_claims_are_mounted_read_only() {
    let names = ["map", "secret", "downward", "projected", "claim", "empty"];
    let mut node = Node::new(
        json!([
            {"name": "map", "configMap": {"name": "m"}},
            {"name": "secret", "secret": {"secretName": "s"}},
            {"name": "downward", "downwardAPI": {}},
            {"name": "projected", "projected": {}},
            {"name": "claim", "persistentVolumeClaim": {"claimName": "c", "readOnly": true}},
            {"name": "empty", "emptyDir": {}}
        ]),
        json!(names.map(|name| json!({"name": name, "mountPath": name}))),
    );
    let volume = from_value(json!({"spec": {"local": {"path": node.root.path()}}}));
    node.fetched.claims.insert("c".into(), volume.unwrap());
    assert_eq!(node.set_up(false).errors, [""; 0]);
    let writable = node.mounts().unwrap().into_iter().filter(|m| !m.read_only);
    let writable: Vec<_> = writable.map(|m| m.container_path).collect();
    assert_eq!(
        writable,
        ["/empty", "/etc/hosts", "/dev/termination-log"].map(Path::new)
    );
}

#[test]
fn nested_mounts_get_mount_points_of_their_kind_and_follow_their_parents() {
    let node = Node::new(
        json!([{"name": "a", "configMap": {"name": "m"}}, {"name": "b", "emptyDir": {}}]),
        json!([
            {"name": "b", "mountPath": "/a/x/dir"},
            {"name": "b", "mountPath": "/a/x/dir/deeper"},
            {"name": "a", "mountPath": "/a/key", "subPath": "key"},
            {"name": "a", "mountPath": "/etc/hosts", "subPath": "key"},
            {"name": "a", "mountPath": "/a/"}
        ]),
    );
    // The second round is a refresh and a restart of the container.
    for _ in 0..2 {
        assert_eq!(node.set_up(false).errors, [""; 0]);
        let mounts = node.mounts().unwrap();
        assert_eq!(mounts[0].container_path, Path::new("/a"));
        let content = |path: &str| -> Vec<_> {
            let at = mounts
                .iter()
                .filter(|m| m.container_path == Path::new(path));
            at.map(|m| fs::read_to_string(&m.host_path).unwrap())
                .collect()
        };
        assert_eq!(
            [content("/a/key"), content("/etc/hosts")],
            [["value"], ["value"]]
        );
        assert!(node.volume("a/x/dir").is_dir() && !node.volume("a/x/dir/deeper").exists());
        assert!(
            fs::symlink_metadata(node.volume("a/key"))
                .unwrap()
                .is_file()
        );
    }
}

#[test]
fn volumes_and_sub_paths_are_where_kubernetes_keeps_them() {
    let node = Node::new(
        json!([
            {"name": "map", "configMap": {"name": "m"}},
            {"name": "secret", "secret": {"secretName": "s"}},
            {"name": "downward", "downwardAPI": {}},
            {"name": "projected", "projected": {}},
            {"name": "empty", "emptyDir": {}}
        ]),
        json!([{"name": "empty", "mountPath": "/v", "subPath": "part"}]),
    );
    assert_eq!(node.set_up(false).errors, [""; 0]);
    node.mounts().unwrap();
    for path in [
        "volumes/kubernetes.io~configmap/map/key",
        "volumes/kubernetes.io~secret/secret/key",
        "volumes/kubernetes.io~downward-api/downward",
        "volumes/kubernetes.io~projected/projected",
        "volumes/kubernetes.io~empty-dir/empty/part",
        "volume-subpaths/empty/c/0",
    ] {
        assert!(node.pod_dir().join(path).exists(), "{path}");
    }
}

#[test]
fn local_volume_is_linked_without_the_right_to_mount_and_keeps_its_files() {
    let node = Node::new(json!([]), json!([]));
    let disk = tempfile::tempdir().unwrap();
    fs::write(disk.path().join("file"), "kept").unwrap();
    let at = node.pod_dir().join("volumes/kubernetes.io~local-volume/pv");

    for _ in 0..2 {
        local::expose(disk.path(), &at, false).unwrap();
        local::expose(disk.path(), &at, false).unwrap();
        assert_eq!(fs::read_to_string(at.join("file")).unwrap(), "kept");
        assert_eq!(node.mount_count(), 0);
        assert!(at.is_symlink());
        unmount_volumes(node.root.path()).unwrap();
    }
    luthier_fstree::remove(node.pod_dir()).unwrap();
    assert!(disk.path().join("file").exists());
}

#[test]
fn container_gets_no_volume_whose_plugin_has_lost_its_mount() {
    let volume = json!({"name": "v", "csi": {"driver": "d"}});
    let node = Node::new(json!([volume]), json!([{"name": "v", "mountPath": "/v"}]));
    let path = "volumes/kubernetes.io~csi/v/mount";
    fs::create_dir_all(node.pod_dir().join(path)).unwrap();
    let stored = json!(["kubernetes.io/csi", volume, null, path, true]);
    record::write(&node.pod_dir().join("plugins/v"), &stored).unwrap();

    let error = node.mounts().unwrap_err();
    assert!(error.contains("is no longer mounted"), "{error}");
}

#[test]
fn new_sub_path_has_the_mode_of_its_volume() {
    let mount = json!([{"name": "v", "mountPath": "/v", "subPath": "a/b"}]);
    let node = Node::new(json!([{"name": "v", "emptyDir": {}}]), mount);
    node.set_up(false);
    fs::set_permissions(node.volume("v"), fs::Permissions::from_mode(0o2777)).unwrap();
    node.mounts().unwrap();
    for path in ["v/a", "v/a/b"] {
        assert_eq!(
            fs::metadata(node.volume(path)).unwrap().mode() & 0o7777,
            0o2777
        );
    }
}

#[test]
fn invalid_sub_path_expression_is_rejected_with_its_cause() {
    for (expression, cause) in [("$(UP)", "must be relative"), ("$(NONE)", "value for NONE")] {
        let mount = json!([{"name": "v", "mountPath": "/v", "subPathExpr": expression}]);
        let node = Node::new(json!([{"name": "v", "emptyDir": {}}]), mount);
        let error = node.mounts().unwrap_err();
        assert!(error.contains(cause), "{error}");
    }
}

#[test]
fn missing_config_map_fails_a_new_volume_and_only_warns_for_one_with_files() {
    let mut node = Node::new(
        json!([{"name": "v", "configMap": {"name": "m"}}]),
        json!([]),
    );
    let map = node.fetched.config_maps.remove("m").unwrap();
    assert_eq!(node.set_up(false).errors.len(), 1);
    node.fetched.config_maps.insert("m".into(), map);
    node.set_up(false);
    node.fetched.config_maps.clear();
    let report = node.set_up(false);
    assert_eq!((report.errors.len(), report.warnings.len()), (0, 1));
    assert_eq!(fs::read_to_string(node.volume("v/key")).unwrap(), "value");
}

#[test]
fn volume_that_is_already_on_disk_is_not_covered_by_a_tmpfs() {
    let volumes = json!([
        {"name": "memory", "emptyDir": {"medium": "Memory"}},
        {"name": "secret", "secret": {"secretName": "s"}}
    ]);
    let node = Node::new(volumes, json!([]));
    assert_eq!(node.set_up(false).warnings.len(), 1);
    assert_eq!(node.set_up(true).errors, [""; 0]);
    assert_eq!(node.mount_count(), 0);
}

#[test]
fn memory_volume_is_no_larger_than_the_pods_limit() {
    let limited = |size: &str| json!({"name": "c", "resources": {"limits": {"memory": size}}});
    let size = |init: Value, main: Value, size_limit: &str| {
        let pod = from_value(json!({"spec": {"initContainers": [init], "containers": main}}));
        let volume = from_value(json!({"sizeLimit": size_limit})).unwrap();
        memory_size(&pod.unwrap(), &volume, &References::default())
    };
    let two = json!([limited("100"), limited("200")]);
    assert_eq!(size(limited("50"), two.clone(), "0"), Some(300));
    assert_eq!(size(limited("500"), two.clone(), "1k"), Some(500));
    assert_eq!(size(limited("500"), two.clone(), "10"), Some(10));
    assert_eq!(size(json!({"name": "i"}), two, "0"), None);
}

#[test]
fn huge_page_volume_needs_one_size_that_the_pod_requests() {
    let mut node = Node::new(
        json!([{"name": "v", "emptyDir": {"medium": "HugePages-2Mi"}}]),
        json!([]),
    );
    assert!(node.set_up(true).errors[0].contains("requests no such huge pages"));
    let requests = json!({"requests": {"hugepages-2Mi": "2Mi", "hugepages-1Gi": "1Gi"}});
    node.pod.spec.as_mut().unwrap().resources = from_value(requests).unwrap();
    assert!(
        huge_page_size(&node.pod, "HugePages")
            .unwrap_err()
            .contains("several")
    );
    assert!(
        huge_page_size(&node.pod, "Tape")
            .unwrap_err()
            .contains("does not support")
    );
}

#[test]
fn vanished_host_path_is_created_for_a_container_only_if_its_type_allows() {
    for (type_, is_created) in [
        ("", true),
        ("DirectoryOrCreate", true),
        ("Directory", false),
    ] {
        let disk = tempfile::tempdir().unwrap();
        let volume = json!({"name": "v", "hostPath": {"path": disk.path(), "type": type_}});
        let node = Node::new(json!([volume]), json!([{"name": "v", "mountPath": "/v"}]));
        assert_eq!(node.set_up(false).errors, [""; 0]);
        assert!(!node.mounts().unwrap()[0].relabel);

        fs::remove_dir(&disk).unwrap();
        assert_eq!(node.mounts().is_ok(), is_created, "{type_}");
        assert_eq!(disk.path().exists(), is_created, "{type_}");
    }
}

#[test]
fn container_gets_a_local_volume_only_while_it_is_the_directory_of_the_setup() {
    let volume = json!({"name": "v", "persistentVolumeClaim": {"claimName": "c"}});
    let mut node = Node::new(json!([volume]), json!([{"name": "v", "mountPath": "/v"}]));
    let disks = [(); 2].map(|()| tempfile::tempdir().unwrap());
    let path = node.root.path().join("data");
    let bound = from_value(json!({"spec": {"local": {"path": path}}})).unwrap();
    node.fetched.claims.insert("c".into(), bound);
    std::os::unix::fs::symlink(&disks[0], &path).unwrap();
    assert_eq!(node.set_up(false).errors, [""; 0]);

    // Without a record, as an earlier release leaves the pod.
    node.mounts().unwrap();
    fs::remove_file(&path).unwrap();
    assert!(node.mounts().unwrap_err().contains("does not exist"));
    std::os::unix::fs::symlink(&disks[0], &path).unwrap();

    let source = VolumeSource::new(
        volumes(&node.pod).next().unwrap(),
        node.fetched.claims.get("c"),
    );
    let claimed = claim::ClaimedVolume::new(source, &from_value(json!({"path": path})).unwrap());
    claimed.unwrap().record(&node.pod_dir(), "v").unwrap();
    assert!(node.mounts().unwrap()[0].relabel);

    fs::remove_file(&path).unwrap();
    std::os::unix::fs::symlink(&disks[1], &path).unwrap();
    assert!(
        node.mounts()
            .unwrap_err()
            .contains("no longer the directory")
    );
}

#[tokio::test(start_paused = true)]
async fn volume_whose_last_check_still_hangs_is_reported_as_not_responding() {
    let root = tempfile::tempdir().unwrap();
    let env = Env::simulated(1);
    let directories = Directories::new(env.clone(), Some(root.path().to_owned()));
    let check = || responsiveness::check(&env, &directories, root.path());

    let key = format!("response/{}", root.path().display());
    let hanging = directories.lock(&key).await;
    assert_eq!(check().await.unwrap_err().kind(), io::ErrorKind::TimedOut);
    drop(hanging);
    check().await.unwrap();
}

#[test]
fn copied_content_of_a_former_mount_point_does_not_pass_for_the_volume() {
    let node = Node::new(
        json!([{"name": "v", "emptyDir": {}}]),
        json!([{"name": "v", "mountPath": "/v", "subPath": "part"}]),
    );
    assert_eq!(node.set_up(false).errors, [""; 0]);

    fs::create_dir_all(node.pod_dir().join("volume-subpaths/v/c/0/copied")).unwrap();
    assert!(!node.mounts().unwrap()[0].host_path.join("copied").exists());

    let entry = layout::local_volumes(&node.pod_dir()).join("pv");
    fs::create_dir_all(entry.join("copied")).unwrap();
    local::expose(&node.volume("v"), &entry, false).unwrap();
    assert!(entry.join("part").exists() && !entry.join("copied").exists());
}

#[tokio::test(start_paused = true)]
async fn long_work_on_a_volume_fails_only_if_its_file_system_freezes() {
    let root = tempfile::tempdir().unwrap();
    let env = Env::simulated(1);
    let directories = Directories::new(env.clone(), Some(root.path().to_owned()));
    let work = || async {
        env.sleep(std::time::Duration::from_secs(300)).await;
        io::Result::Ok(())
    };
    let watch = || responsiveness::watch(&env, &directories, root.path(), work());
    watch().await.unwrap();

    let key = format!("response/{}", root.path().display());
    let _hanging = directories.lock(&key).await;
    assert_eq!(watch().await.unwrap_err().kind(), io::ErrorKind::TimedOut);
}

#[tokio::test(start_paused = true)]
async fn pod_whose_lock_is_held_by_a_hanging_call_reports_the_cause() {
    let root = tempfile::tempdir().unwrap();
    let directories = Directories::new(Env::simulated(1), Some(root.path().to_owned()));
    let _hanging = directories.lock("uid").await;

    let done = super::in_pod_directory(&directories, "uid", |_| Ok(())).await;

    assert!(done.unwrap_err().contains("has not ended within"));
}
