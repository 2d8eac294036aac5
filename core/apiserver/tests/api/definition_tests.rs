//! CustomResourceDefinitions through the API: their groups, schemas, versions and warnings.

use super::test_fixture::{DEFINITIONS, FOOS, anything, definition, foo, get, json_of};
use super::test_fixture::{open, send, settle, simulated, write};
use bytes::Bytes;
use http::{Response, header};
use luthier_apiserver::{ApiServer, extend::Resource};
use luthier_env::Env;
use luthier_store::{MemoryStore, StoreExt};
use serde_json::{Value, json};
use std::{sync::Arc, time::Duration};

const POLICIES: &str = "/apis/networking.k8s.io/v1/namespaces/default/networkpolicies";
pub(super) const FOOS_V2: &str = "/apis/example.com/v2/namespaces/default/foos";
pub(super) const MERGE: &str = "application/merge-patch+json";

pub(super) async fn attempt(api: &ApiServer, line: &str, body: &Value) -> Response<Bytes> {
    let media = if line.starts_with("PATCH") {
        MERGE
    } else {
        "application/json"
    };
    send(api, line, &[("content-type", media)], body.to_string()).await
}

pub(super) async fn install(api: &ApiServer, definition: Value) {
    write(api, &format!("POST {DEFINITIONS}"), definition).await;
    settle(api).await;
}

pub(super) async fn uninstall(api: &ApiServer, name: &str) {
    write(api, &format!("DELETE {DEFINITIONS}/{name}"), json!({})).await;
    api.server().env.sleep(Duration::from_secs(2)).await;
}

/// Starts a server on a store that has `definition`, established and never validated.
pub(super) async fn started_with(mut definition: Value) -> ApiServer {
    let env = Env::simulated(1);
    let store = Arc::new(MemoryStore::new(&env));
    let names = &mut definition["spec"]["names"];
    let kind = names["kind"].as_str().unwrap().to_owned();
    names["singular"] = kind.to_lowercase().into();
    names["listKind"] = format!("{kind}List").into();
    definition["spec"]["conversion"] = json!({"strategy": "None"});
    definition["metadata"]["uid"] = "00000000-0000-4000-8000-000000000001".into();
    definition["metadata"]["generation"] = 1.into();
    definition["status"] = json!({
        "acceptedNames": definition["spec"]["names"],
        "storedVersions": [definition["spec"]["versions"][0]["name"]],
        "conditions": [{"type": "Established", "status": "True"}],
    });
    let name = definition["metadata"]["name"].as_str().unwrap();
    let key = format!("/registry/apiextensions.k8s.io/customresourcedefinitions/{name}");
    store.put(key, definition.to_string()).await.unwrap();
    let api = ApiServer::builder(env, store).build().await.unwrap();
    settle(&api).await;
    api
}

fn in_group(group: &str, plural: &str, kind: &str) -> Value {
    let mut definition = definition(json!({"type": "object"}));
    definition["metadata"] = json!({
        "name": format!("{plural}.{group}"),
        "annotations": {"api-approved.kubernetes.io": "unapproved, a test"},
    });
    definition["spec"]["group"] = group.into();
    definition["spec"]["names"] = json!({"plural": plural, "kind": kind});
    definition
}

pub(super) fn with_spec(schema: Value) -> Value {
    definition(json!({"type": "object", "properties": {"spec": schema}}))
}

pub(super) fn foo_with(name: &str, spec: Value) -> Value {
    let mut object = foo(name);
    object["spec"] = spec;
    object
}

pub(super) async fn condition(api: &ApiServer, name: &str, of: &str) -> String {
    let definition = get(api, &format!("{DEFINITIONS}/{name}")).await;
    let mut all = definition["status"]["conditions"]
        .as_array()
        .unwrap()
        .iter();
    let found = all.find(|condition| condition["type"] == of).unwrap();
    let [status, reason] = ["status", "reason"].map(|field| found[field].as_str().unwrap());
    format!("{status} {reason}")
}

