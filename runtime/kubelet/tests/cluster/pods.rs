//! The admission, status and restarts of pods.

use super::*;

#[tokio::test(start_paused = true)]
async fn readiness_that_is_overwritten_twice_in_one_second_is_restored() {
    let c = Cluster::new().await;
    let _kubelet = c.node("n1").start().await.unwrap();
    c.run("a", "n1").await;
    c.after(2).await;
    let unready = json!({"status": {"conditions": [{"type": "Ready", "status": "False"}]}});
    let (params, patch) = (PatchParams::default(), Patch::Strategic(unready));
    for _ in 0..3 {
        c.pods().patch_status("a", &params, &patch).await.unwrap();
        c.env.sleep(Duration::from_millis(200)).await;
        assert!(is_ready(&c.pods().get("a").await.unwrap()));
    }
}

#[tokio::test(start_paused = true)]
async fn drained_node_runs_its_pods_again_after_restart() {
    let c = Cluster::new().await;
    let kubelet = c.node("n1").start().await.unwrap();
    c.run("a", "n1").await;
    c.after(2).await;
    kubelet.drain(Duration::from_secs(5)).await;
    let _again = c.node("n1").start().await.unwrap();
    c.after(2).await;
    let pod = c.pods().get("a").await.unwrap();
    assert!(is_ready(&pod));
    let status = pod.status.unwrap().container_statuses.unwrap();
    assert_eq!(status[0].restart_count, 1);
}

#[tokio::test(start_paused = true)]
async fn id_range_is_recorded_for_the_life_of_its_pod() {
    let (c, root) = (Cluster::new().await, tempfile::tempdir().unwrap());
    let _kubelet = c.node("n1").root_dir(root.path()).start().await.unwrap();
    let spec = json!({"automountServiceAccountToken": false, "hostUsers": false});
    let uid = c.run_with("a", "n1", spec).await.metadata.uid.unwrap();
    c.after(1).await;
    assert!(is_ready(&c.pods().get("a").await.unwrap()));
    let record = root.path().join("pods").join(uid).join("userns");
    assert!(record.exists());
    c.pods()
        .delete("a", &DeleteParams::default())
        .await
        .unwrap();
    c.after(2).await;
    assert!(!record.exists());
}

#[tokio::test(start_paused = true)]
async fn volume_kinds_handlers_and_taints_that_the_node_lacks_or_has_fail_a_pod() {
    let (c, root) = (Cluster::new().await, tempfile::tempdir().unwrap());
    let _kubelet = c.node("n1").root_dir(root.path()).start().await.unwrap();
    for handler in ["runsc", "runc"] {
        let class = json!({"metadata": {"name": handler}, "handler": handler});
        c.create(Api::<RuntimeClass>::all(c.admin.clone()), class)
            .await;
        c.start_pod(handler, json!({"runtimeClassName": handler}), json!({}))
            .await;
    }
    let nfs = json!({"volumes": [{"name": "v", "nfs": {"server": "s", "path": "/"}}]});
    c.start_pod("nfs", nfs, json!({})).await;
    c.after(2).await;
    let taint = json!({"spec": {"taints": [{"key": "k", "effect": "NoExecute"}]}});
    let nodes = Api::<Node>::all(c.admin.clone());
    nodes
        .patch("n1", &PatchParams::default(), &Patch::Merge(taint))
        .await
        .unwrap();
    c.start_pod("intolerant", json!({}), json!({})).await;
    c.after(2).await;
    for (name, expected) in [
        ("runc", "Running"),
        (
            "runsc",
            "Failed PodFeatureUnsupported Pod was rejected: spec.runtimeClassName",
        ),
        (
            "nfs",
            "Failed PodFeatureUnsupported Pod was rejected: spec.volumes[v].nfs",
        ),
        ("intolerant", "Failed TaintToleration"),
    ] {
        let outcome = c.outcome(name).await;
        assert!(outcome.starts_with(expected), "{outcome}");
    }
}

