//! Validation of webhook configurations, admission policies and bindings.

use super::{
    definition_tests::attempt,
    guard_tests::{ADMIN, expect, grant, rule},
    rule_tests::rows,
    test_fixture::{json_of, simulated},
};
use luthier_apiserver::{
    ApiServer, Identity,
    extend::{Attributes, Decision},
};
use luthier_env::Env;
use luthier_store::MemoryStore;
use serde_json::{Value, json};
use std::sync::Arc;

const GROUP: &str = "/apis/admissionregistration.k8s.io/v1";
const PODS: &str = r#""matchConstraints":{"resourceRules":[
    {"apiGroups":[""],"apiVersions":["v1"],"operations":["CREATE"],"resources":["pods"]}]}"#;

/// Returns the path and the body of a create. `fields` add to those of a valid object, or replace
/// them.
fn object(kind: &str, fields: &str) -> (String, Value) {
    let (plural, rest) = match kind {
        "webhook" => (
            "validatingwebhookconfigurations",
            r#""webhooks":[{"name":"a.example.com",
            "sideEffects":"None","admissionReviewVersions":["v1"],
            "clientConfig":{"service":{"namespace":"a","name":"a"}},MORE}]"#,
        ),
        "validating" => (
            "validatingadmissionpolicies",
            r#""spec":{PODS,"validations":[{"expression":"true"}],MORE}"#,
        ),
        "mutating" => (
            "mutatingadmissionpolicies",
            r#""spec":{PODS,"reinvocationPolicy":"Never",MORE}"#,
        ),
        _ => (
            "validatingadmissionpolicybindings",
            r#""spec":{"policyName":"a","validationActions":["Deny"],MORE}"#,
        ),
    };
    let json = format!(
        r#"{{"metadata":{{"name":"a"}},{}}}"#,
        rest.replace("PODS", PODS).replace("MORE", fields)
    );
    (
        format!("{GROUP}/{plural}"),
        serde_json::from_str(&json).unwrap(),
    )
}

/// Returns the field of the first cause, or `valid`.
fn outcome(response: &Value) -> &str {
    if response["kind"] == "Status" {
        response["details"]["causes"][0]["field"]
            .as_str()
            .unwrap_or("failed")
    } else {
        "valid"
    }
}

#[tokio::test(start_paused = true)]
async fn expression_is_checked_in_the_environment_of_its_field() {
    let api = simulated().await;
    let table = r#"
        webhook | "matchConditions":[{"name":"a","expression":"request.name == object.x"}] | valid
        webhook | "matchConditions":[{"name":"a","expression":"params.x == 1"}] | .expression
        webhook | "matchConditions":[{"name":"a","expression":"request.x == 1"}] | .expression
        validating | "validations":[{"expression":"object.x"}] | validations[0].expression
        validating | "validations":[{"expression":"authorizer.requestResource.check('get').allowed()"}] | valid
        validating | "validations":[{"expression":"true","messageExpression":"authorizer.path('/').check('get').reason()"}] | messageExpression
        validating | "variables":[{"name":"a","expression":"1"},{"name":"b","expression":"variables.a + 1"}] | valid
        validating | "variables":[{"name":"a","expression":"variables.b"},{"name":"b","expression":"1"}] | [0].expression
        validating | "auditAnnotations":[{"key":"a","valueExpression":"1"}] | valueExpression
        mutating | "mutations":[{"patchType":"JSONPatch","jsonPatch":{"expression":"[JSONPatch{op: 'add'}]"}}] | valid
        mutating | "mutations":[{"patchType":"JSONPatch","jsonPatch":{"expression":"Object{}"}}] | .expression
        mutating | "mutations":[{"patchType":"ApplyConfiguration","applyConfiguration":{"expression":"Object{}"}}] | valid
    "#;
    for row in rows(table) {
        let (path, body) = object(row[0], row[1]);
        let response = json_of(&attempt(&api, &format!("POST {path}?dryRun=All"), &body).await);
        assert!(outcome(&response).ends_with(row[2]), "{row:?}: {response}");
    }
}

#[tokio::test(start_paused = true)]
async fn writer_must_be_allowed_to_read_the_parameters() {
    let env = Env::simulated(1);
    let store = Arc::new(MemoryStore::new(&env));
    let rule = |asked: &Attributes<'_>| match (&*asked.info.verb, &*asked.info.resource) {
        ("create", _) | ("get", "configmaps") => Decision::Allow(String::new()),
        _ => Decision::ABSTAIN,
    };
    let api = ApiServer::builder(env, store)
        .add_authorizer(rule)
        .build()
        .await
        .unwrap();
    let table = r#"
        validating | "paramKind":{"apiVersion":"v1","kind":"Secret"} | spec.paramKind
        binding | "paramRef":{"name":"p","parameterNotFoundAction":"Deny"} | spec.paramRef
        validating | "paramKind":{"apiVersion":"v1","kind":"ConfigMap"} | valid
        binding | "paramRef":{"selector":{},"parameterNotFoundAction":"Deny"} | spec.paramRef
        binding | "paramRef":{"name":"p","parameterNotFoundAction":"Deny"} | valid
    "#;
    for row in rows(table) {
        let (path, body) = object(row[0], row[1]);
        let request = http::Request::post(path)
            .header("content-type", "application/json")
            .body(body.to_string().into_bytes().into());
        let response = api
            .client(Identity::new("ann"))
            .send(request.unwrap())
            .await
            .unwrap();
        let response =
            serde_json::from_slice(&response.into_body().collect_bytes().await.unwrap()).unwrap();
        assert_eq!(outcome(&response), row[2], "{row:?}: {response}");
    }
}

#[tokio::test(start_paused = true)]
async fn any_change_of_a_binding_spec_needs_access_to_the_parameters() {
    let api = simulated().await;
    let reference = r#""paramRef":{"name":"p","parameterNotFoundAction":"Deny"}"#;
    let (path, body) = object("binding", reference);
    expect(&api, ADMIN, &format!("POST {path}"), body, 201).await;
    grant(&api, "ann", "", rule(&["patch"], "*")).await;
    let patch = json!({"spec": {"validationActions": ["Warn"]}});
    let response = expect(&api, "ann", &format!("PATCH {path}/a"), patch, 422).await;
    assert_eq!(outcome(&response), "spec.paramRef");
}

#[tokio::test(start_paused = true)]
async fn webhook_url_with_empty_user_information_is_rejected_with_422() {
    let api = simulated().await;
    let (path, body) = object("webhook", r#""clientConfig":{"url":"https://@a.test"}"#);
    let response = expect(&api, ADMIN, &format!("POST {path}?dryRun=All"), body, 422).await;
    assert_eq!(outcome(&response), "webhooks[0].clientConfig.url");
}
