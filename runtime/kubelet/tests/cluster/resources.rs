//! The cgroups of pods, resize and preemption, on a node with 4 processors.

use super::*;

async fn start(c: &Cluster) -> (Simulated, Kubelet) {
    let runtime = Simulated::new(c.env.node("runtime", None));
    let runtime = runtime.with_programs(|_| Program::new().with_stop(None));
    (
        runtime.clone(),
        c.node_with("n1", runtime).start().await.unwrap(),
    )
}

fn cpus(count: &str) -> Value {
    json!({"name": "c", "resources": {"requests": {"cpu": count}}})
}

async fn resize(c: &Cluster, name: &str, spec: Value) {
    let (params, patch) = (
        PatchParams::default(),
        Patch::Strategic(json!({"spec": spec})),
    );
    c.pods()
        .patch_subresource("resize", name, &params, &patch)
        .await
        .unwrap();
    c.after(2).await;
}

async fn condition(c: &Cluster, name: &str, type_: &str) -> Value {
    let status = c.pod_status(name).await;
    let mut all = status["conditions"].as_array().unwrap().iter();
    all.find(|c| c["type"] == type_)
        .cloned()
        .unwrap_or_default()
}

#[tokio::test(start_paused = true)]
async fn extended_resource_is_allocatable_while_it_is_in_the_capacity() {
    let c = Cluster::new().await;
    let _node = start(&c).await;
    let nodes = Api::<Node>::all(c.pods().into_client());

    for amount in [json!("4"), json!("2"), Value::Null] {
        let status = json!({"status": {"capacity": {"example.com/dongle": amount}}});
        nodes
            .patch_status("n1", &PatchParams::default(), &Patch::Merge(status))
            .await
            .unwrap();
        c.after(11).await;

        let status = json!(nodes.get("n1").await.unwrap().status);
        assert_eq!(status["allocatable"]["example.com/dongle"], amount);
    }
}

#[tokio::test(start_paused = true)]
async fn pod_level_resize_reaches_the_pod_and_containers_and_waits_for_memory_use_to_drop() {
    let c = Cluster::new().await;
    let (runtime, first) = start(&c).await;
    let spec =
        |limit| json!({"resources": {"requests": {"memory": "1Mi"}, "limits": {"memory": limit}}});
    let uid = c.start_pod("a", spec("64Mi"), json!({})).await;
    c.after(2).await;
    let view = runtime.view(&uid).await.unwrap();
    let (sandbox, container) = (&view.sandboxes[0].id, &view.containers[0].id);
    let in_force = async |mebibytes: u64| {
        for resources in [
            runtime.sandbox_resources(sandbox),
            runtime.resources(container),
        ] {
            assert_eq!(resources.unwrap().memory_limit, Some(mebibytes << 20));
        }
        assert_eq!(
            c.pod_status("a").await["resources"]["limits"]["memory"],
            format!("{mebibytes}Mi")
        );
        condition(&c, "a", "PodResizeInProgress").await["reason"].take()
    };
    resize(&c, "a", spec("128Mi")).await;
    assert_eq!(in_force(128).await, Value::Null);
    runtime.set_usage(container, 1, 40 << 20);
    resize(&c, "a", spec("32Mi")).await;
    assert_eq!(in_force(128).await, "Error");
    first.stop().await;
    let _second = c.node_with("n1", runtime.clone()).start().await.unwrap();
    c.after(2).await;
    assert_eq!(in_force(128).await, "Error");
    runtime.set_usage(container, 1, 1 << 20);
    c.after(6).await;
    assert_eq!(in_force(32).await, Value::Null);
    assert_eq!(c.events().await.matches("Pod resize completed").count(), 2);
}

