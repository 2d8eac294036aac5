//! Tests of `/metrics` and of the resource metrics API.

use super::test_fixture::*;
use hyper::service::service_fn;
use hyper_util::rt::TokioIo;
use luthier_apiserver::{
    ApiServer,
    http::Body,
    nodes::{NodeAddress, NodeDialer, NodeStream},
};
use luthier_env::Env;
use luthier_store::MemoryStore;
use serde_json::{Value, json};
use std::{
    convert::Infallible,
    sync::{Arc, Mutex},
    time::Duration,
};

const ROOT: &str = "/apis/metrics.k8s.io/v1beta1";
const PODS: &str = "/api/v1/namespaces/default/pods";

/// Kubelets on which everything uses a quarter of a core. The node `dead` never responds.
#[derive(Clone, Debug)]
struct Kubelets {
    env: Env,
    /// The metadata of the pods that every node reports.
    pods: Arc<Mutex<Vec<Value>>>,
    dials: Arc<Mutex<usize>>,
}

#[async_trait::async_trait]
impl NodeDialer for Kubelets {
    async fn dial(&self, node: &NodeAddress) -> std::io::Result<NodeStream> {
        *self.dials.lock().unwrap() += 1;
        if node.name == "dead" {
            return std::future::pending().await;
        }
        let now = self.env.wall().0;
        let time = jiff::Timestamp::from_nanosecond(now.into()).unwrap();
        let cpu = json!({"time": time.to_string(), "usageCoreNanoSeconds": now / 4});
        let stats = |name| json!({"name": name, "cpu": cpu, "memory": {"workingSetBytes": 2048}});
        let pod = |pod| json!({"podRef": pod, "containers": [stats("a"), stats("b")]});
        let pods = Vec::from_iter(self.pods.lock().unwrap().iter().cloned().map(pod));
        let text = match &*node.name {
            "garbled" => "<html>".to_owned(),
            _ => json!({"node": stats(""), "pods": pods}).to_string(),
        };
        let respond = move |_| {
            std::future::ready(Ok::<_, Infallible>(http::Response::new(Body::full(
                text.clone(),
            ))))
        };
        let (near, far) = tokio::io::duplex(4096);
        let server = hyper::server::conn::http1::Builder::new();
        let connection = server.serve_connection(TokioIo::new(far), service_fn(respond));
        self.env.spawn("kubelet", connection).detach();
        Ok(Box::new(near))
    }
}

async fn cluster(nodes: &[&str]) -> (ApiServer, Kubelets) {
    let env = Env::simulated(1);
    let kubelets = Kubelets {
        env: env.clone(),
        pods: Arc::default(),
        dials: Arc::default(),
    };
    let builder = ApiServer::builder(env.clone(), Arc::new(MemoryStore::new(&env)))
        .with_optional_service_accounts(true)
        .with_dialer(kubelets.clone())
        .with_resource_metrics(true);
    let api = builder.build().await.unwrap();
    for name in nodes {
        write(
            &api,
            "POST /api/v1/nodes",
            json!({"metadata": {"name": name}}),
        )
        .await;
    }
    (api, kubelets)
}

/// Creates a running pod, and returns its metadata.
async fn run_pod(api: &ApiServer, name: &str, node: &str) -> Value {
    let spec = json!({"nodeName": node, "containers": [{"name": "a", "image": "i"}]});
    let pod = json!({"metadata": {"name": name, "labels": {"app": name}}, "spec": spec});
    write(api, &format!("POST {PODS}"), pod).await;
    let status = json!({"status": {"phase": "Running"}});
    write(api, &format!("PATCH {PODS}/{name}/status"), status).await["metadata"].take()
}

async fn names(api: &ApiServer, path: &str) -> Vec<Value> {
    let list = get(api, &format!("{ROOT}/{path}")).await;
    let items = list["items"].as_array().unwrap().iter();
    items.map(|item| item["metadata"]["name"].clone()).collect()
}

