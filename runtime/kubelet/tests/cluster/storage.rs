//! The files and claims of pods, and their limits.

use super::*;

#[tokio::test(start_paused = true)]
async fn mounted_files_follow_the_api_within_a_second_also_after_an_agent_restart() {
    let (c, root) = (Cluster::new().await, tempfile::tempdir().unwrap());
    let runtime = Simulated::new(c.env.node("runtime", None));
    let start = || {
        c.node_with("n1", runtime.clone())
            .root_dir(root.path())
            .start()
    };
    let first = start().await.unwrap();
    let maps = Api::<ConfigMap>::namespaced(c.admin.clone(), "ns");
    let map = json!({"metadata": {"name": "m"}, "data": {"key": "0"}});
    let map = serde_json::from_value(map).unwrap();
    maps.create(&PostParams::default(), &map).await.unwrap();
    let label = json!({"path": "label", "fieldRef": {"fieldPath": "metadata.labels['l']"}});
    let spec = json!({"automountServiceAccountToken": false, "volumes": [
        {"name": "map", "configMap": {"name": "m"}},
        {"name": "downward", "downwardAPI": {"items": [label]}}
    ]});
    let uid = c.run_with("a", "n1", spec).await.metadata.uid.unwrap();
    let volumes = root.path().join("pods").join(&uid).join("volumes");
    let read = |path: &str| fs::read_to_string(volumes.join(path)).unwrap();
    let change = async |value: &str| {
        let params = PatchParams::default();
        c.after(1).await;
        let data = Patch::Merge(json!({"data": {"key": value}}));
        maps.patch("m", &params, &data).await.unwrap();
        c.after(1).await;
        assert_eq!(read("kubernetes.io~configmap/map/key"), value);
        let labels = Patch::Merge(json!({"metadata": {"labels": {"l": value}}}));
        c.pods().patch("a", &params, &labels).await.unwrap();
        c.after(1).await;
        assert_eq!(read("kubernetes.io~downward-api/downward/label"), value);
    };
    change("1").await;
    assert!(first.stop().await.stragglers.is_empty());
    let _second = start().await.unwrap();
    change("2").await;

    // A container restarts with the files it had when their ConfigMap is gone.
    maps.delete("m", &DeleteParams::default()).await.unwrap();
    c.after(1).await;
    let container = async || {
        runtime
            .view(&uid)
            .await
            .unwrap()
            .container("c")
            .cloned()
            .unwrap()
    };
    runtime.exit(&container().await.id, 1);
    c.after(1).await;
    let restarted = container().await;
    assert!(restarted.attempt == 1 && restarted.state.is_running());
    assert_eq!(read("kubernetes.io~configmap/map/key"), "2");
}

#[tokio::test(start_paused = true)]
async fn pod_beyond_a_storage_limit_is_evicted_and_its_files_are_freed() {
    let (c, root) = (Cluster::new().await, tempfile::tempdir().unwrap());
    let _kubelet = c.node("n1").root_dir(root.path()).start().await.unwrap();
    let volume = |empty_dir: Value| json!({"volumes": [{"name": "v", "emptyDir": empty_dir}]});
    let limited = json!({"resources": {"limits": {"ephemeral-storage": "1Mi"}}});
    for (name, empty_dir, container, expected) in [
        ("within", json!({"sizeLimit": "4Mi"}), json!({}), "Running"),
        (
            "size",
            json!({"sizeLimit": "1Mi"}),
            json!({}),
            "Failed Evicted Usage of EmptyDir",
        ),
        (
            "pod",
            json!({}),
            limited,
            "Failed Evicted Pod ephemeral local storage",
        ),
    ] {
        let uid = c.start_pod(name, volume(empty_dir), container).await;
        c.after(1).await;
        let file = root
            .path()
            .join("pods")
            .join(uid)
            .join("volumes/kubernetes.io~empty-dir/v/file");
        fs::write(&file, vec![1; 2 << 20]).unwrap();
        c.after(15).await;
        let outcome = c.outcome(name).await;
        assert!(outcome.starts_with(expected), "{outcome}");
        assert_eq!(file.exists(), expected == "Running");
    }
}

