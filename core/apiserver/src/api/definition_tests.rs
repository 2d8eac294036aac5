//! CustomResourceDefinitions through the API: their groups, schemas, versions and warnings.

use super::test_fixture::{DEFINITIONS, FOOS, anything, definition, foo, get, json_of};
use super::test_fixture::{send, settle, simulated, write};
use crate::ApiServer;
use bytes::Bytes;
use http::{Response, header};
use luthier_env::Env;
use luthier_store::{MemoryStore, StoreExt};
use serde_json::{Value, json};
use std::{sync::Arc, time::Duration};

const POLICIES: &str = "/apis/networking.k8s.io/v1/namespaces/default/networkpolicies";
const FOOS_V2: &str = "/apis/example.com/v2/namespaces/default/foos";
const METADATA: &str = "application/json;as=PartialObjectMetadata;g=meta.k8s.io;v=v1";
const METADATA_LIST: &str = "application/json;as=PartialObjectMetadataList;g=meta.k8s.io;v=v1";
const MERGE: &str = "application/merge-patch+json";

async fn attempt(api: &ApiServer, line: &str, body: &Value) -> Response<Bytes> {
    let media = match line.starts_with("PATCH") {
        true => MERGE,
        false => "application/json",
    };
    send(api, line, &[("content-type", media)], body.to_string()).await
}

async fn install(api: &ApiServer, definition: Value) {
    write(api, &format!("POST {DEFINITIONS}"), definition).await;
    settle(api).await;
}

async fn uninstall(api: &ApiServer, name: &str) {
    write(api, &format!("DELETE {DEFINITIONS}/{name}"), json!({})).await;
    api.server().env.sleep(Duration::from_secs(2)).await;
}

