//! Volume plugins and image volumes.

use super::*;
use luthier_kubelet::{VolumeContext, VolumePlugin, VolumeSource};
use std::{io, os::unix::fs::MetadataExt, path::Path};

/// A plugin for `nfs` volumes that writes one file, and tracks the exports in use.
#[derive(Debug, Default)]
struct Nfs {
    exports: Mutex<BTreeSet<String>>,
    is_busy: AtomicBool,
}

fn export(source: VolumeSource<'_>) -> Option<String> {
    let bound = source
        .persistent_volume
        .and_then(|v| v.spec.as_ref()?.nfs.as_ref());
    Some(source.volume.nfs.as_ref().or(bound)?.path.clone())
}

#[async_trait::async_trait]
impl VolumePlugin for Nfs {
    fn name(&self) -> &str {
        "nfs"
    }

    fn supports(&self, source: VolumeSource<'_>) -> bool {
        export(source).is_some()
    }

    async fn set_up(&self, context: &VolumeContext<'_>) -> io::Result<()> {
        self.exports.lock().unwrap().extend(export(context.source));
        fs::create_dir_all(context.path)?;
        fs::write(
            context.path.join("data"),
            context.source.is_read_only().to_string(),
        )?;
        context.apply_fs_group().await
    }

    async fn tear_down(&self, _: &str, source: VolumeSource<'_>, _: &Path) -> io::Result<()> {
        if self.is_busy.load(SeqCst) {
            return Err(io::Error::other("the export is busy"));
        }
        self.exports
            .lock()
            .unwrap()
            .remove(&export(source).unwrap());
        Ok(())
    }
}

#[tokio::test(start_paused = true)]
async fn plugin_tears_down_the_volumes_of_a_pod_that_was_removed_while_no_agent_ran() {
    let (c, root, nfs) = (
        Cluster::new().await,
        tempfile::tempdir().unwrap(),
        Arc::<Nfs>::default(),
    );
    let runtime = Simulated::new(c.env.node("runtime", None));
    let agent = || c.node_with("n1", runtime.clone()).root_dir(root.path());
    let first = agent().volume_plugin(nfs.clone()).start().await.unwrap();
    let (modes, size) = (json!(["ReadWriteOnce"]), json!({"storage": "1Gi"}));
    let claim = json!({"metadata": {"name": "claim"}, "spec": {
        "accessModes": modes, "resources": {"requests": size}, "volumeName": "pv"
    }});
    let claim: PersistentVolumeClaim = c
        .create(Api::namespaced(c.admin.clone(), "ns"), claim)
        .await;
    let volume = json!({"metadata": {"name": "pv"}, "spec": {
        "accessModes": modes, "capacity": size,
        "nfs": {"server": "s", "path": "/bound", "readOnly": true},
        "claimRef": {"namespace": "ns", "name": "claim", "uid": claim.metadata.uid}
    }});
    c.create(Api::<PersistentVolume>::all(c.admin.clone()), volume)
        .await;
    let spec = json!({"volumes": [
        {"name": "a", "nfs": {"server": "s", "path": "/inline"}},
        {"name": "b", "persistentVolumeClaim": {"claimName": "claim"}}
    ]});
    let uid = c
        .start_pod(
            "a",
            spec,
            json!({"volumeMounts": [{"name": "b", "mountPath": "/b"}]}),
        )
        .await;
    c.after(2).await;
    assert_eq!(c.ready_pods().await, ["a"]);
    nfs.is_busy.store(true, SeqCst);
    c.delete("a").await;
    c.after(5).await;
    assert!(c.events().await.contains("the export is busy"));
    first.stop().await;
    c.pods()
        .delete("a", &DeleteParams::default().grace_period(0))
        .await
        .unwrap();

    let directory = root.path().join("pods").join(uid);
    let without_plugin = agent().start().await.unwrap();
    c.after(5).await;
    let data = ["a/data", "pv/data"].map(|file| {
        fs::read_to_string(directory.join("volumes/kubernetes.io~nfs").join(file)).unwrap()
    });
    assert_eq!(data, ["false", "true"]);
    assert_eq!(nfs.exports.lock().unwrap().len(), 2);
    without_plugin.stop().await;

    nfs.is_busy.store(false, SeqCst);
    let _kubelet = agent().volume_plugin(nfs.clone()).start().await.unwrap();
    c.after(3).await;
    assert!(nfs.exports.lock().unwrap().is_empty() && !directory.exists());
}

