//! The rules of built-in kinds, as tables of requests and responses.

use crate::test_fixture::{json_of, send, settle, simulated, write};
use luthier_apiserver::ApiServer;
use luthier_env::Env;
use luthier_store::{MemoryStore, StoreExt};
use serde_json::{Value, json};
use std::{sync::Arc, time::Duration};

const NAMESPACE: &str = "/api/v1/namespaces/core-rules";
const CONTAINER: &str = r#""containers":[{"name":"c","image":"i"}]"#;

async fn create_namespace(api: &ApiServer) {
    write(
        api,
        "POST /api/v1/namespaces",
        json!({"metadata": {"name": "core-rules"}}),
    )
    .await;
    let account = json!({"metadata": {"name": "default"}, "automountServiceAccountToken": false});
    write(api, &format!("POST {NAMESPACE}/serviceaccounts"), account).await;
}

/// Sends a request and compares the response, both in the form of `core_rules.txt`.
async fn expect(api: &ApiServer, request: &str, expected: &str) {
    let (method, rest) = request.split_once(' ').unwrap();
    let (path, body) = rest.split_once(' ').unwrap();
    let mut body: Value = serde_json::from_str(&body.replace("$C", CONTAINER)).unwrap();
    if method == "POST" && !path.starts_with('/') {
        body["metadata"]["generateName"] = "a".into();
    }
    let (method, media) = match method {
        "PATCH" => (method, "application/merge-patch+json"),
        "APPLY" => ("PATCH", "application/apply-patch+yaml"),
        _ => (method, "application/json"),
    };
    let path = match path.split_once(':') {
        Some((group, rest)) => format!("/apis/{group}/v1/namespaces/core-rules/{rest}"),
        None if path.starts_with('/') => path.into(),
        None => format!("{NAMESPACE}/{path}"),
    };
    let response = send(
        api,
        &format!("{method} {path}"),
        &[("content-type", media)],
        body.to_string(),
    )
    .await;
    let object = json_of(&response);
    let mut words = vec![response.status().as_str().to_owned()];
    words.extend(response.headers().get("warning").map(|_| "warning".into()));
    let first_cause = words.len();
    for cause in object["details"]["causes"].as_array().into_iter().flatten() {
        let [field, reason] =
            ["field", "reason"].map(|key| cause[key].as_str().unwrap_or_default());
        words.push(format!(
            "{field}:{}",
            reason.trim_start_matches("FieldValue")
        ));
    }
    words[first_cause..].sort();
    if let Some((pointer, _)) = expected.split(' ').find_map(|word| word.split_once('=')) {
        words.push(format!(
            "{pointer}={}",
            object.pointer(pointer).unwrap_or(&Value::Null)
        ));
    }
    assert_eq!(words.join(" "), expected, "{request}\n{object}");
}

async fn expect_table(api: &ApiServer, table: &str) {
    let mut lines = table
        .lines()
        .filter(|line| !line.is_empty() && !line.starts_with('#'));
    while let Some(request) = lines.next() {
        expect(api, request, lines.next().unwrap().trim()).await;
        settle(api).await;
    }
}

#[tokio::test(start_paused = true)]
async fn core_kinds_get_the_responses_of_kube_apiserver() {
    for table in [
        include_str!("core_rules.txt"),
        include_str!("corner_rules.txt"),
    ] {
        let api = simulated().await;
        create_namespace(&api).await;
        expect_table(&api, table).await;
    }
}

