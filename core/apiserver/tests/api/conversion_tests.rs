//! Conversion webhooks.

use super::{
    auth_tests::yaml,
    definition_tests::{
        FOOS_V2, MERGE, attempt, condition, foo_with, install, message, uninstall, with_spec,
    },
    policy_tests,
    test_fixture::{DEFINITIONS, FOOS, get, json_of, send, settle, simulated, write},
};
use kube::client::Body;
use luthier_apiserver::{ApiServer, LocalServices};
use luthier_env::Env;
use luthier_store::MemoryStore;
use serde_json::{Value, json};
use std::{
    sync::{Arc, Mutex},
    time::Duration,
};

const METADATA: &str = "application/json;as=PartialObjectMetadata;g=meta.k8s.io;v=v1";
const METADATA_LIST: &str = "application/json;as=PartialObjectMetadataList;g=meta.k8s.io;v=v1";

/// Returns the kind Foo in v1, the storage version, and in v2. Each has a field of its own.
fn two_versions() -> Value {
    let field = |name: &str| json!({"type": "object", "properties": {name: {"type": "string"}}});
    let mut definition = with_spec(field("old"));
    let mut v2 = with_spec(field("new"))["spec"]["versions"][0].take();
    (v2["name"], v2["storage"]) = ("v2".into(), false.into());
    let versions = definition["spec"]["versions"].as_array_mut().unwrap();
    versions.push(v2);
    let client = json!({"service": {"namespace": "default", "name": "converter"}});
    let webhook = json!({"conversionReviewVersions": ["v1"], "clientConfig": client});
    definition["spec"]["conversion"] = json!({"strategy": "Webhook", "webhook": webhook});
    definition
}

/// The number of objects in each call of the webhook.
type Calls = Arc<Mutex<Vec<usize>>>;

/// Starts a server with [`two_versions`] and their webhook.
async fn started() -> (ApiServer, Calls) {
    let env = Env::simulated(1);
    let services = LocalServices::default();
    let calls = Calls::default();
    let seen = calls.clone();
    services.insert_service(
        "default",
        "converter",
        tower::service_fn(move |request| convert(request, seen.clone())),
    );
    let store = Arc::new(MemoryStore::new(&env));
    let api = ApiServer::builder(env, store)
        .with_local_services(services)
        .build()
        .await
        .unwrap();
    install(&api, two_versions()).await;
    (api, calls)
}

/// Swaps `spec.old` and `spec.new`. The value of `spec.new` can ask for a fault: one by name, or
/// `POINTER=JSON` to replace a part of the response.
async fn convert(
    request: http::Request<Body>,
    calls: Calls,
) -> std::io::Result<http::Response<Body>> {
    let mut review: Value =
        serde_json::from_slice(&request.into_body().collect_bytes().await.unwrap())?;
    let request = review["request"].take();
    let mut objects = request["objects"].as_array().unwrap().clone();
    calls.lock().unwrap().push(objects.len());
    for object in &mut objects {
        object["apiVersion"] = request["desiredAPIVersion"].clone();
        object["spec"] = json!({"old": object["spec"]["new"], "new": object["spec"]["old"]});
        object["metadata"]["labels"] = json!({"converted": "yes"});
        object["metadata"]["finalizers"] = json!(["example.com/ignored"]);
    }
    review["response"] = json!({"uid": request["uid"], "result": {"status": "Success"}, "convertedObjects": objects});
    let fault = request["objects"][0]["spec"]["new"].as_str().unwrap_or("");
    if let Some((pointer, value)) = fault.split_once('=') {
        *review.pointer_mut(pointer).unwrap() = serde_json::from_str(value)?;
    }
    let body = match fault {
        "hang" => std::future::pending().await,
        "close" => return Err(std::io::Error::other("closed early")),
        "flood" => review.to_string() + &" ".repeat(4 << 20),
        "truncate" => "{".to_owned(),
        _ => review.to_string(),
    };
    Ok(http::Response::new(body.into_bytes().into()))
}

