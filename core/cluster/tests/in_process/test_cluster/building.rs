//! The builder's settings.

use crate::test_cluster::fixtures::{assert_fails, at, config_map, has, pod};
use k8s_openapi::api::core::v1::{ConfigMap, Node, Pod, ServiceAccount};
use luthier::{
    sched::FirstFit,
    sched_kube::Profiles,
    store::MemoryStore,
    testing::{NodeOptions, TestCluster, is_node_ready, is_pod_ready, secs},
};
use serde_json::json;
use std::sync::Arc;

#[test]
fn start_returns_with_ready_nodes_as_described() {
    let big = NodeOptions::new("node-2")
        .with_label("node-role.kubernetes.io/worker", "")
        .with_label("kubernetes.io/arch", "arm64")
        .with_capacity("cpu", "64")
        .with_capacity("example.com/gpu", "2");
    let edge = NodeOptions::new("edge").with_taint("edge", "", "NoSchedule");
    let builder = TestCluster::builder().with_nodes(2);
    builder.with_node(big).with_node(edge).run(1, async |c| {
        let nodes = c.api::<Node>().list(&Default::default()).await?.items;
        let names = nodes.iter().map(|node| at(node, "/metadata/name"));
        assert_eq!(Vec::from_iter(names), ["edge", "node-1", "node-2"]);
        assert!(nodes.iter().all(is_node_ready));
        let taint = json!([{ "key": "edge", "effect": "NoSchedule" }]);
        assert_eq!(at(&nodes[0], "/spec/taints"), taint);
        assert_eq!(at(&nodes[1], "/spec/taints/0"), json!(null));
        assert_eq!(at(&nodes[2], "/status/capacity/cpu"), "64");
        assert_eq!(at(&nodes[2], "/status/allocatable/example.com~1gpu"), "2");
        c.api::<ServiceAccount>().get("default").await?;

        let labels = json!({ "node-role.kubernetes.io/worker": "", "kubernetes.io/arch": "arm64" });
        c.apply_object(&pod("a", "a", json!({ "nodeSelector": labels })))
            .await?;
        let placed = c.until::<Pod>("a", is_pod_ready).await?;
        assert_eq!(at(&placed, "/spec/nodeName"), "node-2");
        Ok(())
    });
}

#[test]
fn api_only_accepts_pods_and_runs_nothing() {
    TestCluster::builder().api_only().run(1, async |c| {
        c.api::<ServiceAccount>().get("default").await?;
        c.apply_yaml(
            "{ apiVersion: v1, kind: Pod, metadata: { name: a, namespace: new },
               spec: { serviceAccountName: absent, containers: [{ name: a, image: a }] } }\n\
             ---\n\
             { apiVersion: v1, kind: Namespace, metadata: { name: new } }\n\
             ---\n\
             { apiVersion: v1, kind: ReplicationController, metadata: { name: b },
               spec: { template: { metadata: { labels: { a: b } },
                                   spec: { containers: [{ name: a, image: a }] } } } }",
        )
        .await?;
        c.settle().await?;
        let pods = c.api_all::<Pod>().list(&Default::default()).await?.items;
        assert_eq!(pods.len(), 1);
        assert_eq!(at(&pods[0], "/status/phase"), "Pending");
        assert_eq!(at(&pods[0], "/status/conditions"), json!(null));
        assert!(c.nodes().is_empty());
        Ok(())
    });
}

#[test]
fn control_plane_settings_add_up_and_outlast_a_restart() {
    let builder = TestCluster::builder()
        .with_store(MemoryStore::new)
        .with_control_plane(|master| {
            master.admit::<ConfigMap>(|request| {
                if request.name == "bad" {
                    Err("that name is bad".into())
                } else {
                    Ok(())
                }
            })
        })
        .with_control_plane(luthier::Builder::without_scheduler)
        .with_controllers(|options| options.with_node_monitor_grace_period(secs(15)));
    builder.run(1, async |c| {
        c.master().restart().await?;
        let refused = c.apply_object(&config_map("bad", 1)).await;
        assert_fails(refused, &["that name is bad"]);
        c.apply_object(&pod("a", "a", json!({}))).await?;
        c.node("node-1").kill();
        let soon = c.with_timeout(secs(45));
        soon.until::<Node>("node-1", |n| !is_node_ready(n)).await?;
        c.until::<Pod>("a", has("/status/conditions", json!(null)))
            .await?;
        Ok(())
    });
}

