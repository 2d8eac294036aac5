//! The time at which a quota releases usage.

use crate::faults::{FaultyCluster, MAPS, PODS, SECRETS, named, pod};
use luthier_controllers::Options;
use serde_json::{Value, json};
use std::time::Duration;

const QUOTAS: &str = "/api/v1/namespaces/default/resourcequotas";

async fn start(hard: Value) -> FaultyCluster {
    let cluster = FaultyCluster::start(0).await;
    let quota = json!({ "metadata": { "name": "all" }, "spec": { "hard": hard } });
    cluster.create(QUOTAS, quota).await;
    cluster.sleep(1).await;
    cluster
}

/// Returns the usage of a resource a moment from now.
async fn used(cluster: &FaultyCluster, name: &str) -> Value {
    cluster.inner.env.sleep(Duration::from_millis(50)).await;
    cluster.get(QUOTAS, "all").await["status"]["used"][name].take()
}

#[tokio::test(start_paused = true)]
async fn deleted_object_is_released_at_once_under_steady_traffic() {
    let cluster = start(json!({ "pods": "1", "secrets": "1", "configmaps": "99" })).await;
    for (collection, name, object) in [
        (PODS, "pods", pod("a", "", json!({}))),
        (SECRETS, "secrets", named("a")),
    ] {
        for round in 0..6 {
            cluster.create(MAPS, named(&format!("{name}{round}"))).await;
            cluster.create(collection, object.clone()).await;
            if round < 3 {
                assert_eq!(used(&cluster, name).await, "1");
            }
            cluster.delete(collection, "a").await;
            assert_eq!(used(&cluster, name).await, "0", "{name} {round}");
        }
    }
}

#[tokio::test(start_paused = true)]
async fn custom_object_is_released_at_once_also_after_its_kind_is_defined_again() {
    const DEFINITIONS: &str = "/apis/apiextensions.k8s.io/v1/customresourcedefinitions";
    const WIDGETS: &str = "/apis/a.test/v1/namespaces/default/widgets";
    const COUNT: &str = "count/widgets.a.test";
    let cluster = start(json!({ COUNT: "1" })).await;
    let schema = json!({ "openAPIV3Schema": { "type": "object" } });
    let mut definition = named("widgets.a.test");
    definition["spec"] = json!({
        "group": "a.test", "scope": "Namespaced",
        "names": { "plural": "widgets", "kind": "Widget" },
        "versions": [{ "name": "v1", "served": true, "storage": true, "schema": schema }],
    });
    let widget =
        json!({ "apiVersion": "a.test/v1", "kind": "Widget", "metadata": { "name": "a" } });

    for _ in 0..2 {
        cluster.create(DEFINITIONS, definition.clone()).await;
        cluster.sleep(3).await;
        cluster.create(WIDGETS, widget.clone()).await;
        cluster.sleep(3).await;
        assert_eq!(used(&cluster, COUNT).await, "1");

        cluster.delete(WIDGETS, "a").await;
        assert_eq!(used(&cluster, COUNT).await, "0");
        cluster.delete(DEFINITIONS, "widgets.a.test").await;
        cluster.sleep(10).await;
    }
}

#[tokio::test(start_paused = true)]
async fn recount_keeps_the_format_of_the_requests() {
    let cluster = start(json!({ "requests.memory": "1Gi" })).await;
    for name in ["a", "b"] {
        let mut pod = pod(name, "", json!({}));
        pod["spec"]["containers"][0]["resources"] = json!({ "requests": { "memory": "128M" } });
        cluster.create(PODS, pod).await;
    }

    cluster.delete(PODS, "a").await;
    assert_eq!(used(&cluster, "requests.memory").await, "128M");
}

/// Charges one Secret as admission does, for a request that has yet to store it or has failed.
async fn charge_secret(cluster: &FaultyCluster) {
    let quota = cluster.get(QUOTAS, "all").await;
    let used = quota["status"]["used"]["secrets"].as_str().unwrap();
    let used = used.parse::<u32>().unwrap() + 1;
    let status = json!({ "status": { "used": { "secrets": used.to_string() } } });
    cluster.patch(QUOTAS, "all/status", status).await;
}

#[tokio::test(start_paused = true)]
async fn deletion_of_any_counted_object_drops_the_charge_of_a_failed_create() {
    let cluster = start(json!({ "secrets": "2", "configmaps": "9" })).await;
    cluster.create(SECRETS, named("a")).await;
    cluster.create(MAPS, named("a")).await;
    for (collection, left) in [(MAPS, "1"), (SECRETS, "0")] {
        charge_secret(&cluster).await;
        cluster.delete(collection, "a").await;
        assert_eq!(used(&cluster, "secrets").await, left);
    }
}

#[tokio::test(start_paused = true)]
async fn each_charge_without_an_object_outlasts_the_time_limit_of_its_request() {
    let cluster = start(json!({ "secrets": "7" })).await;
    charge_secret(&cluster).await;
    cluster.sleep(59).await;
    assert_eq!(used(&cluster, "secrets").await, "1");

    charge_secret(&cluster).await;
    for (seconds, left) in [(2, "1"), (57, "1"), (3, "0")] {
        cluster.sleep(seconds).await;
        assert_eq!(used(&cluster, "secrets").await, left);
    }
}