fn foo_v2(name: &str, value: &str) -> Value {
    let mut object = foo_with(name, json!({"new": value}));
    object["apiVersion"] = "example.com/v2".into();
    object
}

async fn store_v2(api: &ApiServer) {
    let mut definition = two_versions();
    definition["spec"]["versions"][0]["storage"] = false.into();
    definition["spec"]["versions"][1]["storage"] = true.into();
    write(
        api,
        &format!("PATCH {DEFINITIONS}/foos.example.com"),
        definition,
    )
    .await;
}

#[tokio::test(start_paused = true)]
async fn list_of_mixed_versions_takes_one_call_until_it_is_migrated() {
    let (api, calls) = started().await;
    for name in ["a", "c"] {
        write(
            &api,
            &format!("POST {FOOS}"),
            foo_with(name, json!({"old": name})),
        )
        .await;
    }
    store_v2(&api).await;
    write(&api, &format!("POST {FOOS_V2}"), foo_v2("b", "b")).await;
    for (path, field) in [(FOOS, "old"), (FOOS_V2, "new")] {
        let list = get(&api, path).await;
        for (index, name) in ["a", "b", "c"].into_iter().enumerate() {
            assert_eq!(list["items"][index]["spec"], json!({field: name}));
        }
    }
    assert_eq!(*calls.lock().unwrap(), [1, 2]);

    for path in ["a", "c"].map(|name| format!("{FOOS_V2}/{name}")) {
        write(&api, &format!("PUT {path}"), get(&api, &path).await).await;
    }
    calls.lock().unwrap().clear();
    assert_eq!(get(&api, FOOS_V2).await["items"][0]["spec"]["new"], "a");
    assert!(calls.lock().unwrap().is_empty());
}

#[tokio::test(start_paused = true)]
async fn webhook_changes_labels_but_no_other_metadata() {
    let (api, _) = started().await;
    write(&api, &format!("POST {FOOS_V2}"), foo_v2("a", "x")).await;
    let stored = get(&api, &format!("{FOOS}/a")).await;
    assert_eq!(stored["spec"], json!({"old": "x"}));
    assert_eq!(stored["metadata"]["labels"]["converted"], "yes");
    assert_eq!(stored["metadata"]["finalizers"], Value::Null);
}