/// Starts a server on a store that has `definition`, established and never validated.
async fn started_with(mut definition: Value) -> ApiServer {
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

fn with_spec(schema: Value) -> Value {
    definition(json!({"type": "object", "properties": {"spec": schema}}))
}

fn foo_with(name: &str, spec: Value) -> Value {
    let mut object = foo(name);
    object["spec"] = spec;
    object
}

/// Returns the kind Foo in v1, the storage version, and in v2. Each has a field of its own.
fn two_versions(webhook: bool) -> Value {
    let field = |name: &str| json!({"type": "object", "properties": {name: {"type": "string"}}});
    let mut definition = with_spec(field("old"));
    let mut v2 = with_spec(field("new"))["spec"]["versions"][0].take();
    (v2["name"], v2["storage"]) = ("v2".into(), false.into());
    let versions = definition["spec"]["versions"].as_array_mut().unwrap();
    versions.push(v2);
    if webhook {
        let client = json!({"service": {"namespace": "default", "name": "converter"}});
        let webhook = json!({"conversionReviewVersions": ["v1"], "clientConfig": client});
        definition["spec"]["conversion"] = json!({"strategy": "Webhook", "webhook": webhook});
    }
    definition
}

async fn condition(api: &ApiServer, name: &str, of: &str) -> String {
    let definition = get(api, &format!("{DEFINITIONS}/{name}")).await;
    let mut all = definition["status"]["conditions"]
        .as_array()
        .unwrap()
        .iter();
    let found = all.find(|condition| condition["type"] == of).unwrap();
    let [status, reason] = ["status", "reason"].map(|field| found[field].as_str().unwrap());
    format!("{status} {reason}")
}

fn warnings(response: &Response<Bytes>) -> String {
    let all = response.headers().get_all(header::WARNING).iter();
    all.map(|value| value.to_str().unwrap()).collect()
}

fn message(response: &Response<Bytes>) -> String {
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
    let kinds = api.server().kinds();
    let foos = kinds.resource("example.com", "v1", "foos").unwrap();
    assert!(foos.short_names.is_empty());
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
    assert!(
        api.server()
            .view()
            .resource("example.com", "foos")
            .is_empty()
    );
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
async fn request_that_needs_a_conversion_webhook_fails_and_changes_nothing() {
    let api = simulated().await;
    install(&api, two_versions(true)).await;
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
    let mut definition = two_versions(true);
    install(&api, definition.clone()).await;
    let mut object = foo_with("a", json!({"old": "kept"}));
    object["metadata"]["finalizers"] = json!(["example.com/a", "example.com/b"]);
    write(&api, &format!("POST {FOOS}"), object).await;
    definition["spec"]["versions"][0]["storage"] = false.into();
    definition["spec"]["versions"][1]["storage"] = true.into();
    let line = format!("PATCH {DEFINITIONS}/foos.example.com");
    write(&api, &line, definition).await;
    assert_eq!(get(&api, &format!("{FOOS_V2}/a")).await["code"], 500);

    let line = format!("GET {FOOS_V2}");
    let listed = send(&api, &line, &[("accept", METADATA_LIST)], "").await;
    assert_eq!(json_of(&listed)["items"][0]["metadata"]["name"], "a");
    write(&api, &format!("DELETE {FOOS_V2}"), json!({})).await;
    let (line, headers) = (
        format!("PATCH {FOOS_V2}/a"),
        [("accept", METADATA), ("content-type", MERGE)],
    );
    let patch = json!({"metadata": {"finalizers": ["example.com/b"]}});
    let patched = send(&api, &line, &headers, patch.to_string()).await;
    assert_eq!(patched.status(), 200, "{patched:?}");
    assert_eq!(get(&api, &format!("{FOOS}/a")).await["spec"]["old"], "kept");
    let patch = json!({"metadata": {"finalizers": null}});
    write(&api, &format!("PATCH {FOOS}/a"), patch).await;
    assert_eq!(get(&api, &format!("{FOOS}/a")).await["code"], 404);
}

#[tokio::test(start_paused = true)]
async fn every_write_of_an_unenforced_restriction_returns_a_warning() {
    let api = simulated().await;
    let of = |api_version: &str, kind: &str, name: &str, spec: Value| {
        let mut object =
            json!({"apiVersion": api_version, "kind": kind, "metadata": {"name": name}});
        if !spec.is_null() {
            object["spec"] = spec;
        }
        object
    };
    let admission = |plural: &str, kind, spec| {
        let version = "admissionregistration.k8s.io/v1";
        (
            format!("/apis/{version}/{plural}"),
            of(version, kind, "a", spec),
        )
    };
    let flow = |plural: &str, kind, spec| {
        let version = "flowcontrol.apiserver.k8s.io/v1";
        (
            format!("/apis/{version}/{plural}"),
            of(version, kind, "a", spec),
        )
    };
    let rule = json!({
        "apiGroups": [""], "apiVersions": ["v1"], "operations": ["CREATE"], "resources": ["pods"],
    });
    let pods = json!({"resourceRules": [rule]});
    let mutation = json!({"patchType": "JSONPatch", "jsonPatch": {"expression": "[]"}});
    let rules = json!({"type": "string", "x-kubernetes-validations": [{"rule": "false"}]});
    let mut with_rules = in_group("example.com", "bars", "Bar");
    with_rules["spec"]["versions"] =
        with_spec(json!({"type": "array", "items": rules}))["spec"]["versions"].take();
    let service = json!({
        "group": "a.example", "version": "v1", "groupPriorityMinimum": 1, "versionPriority": 1,
        "service": {"namespace": "default", "name": "a"},
    });
    for (path, object) in [
        admission(
            "validatingwebhookconfigurations",
            "ValidatingWebhookConfiguration",
            Value::Null,
        ),
        admission(
            "mutatingwebhookconfigurations",
            "MutatingWebhookConfiguration",
            Value::Null,
        ),
        admission(
            "validatingadmissionpolicies",
            "ValidatingAdmissionPolicy",
            json!({"matchConstraints": pods, "validations": [{"expression": "false"}]}),
        ),
        admission(
            "validatingadmissionpolicybindings",
            "ValidatingAdmissionPolicyBinding",
            json!({"policyName": "a", "validationActions": ["Deny"]}),
        ),
        admission(
            "mutatingadmissionpolicies",
            "MutatingAdmissionPolicy",
            json!({"matchConstraints": pods, "mutations": [mutation], "reinvocationPolicy": "Never"}),
        ),
        admission(
            "mutatingadmissionpolicybindings",
            "MutatingAdmissionPolicyBinding",
            json!({"policyName": "a"}),
        ),
        flow(
            "flowschemas",
            "FlowSchema",
            json!({"priorityLevelConfiguration": {"name": "a"}}),
        ),
        flow(
            "prioritylevelconfigurations",
            "PriorityLevelConfiguration",
            json!({"type": "Limited", "limited": {"limitResponse": {"type": "Reject"}}}),
        ),
        (
            "/apis/apiregistration.k8s.io/v1/apiservices".into(),
            of(
                "apiregistration.k8s.io/v1",
                "APIService",
                "v1.a.example",
                service,
            ),
        ),
        (DEFINITIONS.into(), with_rules),
        (DEFINITIONS.into(), two_versions(true)),
    ] {
        let name = object["metadata"]["name"].as_str().unwrap();
        for (line, media) in [
            (format!("POST {path}?dryRun=All"), "application/json"),
            (
                format!("PATCH {path}/{name}?fieldManager=m"),
                "application/apply-patch+yaml",
            ),
            (format!("PATCH {path}/{name}"), MERGE),
        ] {
            let response = send(&api, &line, &[("content-type", media)], object.to_string()).await;
            let warned = warnings(&response).contains("is stored but not enforced");
            assert!(
                warned && response.status().is_success(),
                "{line}: {response:?}"
            );
        }
    }
}

#[tokio::test(start_paused = true)]
async fn definition_whose_rules_are_all_enforced_returns_no_warning() {
    let api = simulated().await;
    let properties = json!({"x-kubernetes-validations": {"type": "string", "format": "uuid"}});
    let definition = with_spec(json!({"type": "object", "properties": properties}));
    let response = attempt(&api, &format!("POST {DEFINITIONS}"), &definition).await;
    assert_eq!(
        (response.status().as_u16(), &*warnings(&response)),
        (201, "")
    );
}

#[tokio::test(start_paused = true)]
async fn definition_is_compiled_again_only_for_a_new_generation() {
    let api = simulated().await;
    install(&api, definition(anything())).await;
    let schema = || {
        let kinds = api.server().kinds();
        let kind = kinds.resource("example.com", "v1", "foos").unwrap();
        kind.schema.clone()
    };
    let (first, line) = (schema(), format!("PATCH {DEFINITIONS}/foos.example.com"));
    install(&api, in_group("example.com", "bars", "Bar")).await;
    write(&api, &line, json!({"metadata": {"labels": {"a": "b"}}})).await;
    assert!(Arc::ptr_eq(&first, &schema()));
    write(&api, &line, definition(json!({"type": "object"}))).await;
    assert!(!Arc::ptr_eq(&first, &schema()));
}
