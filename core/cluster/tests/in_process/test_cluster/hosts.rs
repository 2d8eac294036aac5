//! Killing, restarting and partitioning masters, nodes and clients.

use crate::test_cluster::fixtures::{assert_fails, at, config_map, exec, has, pod};
use futures::{StreamExt, TryStreamExt};
use k8s_openapi::api::core::v1::{ConfigMap, Node, Pod, ServiceAccount};
use kube::Api;
use luthier::testing::{Identity, Result, TestCluster, is_node_ready, is_pod_ready, secs};
use serde_json::json;
use std::panic::{AssertUnwindSafe, catch_unwind};

fn maps_of(c: &TestCluster, actor: &str) -> Api<ConfigMap> {
    Api::default_namespaced(c.client_as(actor, Identity::admin()))
}

/// Shows that some master runs the controllers.
async fn controllers_work(c: &TestCluster, namespace: &str) -> Result {
    let object =
        json!({ "apiVersion": "v1", "kind": "Namespace", "metadata": { "name": namespace } });
    c.apply_yaml(&object.to_string()).await?;
    c.until::<ServiceAccount>(&format!("{namespace}/default"), |_| true)
        .await?;
    Ok(())
}

#[test]
fn killed_node_goes_not_ready_and_restarts_its_containers() {
    TestCluster::builder().run(1, async |c| {
        c.apply_object(&pod("a", "a", json!({}))).await?;
        let before = c.until::<Pod>("a", is_pod_ready).await?;
        c.node("node-1").kill();
        let logs = c.api::<Pod>().logs("a", &Default::default()).await;
        assert_fails(logs, &["node-1 is not running"]);
        c.until::<Node>("node-1", |n| !is_node_ready(n)).await?;
        c.until::<Pod>("a", |pod| !is_pod_ready(pod)).await?;

        c.node("node-1").restart().await?;
        assert!(is_node_ready(&c.api::<Node>().get("node-1").await?));
        let after = c.until::<Pod>("a", is_pod_ready).await?;
        let started = "/status/containerStatuses/0/state/running/startedAt";
        assert_ne!(at(&before, started), at(&after, started));
        Ok(())
    });
}

#[test]
fn partitioned_node_goes_not_ready_and_keeps_its_containers() {
    TestCluster::builder().run(1, async |c| {
        c.image("a").exec(["id"], "root", 0);
        c.apply_object(&pod("a", "a", json!({}))).await?;
        let before = c.until::<Pod>("a", is_pod_ready).await?;
        c.node("node-1").partition();
        let logs = c.api::<Pod>().logs("a", &Default::default()).await;
        assert_fails(logs, &["node-1 is cut off"]);
        c.until::<Node>("node-1", |n| !is_node_ready(n)).await?;
        c.until::<Pod>("a", |pod| !is_pod_ready(pod)).await?;

        c.node("node-1").heal();
        c.until::<Node>("node-1", is_node_ready).await?;
        let after = c.until::<Pod>("a", is_pod_ready).await?;
        let state = "/status/containerStatuses/0/state";
        assert_eq!(at(&before, state), at(&after, state));
        assert_eq!(exec(&c, "a", &["id"]).await?, "root");

        // A cut of the single link, made on the network itself, is the same.
        c.network().partition("node-1", "master-1");
        c.until::<Node>("node-1", |n| !is_node_ready(n)).await?;
        Ok(())
    });
}

#[test]
fn killed_master_answers_nothing_and_clients_follow_its_restart() {
    TestCluster::builder().run(1, async |c| {
        let maps = maps_of(&c, "op");
        let stored = c.apply_object(&config_map("a", 1)).await?;
        let version = stored.metadata.resource_version.unwrap_or_default();
        let mut watch = maps.watch(&Default::default(), &version).await?.boxed();
        c.master().kill();
        let killed_at = c.env().now();
        assert!(watch.try_next().await.is_err());
        assert!(watch.next().await.is_none());
        assert_eq!(c.env().now(), killed_at);
        assert_fails(maps.get("a").await, &["connection refused"]);
        assert_fails(c.api::<ConfigMap>().get("a").await, &["connection refused"]);
        // The node cannot register yet, and does so when the master is back.
        c.node("node-1").restart().await?;
        c.sleep(secs(20)).await;

        c.master().restart().await?;
        assert_eq!(maps.get("a").await?.metadata.uid, stored.metadata.uid);
        c.apply_object(&pod("a", "a", json!({}))).await?;
        c.until::<Pod>("a", is_pod_ready).await?;
        Ok(())
    });
}

#[test]
fn other_master_takes_over_from_a_killed_or_partitioned_leader() {
    TestCluster::builder().with_masters(2).run(1, async |c| {
        let clients = [maps_of(&c, "a"), maps_of(&c, "b")];
        c.apply_object(&config_map("a", 1)).await?;
        let all_work = async |namespace| {
            for maps in &clients {
                maps.get("a").await?;
            }
            controllers_work(&c, namespace).await
        };
        all_work("one").await?;
        let first = c.leader().await?;
        first.kill();
        all_work("two").await?;
        let second = c.leader().await?;
        assert_ne!(first.name(), second.name());

        first.restart().await?;
        second.partition();
        all_work("three").await?;
        assert_eq!(c.leader().await?.name(), first.name());
        c.apply_object(&pod("a", "a", json!({}))).await?;
        c.until::<Pod>("a", is_pod_ready).await?;

        second.heal();
        first.kill();
        all_work("four").await
    });
}

#[test]
fn partitioned_actor_loses_requests_and_watches_until_it_is_healed() {
    TestCluster::builder().api_only().run(1, async |c| {
        let (maps, others) = (maps_of(&c, "op"), maps_of(&c, "other"));
        let mut watch = maps.watch(&Default::default(), "0").await?.boxed();
        c.partition("op");
        let cut_at = c.env().now();
        assert!(watch.try_next().await.is_err());
        assert!((secs(30)..secs(31)).contains(&(c.env().now() - cut_at)));
        let created = maps.create(&Default::default(), &config_map("a", 1)).await;
        assert_fails(created, &["timed out"]);
        assert!(others.get_opt("a").await?.is_none());

        c.heal("op");
        maps.create(&Default::default(), &config_map("a", 2))
            .await?;
        c.until::<ConfigMap>("a", has("/data/key", "2")).await?;
        Ok(())
    });
}

#[tokio::test]
async fn fault_for_an_unknown_name_is_refused() -> Result {
    let c = TestCluster::builder().start().await?;
    let refusal = |call: &dyn Fn()| {
        let panic = catch_unwind(AssertUnwindSafe(call));
        panic.map_err(|panic| luthier::core::panic_message(&*panic).to_string())
    };
    assert_fails(refusal(&|| c.node("node-2").kill()), &["node-2", "node-1"]);
    assert_fails(refusal(&|| c.node("master-1").kill()), &["no node"]);
    assert_fails(refusal(&|| c.master_named("node-1").kill()), &["no master"]);
    assert_fails(refusal(&|| c.partition("op")), &["\"op\"", "node-1"]);
    assert_fails(refusal(&|| c.heal("op")), &["\"op\""]);
    Ok(())
}

#[test]
fn partition_of_a_name_without_traffic_fails_the_run() {
    let run = TestCluster::builder().api_only().try_run(1, async |c| {
        c.network().partition("node-1", "master-1");
        Ok(())
    });
    assert_fails(run, &["node-1"]);
}