pub(super) fn warnings(response: &Response<Bytes>) -> String {
    let all = response.headers().get_all(header::WARNING).iter();
    all.map(|value| value.to_str().unwrap()).collect()
}

pub(super) fn message(response: &Response<Bytes>) -> String {
    json_of(response)["message"].as_str().unwrap_or("").into()
}

#[tokio::test(start_paused = true)]
async fn definition_in_a_protected_group_needs_the_approval_annotation() {
    let api = simulated().await;
    for (group, annotation, code) in [
        ("k8s.io", "", 422),
        ("toys.kubernetes.io", "", 422),
        ("toys.k8s.io", "yes", 422),
        ("toys.k8s.io", "/a/path", 422),
        ("toys.x-k8s.io", "", 201),
        ("toys.k8s.io", "https://example.com/1", 201),
    ] {
        let mut definition = in_group(group, "foos", "Foo");
        definition["metadata"]["annotations"]["api-approved.kubernetes.io"] = annotation.into();
        let response = attempt(&api, &format!("POST {DEFINITIONS}"), &definition).await;
        assert_eq!(response.status(), code, "{group} {annotation}");
    }
    settle(&api).await;
    let (name, of) = ("foos.toys.k8s.io", "KubernetesAPIApprovalPolicyConformant");
    assert_eq!(condition(&api, name, of).await, "True ApprovedAnnotation");
    let removal = json!({"metadata": {"annotations": null}});
    let response = attempt(&api, &format!("PATCH {DEFINITIONS}/{name}"), &removal).await;
    assert_eq!(response.status(), 422);
}

#[tokio::test(start_paused = true)]
async fn definition_named_like_a_builtin_resource_neither_serves_nor_deletes_its_objects() {
    for (stored_before, version) in [(false, "v1"), (false, "v2"), (true, "v1"), (true, "v2")] {
        let mut definition = in_group("networking.k8s.io", "networkpolicies", "Other");
        definition["spec"]["versions"][0]["name"] = version.into();
        let api = if stored_before {
            definition["metadata"]["annotations"] = json!({});
            started_with(definition).await
        } else {
            let api = simulated().await;
            install(&api, definition).await;
            api
        };
        let policy = json!({"metadata": {"name": "p"}, "spec": {"podSelector": {}}});
        let policy = write(&api, &format!("POST {POLICIES}"), policy).await;
        assert_eq!(policy["spec"]["policyTypes"], json!(["Ingress"]));
        let name = "networkpolicies.networking.k8s.io";
        let established = condition(&api, name, "Established").await;
        assert_eq!(established, "False NotAccepted");
        let other = format!("GET {}/p", POLICIES.replace("v1", "v2"));
        assert_eq!(send(&api, &other, &[], "").await.status(), 404);
        uninstall(&api, name).await;
        assert_eq!(
            get(&api, &format!("{DEFINITIONS}/{name}")).await["code"],
            404
        );
        assert_eq!(get(&api, &format!("{POLICIES}/p")).await, policy);
    }
}

#[tokio::test(start_paused = true)]
async fn definition_does_not_get_the_kind_or_short_name_of_a_builtin_resource() {
    let api = simulated().await;
    install(&api, in_group("networking.k8s.io", "aaa", "NetworkPolicy")).await;
    let accepted = condition(&api, "aaa.networking.k8s.io", "NamesAccepted").await;
    assert_eq!(accepted, "False KindConflict");
    let mut definition = in_group("networking.k8s.io", "bbb", "Bbb");
    definition["spec"]["names"]["shortNames"] = json!(["netpol", "bb"]);
    install(&api, definition).await;
    let discovery = get(&api, "/apis/networking.k8s.io/v1").await;
    let first = &discovery["resources"][0];
    assert_eq!(first["name"], "bbb");
    assert_eq!(first["shortNames"], json!(["bb"]));
}

