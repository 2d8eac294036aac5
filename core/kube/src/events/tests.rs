use super::*;
use http_body_util::{BodyExt, Full};
use k8s_openapi::api::core::v1::{ConfigMap, Node};
use serde_json::{Value, json};

/// The method, path and body of each request.
type Requests = Arc<Mutex<Vec<(http::Method, String, Value)>>>;

fn recorder(env: &Env) -> (Recorder, Requests) {
    let requests = Requests::default();
    let seen = requests.clone();
    let server = tower::service_fn(move |request: http::Request<kube::client::Body>| {
        let seen = seen.clone();
        async move {
            let (head, body) = request.into_parts();
            let body = body.collect().await.unwrap().to_bytes();
            let body = serde_json::from_slice(&body).unwrap();
            let path = head.uri.path();
            lock(&seen).push((head.method, path.to_owned(), body));

            let causes = json!([{ "reason": "NamespaceTerminating" }]);
            let refusal = json!({ "code": 403, "details": { "causes": causes } });
            let code = if path.contains("/ending/") { 403 } else { 200 };
            let body = Full::new(bytes::Bytes::from(refusal.to_string()));
            http::Response::builder().status(code).body(body)
        }
    });
    let recorder = Recorder::new(env, Client::new(server, "a"), "test", "");
    (recorder, requests)
}

fn object(name: &str) -> ConfigMap {
    serde_json::from_value(json!({ "metadata": { "namespace": "a", "name": name } })).unwrap()
}

#[tokio::test(start_paused = true)]
async fn repeated_event_raises_the_count_of_the_first() {
    let env = Env::simulated(1);
    let (recorder, requests) = recorder(&env);

    for note in ["same", "other", "same"] {
        recorder.normal(&object("x"), "Reason", note);
    }
    env.sleep(Duration::from_secs(1)).await;

    let requests = lock(&requests);
    let methods = Vec::from_iter(requests.iter().map(|request| request.0.as_str()));
    assert_eq!(methods, ["POST", "POST", "PATCH"]);
    let first = requests[0].2["metadata"]["name"].as_str().unwrap();
    assert_eq!(
        requests[2].1,
        format!("/api/v1/namespaces/a/events/{first}")
    );
    assert_eq!(requests[2].2["count"], 2);
}

#[tokio::test(start_paused = true)]
async fn event_gives_no_namespace_to_an_object_with_cluster_scope() {
    let env = Env::simulated(1);
    let (recorder, requests) = recorder(&env);
    let node: Node = serde_json::from_value(json!({ "metadata": { "name": "n" } })).unwrap();

    recorder.normal(&node, "Reason", "note");
    recorder.normal(&object("x"), "Reason", "note");
    env.sleep(Duration::from_secs(1)).await;

    let requests = lock(&requests);
    assert_eq!(requests[0].1, "/api/v1/namespaces/default/events");
    assert_eq!(requests[0].2["involvedObject"].get("namespace"), None);
    assert_eq!(requests[1].2["involvedObject"]["namespace"], "a");
}

#[tokio::test(start_paused = true)]
async fn terminating_namespace_gets_no_events_for_a_while() {
    let env = Env::simulated(1);
    let (recorder, requests) = recorder(&env);
    let mut ending = object("x");
    ending.metadata.namespace = Some("ending".to_owned());

    for round in 1..=2 {
        for reason in ["A", "B", "C"] {
            recorder.normal(&ending, reason, "");
        }
        recorder.normal(&object("y"), "A", "");
        env.sleep(TERMINATING_PAUSE * 2).await;
        assert_eq!(lock(&requests).len(), 2 * round);
    }
}

#[tokio::test(start_paused = true)]
async fn spam_filter_limits_each_object_and_type_alone() {
    let env = Env::simulated(1);
    let (recorder, requests) = recorder(&env);
    let filtered = recorder.clone().with_spam_filter();
    let written_by = async |record: &dyn Fn(String)| {
        (0..40).for_each(|i| record(i.to_string()));
        env.sleep(Duration::from_secs(1)).await;
        std::mem::take(&mut *lock(&requests)).len()
    };

    let (x, y) = (&object("x"), &object("y"));
    assert_eq!(written_by(&|note| filtered.normal(x, "A", note)).await, 25);
    assert_eq!(written_by(&|note| filtered.normal(x, "B", note)).await, 0);
    assert_eq!(written_by(&|note| filtered.warning(x, "B", note)).await, 25);
    assert_eq!(written_by(&|note| filtered.normal(y, "A", note)).await, 25);
    assert_eq!(written_by(&|note| recorder.normal(x, "C", note)).await, 40);

    env.sleep(Duration::from_secs(600)).await;
    assert_eq!(written_by(&|note| filtered.normal(x, "D", note)).await, 2);
}