#[tokio::test(start_paused = true)]
async fn faulty_webhook_is_named_in_the_error_and_nothing_is_stored() {
    let (api, _) = started().await;
    for (fault, cause) in [
        ("hang", "deadline exceeded"),
        ("close", "closed early"),
        ("flood", "bytes"),
        ("truncate", "not JSON"),
        (r#"/kind="Other""#, "expected webhook response of"),
        ("/response=null", "no response provided"),
        (r#"/response/uid="1""#, "expected response.uid"),
        (r#"/response/result={"message":"out of ink"}"#, "out of ink"),
        (
            "/response/convertedObjects=[]",
            "returned 0 objects, expected 1",
        ),
        ("/response/convertedObjects/0=1", "invalid groupVersion"),
        (r#"/response/convertedObjects/0/kind="Bar""#, "invalid kind"),
        (
            r#"/response/convertedObjects/0/metadata/name="b""#,
            "same name",
        ),
        (
            r#"/response/convertedObjects/0/metadata/labels={"a":1}"#,
            "map of strings",
        ),
        (
            r#"/response/convertedObjects/0/metadata/labels={"-":""}"#,
            "metadata.labels",
        ),
    ] {
        let response = attempt(&api, &format!("POST {FOOS_V2}"), &foo_v2("a", fault)).await;
        assert_eq!(response.status(), 500, "{fault}");
        let message = message(&response);
        assert!(
            message.starts_with("conversion webhook for example.com/v2, Kind=Foo")
                && message.contains(cause),
            "{message}"
        );
    }
    assert_eq!(get(&api, FOOS).await["items"], json!([]));
}

#[tokio::test(start_paused = true)]
async fn definition_is_established_once_its_placeholder_bundle_is_replaced() {
    let api = simulated().await;
    let mut placeholder = two_versions();
    placeholder["spec"]["conversion"]["webhook"]["clientConfig"]["caBundle"] = "eA==".into();
    install(&api, placeholder.clone()).await;
    let name = "foos.example.com";
    let mut patch = placeholder.clone();
    assert_eq!(
        condition(&api, name, "Established").await,
        "False InvalidCABundle"
    );
    let line = format!("PATCH {DEFINITIONS}/{name}");
    patch["spec"]["conversion"]["webhook"]["clientConfig"]["caBundle"].take();
    write(&api, &line, patch).await;
    settle(&api).await;
    assert_eq!(
        condition(&api, name, "Established").await,
        "True InitialNamesAccepted"
    );
    assert_eq!(attempt(&api, &line, &placeholder).await.status(), 422);
}

#[tokio::test(start_paused = true)]
async fn definition_is_deleted_with_its_objects_while_the_webhook_is_down() {
    let api = simulated().await;
    install(&api, two_versions()).await;
    write(&api, &format!("POST {FOOS}"), foo_with("a", json!({}))).await;
    store_v2(&api).await;
    uninstall(&api, "foos.example.com").await;
    install(&api, two_versions()).await;
    assert_eq!(get(&api, FOOS).await["items"], json!([]));
}

#[tokio::test(start_paused = true)]
async fn request_that_needs_an_unreachable_webhook_fails_and_changes_nothing() {
    let api = simulated().await;
    install(&api, two_versions()).await;
    let object = foo_with("a", json!({"old": "kept"}));
    let stored = write(&api, &format!("POST {FOOS}"), object).await;
    let mut new = foo_with("b", json!({"new": "lost"}));
    new["apiVersion"] = "example.com/v2".into();
    for (line, body) in [
        (format!("POST {FOOS_V2}"), &new),
        (format!("POST {FOOS_V2}?dryRun=All"), &new),
        (format!("PATCH {FOOS_V2}/a"), &json!({"spec": {"new": "x"}})),
        (format!("PATCH {FOOS_V2}/a/status"), &json!({"status": {}})),
        (format!("GET {FOOS_V2}/a"), &Value::Null),
        (format!("GET {FOOS_V2}"), &Value::Null),
    ] {
        let response = attempt(&api, &line, body).await;
        assert_eq!(response.status(), 500, "{line}");
        assert!(message(&response).contains("conversion webhook"), "{line}");
    }
    let line = format!("GET {FOOS_V2}?watch=1&timeoutSeconds=1");
    let events = send(&api, &line, &[], "").await;
    assert!(events.body().starts_with(br#"{"type":"ERROR""#));
    assert_eq!(get(&api, FOOS).await["items"], json!([stored]));
}

#[tokio::test(start_paused = true)]
async fn object_in_a_former_storage_version_can_be_collected_without_the_webhook() {
    let api = simulated().await;
    install(&api, two_versions()).await;
    let mut object = foo_with("a", json!({"old": "kept"}));
    object["metadata"]["finalizers"] = json!(["example.com/a", "example.com/b"]);
    write(&api, &format!("POST {FOOS}"), object).await;
    store_v2(&api).await;
    assert_eq!(get(&api, &format!("{FOOS_V2}/a")).await["code"], 500);

    let line = format!("GET {FOOS_V2}");
    let listed = send(&api, &line, &[("accept", METADATA_LIST)], "").await;
    assert_eq!(json_of(&listed)["items"][0]["metadata"]["name"], "a");
    write(&api, &format!("DELETE {FOOS_V2}"), json!({})).await;
    let line = format!("PATCH {FOOS_V2}/a");
    let headers = [("accept", METADATA), ("content-type", MERGE)];
    let patch = json!({"metadata": {"finalizers": ["example.com/b"]}});
    let patched = send(&api, &line, &headers, patch.to_string()).await;
    assert_eq!(patched.status(), 200, "{patched:?}");
    assert_eq!(get(&api, &format!("{FOOS}/a")).await["spec"]["old"], "kept");
    let patch = json!({"metadata": {"finalizers": null}});
    write(&api, &format!("PATCH {FOOS}/a"), patch).await;
    assert_eq!(get(&api, &format!("{FOOS}/a")).await["code"], 404);
}

#[tokio::test(start_paused = true)]
async fn deletion_converts_once_and_a_collection_gives_up_on_a_hanging_webhook() {
    let (api, calls) = started().await;
    store_v2(&api).await;
    for (name, value) in [("a", "x"), ("b", "hang"), ("c", "hang"), ("d", "hang")] {
        write(&api, &format!("POST {FOOS_V2}"), foo_v2(name, value)).await;
    }
    for path in ["/a", ""] {
        write(&api, &format!("DELETE {FOOS}{path}"), json!({})).await;
        assert_eq!(
            std::mem::take(&mut *calls.lock().unwrap()).len(),
            1,
            "{path}"
        );
    }
    assert_eq!(get(&api, FOOS_V2).await["items"], json!([]));
}

#[tokio::test(start_paused = true)]
async fn policy_for_an_unserved_version_applies_to_the_served_ones() {
    let policy = "
        matchConstraints:
          resourceRules:
          - {apiGroups: [example.com], apiVersions: [v2], resources: [foos], operations: [CREATE]}
        mutations:
        - patchType: JSONPatch
          jsonPatch:
            expression: >-
              [JSONPatch{op: 'add', path: '/metadata/annotations', value: {'a': object.apiVersion}}]";
    for conversion in [json!({}), json!({"strategy": "None", "webhook": null})] {
        let ((api, _), mut patch) = (started().await, two_versions());
        patch["spec"]["versions"][1]["served"] = false.into();
        patch["spec"]["conversion"] = conversion;
        write(
            &api,
            &format!("PATCH {DEFINITIONS}/foos.example.com"),
            patch,
        )
        .await;
        policy_tests::install(&api, &yaml(policy), &Value::Null).await;
        let object = foo_with("a", json!({"old": "x"}));
        let made = write(&api, &format!("POST {FOOS}"), object).await;
        assert_eq!(made["metadata"]["annotations"]["a"], "example.com/v2");
    }
}

#[tokio::test(start_paused = true)]
async fn exact_rule_for_the_requested_version_holds_while_the_webhook_is_down() {
    let policy = "
        matchConstraints:
          matchPolicy: Exact
          resourceRules:
          - {apiGroups: [example.com], apiVersions: [v2], resources: [foos], operations: [DELETE]}
        validations: [{expression: 'false'}]";
    let api = simulated().await;
    install(&api, two_versions()).await;
    write(&api, &format!("POST {FOOS}"), foo_with("a", json!({}))).await;
    policy_tests::install(&api, &yaml(policy), &Value::Null).await;
    let response = attempt(&api, &format!("DELETE {FOOS_V2}/a"), &json!({})).await;
    assert!(
        message(&response).contains("conversion webhook"),
        "{response:?}"
    );
    write(&api, &format!("DELETE {FOOS}/a"), json!({})).await;
}

#[tokio::test(start_paused = true)]
async fn lists_hand_a_hanging_webhook_at_most_8_mib_at_once() {
    let (api, calls) = started().await;
    store_v2(&api).await;
    let large = "x".repeat(900_000);
    for (name, value) in [("a", "hang"), ("b", &large), ("c", &large), ("d", &large)] {
        write(&api, &format!("POST {FOOS_V2}"), foo_v2(name, value)).await;
    }

    let lists = futures::future::join_all((0..10).map(|_| get(&api, FOOS)));
    let env = Env::simulated(2);
    assert!(env.timeout(Duration::from_secs(5), lists).await.is_err());
    assert_eq!(*calls.lock().unwrap(), [4, 4, 4]);
}