#[tokio::test(start_paused = true)]
async fn pod_metrics_are_selected_and_come_only_from_the_same_pod_on_its_own_node() {
    let (api, kubelets) = cluster(&["n", "garbled"]).await;
    for (name, node) in [
        ("p", "n"),
        ("q", "n"),
        ("replaced", "n"),
        ("other", "garbled"),
    ] {
        let mut pod = run_pod(&api, name, node).await;
        if name == "replaced" {
            pod["uid"] = "earlier".into();
        }
        kubelets.pods.lock().unwrap().push(pod);
    }
    assert_eq!(names(&api, "pods").await, ["p", "q"]);
    assert_eq!(names(&api, "pods?labelSelector=app=q").await, ["q"]);
    assert_eq!(
        names(&api, "pods?fieldSelector=metadata.name=p").await,
        ["p"]
    );
    assert!(names(&api, "namespaces/kube-system/pods").await.is_empty());

    let line = format!("GET {ROOT}/namespaces/default/pods/p");
    for accept in [
        format!("{PROTOBUF}, */*"),
        format!("{PROTOBUF},application/json"),
    ] {
        let pod = json_of(&send(&api, &line, &[("accept", &accept)], "").await);
        let usage = json!({"cpu": "250000000n", "memory": "2Ki"});
        assert_eq!(pod["containers"][1], json!({"name": "b", "usage": usage}));
    }
    let table = [("accept", "application/json;as=Table;v=v1;g=meta.k8s.io")];
    let table = json_of(&send(&api, &line, &table, "").await);
    assert_eq!(table["rows"][0]["cells"], json!(["p", "500m", "4Ki", "1s"]));
    for (method, path, code) in [
        ("GET", "namespaces/default/pods/other", 404),
        ("GET", "nodes/absent", 404),
        ("GET", "pods?fieldSelector=a=b", 400),
        ("GET", "pods?watch=1", 405),
        ("DELETE", "namespaces/default/pods/p", 405),
    ] {
        let response = send(&api, &format!("{method} {ROOT}/{path}"), &[], "").await;
        assert_eq!(response.status(), code, "{method} {path}");
    }
}

#[tokio::test(start_paused = true)]
async fn kubelets_are_read_only_on_demand_and_requests_share_a_scrape() {
    let (api, kubelets) = cluster(&["n"]).await;
    let dials = || *kubelets.dials.lock().unwrap();
    futures::future::join_all((0..10).map(|_| names(&api, "nodes"))).await;
    assert_eq!(names(&api, "nodes").await, ["n"]);
    assert_eq!(dials(), 2, "the first rate takes two readings");
    kubelets.env.sleep(Duration::from_secs(30)).await;
    assert_eq!(dials(), 2);
    assert_eq!(get(&api, &format!("{ROOT}/nodes/n")).await["window"], "30s");
    assert_eq!(dials(), 3);
}

#[tokio::test(start_paused = true)]
async fn dead_node_delays_one_list_and_is_named_in_a_warning() {
    let (api, Kubelets { env, .. }) = cluster(&["dead", "n"]).await;
    for (pause, delay_millis) in [(0, 3000), (0, 0), (30, 250)] {
        env.sleep(Duration::from_secs(pause)).await;
        let start = env.now();
        assert_eq!(names(&api, "nodes").await, ["n"]);
        assert_eq!((env.now() - start).as_millis(), delay_millis);
    }
    let response = send(&api, &format!("GET {ROOT}/nodes"), &[], "").await;
    let expected = r#"299 - "no metrics for node dead: no response within 10s""#;
    assert_eq!(response.headers()["warning"], expected);
}

