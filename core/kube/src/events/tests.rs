use super::*;
use http_body_util::{BodyExt, Full};
use k8s_openapi::api::core::v1::ConfigMap;
use serde_json::{Value, json};
use std::convert::Infallible;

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
            lock(&seen).push((head.method, head.uri.path().to_owned(), body));
            Ok::<_, Infallible>(http::Response::new(Full::<bytes::Bytes>::default()))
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
