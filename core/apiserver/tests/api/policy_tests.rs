//! Tests of validating and mutating admission policies.

use crate::{
    auth_tests::{builder, yaml},
    guard_tests::{ADMIN, expect, plugin_tests::run, server},
    test_fixture::{MAPS, get, send, settle, write},
};
use luthier_apiserver::ApiServer;
use serde_json::{Value, json};

const API: &str = "/apis/admissionregistration.k8s.io/v1";

/// Creates the policy `p` and its binding `p`, with defaults for what their specs lack.
pub(super) async fn install(api: &ApiServer, policy: &Value, binding: &Value) {
    let kind = if policy["mutations"].is_null() {
        "validating"
    } else {
        "mutating"
    };
    let defaults = "
        reinvocationPolicy: Never
        matchConstraints:
          resourceRules:
          - {apiGroups: [''], apiVersions: [v1], resources: [configmaps], operations: [CREATE, UPDATE]}";
    for (plural, defaults, given) in [
        ("policies", defaults, policy),
        (
            "policybindings",
            "{policyName: p, validationActions: [Deny]}",
            binding,
        ),
    ] {
        let mut spec = yaml(defaults);
        spec.as_object_mut()
            .unwrap()
            .extend(given.as_object().cloned().unwrap_or_default());
        write(
            api,
            &format!("POST {API}/{kind}admission{plural}"),
            json!({"metadata": {"name": "p"}, "spec": spec}),
        )
        .await;
    }
}

#[tokio::test(start_paused = true)]
async fn admission_policies_give_the_results_in_the_table() {
    for (name, scenario) in yaml(include_str!("policy_tests/policies.yaml"))
        .as_object()
        .unwrap()
    {
        let api = server().await;
        install(&api, &scenario["policy"], &scenario["binding"]).await;
        run(&api, name, &scenario["steps"]).await;
    }
}

#[tokio::test(start_paused = true)]
async fn policy_that_warns_admits_and_its_change_applies_to_the_next_write() {
    let api = server().await;
    install(
        &api,
        &yaml("validations: [{expression: 'false'}]"),
        &yaml("validationActions: [Warn]"),
    )
    .await;
    for message in ["first", "second"] {
        let patch = json!({"spec": {"validations": [{"expression": "false", "message": message}]}});
        write(
            &api,
            &format!("PATCH {API}/validatingadmissionpolicies/p"),
            patch,
        )
        .await;
        let response = send(
            &api,
            &format!("POST {MAPS}"),
            &[],
            r#"{"metadata":{"generateName":"m"}}"#,
        )
        .await;
        assert_eq!(response.status(), 201);
        assert!(
            response.headers()["warning"]
                .to_str()
                .unwrap()
                .contains(message)
        );
    }
}

#[tokio::test(start_paused = true)]
async fn policy_status_reports_expressions_that_do_not_fit_the_selected_kind() {
    let api = builder()
        .with_policy_type_checking(true)
        .build()
        .await
        .unwrap();
    let policy = "
        validations:
        - expression: object.metadata.labels.a == object.data.a
        - {expression: object.data.a > 1, messageExpression: string(object.absent)}";
    install(&api, &yaml(policy), &Value::Null).await;
    settle(&api).await;
    let status = get(&api, &format!("{API}/validatingadmissionpolicies/p")).await["status"].take();
    let warnings = &status["typeChecking"]["expressionWarnings"];
    assert_eq!(status["observedGeneration"], 1);
    assert_eq!(warnings[0]["fieldRef"], "spec.validations[1].expression");
    assert!(
        warnings[0]
            .to_string()
            .contains("'_>_' applied to '(string, int)'"),
        "{status}"
    );
    assert!(
        warnings[1].to_string().contains("undefined field 'absent'"),
        "{status}"
    );
}

#[tokio::test(start_paused = true)]
async fn message_expressions_over_the_remaining_budget_fall_under_the_failure_policy() {
    // Each search costs 950 * 950 units: six fit the budget, and twelve do not.
    let map = json!({"metadata": {"name": "m"}, "data": {"a": "x".repeat(9500)}});
    let validation = json!({
        "expression": "!object.data.a.contains(object.data.a)",
        "messageExpression": "object.data.a.contains(object.data.a) ? 'a' : 'b'",
    });
    let validations = vec![validation; 6];
    for (failure_policy, code) in [("Fail", 422), ("Ignore", 201)] {
        let api = server().await;
        let policy = json!({"failurePolicy": failure_policy, "validations": validations});
        install(&api, &policy, &Value::Null).await;
        let response = expect(&api, ADMIN, &format!("POST {MAPS}"), map.clone(), code).await;
        let message = response["message"].to_string();
        assert_eq!(
            message.contains("failed messageExpression"),
            code == 422,
            "{message}"
        );
    }
}

#[tokio::test(start_paused = true)]
async fn policy_status_with_malformed_field_ref_is_rejected_with_422() {
    let api = server().await;
    install(
        &api,
        &yaml("validations: [{expression: 'true'}]"),
        &Value::Null,
    )
    .await;
    let path = format!("{API}/validatingadmissionpolicies/p/status");
    for (field, code) in [("spec.validations[", 422), ("spec.validations[0]", 200)] {
        let mut policy = get(&api, &path).await;
        let warnings = json!([{"fieldRef": field, "warning": "w"}]);
        policy["status"] = json!({"typeChecking": {"expressionWarnings": warnings}});
        expect(&api, ADMIN, &format!("PUT {path}"), policy, code).await;
    }
}