#[tokio::test(start_paused = true)]
async fn custom_kind_in_a_builtin_group_gets_none_of_that_groups_rules() {
    let api = simulated().await;
    for group in [
        "events.k8s.io",
        "rbac.authorization.k8s.io",
        "admissionregistration.k8s.io",
    ] {
        install(&api, in_group(group, "foos", "Foo")).await;
        let path = format!("/apis/{group}/v1/namespaces/default/foos");
        let mut object = foo("a");
        object["apiVersion"] = format!("{group}/v1").into();
        let created = write(&api, &format!("POST {path}"), object).await;
        assert_eq!(get(&api, &format!("{path}/a")).await, created, "{group}");
    }
}

#[tokio::test(start_paused = true)]
async fn established_definition_does_not_take_the_name_of_another() {
    let api = simulated().await;
    install(&api, in_group("example.com", "bars", "Bar")).await;
    install(&api, definition(anything())).await;
    let patch = json!({"spec": {"names": {"shortNames": ["bars"]}}});
    write(
        &api,
        &format!("PATCH {DEFINITIONS}/foos.example.com"),
        patch,
    )
    .await;
    settle(&api).await;
    let accepted = condition(&api, "foos.example.com", "NamesAccepted").await;
    assert_eq!(accepted, "False ShortNamesConflict");
    let discovery = get(&api, "/apis/example.com/v1").await.to_string();
    assert!(
        discovery.contains("foos") && !discovery.contains("shortNames"),
        "{discovery}"
    );
}

#[tokio::test(start_paused = true)]
async fn schema_that_kubernetes_rejects_is_rejected_with_422() {
    let api = simulated().await;
    let broken = json!({"type": "string", "pattern": "^("});
    let under = |junctor: &str, inner: Value| json!({"type": "string", junctor: inner});
    let pattern = json!({"pattern": "^("});
    for (schema, field) in [
        (broken.clone(), "].pattern"),
        (json!({"type": "array", "items": broken}), "items.pattern"),
        (
            json!({"type": "object", "additionalProperties": broken}),
            "additionalProperties.pattern",
        ),
        (under("allOf", json!([pattern])), "allOf[0].pattern"),
        (under("anyOf", json!([{}, pattern])), "anyOf[1].pattern"),
        (under("oneOf", json!([{"not": pattern}])), "not.pattern"),
        (under("not", json!({"items": pattern})), "items.pattern"),
        (under("oneOf", json!([{"type": "string"}])), "[0].type"),
        (json!({"type": "int"}), "].type"),
        (under("$ref", json!("#/a")), "$ref"),
        (under("uniqueItems", json!(true)), "uniqueItems"),
        (
            under("patternProperties", json!({"a": {}})),
            "patternProperties",
        ),
        (json!({"type": "array", "items": [{}]}), "items"),
    ] {
        let response = attempt(&api, &format!("POST {DEFINITIONS}"), &with_spec(schema)).await;
        assert_eq!(response.status(), 422, "{field}");
        let message = message(&response);
        assert!(message.contains(&format!("{field}: ")), "{message}");
    }
}

#[tokio::test(start_paused = true)]
async fn unusual_schema_that_kubernetes_accepts_is_accepted() {
    let api = simulated().await;
    let properties = json!({"a": {"type": "string"}});
    let types = json!([{"type": "integer"}, {"type": "string"}]);
    for schema in [
        json!({"type": "object", "oneOf": [{"additionalProperties": false}]}),
        json!({"type": "object", "properties": properties, "additionalProperties": true}),
        json!({"x-kubernetes-int-or-string": true, "allOf": [{"anyOf": types}, {"pattern": "a"}]}),
        json!({
            "type": "object", "x-kubernetes-embedded-resource": true, "properties": properties,
            "default": {"apiVersion": "v1", "kind": "A", "a": "x"},
        }),
    ] {
        let line = format!("POST {DEFINITIONS}?dryRun=All");
        write(&api, &line, with_spec(schema)).await;
    }
}

