//! Informers and the elector against a scripted server, in virtual time.

use crate::{Informers, LeaseElector, ObjectKey, Objects, version_of};
use bytes::Bytes;
use futures::{FutureExt, StreamExt, stream};
use http_body::Frame;
use http_body_util::StreamBody;
use k8s_openapi::api::core::v1::Service;
use luthier_core::{Elector, Packing};
use luthier_env::Env;
use serde_json::json;
use std::{
    convert::Infallible,
    sync::{Arc, Mutex},
    time::Duration,
};

enum Reply {
    /// Sends the body and keeps the connection open.
    Open(String),
    Closed(String),
    Status(u16),
    Never,
}

#[derive(Clone, Copy, Debug, PartialEq)]
enum Call {
    Initial,
    Resume,
    List,
}

struct Harness {
    env: Env,
    client: kube::Client,
    uris: Arc<Mutex<Vec<String>>>,
}

impl Harness {
    /// Creates a server whose `script` receives the type and index of each request.
    fn new(script: impl Fn(Call, usize) -> Reply + Send + 'static) -> Self {
        let uris = Arc::<Mutex<Vec<String>>>::default();
        let seen = uris.clone();
        let server = tower::service_fn(move |request: http::Request<kube::client::Body>| {
            let (uri, mut seen) = (request.uri().to_string(), seen.lock().unwrap());
            let call = match (uri.contains("sendInitialEvents"), uri.contains("watch=")) {
                (true, _) => Call::Initial,
                (_, true) => Call::Resume,
                _ => Call::List,
            };
            let reply = script(call, seen.len());
            seen.push(uri);
            async move {
                let (code, text, silence) = match reply {
                    Reply::Open(text) => (200, text, 1),
                    Reply::Closed(text) => (200, text, 0),
                    Reply::Status(code) => (code, status(code), 0),
                    Reply::Never => std::future::pending().await,
                };
                let frame = Ok::<_, Infallible>(Frame::data(Bytes::from(text)));
                let frames = stream::iter([frame]).chain(stream::pending().take(silence));
                http::Response::builder()
                    .status(code)
                    .body(StreamBody::new(frames))
            }
        });
        Self {
            env: Env::simulated(1),
            client: kube::Client::new(server, "a"),
            uris,
        }
    }

    /// Returns a Service cache. The `Informers` is dropped immediately, so every test checks that
    /// `Objects` keeps its watch alive.
    fn services(&self) -> Objects<Service> {
        Informers::new(self.env.clone(), self.client.clone()).all()
    }

    async fn wait(&self, seconds: u64) {
        self.env.sleep(Duration::from_secs(seconds)).await;
    }
}

fn status(code: u16) -> String {
    json!({ "kind": "Status", "code": code, "reason": "Forbidden", "message": "the cause" })
        .to_string()
}

/// Returns an object as JSON. `rest` is appended inside `metadata`, and may close it to add other
/// fields.
fn object(name: &str, version: u64, rest: &str) -> String {
    format!(
        r#"{{"metadata":{{"namespace":"a","name":"{name}","resourceVersion":"{version}"{rest}}}}}"#
    )
}

const INVALID_SPEC: &str = r#"},"spec":{"ports":"none""#;

fn event(kind: &str, object: &str) -> String {
    format!("{{\"type\":\"{kind}\",\"object\":{object}}}\n")
}

fn initial(objects: &[String], version: u64) -> String {
    let annotations = json!({ "k8s.io/initial-events-end": "true" });
    let metadata = json!({ "resourceVersion": version.to_string(), "annotations": annotations });
    let end = json!({ "apiVersion": "v1", "kind": "Service", "metadata": metadata });
    let added = objects.iter().map(|object| event("ADDED", object));
    added.collect::<String>() + &event("BOOKMARK", &end.to_string())
}

fn list(objects: &[String], version: u64) -> Reply {
    let items = objects.join(",");
    Reply::Closed(format!(
        r#"{{"metadata":{{"resourceVersion":"{version}"}},"items":[{items}]}}"#
    ))
}