#[tokio::test(start_paused = true)]
async fn resize_conditions_are_added_and_removed_in_the_api() {
    let c = Cluster::new().await;
    let _kubelet = c.node("n1").start().await.unwrap();
    let requests = |cpus: &str| json!({"name": "c", "resources": {"requests": {"cpu": cpus}}});
    c.start_pod("a", json!({}), requests("1")).await;
    c.start_pod("other", json!({}), requests("2")).await;
    for (cpus, in_force, is_pending) in [("3", "1", true), ("2", "2", false)] {
        c.after(1).await;
        let patch = Patch::Strategic(json!({"spec": {"containers": [requests(cpus)]}}));
        let (pods, params) = (c.pods(), PatchParams::default());
        pods.patch_subresource("resize", "a", &params, &patch)
            .await
            .unwrap();
        c.after(1).await;
        let status = json!(pods.get("a").await.unwrap().status);
        assert_eq!(
            status["containerStatuses"][0]["resources"]["requests"]["cpu"],
            in_force
        );
        assert_eq!(
            status.to_string().contains("PodResize"),
            is_pending,
            "{status}"
        );
    }
}

#[tokio::test(start_paused = true)]
async fn container_restarts_with_its_environment_while_the_api_is_silent_across_agent_restarts() {
    let (c, root) = (Cluster::new().await, tempfile::tempdir().unwrap());
    let seen = Arc::new(Mutex::new(Vec::new()));
    let values = seen.clone();
    let runtime = Simulated::new(c.env.node("runtime", None)).with_programs(move |config| {
        let value = config.env.iter().find(|(name, _)| name == "key");
        values.lock().unwrap().push(value.cloned().unwrap().1);
        Program::new()
    });
    let silent = Arc::new(AtomicBool::new(false));
    let start = |env: &Env| {
        let client = c.flaky_client(silent.clone());
        let builder = Kubelet::builder(env.clone(), client, Arc::new(runtime.clone()));
        builder.node_name("n1").root_dir(root.path()).start()
    };
    let map = json!({"metadata": {"name": "m"}, "data": {"key": "value"}});
    c.create(Api::<ConfigMap>::namespaced(c.admin.clone(), "ns"), map)
        .await;
    let spec = json!({"volumes": [{"name": "v", "configMap": {"name": "m"}}]});
    let uid = c
        .start_pod(
            "a",
            spec,
            json!({"envFrom": [{"configMapRef": {"name": "m"}}]}),
        )
        .await;
    let newest = async || {
        runtime
            .view(&uid)
            .await
            .unwrap()
            .container("c")
            .cloned()
            .unwrap()
    };
    let crash = async || {
        let before = newest().await;
        runtime.exit(&before.id, 1);
        c.after(30).await;
        let after = newest().await;
        assert!(after.attempt == before.attempt + 1 && after.state.is_running());
    };
    let env = c.env.node("n1", None);
    let first = start(&env).await.unwrap();
    c.after(2).await;
    first.stop().await;

    // The API becomes unreachable after the agent's restart.
    let second = start(&env).await.unwrap();
    c.after(2).await;
    silent.store(true, SeqCst);
    crash().await;
    c.after(60).await;
    let cause = env.health().failure("heartbeat").unwrap();
    assert!(cause.contains("no response from the API"), "{cause}");
    second.stop().await;

    // The agent restarts while the API is unreachable, and registers once it is back.
    let (third, ()) = futures::join!(start(&env), async {
        crash().await;
        silent.store(false, SeqCst);
    });
    let _third = third.unwrap();
    c.after(600).await;
    let status = c.pods().get("a").await.unwrap().status.unwrap();
    assert_eq!(status.container_statuses.unwrap()[0].restart_count, 2);
    assert_eq!(env.health().failure("heartbeat"), None);
    assert_eq!(*seen.lock().unwrap(), ["value"; 3]);
}