#[tokio::test(start_paused = true)]
async fn claim_is_mounted_only_if_its_volume_names_it_and_an_ephemeral_one_only_by_its_owner() {
    let (c, root) = (Cluster::new().await, tempfile::tempdir().unwrap());
    let _kubelet = c.node("n1").root_dir(root.path()).start().await.unwrap();
    let size = json!({"storage": "1Gi"});
    let claim_spec = json!({"accessModes": ["ReadWriteOnce"], "resources": {"requests": size}});
    let ephemeral =
        json!({"name": "v", "ephemeral": {"volumeClaimTemplate": {"spec": claim_spec}}});
    let owner = c
        .start_pod("owner", json!({"volumes": [ephemeral]}), json!({}))
        .await;
    let mut uids = Vec::new();
    for name in ["owner-v", "stranger-v"] {
        let owners = json!([{"apiVersion": "v1", "kind": "Pod", "name": "owner", "uid": owner, "controller": true}]);
        let mut claim =
            json!({"metadata": {"name": name, "ownerReferences": owners}, "spec": claim_spec});
        claim["spec"]["volumeName"] = json!("data");
        let claims = Api::<PersistentVolumeClaim>::namespaced(c.admin.clone(), "ns");
        uids.push(c.create(claims, claim).await.metadata.uid);
    }
    let volume = json!({"metadata": {"name": "data"}, "spec": {
        "accessModes": ["ReadWriteOnce"], "capacity": size, "hostPath": {"path": root.path()},
        "claimRef": {"namespace": "ns", "name": "owner-v", "uid": uids[0]}
    }});
    c.create(Api::<PersistentVolume>::all(c.admin.clone()), volume)
        .await;
    c.start_pod("stranger", json!({"volumes": [ephemeral]}), json!({}))
        .await;
    let borrowed = json!({"name": "v", "persistentVolumeClaim": {"claimName": "stranger-v"}});
    c.start_pod("borrower", json!({"volumes": [borrowed]}), json!({}))
        .await;
    c.after(10).await;
    assert_eq!(c.outcome("owner").await, "Running");
    let link = root.path().join("pods").join(owner).join("links/v");
    assert_eq!(fs::read_link(link).unwrap(), root.path());
    assert_eq!(
        [c.outcome("stranger").await, c.outcome("borrower").await],
        ["Pending"; 2]
    );
    let events = c.events().await;
    assert!(
        events.contains("ns/stranger-v was not created for this pod"),
        "{events}"
    );
    assert!(
        events.contains("data is not bound to the claim ns/stranger-v"),
        "{events}"
    );
}

#[tokio::test(start_paused = true)]
async fn volumes_are_closed_to_other_users_of_the_node() {
    let (c, root) = (Cluster::new().await, tempfile::tempdir().unwrap());
    let pods = root.path().join("pods");
    fs::create_dir(&pods).unwrap();
    fs::set_permissions(&pods, fs::Permissions::from_mode(0o755)).unwrap();
    let _kubelet = c.node("n1").root_dir(root.path()).start().await.unwrap();
    let mode = fs::metadata(pods).unwrap().permissions().mode();
    assert_eq!(mode & 0o777, 0o700);
}

#[tokio::test(start_paused = true)]
async fn released_claim_or_volume_with_a_restricting_mount_option_is_not_mounted() {
    let (c, root) = (Cluster::new().await, tempfile::tempdir().unwrap());
    let _kubelet = c.node("n1").root_dir(root.path()).start().await.unwrap();
    let claims = Api::<PersistentVolumeClaim>::namespaced(c.admin.clone(), "ns");
    let (size, modes) = (json!({"storage": "1Gi"}), json!(["ReadWriteOnce"]));
    let anywhere = json!([{"key": "kubernetes.io/hostname", "operator": "Exists"}]);
    for (name, option, finalizer, fault) in [
        ("protected", "noatime", "kubernetes.io/pvc-protection", None),
        (
            "released",
            "noatime",
            "example.com/other",
            Some("ns/released is being deleted"),
        ),
        (
            "noexec",
            "rw,noexec",
            "kubernetes.io/pvc-protection",
            Some("\"noexec\" in the mountOptions"),
        ),
    ] {
        let spec =
            json!({"accessModes": modes, "resources": {"requests": size}, "volumeName": name});
        let claim = json!({"metadata": {"name": name, "finalizers": [finalizer]}, "spec": spec});
        let uid = c.create(claims.clone(), claim).await.metadata.uid;
        let volume = json!({"metadata": {"name": name}, "spec": {
            "accessModes": modes, "capacity": size, "local": {"path": root.path()},
            "mountOptions": [option], "claimRef": {"namespace": "ns", "name": name, "uid": uid},
            "nodeAffinity": {"required": {"nodeSelectorTerms": [{"matchExpressions": anywhere}]}}
        }});
        c.create(Api::<PersistentVolume>::all(c.admin.clone()), volume)
            .await;
        claims.delete(name, &DeleteParams::default()).await.unwrap();
        // Admission has added the protection to each claim.
        let kept = Patch::Merge(json!({"metadata": {"finalizers": [finalizer]}}));
        claims
            .patch(name, &PatchParams::default(), &kept)
            .await
            .unwrap();
        let volume = json!({"name": "v", "persistentVolumeClaim": {"claimName": name}});
        c.start_pod(name, json!({"volumes": [volume]}), json!({}))
            .await;
        c.after(10).await;
        let events = c.events().await;
        let phase = fault.map_or("Running", |_| "Pending");
        assert_eq!(c.outcome(name).await, phase, "{events}");
        assert!(fault.is_none_or(|fault| events.contains(fault)), "{events}");
    }
}