#[tokio::test(start_paused = true)]
async fn api_service_of_metrics_server_replaces_the_built_in_api_until_it_is_deleted() {
    let (api, _) = cluster(&["n"]).await;
    let services = "/apis/apiregistration.k8s.io/v1/apiservices";
    let service = json!({"metadata": {"name": "v1beta1.metrics.k8s.io"}, "spec": {
        "group": "metrics.k8s.io", "version": "v1beta1", "insecureSkipTLSVerify": true,
        "groupPriorityMinimum": 100, "versionPriority": 100,
        "service": {"namespace": "kube-system", "name": "metrics-server"},
    }});
    write(&api, &format!("POST {services}"), service).await;
    define(&api, anything()).await;
    assert_eq!(get(&api, &format!("{ROOT}/nodes")).await["code"], 503);
    write(
        &api,
        &format!("DELETE {services}/v1beta1.metrics.k8s.io"),
        json!({}),
    )
    .await;
    assert_eq!(
        get(&api, ROOT).await["resources"][1]["verbs"],
        json!(["get", "list"])
    );
    assert_eq!(names(&api, "nodes").await, ["n"]);
}

#[tokio::test(start_paused = true)]
async fn metrics_count_requests_watches_store_operations_and_probes() {
    let api = simulated().await;
    for _ in 0..3 {
        let headers = [("content-type", "application/json")];
        send(
            &api,
            &format!("POST {MAPS}"),
            &headers,
            r#"{"metadata":{"name":"a"}}"#,
        )
        .await;
    }
    send(&api, "GET /api/v1/invented", &[], "").await;
    send(&api, "GET /readyz", &[], "").await;
    let watch = open(&api, &format!("GET {MAPS}?watch=1"), &[], "").await;
    let values = async |path: &str, parts: &[&str]| -> Vec<String> {
        let response = send(&api, &format!("GET {path}"), &[], "").await;
        let lines = std::str::from_utf8(response.body()).unwrap().lines();
        let lines = lines.filter(|line| parts.iter().all(|part| line.contains(part)));
        lines
            .map(|line| line.rsplit(' ').next().unwrap().to_owned())
            .collect()
    };
    let watches = ["apiserver_longrunning_requests{", r#"scope="namespace""#];
    for (parts, expected) in [
        ([r#"apiserver_request_total{code="201""#, "POST"], "1"),
        ([r#"apiserver_request_total{code="409""#, "POST"], "2"),
        (["apiserver_request_duration_seconds_count{", "POST"], "3"),
        (
            ["etcd_requests_total{", r#""create",resource="configmaps""#],
            "3",
        ),
        (watches, "1"),
    ] {
        assert_eq!(values("/metrics", &parts).await, [expected], "{parts:?}");
    }
    drop(watch);
    assert_eq!(values("/metrics", &watches).await, ["0"]);
    assert!(values("/metrics", &["invented"]).await.is_empty());
    let store = r#"kubernetes_healthcheck{name="etcd",type="readyz"}"#;
    assert_eq!(values("/metrics/slis", &[store]).await, ["1"]);
    assert_eq!(send(&api, "GET /livez/etcd", &[], "").await.status(), 200);
    let readiness = send(&api, "GET /readyz/etcd-readiness", &[], "").await;
    assert_eq!(readiness.status(), 200);
    let informers = send(&api, "GET /readyz/informer-sync", &[], "").await;
    assert_eq!(informers.status(), 200);
}

#[tokio::test(start_paused = true)]
async fn request_series_of_a_custom_resource_end_with_its_definition() {
    let api = simulated().await;
    let has_series = async || {
        let response = send(&api, "GET /metrics", &[], "").await;
        let mut lines = std::str::from_utf8(response.body()).unwrap().lines();
        lines.any(|line| line.starts_with("apiserver_request_") && line.contains(r#""foos""#))
    };
    define(&api, anything()).await;
    get(&api, "/apis/example.com/v1/foos").await;
    assert!(has_series().await);

    let line = format!("DELETE {DEFINITIONS}/foos.example.com");
    write(&api, &line, json!({})).await;
    api.server().env.sleep(Duration::from_secs(10)).await;
    assert!(!has_series().await);
}