#[tokio::test(start_paused = true)]
async fn running_init_container_is_resized_and_only_it_reports_resources_and_user() {
    let c = Cluster::new().await;
    let runtime = Simulated::new(c.env.node("runtime", None)).with_programs(|_| Program::new());
    let _kubelet = c.node_with("n1", runtime.clone()).start().await.unwrap();
    let resources = |cpu| json!({"requests": {"cpu": cpu}, "limits": {"cpu": cpu}});
    let init = |cpu| json!([{"name": "init", "image": "i", "resources": resources(cpu)}]);
    let main = ["z", "a"].map(|name| json!({"name": name, "image": "i"}));
    let pod = json!({"metadata": {"name": "a"}, "spec": {
        "nodeName": "n1",
        "automountServiceAccountToken": false,
        "securityContext": {"runAsUser": 1, "runAsGroup": 2, "fsGroup": 3},
        "initContainers": init("1"),
        "containers": main,
    }});
    let uid = c.create(c.pods(), pod).await.metadata.uid.unwrap();
    c.after(2).await;
    resize(&c, "a", json!({"initContainers": init("2")})).await;

    let view = runtime.view(&uid).await.unwrap();
    let in_force = runtime.resources(&view.containers[0].id).unwrap();
    assert_eq!(in_force.cpu_quota, Some(200_000));

    let status = c.pod_status("a").await;
    assert_eq!(status["resources"], resources("2"));
    let init = &status["initContainerStatuses"][0];
    assert_eq!(init["resources"], resources("2"));
    assert_eq!(
        init["user"]["linux"],
        json!({"uid": 1, "gid": 2, "supplementalGroups": [2, 3]})
    );
    let first = &status["containerStatuses"][0];
    assert_eq!(first["name"], "a");
    assert!(first["resources"].is_null() && first["user"].is_null());
}

#[tokio::test(start_paused = true)]
async fn deferred_resize_of_the_highest_priority_goes_first_and_qos_weights_follow() {
    let c = Cluster::new().await;
    let (runtime, _kubelet) = start(&c).await;
    let weights = || {
        ["", "burstable", "besteffort"]
            .map(|group| runtime.parent_resources(group).unwrap().cpu_shares.unwrap())
    };
    let critical = json!({"priorityClassName": "system-cluster-critical"});
    c.start_pod("low", json!({}), cpus("500m")).await;
    c.start_pod("high", critical, cpus("500m")).await;
    c.start_pod("other", json!({}), cpus("2")).await;
    c.after(3).await;
    assert_eq!(weights(), [4096, 3072, 2]);
    for (name, count) in [("low", "2500m"), ("high", "2500m"), ("other", "750m")] {
        resize(&c, name, json!({"containers": [cpus(count)]})).await;
    }
    c.after(7).await;
    assert_eq!(
        c.pod_status("high").await["allocatedResources"]["cpu"],
        "2500m"
    );
    assert_eq!(
        condition(&c, "low", "PodResizePending").await["reason"],
        "Deferred"
    );
    assert_eq!(weights(), [4096, 3840, 2]);
}

#[tokio::test(start_paused = true)]
async fn critical_pod_starts_once_the_pod_that_it_preempts_has_stopped() {
    let c = Cluster::new().await;
    let _node = start(&c).await;
    c.start_pod("large", json!({}), cpus("3")).await;
    c.start_pod("small", json!({}), cpus("1")).await;
    c.after(2).await;
    for (name, count) in [("impossible", "5"), ("critical", "1")] {
        c.start_pod(
            name,
            json!({"priorityClassName": "system-node-critical"}),
            cpus(count),
        )
        .await;
    }
    c.after(28).await;
    assert!(
        c.outcome("impossible")
            .await
            .starts_with("Failed UnexpectedAdmissionError")
    );
    assert_eq!(c.ready_pods().await, ["large", "small"]);
    c.after(5).await;
    assert_eq!(c.ready_pods().await, ["critical", "large"]);
    assert!(c.outcome("small").await.starts_with("Failed Preempting"));
    assert_eq!(
        condition(&c, "small", "DisruptionTarget").await["reason"],
        "TerminationByKubelet"
    );
}
