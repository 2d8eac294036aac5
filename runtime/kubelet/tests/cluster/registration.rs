//! The registration of a Node, its Lease and its status.

use super::*;

#[tokio::test(start_paused = true)]
async fn node_registers_runs_a_pod_and_completes_its_deletion() {
    let c = Cluster::new().await;
    let kubelet = c.node("n1").start().await.unwrap();
    c.run("a", "n1").await;
    c.after(2).await;
    let pod = c.pods().get("a").await.unwrap();
    assert!(is_ready(&pod), "{:?}", pod.status);
    let node = Api::<Node>::all(c.admin.clone()).get("n1").await.unwrap();
    let status = node.status.unwrap();
    let ready = status
        .conditions
        .iter()
        .flatten()
        .find(|c| c.type_ == "Ready");
    assert_eq!(ready.unwrap().status, "True");
    assert_eq!(status.capacity.unwrap()["cpu"].0, "4");
    let leases = Api::<Lease>::namespaced(c.admin.clone(), "kube-node-lease");
    let before = leases.get("n1").await.unwrap().spec.unwrap().renew_time;
    c.after(11).await;
    assert_ne!(
        leases.get("n1").await.unwrap().spec.unwrap().renew_time,
        before
    );
    let events = Api::<Event>::namespaced(c.admin.clone(), "ns");
    let events = events.list(&Default::default()).await.unwrap();
    let reasons: Vec<_> = events
        .items
        .iter()
        .filter_map(|e| e.reason.clone())
        .collect();
    assert!(reasons.contains(&"Started".to_owned()), "{reasons:?}");
    c.pods()
        .delete("a", &DeleteParams::default())
        .await
        .unwrap();
    c.after(2).await;
    assert!(c.pods().get_opt("a").await.unwrap().is_none());
    assert!(kubelet.stop().await.stragglers.is_empty());
}

#[tokio::test(start_paused = true)]
async fn node_resets_unknown_ready_condition_and_follows_a_shortened_lease() {
    let c = Cluster::new().await;
    let _kubelet = c.node("n1").start().await.unwrap();
    c.after(20).await;
    let nodes = Api::<Node>::all(c.admin.clone());
    let leases = Api::<Lease>::namespaced(c.admin.clone(), "kube-node-lease");
    let merge = |patch| Patch::Strategic(patch);
    let unknown = json!({"status": {"conditions": [{"type": "Ready", "status": "Unknown"}]}});
    let params = PatchParams::default();
    nodes
        .patch_status("n1", &params, &merge(unknown))
        .await
        .unwrap();
    let shorter = json!({"spec": {"leaseDurationSeconds": 4}});
    leases.patch("n1", &params, &merge(shorter)).await.unwrap();
    c.after(11).await;
    let status = nodes.get("n1").await.unwrap().status.unwrap();
    let mut conditions = status.conditions.iter().flatten();
    assert!(conditions.any(|c| c.type_ == "Ready" && c.status == "True"));
    let renewed = async || leases.get("n1").await.unwrap().spec.unwrap().renew_time;
    let before = renewed().await;
    c.after(2).await;
    assert_ne!(renewed().await, before);
}

#[tokio::test(start_paused = true)]
async fn second_agent_with_the_same_node_name_is_rejected() {
    let c = Cluster::new().await;
    let first = c.node("n1").identity("one").start().await.unwrap();
    let second = c.node("n1").identity("two").start().await;
    assert_eq!(second.unwrap_err().kind, ErrorKind::NameTaken);
    first.stop().await;
    c.node("n1")
        .identity("one")
        .start()
        .await
        .unwrap()
        .stop()
        .await;
}

#[tokio::test(start_paused = true)]
async fn many_nodes_share_one_watch() {
    let c = Cluster::new().await;
    let (nodes, pods) = (50, 250);
    let all = Informers::new(c.env.clone(), c.admin.clone());
    let start = (0..nodes).map(|i| {
        let node = c
            .node(&format!("n{i}"))
            .informers(all.clone())
            .events(false);
        node.start()
    });
    let kubelets = join_all(start).await;
    assert!(kubelets.iter().all(Result::is_ok));
    for i in 0..pods {
        c.run(&format!("p{i}"), &format!("n{}", i % nodes)).await;
    }
    c.after(2).await;
    let seen: Objects<Pod> = all.all();
    assert_eq!(seen.list().iter().filter(|p| is_ready(p)).count(), pods);
}