#[tokio::test(start_paused = true)]
async fn stored_pattern_that_does_not_compile_fails_writes_of_its_field_only() {
    let pattern = json!({"pattern": "^(?!a)"});
    let api = started_with(with_spec(json!({"type": "object", "properties": {
        "plain": {"type": "string", "pattern": "^(?!a)"},
        "negated": {"type": "string", "not": pattern},
        "optional": {"type": "string", "anyOf": [{}, pattern]},
        "free": {"type": "string"},
    }})))
    .await;
    for field in ["plain", "negated", "optional"] {
        let object = foo_with("a", json!({field: "b"}));
        let response = attempt(&api, &format!("POST {FOOS}"), &object).await;
        assert_eq!(response.status(), 422, "{field}");
        assert!(message(&response).contains("unsupported Perl syntax"));
    }
    let object = foo_with("a", json!({"free": "b"}));
    write(&api, &format!("POST {FOOS}"), object).await;
    let label = json!({"metadata": {"labels": {"a": "b"}}});
    write(
        &api,
        &format!("PATCH {DEFINITIONS}/foos.example.com"),
        label,
    )
    .await;
}

#[tokio::test(start_paused = true)]
async fn create_is_forbidden_while_the_definition_terminates() {
    let api = simulated().await;
    install(&api, definition(anything())).await;
    let mut held = foo("held");
    held["metadata"]["finalizers"] = json!(["example.com/hold"]);
    write(&api, &format!("POST {FOOS}"), held).await;
    uninstall(&api, "foos.example.com").await;
    let created = attempt(&api, &format!("POST {FOOS}"), &foo("a")).await;
    assert_eq!(created.status(), 403);
    let apply = [("content-type", "application/apply-patch+yaml")];
    let line = format!("PATCH {FOOS}/a?fieldManager=m");
    let applied = send(&api, &line, &apply, foo("a").to_string()).await;
    assert_eq!(applied.status(), 403);
}

#[tokio::test(start_paused = true)]
async fn definition_without_a_served_version_deletes_its_objects() {
    let api = simulated().await;
    let mut definition = definition(anything());
    install(&api, definition.clone()).await;
    write(&api, &format!("POST {FOOS}"), foo("a")).await;
    definition["spec"]["versions"][0]["served"] = false.into();
    let line = format!("PATCH {DEFINITIONS}/foos.example.com");
    write(&api, &line, definition).await;
    uninstall(&api, "foos.example.com").await;
    install(&api, with_spec(anything())).await;
    assert_eq!(get(&api, FOOS).await["items"], json!([]));
}

#[tokio::test(start_paused = true)]
async fn object_has_the_requested_version_when_the_storage_version_is_not_served() {
    let api = simulated().await;
    let mut definition = definition(anything());
    let versions = definition["spec"]["versions"].as_array_mut().unwrap();
    for name in ["v2", "v3"] {
        let mut version = versions[0].clone();
        (version["name"], version["storage"]) = (name.into(), false.into());
        versions.push(version);
    }
    versions[0]["served"] = false.into();
    install(&api, definition).await;
    let mut object = foo("a");
    object["apiVersion"] = "example.com/v2".into();
    write(&api, &format!("POST {FOOS_V2}"), object).await;
    let v3 = get(&api, &FOOS_V2.replace("v2", "v3")).await;
    assert_eq!(v3["items"][0]["apiVersion"], "example.com/v3");
}

