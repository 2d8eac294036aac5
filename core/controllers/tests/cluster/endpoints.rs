//! Endpoints and EndpointSlices.

use crate::harness::TestCluster;
use k8s_openapi::api::{
    core::v1::{Endpoints, Pod, Service},
    discovery::v1::EndpointSlice,
};
use kube::{ResourceExt, api::DeleteParams};
use serde_json::{Value, json};
use std::time::Duration;

fn service(selector: Value) -> Value {
    let spec = json!({ "selector": selector, "ports": [{ "name": "http", "port": 80 }] });
    json!({ "metadata": { "name": "web" }, "spec": spec })
}

async fn create_pod(w: &TestCluster) {
    let spec = json!({
        "hostname": "first", "subdomain": "web", "containers": [{ "name": "c", "image": "i" }],
    });
    let metadata = json!({ "name": "p", "labels": { "app": "web" }, "finalizers": ["a.test/b"] });
    w.create::<Pod>(json!({ "metadata": metadata, "spec": spec }))
        .await;
}

/// Returns the slices of the Service `web` once the controllers are idle.
async fn slices(w: &TestCluster) -> Vec<EndpointSlice> {
    w.env.sleep(Duration::from_secs(1)).await;
    slices_now(w).await
}

async fn slices_now(w: &TestCluster) -> Vec<EndpointSlice> {
    let mut all = w.list::<EndpointSlice>().await;
    all.retain(|s| s.labels()["kubernetes.io/service-name"] == "web");
    all
}

fn endpoints(slices: &[EndpointSlice]) -> Vec<Value> {
    let all = slices.iter().flat_map(|s| s.endpoints.iter().flatten());
    all.map(|endpoint| json!(endpoint)).collect()
}

#[tokio::test(start_paused = true)]
async fn service_without_pods_has_empty_endpoints_until_it_is_deleted() {
    let w = TestCluster::start(1).await;
    w.create::<Service>(service(json!({ "app": "none" }))).await;
    let placeholder = slices(&w).await;
    assert_eq!((placeholder.len(), endpoints(&placeholder).len()), (1, 0));
    assert_eq!(w.api::<Endpoints>().get("web").await.unwrap().subsets, None);
    let services = w.api::<Service>();
    services
        .delete("web", &DeleteParams::default())
        .await
        .unwrap();
    assert_eq!(slices(&w).await, []);
    assert_eq!(w.api::<Endpoints>().get_opt("web").await.unwrap(), None);
}

#[tokio::test(start_paused = true)]
async fn terminating_pod_is_published_at_once_even_if_the_service_is_terminating() {
    let w = TestCluster::start(1).await;
    let mut web = service(json!({ "app": "web" }));
    web["metadata"]["finalizers"] = json!(["a.test/b"]);
    w.create::<Service>(web).await;
    create_pod(&w).await;
    assert_eq!(endpoints(&slices(&w).await)[0]["hostname"], "first");
    let params = DeleteParams::default();
    w.api::<Service>().delete("web", &params).await.unwrap();
    w.env.sleep(Duration::from_secs(1)).await;

    w.api::<Pod>().delete("p", &params).await.unwrap();
    w.env.sleep(Duration::from_millis(1)).await;
    let expected = json!({ "ready": false, "serving": true, "terminating": true });
    assert_eq!(endpoints(&slices_now(&w).await)[0]["conditions"], expected);
    assert_eq!(w.api::<Endpoints>().get("web").await.unwrap().subsets, None);
}

#[tokio::test(start_paused = true)]
async fn recreated_service_does_not_reuse_the_slices_of_its_predecessor() {
    let w = TestCluster::with(1, |context| {
        let without_collector = ["*", "-garbage-collector-controller"];
        let options = context.options.clone().with_controllers(without_collector);
        context.with_options(options)
    })
    .await;
    create_pod(&w).await;
    w.create::<Service>(service(json!({ "app": "web" }))).await;
    let mut stale = slices(&w).await.remove(0);
    let owner = stale.owner_references()[0].uid.clone();
    stale.owner_references_mut()[0].uid = "earlier".into();
    let patch = json!({ "metadata": { "ownerReferences": stale.owner_references() } });
    w.patch::<EndpointSlice>(&stale.name_any(), patch).await;
    let now = slices(&w).await;
    assert_eq!((now.len(), endpoints(&now).len()), (1, 1));
    assert_eq!(now[0].owner_references()[0].uid, owner);
}

#[tokio::test(start_paused = true)]
async fn endpoints_of_a_service_with_an_empty_selector_are_mirrored() {
    let w = TestCluster::start(1).await;
    create_pod(&w).await;
    w.create::<Service>(service(json!({}))).await;
    let subsets = |ips: &[&str]| {
        let target = json!({ "kind": "Pod", "name": "p", "uid": "same" });
        let addresses = ips
            .iter()
            .map(|ip| json!({ "ip": ip, "targetRef": target }));
        json!([{ "addresses": Vec::from_iter(addresses), "ports": [{ "port": 80 }] }])
    };
    let metadata = json!({ "name": "web", "annotations": { "a.test/note": "1" } });
    w.create::<Endpoints>(json!({ "metadata": metadata, "subsets": subsets(&["10.1.2.3"]) }))
        .await;
    let mirrored = slices(&w).await;
    assert_eq!(endpoints(&mirrored)[0]["addresses"], json!(["10.1.2.3"]));
    assert_eq!(mirrored[0].annotations()["a.test/note"], "1");

    let two = subsets(&["10.2.3.4", "10.2.3.5"]);
    let patch = json!({ "metadata": { "annotations": null }, "subsets": two });
    w.patch::<Endpoints>("web", patch).await;
    let mirrored = slices(&w).await;
    assert_eq!((mirrored.len(), endpoints(&mirrored).len()), (1, 2));
    assert!(mirrored[0].annotations().is_empty());
    let all = w.api::<Endpoints>();
    all.delete("web", &DeleteParams::default()).await.unwrap();
    assert_eq!(slices(&w).await, []);
}

/// The API server publishes its own addresses in this form.
#[tokio::test(start_paused = true)]
async fn endpoints_that_skip_mirroring_and_their_own_slice_are_left_alone() {
    let w = TestCluster::start(0).await;
    w.create::<Service>(service(Value::Null)).await;
    let labels = json!({ "endpointslice.kubernetes.io/skip-mirror": "true" });
    let subsets = json!([{ "addresses": [{ "ip": "10.1.2.3" }], "ports": [{ "port": 6443 }] }]);
    let own = json!({ "metadata": { "name": "web", "labels": labels }, "subsets": subsets });
    let own = w.create::<Endpoints>(own).await;
    let slice = json!({
        "metadata": { "name": "web", "labels": { "kubernetes.io/service-name": "web" } },
        "addressType": "IPv4",
        "endpoints": [{ "addresses": ["10.1.2.3"] }],
    });
    let slice = w.create::<EndpointSlice>(slice).await;
    assert_eq!(slices(&w).await, [slice]);
    assert_eq!(w.api::<Endpoints>().get("web").await.unwrap(), own);
}
