//! The tenant, and the stored objects that its inputs need.

use crate::{
    Outcome,
    availability::{
        client::{Client, field},
        eventually,
    },
};
use http::Method;
use luthier_lab::oversized;
use serde_json::{Map, Value, json};

pub(super) const CORE: &str = "/api/v1/namespaces/default";
pub(super) const MAPS: &str = "/api/v1/namespaces/default/configmaps";
pub(super) const FOOS: &str = "/apis/example.com/v1/namespaces/default/foos";
pub(super) const APPS: &str = "/apis/apps/v1/namespaces/default";
const BINDINGS: &str = "/apis/rbac.authorization.k8s.io/v1/namespaces/default/rolebindings";
const DEFINITIONS: &str = "/apis/apiextensions.k8s.io/v1/customresourcedefinitions";
const ADMISSION: &str = "/apis/admissionregistration.k8s.io/v1";
/// The length of the list whose items a rule and a policy compare in pairs.
pub(super) const COMPARED_ITEMS: usize = 300;
const LARGE_MAPS: usize = 10;

/// Creates all objects, and returns the token of a tenant with every right in `default`.
pub(super) async fn create(admin: &Client, host: usize) -> Outcome<String> {
    let mut connection = admin.connect(host).await?;
    connection
        .call(Method::POST, DEFINITIONS, definition().to_string())
        .await?;
    eventually(&admin.env, async || connection.get(FOOS).await).await?;

    let mut objects = vec![
        (
            format!("{CORE}/serviceaccounts"),
            json!({"metadata": {"name": "tenant"}}),
        ),
        (
            BINDINGS.into(),
            binding("cluster-admin", "system:serviceaccount:default:tenant"),
        ),
        (BINDINGS.into(), binding("view", "other")),
        (
            FOOS.into(),
            custom("wide", json!({"a": vec![json!({"a": 0}); 60_000]})),
        ),
        (format!("{APPS}/deployments"), deployment("large")),
    ];
    objects.extend(policy());
    objects.extend(oversized::targets().map(|(path, object)| (path.to_owned(), object)));
    objects.extend((0..LARGE_MAPS).map(|n| (MAPS.to_owned(), large_map(&format!("large-{n}"), 0))));
    for (path, object) in objects {
        connection
            .call(Method::POST, &path, object.to_string())
            .await?;
    }

    let path = format!("{CORE}/serviceaccounts/tenant/token");
    let request = json!({"spec": {"expirationSeconds": 86_400}});
    let issued = connection
        .call(Method::POST, &path, request.to_string())
        .await?;
    Ok(field(&issued, "token")?.to_owned())
}

/// Returns a ConfigMap of the largest size. No line is the same in two versions.
pub(super) fn large_map(name: &str, version: u8) -> Value {
    let text: String = (0..40_000)
        .map(|line| format!("{version} {line:023}\n"))
        .collect();
    json!({"apiVersion": "v1", "kind": "ConfigMap", "metadata": {"name": name}, "data": {"text": text}})
}

/// Returns metadata with the most labels and the largest annotations.
pub(super) fn large_metadata(name: &str) -> Value {
    let labels: Map<_, _> = (0..10_000).map(|n| (format!("k{n}"), "v".into())).collect();
    json!({"name": name, "labels": labels, "annotations": {"a": "x".repeat(250_000)}})
}

pub(super) fn custom(name: &str, spec: Value) -> Value {
    json!({"apiVersion": "example.com/v1", "kind": "Foo", "metadata": {"name": name}, "spec": spec})
}

/// Returns a pod's spec with the longest list that is merged by key.
pub(super) fn pod_spec() -> Value {
    let variables: Value = (0..20_000)
        .map(|n| json!({"name": format!("e{n}"), "value": "v"}))
        .collect();
    json!({"serviceAccountName": "tenant", "containers": [{"name": "c", "image": "i", "env": variables}]})
}

pub(super) fn deployment(name: &str) -> Value {
    let template = json!({"metadata": {"labels": {"a": "b"}}, "spec": pod_spec()});
    json!({
        "apiVersion": "apps/v1", "kind": "Deployment", "metadata": {"name": name},
        "spec": {"replicas": 0, "selector": {"matchLabels": {"a": "b"}}, "template": template},
    })
}

fn binding(role: &str, user: &str) -> Value {
    json!({
        "metadata": {"name": role},
        "roleRef": {"kind": "ClusterRole", "name": role},
        "subjects": [{"kind": "User", "name": user}],
    })
}

fn definition() -> Value {
    let mut schema = oversized::schema();
    schema["properties"]["compared"] = json!({
        "type": "array", "maxItems": COMPARED_ITEMS, "items": {"type": "integer"},
        "x-kubernetes-validations": vec![json!({"rule": "self.all(a, self.all(b, a <= b))"}); 10],
    });
    let version = json!({
        "name": "v1", "served": true, "storage": true, "schema": {"openAPIV3Schema": schema},
    });
    json!({
        "metadata": {"name": "foos.example.com"},
        "spec": {
            "group": "example.com", "scope": "Namespaced", "versions": [version],
            "names": {"kind": "Foo", "plural": "foos"},
        },
    })
}

fn policy() -> [(String, Value); 2] {
    let rule = json!({
        "apiGroups": ["example.com"], "apiVersions": ["*"], "resources": ["foos"],
        "operations": ["CREATE"],
    });
    let pairs = "!has(object.compared) || object.compared.all(a, object.compared.all(b, a <= b))";
    let policy = json!({
        "matchConstraints": {"resourceRules": [rule]},
        "validations": vec![json!({"expression": pairs}); 10],
    });
    let binding = json!({"policyName": "pairs", "validationActions": ["Deny"]});
    [
        ("validatingadmissionpolicies", policy),
        ("validatingadmissionpolicybindings", binding),
    ]
    .map(|(plural, spec)| {
        (
            format!("{ADMISSION}/{plural}"),
            json!({"metadata": {"name": "pairs"}, "spec": spec}),
        )
    })
}
