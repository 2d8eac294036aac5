//! The CEL budget of a request.

use crate::{
    guard_tests::{ADMIN, expect},
    policy_tests::install,
    test_fixture::{DEFINITIONS, FOOS, MAPS, define, definition, foo, simulated, write},
};
use luthier_apiserver::ApiServer;
use serde_json::{Value, json};

const CLAIMS: &str = "/apis/resource.k8s.io/v1/namespaces/default/resourceclaims";

/// Returns an expression that costs about 320,000 to compile.
fn long_expression() -> String {
    format!("'{}' != ''", "a".repeat(10_000))
}

async fn expect_over_budget(api: &ApiServer, path: &str, object: Value) {
    let status = expect(api, ADMIN, &format!("POST {path}"), object, 422).await;
    let message = status["message"].as_str().unwrap();
    assert!(message.contains("the CEL of this request"), "{message}");
}

#[tokio::test(start_paused = true)]
async fn selectors_that_exceed_the_budget_together_are_rejected_with_422() {
    let api = simulated().await;
    let selectors = vec![json!({"cel": {"expression": long_expression()}}); 32];
    let claim = |count: u32| {
        let exactly = json!({"deviceClassName": "any", "selectors": selectors});
        let requests = (0..count).map(|n| json!({"name": format!("r{n}"), "exactly": exactly}));
        let devices = json!({"requests": Value::from_iter(requests)});
        json!({"metadata": {"name": "c"}, "spec": {"devices": devices}})
    };
    expect_over_budget(&api, CLAIMS, claim(5)).await;
    write(&api, &format!("POST {CLAIMS}"), claim(1)).await;
}

#[tokio::test(start_paused = true)]
async fn stored_rules_and_policies_are_not_compiled_from_the_budget_of_their_first_user() {
    let api = simulated().await;
    let schema = |count| {
        let rules = vec![json!({"rule": long_expression()}); count];
        json!({"type": "object", "x-kubernetes-validations": rules})
    };
    expect_over_budget(&api, DEFINITIONS, definition(schema(160))).await;

    define(&api, schema(80)).await;
    let validations = vec![json!({"expression": long_expression()}); 80];
    install(&api, &json!({"validations": validations}), &Value::Null).await;
    write(&api, &format!("POST {FOOS}"), foo("a")).await;
}

#[tokio::test(start_paused = true)]
async fn exhausted_budget_rejects_the_write_although_the_policy_ignores_failures() {
    let api = simulated().await;
    for n in 0..8 {
        let parameter = json!({"metadata": {"name": format!("p{n}")}});
        write(&api, &format!("POST {MAPS}"), parameter).await;
    }
    // Kubernetes prices a search by the product of the lengths: 810,000 for 9,000 bytes.
    let validations = vec![json!({"expression": "object.data.a.contains(object.data.a)"}); 10];
    let policy = json!({
        "failurePolicy": "Ignore", "validations": validations,
        "paramKind": {"apiVersion": "v1", "kind": "ConfigMap"},
    });
    let binding = json!({"paramRef": {"selector": {}, "parameterNotFoundAction": "Deny"}});
    install(&api, &policy, &binding).await;

    let map = |bytes| json!({"metadata": {"name": "m"}, "data": {"a": "a".repeat(bytes)}});
    expect_over_budget(&api, MAPS, map(9_000)).await;
    write(&api, &format!("POST {MAPS}"), map(3_000)).await;
}
