//! The time at which a quota releases usage.

use crate::faults::{FaultyCluster, MAPS, PODS, SECRETS, named, pod};
use kube::{api::PostParams, core::Request};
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

async fn create_duplicate(cluster: &FaultyCluster) {
    let body = named("a").to_string().into();
    let request = Request::new(SECRETS).create(&PostParams::default(), body);
    let response = cluster
        .inner
        .client
        .request::<Value>(request.unwrap())
        .await;
    assert!(matches!(response, Err(kube::Error::Api(status)) if status.code == 409));
}

#[tokio::test(start_paused = true)]
async fn deletion_of_any_counted_object_drops_the_charge_of_a_failed_create() {
    let cluster = start(json!({ "secrets": "2", "configmaps": "9" })).await;
    cluster.create(SECRETS, named("a")).await;
    cluster.create(MAPS, named("a")).await;
    for (collection, left) in [(MAPS, "1"), (SECRETS, "0")] {
        create_duplicate(&cluster).await;
        cluster.delete(collection, "a").await;
        assert_eq!(used(&cluster, "secrets").await, left);
    }
}

#[tokio::test(start_paused = true)]
async fn charges_of_failed_creates_expire_while_more_fail() {
    let cluster = start(json!({ "secrets": "7" })).await;
    cluster.create(SECRETS, named("a")).await;
    for _ in 0..20 {
        create_duplicate(&cluster).await;
        cluster.sleep(1).await;
    }
    cluster.sleep(4).await;
    assert_eq!(used(&cluster, "secrets").await, "1");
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
        cluster.sleep(10).await;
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