#[tokio::test]
async fn invalid_or_contradictory_settings_fail_the_start() {
    let (new, node) = (TestCluster::builder, || NodeOptions::new("a"));
    let own_store = |master: luthier::Builder| {
        master.with_store(Arc::new(MemoryStore::new(&luthier::env::Env::real())))
    };
    for (builder, cause) in [
        (new().with_masters(0), "expected 1 to 9"),
        (
            new().with_nodes(1).with_nodes(2),
            "contradicts with_nodes(1)",
        ),
        (
            new().with_masters(2).with_shared_caches(),
            "contradicts with_masters(2)",
        ),
        (new().with_nodes(usize::MAX), "at most 5000"),
        (new().with_nodes(1).api_only(), "api_only() contradicts"),
        (new().with_node(node()).with_node(node()), "twice"),
        (new().with_node(NodeOptions::new("master-1")), "is taken"),
        (new().with_node(NodeOptions::new("A B")), "node \"A B\""),
        (
            new().with_node(node().with_capacity("cpus", "1")),
            "unknown",
        ),
        (
            new().with_node(node().with_capacity("cpu", "-1")),
            "quantity",
        ),
        (
            new().with_controllers(|o| o.with_controllers(["jbo"])),
            "jbo",
        ),
        (new().with_control_plane(own_store), "with_store"),
    ] {
        assert_fails(builder.start().await, &[cause]);
    }
}

#[test]
fn service_account_has_only_the_permissions_of_its_bindings() {
    TestCluster::builder().api_only().run(1, async |c| {
        let client = c.client_as("op", c.service_account("default", "op"));
        let maps = kube::Api::<ConfigMap>::default_namespaced(client);
        assert_fails(maps.list(&Default::default()).await, &["forbidden"]);
        c.apply_yaml(
            "{ apiVersion: rbac.authorization.k8s.io/v1, kind: Role, metadata: { name: op },
               rules: [{ apiGroups: [''], resources: [configmaps], verbs: [list] }] }\n\
             ---\n\
             { apiVersion: rbac.authorization.k8s.io/v1, kind: RoleBinding, metadata: { name: op },
               roleRef: { apiGroup: rbac.authorization.k8s.io, kind: Role, name: op },
               subjects: [{ kind: ServiceAccount, name: op, namespace: default }] }",
        )
        .await?;
        maps.list(&Default::default()).await?;
        let created = maps.create(&Default::default(), &config_map("a", 1)).await;
        assert_fails(created, &["forbidden"]);
        Ok(())
    });
}

#[test]
fn seed_gives_one_history_with_an_own_scheduler_and_faults() {
    let profiles = || Profiles::default().with("first-fit", || FirstFit);
    let builder = TestCluster::builder()
        .with_masters(2)
        .with_nodes(2)
        .with_control_plane(move |master| master.with_scheduler(profiles()));
    let history = |seed| {
        builder.clone().run(seed, async |c| {
            c.apply_object(&pod("a", "a", json!({ "schedulerName": "first-fit" })))
                .await?;
            c.leader().await?.restart().await?;
            c.node("node-2").restart().await?;
            c.until::<Pod>("a", is_pod_ready).await?;
            let pods = c.api::<Pod>().list(&Default::default()).await?;
            let nodes = c.api::<Node>().list(&Default::default()).await?;
            Ok((json!([pods, nodes]), c.env().now()))
        })
    };
    assert_eq!(history(1), history(1));
}
