//! Ways to gain rights: bindings, aggregation, impersonation and certificates.

use super::*;
use base64::{Engine, engine::general_purpose::STANDARD};
use luthier_pki::{CertificateTemplate, Credentials};

const RBAC: &str = "/apis/rbac.authorization.k8s.io/v1";
const REQUESTS: &str = "/apis/certificates.k8s.io/v1/certificatesigningrequests";

fn named(verb: &str, resource: &str, name: &str) -> Value {
    let mut rule = rule(&[verb], resource);
    rule["resourceNames"] = json!([name]);
    rule
}

#[tokio::test(start_paused = true)]
async fn binding_or_aggregation_needs_the_granted_rights_or_bind_or_escalate() {
    let api = server().await;
    for resource in ["rolebindings", "clusterrolebindings", "clusterroles"] {
        grant(&api, "ann", "", rule(&["create", "patch"], resource)).await;
    }
    let binding = |kind: &str| {
        json!({
            "apiVersion": "rbac.authorization.k8s.io/v1", "kind": kind, "metadata": {"name": "b"},
            "roleRef": {"kind": "ClusterRole", "name": "system:node"},
            "subjects": [{"kind": "User", "name": "ann"}],
        })
    };
    let local = format!("POST {RBAC}/namespaces/default/rolebindings");
    let global = format!("POST {RBAC}/clusterrolebindings");
    let applied = format!("PATCH {RBAC}/clusterrolebindings/b?fieldManager=m");
    expect(&api, "ann", &local, binding("RoleBinding"), 403).await;
    grant(
        &api,
        "ann",
        "default",
        named("bind", "clusterroles", "system:node"),
    )
    .await;
    expect(&api, "ann", &local, binding("RoleBinding"), 201).await;
    for line in [&global, &applied] {
        expect(&api, "ann", line, binding("ClusterRoleBinding"), 403).await;
    }
    let subjects = json!({"subjects": [{"kind": "User", "name": "ann"}]});
    let line = format!("PATCH {RBAC}/clusterrolebindings/cluster-admin");
    expect(&api, "ann", &line, subjects, 403).await;

    let selectors = json!({"clusterRoleSelectors": [{"matchLabels": {"a": "b"}}]});
    let role = json!({"metadata": {"name": "r"}, "aggregationRule": selectors});
    let line = format!("POST {RBAC}/clusterroles");
    expect(&api, "ann", &line, role.clone(), 403).await;
    grant(&api, "ann", "", rule(&["escalate"], "clusterroles")).await;
    expect(&api, "ann", &line, role, 201).await;
}

#[tokio::test(start_paused = true)]
async fn constrained_impersonation_allows_no_other_action_masters_group_or_malformed_extra() {
    let api = server().await;
    grant(&api, "ann", "", rule(&["impersonate:user-info"], "*")).await;
    grant(
        &api,
        "ann",
        "",
        rule(&["impersonate-on:user-info:list"], "pods"),
    )
    .await;
    grant(&api, "bob", "", rule(&["list"], "*")).await;
    for (path, name, value, is_allowed) in [
        (PODS, "impersonate-group", "dev", true),
        (PODS, "impersonate-extra-example.com%2fa", "b", true),
        ("/api/v1/secrets", "impersonate-group", "dev", false),
        (PODS, "impersonate-group", "system:masters", false),
        (PODS, "impersonate-extra-scopes", "b", false),
        (PODS, "impersonate-extra-example.com%2f%41", "b", false),
        (PODS, "impersonate-extra-example.com%2fa", "", false),
    ] {
        let request = http::Request::get(path)
            .header("impersonate-user", "bob")
            .header(name, value);
        let response = api
            .client(Identity::new("ann"))
            .request_text(request.body(Vec::new()).unwrap())
            .await;
        assert_eq!(response.is_ok(), is_allowed, "{path} {name}: {value}");
    }
}

fn signing_request(template: &CertificateTemplate, signer: &str) -> Value {
    let (request, _) = Credentials::request(template).unwrap();
    let spec = json!({
        "request": STANDARD.encode(request), "signerName": signer, "usages": ["client auth"],
    });
    json!({"metadata": {"name": "r"}, "spec": spec})
}

#[tokio::test(start_paused = true)]
async fn certificate_for_administrators_raft_peers_or_another_node_cannot_be_requested() {
    let api = server().await;
    let line = format!("POST {REQUESTS}?dryRun=All");
    for (group, code) in [
        ("system:masters", 403),
        ("luthier:masters", 403),
        ("dev", 201),
    ] {
        let template = CertificateTemplate::client("ann").with_group(group);
        let request = signing_request(&template, "kubernetes.io/kube-apiserver-client");
        expect(&api, ADMIN, &line, request, code).await;
    }
    for (node, code) in [("m", 403), ("n", 201)] {
        let template = CertificateTemplate::kubelet_client(node);
        let request = signing_request(&template, "kubernetes.io/kube-apiserver-client-kubelet");
        expect(&api, NODE, &line, request, code).await;
    }
}

#[tokio::test(start_paused = true)]
async fn requester_cannot_mark_its_request_as_registered() {
    let api = server().await;
    let line = format!("POST {REQUESTS}?dryRun=All");
    let mut request = signing_request(&CertificateTemplate::client("ann"), "example.com/a");
    grant(
        &api,
        "ann",
        "",
        rule(&["create"], "certificatesigningrequests"),
    )
    .await;
    expect(&api, "ann", &line, request.clone(), 201).await;

    request["metadata"]["annotations"] = json!({"luthier.dev/node-registered": "true"});
    expect(&api, "ann", &line, request, 403).await;
}

#[tokio::test(start_paused = true)]
async fn approving_and_signing_need_the_right_for_the_signer() {
    let api = server().await;
    let request = signing_request(&CertificateTemplate::client("ann"), "example.com/a");
    write(&api, &format!("POST {REQUESTS}"), request).await;
    let condition = |kind: &str| json!({"type": kind, "status": "True"});
    for (part, verb, conditions) in [
        ("approval", "approve", json!([condition("Approved")])),
        (
            "status",
            "sign",
            json!([condition("Approved"), condition("Failed")]),
        ),
    ] {
        let resource = format!("certificatesigningrequests/{part}");
        grant(&api, "ann", "", rule(&["patch"], &resource)).await;
        let line = format!("PATCH {REQUESTS}/r/{part}");
        for (signer, code) in [("example.com/b", 403), ("example.com/*", 200)] {
            grant(&api, "ann", "", named(verb, "signers", signer)).await;
            let body = json!({"status": {"conditions": conditions}});
            expect(&api, "ann", &line, body, code).await;
        }
    }
}