#[tokio::test(start_paused = true)]
async fn charge_of_a_failed_create_expires_while_other_objects_are_created() {
    let cluster = start(json!({ "secrets": "99" })).await;
    charge_secret(&cluster).await;
    for index in 0..61 {
        cluster.sleep(1).await;
        cluster.create(SECRETS, named(&format!("s{index}"))).await;
    }
    assert_eq!(used(&cluster, "secrets").await, "61");
}

#[tokio::test(start_paused = true)]
async fn object_stays_charged_however_long_its_cache_lags() {
    let cluster = start(json!({ "pods": "1", "secrets": "1" })).await;
    for (collection, name, object) in [
        (PODS, "pods", pod("a", "", json!({}))),
        (SECRETS, "secrets", named("a")),
    ] {
        cluster.faults(|faults| faults.stale = Some(name));
        cluster.create(collection, object).await;
        cluster.sleep(200).await;
        assert_eq!(used(&cluster, name).await, "1");
    }
}

#[tokio::test(start_paused = true)]
async fn deletion_that_is_seen_before_its_charge_is_released() {
    let cluster = start(json!({ "secrets": "1" })).await;
    cluster.faults(|faults| faults.stale = Some("/resourcequotas"));
    cluster.create(SECRETS, named("a")).await;
    cluster.delete(SECRETS, "a").await;
    assert_eq!(used(&cluster, "secrets").await, "1");

    cluster.faults(|faults| faults.stale = None);
    cluster.sleep(1).await;
    assert_eq!(used(&cluster, "secrets").await, "0");
}

#[tokio::test(start_paused = true)]
async fn deletion_is_released_although_the_count_equals_a_stale_status() {
    let cluster = start(json!({ "secrets": "2" })).await;
    cluster.create(SECRETS, named("a")).await;
    cluster.sleep(1).await;

    cluster.faults(|faults| faults.stale = Some("/resourcequotas"));
    cluster.create(SECRETS, named("b")).await;
    cluster.delete(SECRETS, "a").await;
    cluster.sleep(3).await;

    cluster.faults(|faults| faults.stale = None);
    cluster.sleep(1).await;
    assert_eq!(used(&cluster, "secrets").await, "1");
}

#[tokio::test(start_paused = true)]
async fn release_passes_the_backlog_of_other_quotas() {
    let cluster = FaultyCluster::idle(0).await;
    let first_leader = cluster.run(Options::default());
    for index in 0..200 {
        let mut quota = named(&format!("a{index}"));
        quota["spec"] = json!({ "hard": { "services": "9" } });
        cluster.create(QUOTAS, quota).await;
    }
    let quota = json!({ "metadata": { "name": "all" }, "spec": { "hard": { "pods": "1" } } });
    cluster.create(QUOTAS, quota).await;
    cluster.sleep(3).await;
    cluster.create(PODS, pod("a", "", json!({}))).await;
    first_leader.cancel();

    // The new leader's eight workers need 12 s to reach the last quota.
    cluster.faults(|faults| faults.latency = Some(Duration::from_millis(500)));
    cluster.run(Options::default());
    cluster.sleep(3).await;
    cluster.delete(PODS, "a").await;
    cluster.sleep(2).await;
    assert_eq!(used(&cluster, "pods").await, "0");
}

#[tokio::test(start_paused = true)]
async fn new_leader_releases_what_was_deleted_while_none_led() {
    let cluster = FaultyCluster::idle(0).await;
    let first_leader = cluster.run(Options::default());
    let quota = json!({ "metadata": { "name": "all" }, "spec": { "hard": { "secrets": "2" } } });
    cluster.create(QUOTAS, quota).await;
    cluster.sleep(3).await;
    cluster.create(SECRETS, named("a")).await;
    first_leader.cancel();
    cluster.sleep(1).await;
    cluster.delete(SECRETS, "a").await;

    // The quota's first reconcile comes before the cache of Secrets has synced.
    cluster.faults(|faults| faults.latency = Some(Duration::from_millis(100)));
    cluster.run(Options::default());
    cluster.sleep(5).await;

    assert_eq!(used(&cluster, "secrets").await, "0");
}

#[tokio::test(start_paused = true)]
async fn pod_that_shrinks_is_released_although_another_takes_as_much() {
    let cluster = start(json!({ "requests.cpu": "2" })).await;
    let containers = |cpu: &str| {
        let resources = json!({ "requests": { "cpu": cpu } });
        json!({ "containers": [{ "name": "c", "image": "i", "resources": resources }] })
    };
    let sized =
        |name: &str, cpu: &str| json!({ "metadata": { "name": name }, "spec": containers(cpu) });
    cluster.create(PODS, sized("a", "1")).await;
    cluster.sleep(1).await;

    cluster.faults(|faults| faults.stale = Some("/pods"));
    let smaller = json!({ "spec": containers("500m") });
    cluster.patch(PODS, "a/resize", smaller).await;
    cluster.create(PODS, sized("b", "500m")).await;
    cluster.faults(|faults| faults.stale = None);
    cluster.sleep(2).await;

    assert_eq!(used(&cluster, "requests.cpu").await, "1");
}