#[tokio::test(start_paused = true)]
async fn pod_stored_under_laxer_rules_is_updated_and_deleted_but_gains_no_fault() {
    let env = Env::simulated(1);
    let store = Arc::new(MemoryStore::new(&env));
    let api = ApiServer::builder(env, store.clone())
        .build()
        .await
        .unwrap();
    create_namespace(&api).await;
    let pod =
        json!({"metadata": {"name": "p"}, "spec": {"containers": [{"name": "c", "image": "i"}]}});
    let mut pod = write(&api, &format!("POST {NAMESPACE}/pods"), pod).await;
    pod["metadata"]
        .as_object_mut()
        .unwrap()
        .remove("resourceVersion");
    pod["metadata"]["finalizers"] = json!(["a/b c", "a/d"]);
    pod["metadata"]["annotations"] = json!({"controller.kubernetes.io/pod-deletion-cost": "+1"});
    pod["spec"]["hostname"] = "Not_Valid".into();
    pod["status"]["conditions"] = json!([{"type": "not valid", "status": "True"}]);
    store
        .put("/registry/core/pods/core-rules/p", pod.to_string())
        .await
        .unwrap();
    for (request, expected) in [
        (
            r#"PATCH pods/p {"spec":{"activeDeadlineSeconds":5}}"#,
            r#"200 /spec/hostname="Not_Valid""#,
        ),
        (
            r#"PATCH pods/p {"spec":{"activeDeadlineSeconds":0}}"#,
            "422 spec.activeDeadlineSeconds:Invalid",
        ),
        (
            r#"PATCH pods/p/status {"status":{"phase":"Failed"}}"#,
            "200",
        ),
        ("DELETE pods/p {}", "200"),
        (
            r#"PATCH pods/p {"metadata":{"finalizers":["a/b c"]}}"#,
            "200",
        ),
        (r#"PATCH pods/p {"metadata":{"finalizers":null}}"#, "200"),
        ("DELETE pods/p {}", "404"),
    ] {
        expect(&api, request, expected).await;
    }
}

#[tokio::test(start_paused = true)]
async fn object_stored_under_other_rules_is_finalized_but_gains_no_fault() {
    let env = Env::simulated(1);
    let store = Arc::new(MemoryStore::new(&env));
    let api = ApiServer::builder(env, store.clone())
        .build()
        .await
        .unwrap();
    create_namespace(&api).await;
    for section in include_str!("stored_rules.txt").split("\nSTORED ").skip(1) {
        let (head, table) = section.split_once('\n').unwrap();
        let (collection, json) = head.split_once(' ').unwrap();
        let mut object: Value = serde_json::from_str(json).unwrap();
        for (field, value) in [
            ("name", json!("a")),
            ("namespace", json!("core-rules")),
            ("uid", json!("1")),
            ("creationTimestamp", json!("2020-01-01T00:00:00Z")),
            ("finalizers", json!(["a/b"])),
        ] {
            object["metadata"][field] = value;
        }
        let key = format!("/registry/{collection}/core-rules/a");
        store.put(key, object.to_string()).await.unwrap();
        expect_table(&api, table).await;
        let path = collection.trim_start_matches("core/").replace('/', ":");
        let delete = format!("DELETE {path}/a {{}}");
        let finalize = format!(r#"PATCH {path}/a {{"metadata":{{"finalizers":null}}}}"#);
        for (request, expected) in [(&delete, "200"), (&finalize, "200"), (&delete, "404")] {
            expect(&api, request, expected).await;
        }
    }
}

#[tokio::test(start_paused = true)]
async fn job_with_spec_before_metadata_gets_generated_labels_unless_it_has_its_own() {
    let api = simulated().await;
    let line = "POST /apis/batch/v1/namespaces/default/jobs?dryRun=All";
    let job = r#"{"spec":{"template":{"metadata":{"labels":{"a":"b"}},
        "spec":{$C,"restartPolicy":"Never"}}},"metadata":{"name":"j"$L}}"#;
    for (own, expected) in [("", Some("j")), (r#","labels":{"a":"b"}"#, None)] {
        let body = job.replace("$C", CONTAINER).replace("$L", own);
        let made = json_of(&send(&api, line, &[("content-type", "application/json")], body).await);
        let labels = &made["metadata"]["labels"];
        assert_eq!(labels["a"], "b", "{made}");
        assert_eq!(labels["job-name"].as_str(), expected, "{made}");
    }
}

#[tokio::test(start_paused = true)]
async fn repeated_create_has_its_own_name_time_manager_and_warnings() {
    let api = simulated().await;
    create_namespace(&api).await;
    let create = async |query: &str, agent: &str, field: &str| {
        let line = format!("POST {NAMESPACE}/pods{query}");
        let body =
            format!(r#"{{{field}"metadata":{{"generateName":"a-"}},"spec":{{{CONTAINER}}}}}"#);
        send(&api, &line, &[("user-agent", agent)], body).await
    };
    let entry = |pod: &Value| pod["metadata"]["managedFields"][0].clone();

    let first = json_of(&create("", "one", "").await);
    api.server().env.sleep(Duration::from_secs(5)).await;
    let second = json_of(&create("", "one", "").await);
    assert_eq!(second["spec"], first["spec"]);
    assert_ne!(second["metadata"]["name"], first["metadata"]["name"]);
    assert_eq!(entry(&second)["fieldsV1"], entry(&first)["fieldsV1"]);
    assert_ne!(entry(&second)["time"], entry(&first)["time"]);

    for (query, agent, manager) in [("", "two", "two"), ("?fieldManager=three", "one", "three")] {
        let pod = json_of(&create(query, agent, "").await);
        assert_eq!(entry(&pod)["manager"], manager);
    }
    for _ in 0..2 {
        let response = create("", "one", r#""unknown":1,"#).await;
        assert!(response.headers().contains_key("warning"));
    }
}

#[tokio::test(start_paused = true)]
async fn pods_whose_bodies_differ_in_one_string_get_what_each_has_sent() {
    let api = simulated().await;
    create_namespace(&api).await;
    let line = format!("POST {NAMESPACE}/pods?dryRun=All");
    for (written, name, label) in [
        ("a-1", "a-1", "x"),
        ("a-2", "a-2", "x"),
        ("a-2", "a-2", "y"),
        // The label must not be taken for the name.
        ("b-1", "b-1", "b-1"),
        ("b-1", "b-1", "b-2"),
        (r"\u0063-1", "c-1", "c-1"),
        (r"\u0063-1", "c-1", "c-2"),
    ] {
        let metadata =
            format!(r#""generateName":"a-","labels":{{"l":"{label}"}},"name":"{written}""#);
        let body = format!(r#"{{"metadata":{{{metadata}}},"spec":{{{CONTAINER}}}}}"#);
        let response = send(&api, &line, &[("content-type", "application/json")], body).await;
        let pod = json_of(&response);
        assert_eq!(pod["metadata"]["name"], name);
        assert_eq!(pod["metadata"]["labels"]["l"], label);
    }
}
