//! Tests of authorization and admission through whole requests.

mod address_tests;
mod admission_tests;
mod encryption_tests;
mod escalation_tests;
mod host_program_tests;
mod inherited_volume_tests;
mod network_view_tests;
mod node_tests;
pub(super) mod plugin_tests;
mod pod_security_tests;
mod quota_tests;
mod reserved_tests;
mod resource_tests;
mod subresource_tests;

use super::test_fixture::{get, json_of, send, simulated, write};
use luthier_apiserver::{ApiServer, Identity};
use serde_json::{Value, json};

pub(super) const ADMIN: &str = "";
const NODE: &str = "system:node:n";
pub(super) const PODS: &str = "/api/v1/namespaces/default/pods";

/// Returns a server whose namespace `default` has its service account.
pub(super) async fn server() -> ApiServer {
    let api = simulated().await;
    let account = json!({"metadata": {"name": "default"}});
    write(
        &api,
        "POST /api/v1/namespaces/default/serviceaccounts",
        account,
    )
    .await;
    api
}

/// Sends JSON as `user`, as a merge patch for PATCH, and returns the code and the body.
async fn ask(api: &ApiServer, user: &str, line: &str, body: &Value) -> (u16, Value) {
    let media = if !line.starts_with("PATCH") {
        "application/json"
    } else if line.contains("fieldManager") {
        "application/apply-patch+yaml"
    } else {
        "application/merge-patch+json"
    };
    let mut headers = vec![("content-type", media)];
    if user != ADMIN {
        headers.push(("impersonate-user", user));
    }
    if user.starts_with("system:node:") {
        headers.push(("impersonate-group", "system:nodes"));
    }
    let body = if body.is_null() {
        String::new()
    } else {
        body.to_string()
    };
    let response = send(api, line, &headers, body).await;
    let body = serde_json::from_slice(response.body()).unwrap_or_default();
    (response.status().as_u16(), body)
}

pub(super) async fn expect(
    api: &ApiServer,
    user: &str,
    line: &str,
    body: Value,
    code: u16,
) -> Value {
    let (got, answer) = ask(api, user, line, &body).await;
    assert_eq!(got, code, "{user} {line} {body}: {answer}");
    answer
}

/// Gives `user` the rule in `namespace`, or everywhere if that is empty.
pub(super) async fn grant(api: &ApiServer, user: &str, namespace: &str, rule: Value) {
    let rbac = "POST /apis/rbac.authorization.k8s.io/v1";
    let metadata = json!({"generateName": "test-"});
    let role = json!({"metadata": metadata, "rules": [rule]});
    let role = write(api, &format!("{rbac}/clusterroles"), role).await;
    let binding = json!({
        "metadata": metadata, "subjects": [{"kind": "User", "name": user}],
        "roleRef": {"kind": "ClusterRole", "name": role["metadata"]["name"]},
    });
    let line = match namespace {
        "" => format!("{rbac}/clusterrolebindings"),
        namespace => format!("{rbac}/namespaces/{namespace}/rolebindings"),
    };
    write(api, &line, binding).await;
}

pub(super) fn rule(verbs: &[&str], resource: &str) -> Value {
    json!({"apiGroups": ["*"], "verbs": verbs, "resources": [resource]})
}

/// Returns a pod with one container and these further fields of its spec.
pub(super) fn pod(name: &str, mut spec: Value) -> Value {
    if spec.get("containers").is_none() {
        spec["containers"] = json!([{"name": "c", "image": "i"}]);
    }
    json!({"metadata": {"name": name}, "spec": spec})
}