fn contents(services: &Objects<Service>) -> Vec<String> {
    let entry =
        |s: &Arc<Service>| format!("{}@{}", s.metadata.name.as_ref().unwrap(), version_of(&**s));
    services.list().iter().map(entry).collect()
}

#[tokio::test(start_paused = true)]
async fn undecodable_object_is_skipped_and_counted_and_keeps_its_previous_version() {
    let h = Harness::new(|_, _| {
        let objects = [
            object("kept", 1, ""),
            object("deleted", 2, ""),
            object("replaced", 2, r#","uid":"1""#),
            object("never", 3, INVALID_SPEC),
        ];
        let no_time = r#"},"status":{"conditions":[{"type":"A","status":"True"}]"#;
        let events = [
            initial(&objects, 3),
            event("MODIFIED", &object("kept", 4, INVALID_SPEC)),
            event("DELETED", &object("deleted", 5, INVALID_SPEC)),
            event(
                "MODIFIED",
                &object("replaced", 6, &format!(r#","uid":"2"{INVALID_SPEC}"#)),
            ),
            event("ADDED", r#"{"metadata":{"name":7}}"#),
            event("ADDED", &object("no-time", 7, no_time)),
        ];
        Reply::Open(events.concat())
    });
    let services = h.services();
    h.wait(1).await;
    assert_eq!(contents(&services), ["kept@1", "no-time@7"]);
    assert_eq!(h.env.health().metrics()["undecodable-object"].failures, 4);
    assert_eq!(
        h.env.health().respond("/healthz", "", false).unwrap().0,
        200
    );
}

#[tokio::test(start_paused = true)]
async fn lone_surrogates_and_deep_managed_fields_are_decoded_in_lists_and_watches() {
    for streams in [true, false] {
        let h = Harness::new(move |call, _| {
            let deep = r#"{"f:a":"#.repeat(400) + "{}" + &"}".repeat(400);
            let objects = [
                object(
                    "deep",
                    1,
                    &format!(r#","managedFields":[{{"fieldsV1":{deep}}}]"#),
                ),
                object("half", 2, r#","annotations":{"a":"\ud800"}"#),
            ];
            match call {
                Call::Initial if streams => Reply::Open(initial(&objects, 2)),
                Call::Initial => Reply::Status(422),
                Call::List => list(&objects, 2),
                Call::Resume => Reply::Open("\n".into()),
            }
        });
        let services = h.services();
        h.wait(1).await;
        assert_eq!(contents(&services), ["deep@1", "half@2"]);
    }
}

#[tokio::test(start_paused = true)]
async fn events_are_applied_in_any_spelling() {
    let h = Harness::new(|_, _| {
        let [a, b, c, d] = ["a", "b", "c", "d"].map(|name| object(name, 2, ""));
        let events = [
            initial(&[object("c", 1, ""), object("d", 1, "")], 1),
            format!(r#"{{ "object": {a}, "type": "ADDED" }}"#),
            format!(r#"{{"type":"ADDED","object":{b},"more":{{}}}}"#),
            format!(r#"{{"type":"DELETED","object":{c},"more":{{}}}}"#),
            event("DELETED", &d),
        ];
        Reply::Open(events.join("\r\n"))
    });
    let services = h.services();
    h.wait(1).await;
    assert_eq!(contents(&services), ["a@2", "b@2"]);
    assert_eq!(h.uris.lock().unwrap().len(), 1);
}

#[tokio::test(start_paused = true)]
async fn fields_are_omitted_only_for_the_handles_that_ask_for_it() {
    for streams in [true, false] {
        let h = Harness::new(move |call, _| {
            let objects = [object(
                "a",
                1,
                r#"},"spec":{"ports":[{"name":"web","port":80}]"#,
            )];
            match call {
                Call::Initial if streams => Reply::Open(initial(&objects, 1)),
                Call::Initial => Reply::Status(422),
                Call::List => list(&objects, 1),
                Call::Resume => Reply::Open("\n".into()),
            }
        });
        let whole = Informers::new(h.env.clone(), h.client.clone());
        let slim = || whole.clone().without_fields::<Service>(["spec.ports.name"]);
        let caches: [Objects<Service>; 3] = [slim().all(), slim().of().start(), whole.all()];
        h.wait(1).await;

        let [first, second, third] = caches.map(|cache| cache.list().remove(0));
        assert!(Arc::ptr_eq(&first, &second));
        assert_eq!(json!(*first)["spec"]["ports"], json!([{ "port": 80 }]));
        assert_eq!(json!(*third)["spec"]["ports"][0]["name"], "web");
    }
}

#[tokio::test(start_paused = true)]
async fn idle_object_is_packed_without_a_change_of_its_value() {
    let h = Harness::new(|call, _| {
        // k8s-openapi writes whole seconds. Only the third object keeps the server's text.
        let precise = r#","creationTimestamp":"2026-01-01T00:00:00.5Z""#;
        let ports = r#"},"spec":{"ports":[{"port":80}]"#;
        let objects = [
            object("exact", 1, ports),
            object("precise", 1, precise),
            object("third", 1, precise),
        ];
        match call {
            Call::Initial => Reply::Open(initial(&objects, 1)),
            _ => Reply::Never,
        }
    });
    let informers = Informers::new(h.env.clone(), h.client.clone());
    let packing = Packing::default().with_min_objects(2);
    let services: Objects<Service> = informers.with_packing::<Service>(packing).all();
    h.wait(1).await;
    let values = || Vec::from_iter(services.list().into_iter().map(Arc::unwrap_or_clone));
    let before = values();
    let decoded = Vec::from_iter(services.list().iter().map(Arc::downgrade));

    h.wait(31).await;
    let is_packed = Vec::from_iter(decoded.iter().map(|object| object.upgrade().is_none()));
    assert_eq!(is_packed, [true, false, true]);
    assert_eq!(values(), before);
}

#[test]
fn lists_of_a_pod_template_lose_their_spare_capacity() {
    let json = r#"{"spec":{"template":{"spec":{"containers":[{"name":"main"}]}}}}"#;
    let mut job: k8s_openapi::api::batch::v1::Job = serde_json::from_str(json).unwrap();
    crate::trim::shrink_object(&mut job);
    let spec = job.spec.unwrap().template.spec.unwrap();
    assert_eq!(spec.containers.capacity(), 1);
}

#[tokio::test(start_paused = true)]
async fn any_failure_of_initial_events_leads_to_a_list() {
    let failures: [fn() -> Reply; 7] = [
        || Reply::Status(500),
        || Reply::Status(410),
        || Reply::Open(event("ERROR", &status(500))),
        || Reply::Open("not JSON\n".into()),
        || Reply::Closed(event("ADDED", &object("gone", 1, ""))),
        || Reply::Open(event("ADDED", &object("gone", 1, ""))),
        || Reply::Never,
    ];
    for (number, failure) in failures.into_iter().enumerate() {
        let h = Harness::new(move |call, _| match call {
            Call::Initial => failure(),
            Call::List => list(&[object("listed", 2, "")], 2),
            Call::Resume => Reply::Open("\n".into()),
        });
        let services = h.services();
        h.wait(16).await;
        assert_eq!(contents(&services), ["listed@2"], "failure {number}");
        assert!(services.ready().now_or_never().is_some());
    }
}

#[tokio::test(start_paused = true)]
async fn silent_watch_is_resumed_after_the_idle_timeout() {
    let h = Harness::new(|call, _| match call {
        Call::Initial => Reply::Open(initial(&[], 1)),
        _ => Reply::Open(event("ADDED", &object("new", 2, ""))),
    });
    let services = h.services();
    h.wait(76).await;
    assert_eq!(contents(&services), ["new@2"]);
    assert!(h.uris.lock().unwrap()[1].contains("resourceVersion=1"));
}

#[tokio::test(start_paused = true)]
async fn server_that_stays_silent_fails_the_watch_check() {
    let h = Harness::new(|_, before| match before {
        0 => Reply::Open(initial(&[], 1)),
        _ => Reply::Never,
    });
    let _services = h.services();
    h.wait(200).await;
    assert!(
        h.env
            .health()
            .failure("watch")
            .unwrap()
            .contains("sent nothing")
    );
}

#[tokio::test(start_paused = true)]
async fn forbidden_watch_fails_healthz_until_it_is_allowed() {
    let h = Harness::new(|_, before| match before {
        0..8 => Reply::Status(403),
        8 => list(&[], 1),
        _ => Reply::Open("\n".into()),
    });
    let _services = h.services();
    h.wait(16).await;
    let expected = "watch /api/v1/services: 403 Forbidden: the cause";
    assert_eq!(h.env.health().failure("watch").as_deref(), Some(expected));
    assert_eq!(
        h.env.health().respond("/healthz", "", false).unwrap().0,
        500
    );
    h.wait(40).await;
    assert_eq!(h.env.health().failure("watch"), None);
}

#[tokio::test(start_paused = true)]
async fn watch_that_always_expires_backs_off() {
    let h = Harness::new(|_, _| Reply::Open(initial(&[], 1) + &event("ERROR", &status(410))));
    let _services = h.services();
    h.wait(60).await;
    assert!(h.uris.lock().unwrap().len() < 20);
}

#[tokio::test(start_paused = true)]
async fn server_that_comes_back_with_older_data_is_read_again() {
    let h = Harness::new(|call, before| match (call, before) {
        (_, 0) => Reply::Open(initial(&[object("lost", 9, "")], 9)),
        (_, 1) => Reply::Status(503),
        (Call::Initial, _) => Reply::Open(initial(&[object("old", 2, "")], 3)),
        _ => Reply::Open("\n".into()),
    });
    let services = h.services();
    h.wait(80).await;
    assert_eq!(contents(&services), ["old@2"]);
    let lost_write = h.env.timeout(Duration::from_secs(3), services.observed(9));
    assert!(
        lost_write.await.is_ok(),
        "a loop must not wait for a lost write"
    );
    assert!(
        services.observed(4).now_or_never().is_none(),
        "a loop must still wait for a new write"
    );
}

#[tokio::test(start_paused = true)]
async fn namespaced_informer_requests_only_its_namespace_and_ends_with_its_last_user() {
    let h = Harness::new(|_, _| Reply::Open(initial(&[], 1)));
    let services = Informers::new(h.env.clone(), h.client.clone()).namespaced::<Service>("a");
    let subscription = services.subscribe();
    drop(services);
    h.wait(1).await;
    assert!(h.uris.lock().unwrap()[0].starts_with("/api/v1/namespaces/a/services?"));
    assert_eq!(h.env.stragglers().len(), 1);
    drop(subscription);
    h.wait(1).await;
    assert!(h.env.stragglers().is_empty());
}

#[tokio::test(start_paused = true)]
async fn election_without_a_response_is_retried_and_fails_its_check() {
    let h = Harness::new(|_, _| Reply::Never);
    let elector = LeaseElector::new(
        h.env.clone(),
        h.client.clone(),
        ObjectKey::new("a", "b"),
        "me",
    );
    let mut election = elector.elected();
    assert!(
        h.env
            .timeout(Duration::from_secs(30), &mut election)
            .await
            .is_err()
    );
    assert!(
        h.env
            .health()
            .failure("election")
            .unwrap()
            .contains("no response")
    );
}

#[tokio::test(start_paused = true)]
async fn term_ends_when_its_lease_is_replaced_by_one_of_another_term() {
    // The election and the first renewal each read and write the Lease.
    let h = Harness::new(|_, index| {
        let transitions = if index < 4 { 7 } else { 0 };
        let spec = json!({"holderIdentity": "me", "leaseTransitions": transitions});
        Reply::Closed(json!({"metadata": {"name": "b"}, "spec": spec}).to_string())
    });
    let key = ObjectKey::new("a", "b");
    let elector = LeaseElector::new(h.env.clone(), h.client.clone(), key, "me");
    let term = elector.elected().await;
    h.wait(5).await;
    assert!(!term.lost.is_cancelled());
    h.wait(2).await;
    assert!(term.lost.is_cancelled());
}