#[tokio::test(start_paused = true)]
async fn pod_of_an_earlier_release_keeps_its_volumes_through_updates_restarts_and_teardown() {
    let c = Cluster::new().await;
    let root = tempfile::tempdir().unwrap();
    let host = tempfile::tempdir().unwrap();
    let nfs = Arc::<Nfs>::default();
    let runtime = Simulated::new(c.env.node("runtime", None));
    let agent = || {
        let builder = c.node_with("n1", runtime.clone()).root_dir(root.path());
        builder.volume_plugin(nfs.clone()).start()
    };
    let first = agent().await.unwrap();

    let maps = Api::<ConfigMap>::namespaced(c.admin.clone(), "ns");
    let map = json!({"metadata": {"name": "m"}, "data": {"key": "old"}});
    c.create(maps.clone(), map).await;
    let export = json!({"name": "nfs", "nfs": {"server": "s", "path": "/inline"}});
    let spec = json!({"automountServiceAccountToken": false, "volumes": [
        {"name": "empty", "emptyDir": {}},
        {"name": "map", "configMap": {"name": "m"}},
        {"name": "host", "hostPath": {"path": host.path()}},
        export
    ]});
    let mounts = ["empty", "map", "host", "nfs"]
        .map(|name| json!({"name": name, "mountPath": format!("/{name}")}));
    let uid = c
        .start_pod("a", spec, json!({"volumeMounts": mounts}))
        .await;
    c.after(2).await;
    first.stop().await;

    // The directory as ecb03f5 leaves it.
    let directory = root.path().join("pods").join(&uid);
    let old = directory.join("volumes");
    for path in [
        "volumes/kubernetes.io~empty-dir/empty",
        "volumes/kubernetes.io~configmap/map",
        "volumes/kubernetes.io~nfs/nfs",
        "links/host",
    ] {
        let path = directory.join(path);
        #[expect(clippy::disallowed_methods, reason = "moves a directory")]
        fs::rename(&path, old.join(path.file_name().unwrap())).unwrap();
        fs::remove_dir(path.parent().unwrap()).unwrap();
    }
    let record = format!("luthier-pod-record 1\n{}", json!(["nfs", export, null]));
    fs::write(directory.join("plugins/nfs"), record).unwrap();
    fs::write(old.join("empty/file"), "kept").unwrap();

    let _kubelet = agent().await.unwrap();
    let change = Patch::Merge(json!({"data": {"key": "new"}}));
    maps.patch("m", &PatchParams::default(), &change)
        .await
        .unwrap();
    c.after(2).await;
    assert_eq!(fs::read_to_string(old.join("map/key")).unwrap(), "new");

    // A container starts only if its volumes are found, and a new sandbox sets them up again.
    let view = runtime.view(&uid).await.unwrap();
    runtime
        .stop(&view.containers[0].id, Duration::ZERO)
        .await
        .unwrap();
    c.after(15).await;
    assert_eq!(c.ready_pods().await, ["a"]);
    runtime.stop_sandbox(&view.sandboxes[0].id).await.unwrap();
    c.after(45).await;
    let status = &c.pod_status("a").await["containerStatuses"][0];
    assert_eq!(
        (&status["ready"], &status["restartCount"]),
        (&json!(true), &json!(2))
    );
    assert_eq!(fs::read_dir(&old).unwrap().count(), 4);
    assert!(!directory.join("links").exists());
    assert_eq!(fs::read_to_string(old.join("empty/file")).unwrap(), "kept");

    c.delete("a").await;
    c.after(5).await;
    assert!(nfs.exports.lock().unwrap().is_empty() && !directory.exists());
    assert!(host.path().exists());
}

#[tokio::test(start_paused = true)]
async fn image_volume_follows_its_pull_policy_and_its_failure_shows_on_the_container() {
    let (c, root) = (Cluster::new().await, tempfile::tempdir().unwrap());
    let _kubelet = c.node("n1").root_dir(root.path()).start().await.unwrap();
    for (name, image, policy, reason) in [
        ("a", "data", "Never", Some("ErrImageNeverPull")),
        ("b", "missing", "Always", Some("ErrImagePull")),
        ("c", "data", "IfNotPresent", None),
        ("d", "data", "Never", None),
    ] {
        let spec = json!({"volumes": [{"name": "v", "image": {"reference": image, "pullPolicy": policy}}]});
        c.start_pod(
            name,
            spec,
            json!({"volumeMounts": [{"name": "v", "mountPath": "/v"}]}),
        )
        .await;
        c.after(2).await;
        let state = &c.pod_status(name).await["containerStatuses"][0]["state"];
        assert_eq!(state["waiting"]["reason"].as_str(), reason, "{name}");
    }
    assert_eq!(c.ready_pods().await, ["c", "d"]);
}