#[tokio::test(start_paused = true)]
async fn watch_ends_only_when_the_spec_of_its_definition_changes() {
    let api = simulated().await;
    install(&api, definition(anything())).await;
    let watch = open(
        &api,
        &format!("GET {FOOS}?watch=1&timeoutSeconds=60"),
        &[],
        "",
    )
    .await;
    let line = format!("PATCH {DEFINITIONS}/foos.example.com");
    let changes = async {
        install(&api, in_group("example.com", "bars", "Bar")).await;
        for (name, patch) in [
            ("seen", json!({"metadata": {"labels": {"a": "b"}}})),
            ("missed", definition(json!({"type": "object"}))),
        ] {
            write(&api, &line, patch).await;
            write(&api, &format!("POST {FOOS}"), foo(name)).await;
            settle(&api).await;
        }
    };
    let (events, ()) = futures::join!(watch.into_body().collect_bytes(), changes);
    let events = String::from_utf8(events.unwrap().into()).unwrap();
    assert!(
        events.contains("seen") && !events.contains("missed"),
        "{events}"
    );
}

#[tokio::test(start_paused = true)]
async fn waiting_definition_gets_its_name_when_the_holder_is_deleted() {
    let api = simulated().await;
    install(&api, definition(anything())).await;
    install(&api, in_group("example.com", "bars", "Foo")).await;
    assert_eq!(
        condition(&api, "bars.example.com", "Established").await,
        "False NotAccepted"
    );
    uninstall(&api, "foos.example.com").await;
    assert_eq!(
        get(&api, &FOOS.replace("foos", "bars")).await["kind"],
        "FooList"
    );
}

#[tokio::test(start_paused = true)]
async fn conditions_that_a_client_replaced_are_kept() {
    let api = simulated().await;
    install(&api, definition(anything())).await;
    let path = format!("{DEFINITIONS}/foos.example.com/status");
    let patch = json!({"status": {"conditions": [{"message": "patched"}]}});
    let patched = write(&api, &format!("PATCH {path}"), patch).await;
    settle(&api).await;
    assert_eq!(get(&api, &path).await, patched);
}

#[tokio::test(start_paused = true)]
async fn definition_neither_replaces_nor_deletes_an_embedders_resource() {
    let env = Env::simulated(1);
    let store = Arc::new(MemoryStore::new(&env));
    let own = Resource::from_definition(&with_spec(json!({"type": "integer"})))
        .unwrap()
        .remove(0);
    let api = ApiServer::builder(env, store)
        .with_resource(own)
        .build()
        .await
        .unwrap();
    let created = write(&api, &format!("POST {FOOS}"), foo_with("a", 1.into())).await;
    install(&api, definition(json!({"type": "object"}))).await;
    assert_eq!(
        condition(&api, "foos.example.com", "NamesAccepted").await,
        "False PluralConflict"
    );
    assert_eq!(published_spec(&api).await["type"], "integer");
    uninstall(&api, "foos.example.com").await;
    assert_eq!(get(&api, &format!("{FOOS}/a")).await, created);
}

async fn published_spec(api: &ApiServer) -> Value {
    let mut document = get(api, "/openapi/v3/apis/example.com/v1").await;
    document["components"]["schemas"]["com.example.v1.Foo"]["properties"]["spec"].take()
}

#[tokio::test(start_paused = true)]
async fn changed_schema_is_published_and_defaults_stored_objects() {
    let api = simulated().await;
    install(&api, with_spec(json!({"type": "integer"}))).await;
    write(&api, &format!("POST {FOOS}"), foo("a")).await;
    assert_eq!(published_spec(&api).await, json!({"type": "integer"}));
    for maximum in [8, 9] {
        let index = get(&api, "/openapi/v3").await;
        let schema = json!({"type": "integer", "default": 7, "maximum": maximum});
        write(
            &api,
            &format!("PATCH {DEFINITIONS}/foos.example.com"),
            with_spec(schema.clone()),
        )
        .await;
        assert_eq!(get(&api, FOOS).await["items"][0]["spec"], 7);
        assert_eq!(published_spec(&api).await, schema);
        assert_ne!(get(&api, "/openapi/v3").await, index);
    }
}

