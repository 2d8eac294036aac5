//! Runs a part under the API server, the scheduler or the kubelet, and panics if that does not work.

use super::{
    SECOND,
    networks::Network,
    runtimes::{self, Runtime},
};
use futures::{StreamExt, TryStreamExt};
use k8s_openapi::api::core::v1::{ConfigMap, Node, Pod};
use kube::{
    Api, ResourceExt,
    api::{ListParams, WatchEvent},
};
use luthier::{ControlPlane, env::Env, sched::Scheduler, sched_kube::Profiles, store::Store};
use serde_json::{Value, from_value, json};
use std::{collections::BTreeSet, sync::Arc};

/// Writes, pages and watches objects, and reads them through a second server.
pub(super) async fn store(env: &Env, store: Arc<dyn Store>) {
    let first = api_server(&env.node("first", None), store.clone()).await;
    let maps = Api::<ConfigMap>::namespaced(first.admin(), "default");
    let post = Default::default();
    maps.create(&post, &config_map("a")).await.unwrap();
    let mut old = maps.create(&post, &config_map("b")).await.unwrap();
    let one = ListParams::default().limit(1);
    let page = maps.list(&one).await.unwrap().metadata;

    old.labels_mut().insert("changed".into(), "yes".into());
    let new = maps.replace("b", &post, &old).await.unwrap();
    for conflict in [
        maps.replace("b", &post, &old).await,
        maps.create(&post, &config_map("a")).await,
    ] {
        assert!(
            matches!(&conflict, Err(kube::Error::Api(e)) if e.code == 409),
            "{conflict:?}"
        );
    }
    maps.delete("a", &Default::default()).await.unwrap();

    let listed_at = page.resource_version.unwrap();
    let watch = maps.watch(&Default::default(), &listed_at).await.unwrap();
    let events: Vec<_> = watch.take(2).try_collect().await.unwrap();
    assert!(
        matches!(
            events[..],
            [WatchEvent::Modified(_), WatchEvent::Deleted(_)]
        ),
        "{events:?}"
    );

    let second = api_server(&env.node("second", None), store).await;
    let others = Api::<ConfigMap>::namespaced(second.admin(), "default");
    assert_eq!(others.get("b").await.unwrap(), new);
    let rest = others
        .list(&one.continue_token(&page.continue_.unwrap()))
        .await
        .unwrap();
    assert_eq!(rest.items[0].resource_version(), old.resource_version());
    first.stop().await;
    second.stop().await;
}

/// Runs the images `serve` and `crash` through a check of the network, and deletes them.
pub(super) async fn node(env: &Env, runtime: Runtime, network: Network) {
    let cluster = ControlPlane::builder(env.clone()).without_controllers();
    let cluster = cluster.without_scheduler().start().await.unwrap();
    let kubelet = cluster
        .kubelet("n", runtime.clone())
        .network(network.clone());
    let _kubelet = kubelet.start().await.unwrap();
    let pods = Api::<Pod>::default_namespaced(cluster.admin());
    for name in ["serve", "crash"] {
        let spec = json!({ "nodeName": "n", "containers": [{ "name": "main", "image": name }] });
        create_pod(&pods, name, spec).await;
    }
    env.sleep(100 * SECOND).await;

    let serve = json!(pods.get("serve").await.unwrap().status);
    assert_eq!(serve["containerStatuses"][0]["ready"], true, "{serve}");
    assert_eq!(serve["containerStatuses"][0]["restartCount"], 0, "{serve}");
    assert!(serve["podIP"].as_str().unwrap().starts_with("10.42.0."));
    let crash = &json!(pods.get("crash").await.unwrap().status)["containerStatuses"][0];
    // The delays are 0, 10, 20 and 40 s.
    assert_eq!(crash["restartCount"], 4, "restarts: {crash}");
    assert_eq!(crash["lastState"]["terminated"]["exitCode"], 1, "{crash}");

    for name in ["serve", "crash"] {
        pods.delete(name, &Default::default()).await.unwrap();
    }
    env.sleep(15 * SECOND).await;
    assert_eq!(pods.list(&Default::default()).await.unwrap().items, []);
    assert_eq!(runtime.views().await.unwrap(), []);
    assert_eq!(network.gc(&BTreeSet::new()).await.unwrap(), []);
}

/// Lets two pods take turns on a node that has room for one.
pub(super) async fn scheduler<S: Scheduler>(
    env: &Env,
    make: impl Fn() -> S + Send + Sync + 'static,
) {
    let profiles = Profiles::only("default-scheduler", make);
    let cluster = ControlPlane::builder(env.clone()).without_controllers();
    let cluster = cluster.with_scheduler(profiles).start().await.unwrap();
    let kubelet = cluster.kubelet("n", runtimes::simulated(env));
    let _kubelet = kubelet
        .network(super::networks::simulated())
        .start()
        .await
        .unwrap();
    let node = json!(Api::<Node>::all(cluster.admin()).get("n").await.unwrap());

    let pods = Api::<Pod>::default_namespaced(cluster.admin());
    let resources = json!({ "requests": { "cpu": node["status"]["allocatable"]["cpu"] } });
    let container = json!({ "name": "main", "image": "serve", "resources": resources });
    // Without the controllers, a new node keeps its taint.
    let spec = json!({ "containers": [container], "tolerations": [{ "operator": "Exists" }] });
    for name in ["a", "b"] {
        create_pod(&pods, name, spec.clone()).await;
        env.sleep(10 * SECOND).await;
    }
    let status = json!(pods.get("b").await.unwrap().status);
    assert_eq!(
        status["conditions"][0]["reason"], "Unschedulable",
        "{status}"
    );

    pods.delete("a", &Default::default()).await.unwrap();
    env.sleep(30 * SECOND).await;
    let status = json!(pods.get("b").await.unwrap().status);
    assert_eq!(status["phase"], "Running", "{status}");
}

pub(super) async fn api_server(env: &Env, store: Arc<dyn Store>) -> ControlPlane {
    let builder = ControlPlane::builder(env.clone()).with_store(store);
    builder
        .without_controllers()
        .without_scheduler()
        .start()
        .await
        .unwrap()
}

pub(super) fn config_map(name: &str) -> ConfigMap {
    from_value(json!({ "metadata": { "name": name } })).unwrap()
}

async fn create_pod(pods: &Api<Pod>, name: &str, mut spec: Value) {
    spec["automountServiceAccountToken"] = false.into();
    let pod = from_value(json!({ "metadata": { "name": name }, "spec": spec })).unwrap();
    pods.create(&Default::default(), &pod).await.unwrap();
}