#[tokio::test(start_paused = true)]
async fn fs_group_is_applied_to_a_local_volume_only_while_no_other_pod_uses_it() {
    let c = Cluster::new().await;
    let root = tempfile::tempdir().unwrap();
    let disk = tempfile::tempdir().unwrap();
    let runtime = Simulated::new(c.env.node("runtime", None));
    let agent = || c.node_with("n1", runtime.clone()).root_dir(root.path());
    let first = agent().start().await.unwrap();

    add_local_claim(&c, disk.path(), "ReadWriteOnce").await;

    let key = disk.path().join("key");
    fs::write(&key, "").unwrap();
    let group = fs::metadata(&key).unwrap().gid();
    // Starts a pod, and returns what it makes of the mode 600.
    let mode_after_start = async |name: &str, group: u32| {
        fs::set_permissions(&key, fs::Permissions::from_mode(0o600)).unwrap();
        let spec = json!({
            "activeDeadlineSeconds": 30,
            "securityContext": {"fsGroup": group},
            "volumes": [{"name": "v", "persistentVolumeClaim": {"claimName": "claim"}}]
        });
        let container = json!({"volumeMounts": [{"name": "v", "mountPath": "/v"}]});
        c.start_pod(name, spec, container).await;
        c.after(2).await;
        assert!(c.ready_pods().await.contains(&name.to_owned()), "{name}");
        fs::metadata(&key).unwrap().mode() & 0o777
    };
    assert_eq!(mode_after_start("database", group).await, 0o660);
    assert_eq!(mode_after_start("backup", group).await, 0o600);
    assert!(!c.events().await.contains("may not be shareable"));

    first.stop().await;
    let _kubelet = agent().start().await.unwrap();
    assert_eq!(mode_after_start("stranger", group + 1).await, 0o600);
    assert!(c.events().await.contains("may not be shareable"));

    // Pods that have ended keep their links.
    c.after(70).await;
    assert_eq!(mode_after_start("successor", group).await, 0o660);
}

#[tokio::test(start_paused = true)]
async fn local_volume_for_one_pod_goes_to_a_second_only_when_the_first_has_ended() {
    let c = Cluster::new().await;
    let root = tempfile::tempdir().unwrap();
    let disk = tempfile::tempdir().unwrap();
    let runtime = Simulated::new(c.env.node("runtime", None));
    let agent = || c.node_with("n1", runtime.clone()).root_dir(root.path());
    let kubelet = agent().start().await.unwrap();
    add_local_claim(&c, disk.path(), "ReadWriteOncePod").await;

    let start = async |name: &str, seconds: u32| {
        let volume = json!({"name": "v", "persistentVolumeClaim": {"claimName": "claim"}});
        let spec = json!({"activeDeadlineSeconds": seconds, "volumes": [volume]});
        let container = json!({"volumeMounts": [{"name": "v", "mountPath": "/v"}]});
        let uid = c.start_pod(name, spec, container).await;
        c.after(2).await;
        uid
    };
    let first = start("first", 100).await;
    start("second", 1000).await;
    assert_eq!(c.ready_pods().await, ["first"]);
    assert!(c.events().await.contains("already in use by another pod"));

    // The first keeps the volume while it has no sandbox.
    kubelet.stop().await;
    let view = runtime.view(&first).await.unwrap();
    runtime.stop_sandbox(&view.sandboxes[0].id).await.unwrap();
    let _kubelet = agent().start().await.unwrap();
    c.after(45).await;
    assert_eq!(c.ready_pods().await, ["first"]);

    c.after(300).await;
    assert_eq!(c.ready_pods().await, ["second"]);
}

/// Creates the claim `claim`, bound to a `local` volume of the node `n1`.
async fn add_local_claim(c: &Cluster, path: &Path, mode: &str) {
    let claim = json!({"metadata": {"name": "claim"}, "spec": {
        "accessModes": [mode], "volumeName": "pv",
        "resources": {"requests": {"storage": "1Gi"}}
    }});
    let claims = Api::<PersistentVolumeClaim>::namespaced(c.admin.clone(), "ns");
    let claim = c.create(claims, claim).await;
    let on_node = json!({"key": "kubernetes.io/hostname", "operator": "In", "values": ["n1"]});
    let volume = json!({"metadata": {"name": "pv"}, "spec": {
        "accessModes": [mode], "capacity": {"storage": "1Gi"},
        "local": {"path": path},
        "nodeAffinity": {"required": {"nodeSelectorTerms": [{"matchExpressions": [on_node]}]}},
        "claimRef": {"namespace": "ns", "name": "claim", "uid": claim.metadata.uid}
    }});
    c.create(Api::<PersistentVolume>::all(c.admin.clone()), volume)
        .await;
}
