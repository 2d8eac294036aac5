//! Tests with mock extenders on loopback sockets.

use crate::test_cluster::{TestCluster, configured};
use http::{Request, Response};
use http_body_util::BodyExt;
use hyper::{body::Incoming, server::conn::http1, service::service_fn};
use hyper_util::rt::TokioIo;
use luthier_env::Env;
use luthier_outbound::Proxies;
use luthier_sched_kube::Configuration;
use serde_json::{Value, json};
use std::sync::{Arc, Mutex};
use tokio::net::TcpListener;

/// Starts an extender that calls `answer` with the verb and the arguments, and responds with status
/// 500 if it returns null. Returns the `urlPrefix`.
async fn extender(answer: impl Fn(&str, Value) -> Value + Clone + Send + Sync + 'static) -> String {
    let (listener, url) = listener().await;
    let service = service_fn(move |request: Request<Incoming>| {
        let answer = answer.clone();
        async move {
            let (head, body) = request.into_parts();
            if let Some(verb) = head.uri.path().strip_prefix("/moved/") {
                let response = Response::builder().header("location", format!("/scheduler/{verb}"));
                return response.status(307).body(String::new());
            }
            let args = serde_json::from_slice(
                &body
                    .collect()
                    .await
                    .expect("the request body is readable")
                    .to_bytes(),
            );
            let verb = head
                .uri
                .path()
                .strip_prefix("/scheduler/")
                .expect("the path starts with the urlPrefix");
            let result = answer(verb, args.expect("the request body is JSON"));
            Response::builder()
                .status(if result.is_null() { 500 } else { 200 })
                .body(result.to_string())
        }
    });
    let accepting = async move {
        while let Ok((stream, _)) = listener.accept().await {
            let _ = http1::Builder::new()
                .keep_alive(false)
                .serve_connection(TokioIo::new(stream), service.clone())
                .await;
        }
    };
    Env::real().spawn("extender", accepting).detach();
    url
}

async fn listener() -> (TcpListener, String) {
    let listener = TcpListener::bind("127.0.0.1:0")
        .await
        .expect("a loopback port is free");
    let url = format!(
        "http://{}/scheduler/",
        listener.local_addr().expect("the listener has an address")
    );
    (listener, url)
}

/// Starts a cluster with the given extenders and three nodes, of which `a` is by far the largest.
async fn cluster_with(mut extenders: Value) -> TestCluster {
    // The default of 5 s can lapse on a busy machine.
    for extender in extenders.as_array_mut().expect("the extenders are a list") {
        if extender["httpTimeout"].is_null() {
            extender["httpTimeout"] = json!("60s");
        }
    }

    let cluster = TestCluster::bare(Env::real(), |_| true).await;
    for (name, cpu) in [("a", "64"), ("b", "2"), ("c", "1")] {
        cluster.node(name, cpu).await;
    }
    let profiles = configured(json!({ "extenders": extenders, "podMaxBackoffSeconds": 1 }));
    cluster.schedule(&cluster.env, profiles.with_pod_groups(true), |_, call| call);
    cluster
}

#[tokio::test]
async fn extender_filters_and_scores_pods_and_gangs() {
    let url = extender(
        |verb, mut args| match (verb, args["Pod"]["metadata"]["name"].as_str()) {
            ("filter", Some("unwanted")) => {
                json!({ "failedNodes": { "a": "no licence", "b": "no licence" } })
            }
            ("filter", _) => {
                let nodes = args["Nodes"]["items"].as_array_mut().unwrap();
                nodes.retain(|node| node["metadata"]["name"] != "a");
                json!({ "Nodes": args["Nodes"] })
            }
            _ => json!([{ "host": "c", "score": 10 }]),
        },
    );
    let cluster = cluster_with(json!([{ "urlPrefix": url.await, "filterVerb": "filter", "prioritizeVerb": "rate", "weight": 5 }])).await;
    cluster.pod("p", "1", json!({})).await;
    assert_eq!(cluster.bound("p").await, "c");
    cluster.pod("unwanted", "1", json!({})).await;
    cluster
        .failed_scheduling(
            "unwanted",
            "Unschedulable",
            "0/3 nodes are available: 1 Insufficient cpu, 2 no licence.",
        )
        .await;
    cluster.group("job", 2).await;
    cluster.member("x", "1").await;
    cluster.member("y", "1").await;
    assert_eq!(
        [cluster.bound("x").await, cluster.bound("y").await],
        ["b", "b"]
    );
}

#[tokio::test]
async fn extender_is_reached_through_a_proxy_and_a_redirect() {
    // The extender reads absolute URLs too, so it can stand in for its own proxy.
    let proxy = extender(|_, _| json!({ "NodeNames": ["b"] })).await;
    let proxies = Proxies::from_variables(|name| (name == "HTTP_PROXY").then(|| proxy.clone()));
    let url = "http://extender.test/moved";
    let file = json!({
        "apiVersion": "kubescheduler.config.k8s.io/v1",
        "kind": "KubeSchedulerConfiguration",
        "extenders": [{ "urlPrefix": url, "filterVerb": "filter", "nodeCacheCapable": true }],
    });
    let configuration = Configuration::parse(&file.to_string()).unwrap();
    let profiles = configuration.with_proxies(proxies).profiles().unwrap();

    let cluster = TestCluster::bare(Env::real(), |_| true).await;
    cluster.node("a", "64").await;
    cluster.node("b", "2").await;
    cluster.schedule(&cluster.env, profiles, |_, call| call);
    cluster.pod("p", "1", json!({})).await;
    assert_eq!(cluster.bound("p").await, "b");
}