#[tokio::test(start_paused = true)]
async fn null_member_is_defaulted_dropped_or_rejected() {
    let api = simulated().await;
    let plain = json!({"type": "integer"});
    let defaulted = json!({"type": "integer", "default": 1});
    let map = |values: &Value| json!({"type": "object", "additionalProperties": values});
    let list = |items: &Value| json!({"type": "array", "items": items});
    let properties =
        json!({"a": map(&plain), "b": map(&defaulted), "c": list(&defaulted), "d": list(&plain)});
    install(
        &api,
        with_spec(json!({"type": "object", "properties": properties})),
    )
    .await;
    let line = format!("POST {FOOS}");
    let created = write(
        &api,
        &line,
        foo_with(
            "a",
            json!({"a": {"k": null}, "b": {"k": null}, "c": [null], "d": null}),
        ),
    )
    .await;
    assert_eq!(created["spec"], json!({"a": {}, "b": {"k": 1}, "c": [1]}));
    assert_eq!(
        attempt(&api, &line, &foo_with("b", json!({"d": [null]})))
            .await
            .status(),
        422
    );
}

#[tokio::test(start_paused = true)]
async fn malformed_embedded_metadata_is_rejected_on_write_and_dropped_on_read() {
    let api = simulated().await;
    let mut schema = anything();
    install(&api, with_spec(schema.clone())).await;
    let object = foo_with(
        "a",
        json!({"apiVersion": "v1", "kind": "A", "metadata": {"name": "n", "labels": 1}}),
    );
    write(&api, &format!("POST {FOOS}"), object.clone()).await;
    schema["x-kubernetes-embedded-resource"] = true.into();
    write(
        &api,
        &format!("PATCH {DEFINITIONS}/foos.example.com"),
        with_spec(schema),
    )
    .await;
    assert_eq!(
        attempt(&api, &format!("POST {FOOS}"), &object)
            .await
            .status(),
        400
    );
    assert_eq!(
        get(&api, &format!("{FOOS}/a")).await["spec"]["metadata"],
        json!({"name": "n"})
    );
}

#[tokio::test(start_paused = true)]
async fn keys_of_a_custom_object_are_sorted_with_their_defaults_and_after_a_patch() {
    let api = simulated().await;
    let properties = json!({
        "a": {"type": "integer", "default": 1},
        "b": {"type": "string"},
        "z": {"type": "array", "items": {"type": "object", "additionalProperties": {"type": "integer"}}},
    });
    install(
        &api,
        with_spec(json!({"type": "object", "properties": properties})),
    )
    .await;
    let created = r#"{"apiVersion":"example.com/v1","kind":"Foo",
        "metadata":{"name":"a","labels":{"y":"","x":""}},"spec":{"z":[{"n":1,"m":2}]}}"#;
    let media = [("content-type", "application/json")];
    send(&api, &format!("POST {FOOS}"), &media, created).await;

    let patch = json!({"spec": {"b": "new"}});
    let response = attempt(&api, &format!("PATCH {FOOS}/a"), &patch).await;

    let text = String::from_utf8_lossy(response.body());
    assert!(
        text.contains(r#""spec":{"a":1,"b":"new","z":[{"m":2,"n":1}]}"#),
        "{text}"
    );
    assert!(text.contains(r#""labels":{"x":"","y":""}"#), "{text}");

    // This default is added when the object is read.
    let mut schema = json!({"type": "object", "properties": properties});
    schema["properties"]["c"] = json!({"type": "integer", "default": 3});
    let patch = json!({"spec": {"versions": with_spec(schema)["spec"]["versions"]}});
    attempt(
        &api,
        &format!("PATCH {DEFINITIONS}/foos.example.com"),
        &patch,
    )
    .await;
    settle(&api).await;

    let response = send(&api, &format!("GET {FOOS}/a"), &[], "").await;
    let text = String::from_utf8_lossy(response.body());
    assert!(text.contains(r#""b":"new","c":3,"z""#), "{text}");
}
