//! Extenders on a socket of the loopback network.

use crate::world::{World, configured};
use http::{Request, Response};
use http_body_util::BodyExt;
use hyper::{body::Incoming, server::conn::http1, service::service_fn};
use hyper_util::rt::TokioIo;
use luthier_env::Env;
use serde_json::{Value, json};
use std::sync::{Arc, Mutex};
use tokio::net::TcpListener;

/// Serves `answer`, which is given the verb and the arguments; null is a 500. Returns the `urlPrefix`.
async fn extender(answer: impl Fn(&str, Value) -> Value + Clone + Send + Sync + 'static) -> String {
    let (listener, url) = listener().await;
    let service = service_fn(move |request: Request<Incoming>| {
        let answer = answer.clone();
        async move {
            let (head, body) = request.into_parts();
            let args = serde_json::from_slice(&body.collect().await.expect("a body").to_bytes());
            let verb = head
                .uri
                .path()
                .strip_prefix("/scheduler/")
                .expect("below the prefix");
            let result = answer(verb, args.expect("JSON"));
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
    let listener = TcpListener::bind("127.0.0.1:0").await.expect("a port");
    let url = format!(
        "http://{}/scheduler/",
        listener.local_addr().expect("bound")
    );
    (listener, url)
}

/// Three nodes, `a` by far the largest.
async fn world(extenders: Value) -> World {
    let w = World::bare(Env::real(), |_| true).await;
    for (name, cpu) in [("a", "64"), ("b", "2"), ("c", "1")] {
        w.node(name, cpu).await;
    }
    let profiles = configured(json!({ "extenders": extenders, "podMaxBackoffSeconds": 1 }));
    w.schedule(&w.env, profiles.with_pod_groups(true), |_, call| call);
    w
}

#[tokio::test]
async fn an_extender_filters_and_scores_for_pods_and_for_gangs() {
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
    let w = world(json!([{ "urlPrefix": url.await, "filterVerb": "filter", "prioritizeVerb": "rate", "weight": 5 }])).await;
    w.pod("p", "1", json!({})).await;
    assert_eq!(w.bound("p").await, "c");
    w.pod("unwanted", "1", json!({})).await;
    w.waits(
        "unwanted",
        "Unschedulable",
        "0/3 nodes are available: 1 Insufficient cpu, 2 no licence.",
    )
    .await;
    w.group("job", 2).await;
    w.member("x", "1").await;
    w.member("y", "1").await;
    assert_eq!([w.bound("x").await, w.bound("y").await], ["b", "b"]);
}

#[tokio::test]
async fn an_extender_that_fails_is_named_and_asked_again() {
    let answer = Arc::new(Mutex::new(Value::Null));
    let given = answer.clone();
    let url = extender(move |_, _| given.lock().unwrap().clone()).await;
    let w = world(json!([{ "urlPrefix": url, "filterVerb": "filter", "nodeCacheCapable": true }]))
        .await;
    w.pod("p", "1", json!({})).await;
    for (said, next) in [
        ("filter: answered 500", json!({ "Error": "out of order" })),
        ("filter: out of order", json!({ "NodeNames": ["z"] })),
        (
            "node \"z\" was not among the candidates",
            json!({ "NodeNames": ["b"] }),
        ),
    ] {
        w.waits(
            "p",
            "SchedulerError",
            &format!("extender \"{url}\": {said}"),
        )
        .await;
        *answer.lock().unwrap() = next;
    }
    assert_eq!(w.bound("p").await, "b");
}

#[tokio::test]
async fn a_silent_extender_holds_up_only_its_own_pods_and_none_if_it_is_ignorable() {
    let (_silent, url) = listener().await;
    let managed = json!([{ "name": "example.com/dongle", "ignoredByScheduler": true }]);
    let w = world(json!([
        { "urlPrefix": url, "filterVerb": "optional", "httpTimeout": "50ms", "ignorable": true },
        { "urlPrefix": url, "filterVerb": "needed", "httpTimeout": "50ms", "managedResources": managed },
    ]))
    .await;
    let container = json!({ "name": "c", "image": "x", "resources": { "limits": { "example.com/dongle": "1" } } });
    w.pod("special", "", json!({ "containers": [container] }))
        .await;
    w.waits("special", "SchedulerError", "needed: no answer within 50ms")
        .await;
    w.pod("plain", "1", json!({})).await;
    assert_eq!(w.bound("plain").await, "a");
}

#[tokio::test]
async fn an_extender_chooses_among_victims_and_binds() {
    let (bindings, mut asked) = tokio::sync::mpsc::unbounded_channel();
    let url = extender(move |verb, args| match verb {
        "preempt" => {
            json!({ "NodeNameToMetaVictims": { "b": args["NodeNameToMetaVictims"]["b"] } })
        }
        _ => json!({ "Error": bindings.send(args).err().map(|e| e.to_string()) }),
    });
    let w = world(json!([{ "urlPrefix": url.await, "preemptVerb": "preempt", "bindVerb": "bind", "nodeCacheCapable": true }])).await;
    for (name, node, cpu) in [("a1", "a", "64"), ("b1", "b", "1"), ("b2", "b", "1")] {
        w.pod(name, cpu, json!({ "nodeName": node })).await;
    }
    w.pod("fire", "2", json!({ "priorityClassName": "urgent" }))
        .await;
    w.until(|_| (w.ending() == ["b1", "b2"]).then_some(()))
        .await;
    w.remove("b1").await;
    w.remove("b2").await;
    w.event("fire", "Scheduled", "to b").await;
    let binding = asked.try_recv().unwrap();
    assert_eq!([&binding["PodName"], &binding["Node"]], ["fire", "b"]);
}