#[tokio::test(start_paused = true)]
async fn deleted_node_is_registered_again() {
    let c = Cluster::new().await;
    let _kubelet = c.node("n1").max_pods(7).start().await.unwrap();
    let nodes = Api::<Node>::all(c.admin.clone());
    nodes.delete("n1", &DeleteParams::default()).await.unwrap();
    c.after(11).await;
    let status = nodes.get("n1").await.unwrap().status.unwrap();
    assert_eq!(status.allocatable.unwrap()["pods"].0, "7");
}

#[tokio::test(start_paused = true)]
async fn registration_outlasts_a_short_denial_and_fails_after_a_long_one() {
    for (denied_seconds, expected) in [(10, None), (60, Some(ErrorKind::Refused))] {
        let c = Cluster::new().await;
        let node = Identity::new("system:node:n1").group("system:nodes");
        let (node, stranger) = (c.api.client(node), c.api.client(Identity::new("stranger")));
        let env = c.env.clone();
        let until = env.now() + Duration::from_secs(denied_seconds);
        let service = tower::service_fn(move |request| {
            let client = if env.now() < until { &stranger } else { &node }.clone();
            async move { client.send(request).await }
        });
        let runtime = Arc::new(Simulated::new(c.env.node("runtime", None)));
        let client = Client::new(service, "default");
        let builder = Kubelet::builder(c.env.node("n1", None), client, runtime);
        let started = builder.node_name("n1").start().await;
        assert_eq!(started.err().map(|e| e.kind), expected);
    }
}

#[tokio::test(start_paused = true)]
async fn node_that_was_created_again_gets_its_labels_and_status() {
    let c = Cluster::new().await;
    let _kubelet = c.node("n1").max_pods(7).start().await.unwrap();
    let nodes = Api::<Node>::all(c.admin.clone());
    c.after(15).await;
    let before = nodes.get("n1").await.unwrap();

    nodes.delete("n1", &DeleteParams::default()).await.unwrap();
    c.create(nodes.clone(), json!({"metadata": {"name": "n1"}}))
        .await;
    c.after(11).await;

    let after = nodes.get("n1").await.unwrap();
    assert_eq!(after.metadata.labels, before.metadata.labels);
    assert_eq!(after.status.unwrap().allocatable.unwrap()["pods"].0, "7");
}

#[tokio::test(start_paused = true)]
async fn change_of_a_field_that_the_node_owns_is_undone_at_the_next_heartbeat() {
    let c = Cluster::new().await;
    let _kubelet = c.node("n1").start().await.unwrap();
    let nodes = Api::<Node>::all(c.admin.clone());
    let params = PatchParams::default();
    c.after(15).await;

    for (pointer, wrong) in [
        ("/metadata/labels/kubernetes.io~1os", "plan9"),
        ("/status/conditions/0/status", "True"),
        ("/status/allocatable/pods", "1"),
        ("/status/addresses/0/address", "192.0.2.9"),
        ("/status/nodeInfo/kubeletVersion", "v1.0.0"),
    ] {
        let mut node = json!(nodes.get("n1").await.unwrap());
        let right = std::mem::replace(node.pointer_mut(pointer).unwrap(), json!(wrong));
        let patch = Patch::Merge(node);
        let changed = if pointer.starts_with("/status") {
            nodes.patch_status("n1", &params, &patch).await
        } else {
            nodes.patch("n1", &params, &patch).await
        };
        assert_eq!(
            json!(changed.unwrap()).pointer(pointer),
            Some(&json!(wrong))
        );

        c.after(10).await;
        let node = json!(nodes.get("n1").await.unwrap());
        assert_eq!(node.pointer(pointer), Some(&right), "{pointer}");
    }
}

#[tokio::test(start_paused = true)]
async fn condition_of_another_component_causes_no_write() {
    let c = Cluster::new().await;
    let _kubelet = c.node("n1").start().await.unwrap();
    let nodes = Api::<Node>::all(c.admin.clone());
    c.after(15).await;

    let condition = json!({"type": "KernelDeadlock", "status": "False"});
    let patch = Patch::Strategic(json!({"status": {"conditions": [condition]}}));
    let params = PatchParams::default();
    let changed = nodes.patch_status("n1", &params, &patch).await.unwrap();
    c.after(200).await;
    assert_eq!(nodes.get("n1").await.unwrap(), changed);
}
