//! Tests of the rules for Nodes in a cluster with an encrypted pod network.

use super::*;
use base64::{Engine, engine::general_purpose::STANDARD};
use luthier_env::{Env, hex};
use luthier_pki::{CertificateAuthority, CertificateTemplate, Credentials};
use ring::digest::{SHA256, digest};

const NODES: &str = "/api/v1/nodes";
const MAPS: &str = "/api/v1/namespaces/kube-public/configmaps";
const REQUESTS: &str = "/apis/certificates.k8s.io/v1/certificatesigningrequests";

fn settings(backend: &str) -> Value {
    json!({"metadata": {"name": "luthier-settings"}, "data": {"flannel-backend": backend}})
}

async fn encrypted() -> ApiServer {
    let api = server().await;
    write(&api, &format!("POST {MAPS}"), settings("wireguard-native")).await;
    api
}

fn named(name: &str) -> Value {
    json!({"metadata": {"name": name}})
}

fn with_key(key: &str) -> Value {
    let data = json!({"PublicKey": key}).to_string();
    json!({"metadata": {"annotations": {"flannel.alpha.coreos.com/backend-data": data}}})
}

#[tokio::test(start_paused = true)]
async fn node_of_an_encrypted_cluster_publishes_only_its_own_key_and_no_range() {
    let api = encrypted().await;
    let create = format!("POST {NODES}");
    let own = "PATCH /api/v1/nodes/n";
    let other = "PATCH /api/v1/nodes/m/status";
    let range = json!({"metadata": {"name": "n"}, "spec": {"podCIDRs": ["10.42.7.0/24"]}});
    write(&api, &create, named("m")).await;
    grant(&api, "add-on", "", rule(&["patch"], "nodes/status")).await;

    expect(&api, NODE, &create, range.clone(), 403).await;
    expect(&api, NODE, &create, named("n"), 201).await;
    expect(&api, NODE, own, range.clone(), 403).await;
    expect(&api, ADMIN, own, range, 200).await;

    expect(&api, "system:node:m", other, with_key("bS9t+w=="), 200).await;
    expect(&api, NODE, other, with_key("bg=="), 403).await;
    expect(&api, "add-on", other, with_key("bg=="), 403).await;
    expect(&api, NODE, own, with_key("bg=="), 200).await;
    let status = expect(&api, NODE, own, with_key("bS9t+w=="), 403).await;
    assert!(status["message"].to_string().contains("that of the node m"));

    let mut as_array = with_key("");
    as_array["metadata"]["annotations"]["flannel.alpha.coreos.com/backend-data"] =
        json!(r#"["bS9t+w=="]"#);
    expect(&api, NODE, own, as_array, 403).await;

    // Without encryption, flannel writes that annotation.
    write(
        &api,
        &format!("PATCH {MAPS}/luthier-settings"),
        settings("vxlan"),
    )
    .await;
    expect(&api, "add-on", other, with_key("bg=="), 200).await;
}

#[tokio::test(start_paused = true)]
async fn node_of_an_encrypted_cluster_cannot_put_off_its_deletion() {
    let api = encrypted().await;
    let own = "PATCH /api/v1/nodes/n";
    let status = "PATCH /api/v1/nodes/n/status";
    let held = json!({"metadata": {"finalizers": ["example.com/drain"]}});
    write(&api, &format!("POST {NODES}"), named("n")).await;

    expect(&api, NODE, own, held.clone(), 403).await;
    expect(&api, NODE, status, held.clone(), 403).await;

    // Another's finalizer does not keep the node from writing.
    expect(&api, ADMIN, own, held, 200).await;
    expect(&api, NODE, own, with_key("bg=="), 200).await;
}

/// Stores a signed request of `user`, and returns the node's identity with that certificate.
async fn sign(api: &ApiServer, user: &str, name: &str) -> Identity {
    let template = CertificateTemplate::kubelet_client("n");
    let (request, _) = Credentials::request(&template).unwrap();
    let spec = json!({
        "request": STANDARD.encode(request),
        "signerName": "kubernetes.io/kube-apiserver-client-kubelet",
        "usages": ["client auth"],
    });
    let request = json!({"metadata": {"name": name}, "spec": spec});
    grant(
        api,
        user,
        "",
        rule(&["create"], "certificatesigningrequests"),
    )
    .await;
    expect(api, user, &format!("POST {REQUESTS}"), request, 201).await;

    // Any certificate will do, because the identity is made here and not by TLS.
    let signed = CertificateAuthority::create(&Env::real(), name).unwrap();
    let status = json!({"status": {"certificate": STANDARD.encode(signed.certificate_pem())}});
    write(api, &format!("PATCH {REQUESTS}/{name}/status"), status).await;

    let id = format!("X509SHA256={}", hex(digest(&SHA256, signed.certificate())));
    let mut identity = Identity::new(NODE).group("system:nodes");
    let key = "authentication.kubernetes.io/credential-id";
    identity.extra.insert(key.into(), vec![id]);
    identity
}

async fn can_register(api: &ApiServer, identity: &Identity) -> bool {
    let nodes = kube::Api::<k8s_openapi::api::core::v1::Node>::all(api.client(identity.clone()));
    let node = serde_json::from_value(named("n")).unwrap();
    match nodes.create(&Default::default(), &node).await {
        Ok(_) => {
            write(api, &format!("DELETE {NODES}/n"), json!({})).await;
            true
        }
        Err(error) => {
            assert!(error.to_string().contains("registers only once"), "{error}");
            false
        }
    }
}

#[tokio::test(start_paused = true)]
async fn deleted_node_of_an_encrypted_cluster_registers_only_after_joining_again() {
    let api = encrypted().await;
    let joined = sign(&api, "token", "first").await;
    assert!(can_register(&api, &joined).await);

    let registered = json!({"metadata": {"annotations": {"luthier.dev/node-registered": "true"}}});
    write(&api, &format!("PATCH {REQUESTS}/first"), registered).await;
    let renewed = sign(&api, NODE, "renewal").await;
    let replacement = sign(&api, "token", "second").await;

    assert!(!can_register(&api, &joined).await);
    assert!(!can_register(&api, &renewed).await);
    assert!(can_register(&api, &replacement).await);
}

#[tokio::test(start_paused = true)]
async fn writer_of_config_maps_cannot_turn_encryption_off() {
    let api = encrypted().await;
    let path = format!("{MAPS}/luthier-settings");
    grant(&api, "add-on", "", rule(&["*"], "configmaps")).await;

    expect(
        &api,
        "add-on",
        &format!("PATCH {path}"),
        settings("vxlan"),
        403,
    )
    .await;
    expect(&api, "add-on", &format!("DELETE {path}"), Value::Null, 403).await;
    expect(&api, "add-on", &format!("POST {MAPS}"), named("other"), 201).await;
}

#[tokio::test(start_paused = true)]
async fn request_that_is_deleted_or_an_hour_old_registers_no_node_although_it_exists() {
    let api = encrypted().await;
    let held = sign(&api, "token", "held").await;
    let finalizer = json!({"metadata": {"finalizers": ["example.com/keep"]}});
    write(&api, &format!("PATCH {REQUESTS}/held"), finalizer).await;
    write(&api, &format!("DELETE {REQUESTS}/held"), json!({})).await;
    assert!(!can_register(&api, &held).await);

    let uncleaned = sign(&api, "token", "uncleaned").await;
    assert!(can_register(&api, &uncleaned).await);
    tokio::time::advance(std::time::Duration::from_secs(3601)).await;
    assert!(!can_register(&api, &uncleaned).await);
}