#[tokio::test(start_paused = true)]
async fn rights_in_a_namespace_do_not_reach_cluster_scoped_objects() {
    let api = server().await;
    grant(&api, "ann", "default", rule(&["*"], "*")).await;
    expect(
        &api,
        "ann",
        "GET /api/v1/namespaces/default",
        Value::Null,
        200,
    )
    .await;
    let own = "/api/v1/namespaces/default";
    for line in [
        format!("GET {own}/namespaces"),
        format!("GET {own}/namespaces?fieldSelector=metadata.name%3Ddefault"),
        format!("POST {own}/namespaces"),
        format!("GET {own}/namespaces/default"),
        format!("PATCH {own}/namespaces/kube-public"),
        format!("DELETE {own}/namespaces/kube-node-lease"),
        format!("PUT {own}/namespaces/kube-public/finalize"),
        format!("PATCH {own}/namespaces/kube-public/status"),
        format!("GET {own}%2Fnamespaces/kube-public"),
        format!("GET {own}/%6Eamespaces/kube-public"),
        format!("GET {own}/nodes"),
        format!("GET {own}/status/more"),
        "GET /api/v1/watch/namespaces/default/namespaces".into(),
        "GET /apis/rbac.authorization.k8s.io/v1/namespaces/default/clusterroles".into(),
    ] {
        expect(&api, "ann", &line, json!({"metadata": {"name": "x"}}), 404).await;
    }
}

#[tokio::test(start_paused = true)]
async fn rule_with_names_allows_only_lists_and_watches_that_select_the_name() {
    let api = server().await;
    let mut named = rule(&["list", "watch", "deletecollection"], "configmaps");
    named["resourceNames"] = json!(["one"]);
    grant(&api, "ann", "default", named).await;
    let maps = "namespaces/default/configmaps?fieldSelector=";
    for (line, code) in [
        (format!("GET /api/v1/{maps}metadata.name%3Done"), 200),
        (format!("GET /api/v1/{maps}metadata.name%3D%3Done"), 200),
        (format!("GET /api/v1/{maps}metadata.name!%3Done"), 403),
        (
            format!("GET /api/v1/{maps}metadata.name!%3Dx%5C,metadata.name%3Done"),
            403,
        ),
        (format!("GET /api/v1/watch/{maps}metadata.name%3Done"), 403),
        (format!("DELETE /api/v1/{maps}metadata.name%3Done"), 403),
        (
            "DELETE /api/v1/watch/namespaces/default/configmaps/one".into(),
            405,
        ),
    ] {
        expect(&api, "ann", &line, Value::Null, code).await;
    }
}

#[tokio::test(start_paused = true)]
async fn create_by_update_or_apply_needs_the_verb_create_and_passes_admission() {
    let api = server().await;
    grant(&api, "ann", "default", rule(&["update", "patch"], "*")).await;
    let range = |namespace: &str| format!("/api/v1/namespaces/{namespace}/limitranges/r");
    let object = json!({
        "apiVersion": "v1", "kind": "LimitRange", "spec": {"limits": []},
        "metadata": {"name": "r", "deletionTimestamp": "2020-01-01T00:00:00Z"},
    });
    for (method, query) in [
        ("PUT", "dryRun=All"),
        ("PATCH", "dryRun=All&fieldManager=m"),
    ] {
        let line = |namespace| format!("{method} {}?{query}", range(namespace));
        expect(&api, "ann", &line("default"), object.clone(), 403).await;
        expect(&api, ADMIN, &line("missing"), object.clone(), 404).await;
        let made = expect(&api, ADMIN, &line("default"), object.clone(), 201).await;
        assert_eq!(made["metadata"]["deletionTimestamp"], Value::Null);
    }
}

#[tokio::test(start_paused = true)]
async fn generate_name_outside_ascii_is_rejected_with_422() {
    let api = server().await;
    for prefix in ["é-", "aé-", "é", "-"] {
        let line = "POST /api/v1/namespaces/default/configmaps";
        let map = json!({"metadata": {"generateName": prefix}}).to_string();
        let response = send(&api, line, &[("content-type", "application/json")], map).await;
        assert_eq!(json_of(&response)["code"], 422, "{prefix}");
    }
}

#[tokio::test(start_paused = true)]
async fn object_with_thousands_of_faults_gets_a_bounded_response() {
    let api = server().await;
    let owner = |index: u32| {
        let uid = index.to_string();
        json!({"apiVersion": "v1", "kind": "Pod", "name": "p", "uid": uid, "controller": true})
    };
    let owners = Value::from_iter((0..5000).map(owner));
    let map = json!({"metadata": {"name": "m", "ownerReferences": owners}});
    let line = "POST /api/v1/namespaces/default/configmaps";
    let (code, status) = ask(&api, ADMIN, line, &map).await;
    assert_eq!(code, 422);
    assert!(status.to_string().len() < 8 << 20);
}