#[tokio::test]
async fn extender_error_is_reported_and_retried() {
    let answer = Arc::new(Mutex::new(Value::Null));
    let given = answer.clone();
    let url = extender(move |_, _| given.lock().unwrap().clone()).await;
    let cluster = cluster_with(
        json!([{ "urlPrefix": url, "filterVerb": "filter", "nodeCacheCapable": true }]),
    )
    .await;
    cluster.pod("p", "1", json!({})).await;
    for (message, next) in [
        (
            "filter: HTTP status 500",
            json!({ "Error": "out of order" }),
        ),
        ("filter: out of order", json!({ "NodeNames": ["z"] })),
        (
            "node \"z\" was not among the candidates",
            json!({ "NodeNames": ["b"] }),
        ),
    ] {
        cluster
            .failed_scheduling(
                "p",
                "SchedulerError",
                &format!("extender \"{url}\": {message}"),
            )
            .await;
        *answer.lock().unwrap() = next;
    }
    assert_eq!(cluster.bound("p").await, "b");
}

#[tokio::test]
async fn extender_timeout_blocks_only_its_pods_and_none_if_ignorable() {
    let (_silent, url) = listener().await;
    let managed = json!([{ "name": "example.com/dongle", "ignoredByScheduler": true }]);
    let cluster = cluster_with(json!([
        { "urlPrefix": url, "filterVerb": "optional", "httpTimeout": "50ms", "ignorable": true },
        { "urlPrefix": url, "filterVerb": "needed", "httpTimeout": "50ms", "managedResources": managed },
    ]))
    .await;
    let container = json!({ "name": "c", "image": "x", "resources": { "limits": { "example.com/dongle": "1" } } });
    cluster
        .pod("special", "", json!({ "containers": [container] }))
        .await;
    cluster
        .failed_scheduling(
            "special",
            "SchedulerError",
            "needed: no response within 50ms",
        )
        .await;
    cluster.pod("plain", "1", json!({})).await;
    assert_eq!(cluster.bound("plain").await, "a");
}

#[tokio::test]
async fn extender_selects_victims_and_binds() {
    let (bindings, mut received) = tokio::sync::mpsc::unbounded_channel();
    let url = extender(move |verb, args| match verb {
        "preempt" => {
            json!({ "NodeNameToMetaVictims": { "b": args["NodeNameToMetaVictims"]["b"] } })
        }
        _ => json!({ "Error": bindings.send(args).err().map(|e| e.to_string()) }),
    });
    let cluster = cluster_with(json!([{ "urlPrefix": url.await, "preemptVerb": "preempt", "bindVerb": "bind", "nodeCacheCapable": true }])).await;
    for (name, node, cpu) in [("a1", "a", "64"), ("b1", "b", "1"), ("b2", "b", "1")] {
        cluster.pod(name, cpu, json!({ "nodeName": node })).await;
    }
    cluster
        .pod("fire", "2", json!({ "priorityClassName": "urgent" }))
        .await;
    cluster
        .until(|_| (cluster.terminating() == ["b1", "b2"]).then_some(()))
        .await;
    cluster.remove("b1").await;
    cluster.remove("b2").await;
    cluster.event("fire", "Scheduled", "to b").await;
    let binding = received.try_recv().unwrap();
    assert_eq!([&binding["PodName"], &binding["Node"]], ["fire", "b"]);
}

#[tokio::test]
async fn extender_gets_whole_pods_and_victims_without_a_request_for_them() {
    let (calls, mut received) = tokio::sync::mpsc::unbounded_channel();
    let url = extender(move |_, args| {
        calls.send(args).ok();
        json!({})
    });
    let extenders = json!([{ "urlPrefix": url.await, "preemptVerb": "preempt" }]);
    let cluster = TestCluster::bare(Env::real(), |_| true).await;
    cluster.node("a", "1").await;
    let requests = Arc::new(Mutex::new(Vec::new()));
    let paths = requests.clone();
    let profiles = configured(json!({ "extenders": extenders }));
    cluster.schedule(&cluster.env, profiles, move |path, call| {
        paths.lock().unwrap().push(path.to_owned());
        call
    });

    cluster.pod("victim", "1", json!({ "nodeName": "a" })).await;
    cluster
        .pod("p", "1", json!({ "priorityClassName": "urgent" }))
        .await;
    let args = received.recv().await.unwrap();

    for pod in [&args["Pod"], &args["NodeNameToVictims"]["a"]["Pods"][0]] {
        assert_eq!(pod["spec"]["serviceAccountName"], "default", "{pod}");
    }
    let is_read = |path: &String| path.ends_with("/pods/p") || path.ends_with("/pods/victim");
    assert!(!requests.lock().unwrap().iter().any(is_read));
}
