//! The objects that every cluster has, but that a control plane without a port does not create.
//!
//! Sources: `pkg/controlplane/reconcilers`, and `clusterauthenticationtrust` and
//! `legacytokentracking` in `pkg/controlplane/controller`.

use super::{Result, TestCluster, shared::Shared};
use http::{Method, Request, Response, StatusCode};
use k8s_openapi::jiff::Timestamp;
use kube::{Client, client::Body};
use luthier_env::lock;
use serde_json::{Value, json};
use std::{collections::BTreeSet, sync::Mutex};

/// The masters' addresses lie beyond those of the nodes.
const MASTER_NETWORK: &str = "10.0.255";
const API_PORT: u16 = 6443;
/// The objects that a test may bring along, by the end of their collection's path and their name.
const REPLACEABLE: [(&str, &str); 4] = [
    ("/configmaps", "kube-root-ca.crt"),
    (
        "/kube-system/configmaps",
        "extension-apiserver-authentication",
    ),
    ("/default/endpoints", "kubernetes"),
    ("/default/endpointslices", "kubernetes"),
];

/// Returns the content of `kube-root-ca.crt`: the CA that programs trust, and that of the ports.
pub(super) fn root_ca_pem(shared: &Shared) -> String {
    let of_ports = shared.port_authority.as_ref();
    let of_ports = of_ports.map_or("", |authority| authority.certificate_pem());
    [of_ports, shared.authority.certificate_pem()].concat()
}

/// Creates the objects once. No task keeps them, so that an idle cluster has no further timer.
pub(super) async fn create(cluster: &TestCluster) -> Result {
    for (collection, object) in objects(cluster.shared())? {
        let request = Request::post(format!("{collection}?fieldManager=kube-apiserver"))
            .header(http::header::CONTENT_TYPE, "application/json")
            .body(serde_json::to_vec(&object)?)?;
        match cluster.client().request_text(request).await {
            // The object may exist, or the test's API server may not serve or admit it.
            Err(kube::Error::Api(status)) => {
                tracing::debug!(target: "luthier::testing", "a standard object was not created: {}", status.message);
            }
            other => drop(other?),
        }
    }
    Ok(())
}

/// Sends a request of the test's own client, whose first creation of a standard object replaces the
/// cluster's. Tests for releases without these objects create those that their operator needs.
/// `created` holds the paths of those so far.
pub(super) async fn send_for_test(
    client: &Client,
    created: &Mutex<BTreeSet<String>>,
    request: Request<Body>,
) -> kube::Result<Response<Body>> {
    let candidates = REPLACEABLE
        .iter()
        .filter(|(collection, _)| request.uri().path().ends_with(collection));
    let names = Vec::from_iter(candidates.map(|(_, name)| *name));
    if request.method() != Method::POST || names.is_empty() {
        return client.send(request).await;
    }

    let (parts, body) = request.into_parts();
    let body = body.collect_bytes().await?;
    let response = client
        .send(Request::from_parts(parts.clone(), body.clone().into()))
        .await?;
    let object: Value = serde_json::from_slice(&body).unwrap_or_default();
    let Some(name) = names
        .iter()
        .find(|name| object["metadata"]["name"] == **name)
    else {
        return Ok(response);
    };
    let path = format!("{}/{name}", parts.uri.path());
    let is_conflict = response.status() == StatusCode::CONFLICT;
    let counts = is_conflict || response.status().is_success();
    let is_first = counts && lock(created).insert(path.clone());
    if !is_conflict || !is_first {
        return Ok(response);
    }

    let query = parts.uri.query().unwrap_or_default();
    let update = Request::put(format!("{path}?{query}")).body(Body::from(body));
    let mut update = update.map_err(kube::Error::HttpError)?;
    *update.headers_mut() = parts.headers;
    client.send(update).await
}

/// Returns each object with the path of its collection.
fn objects(shared: &Shared) -> Result<[(&'static str, Value); 4]> {
    let masters = (1..=shared.plan.masters.len()).map(|n| format!("{MASTER_NETWORK}.{n}"));
    let ports = json!([{ "name": "https", "port": API_PORT }]);
    let addresses = Value::from_iter(masters.clone().map(|ip| json!({ "ip": ip })));
    let endpoints = json!({
        "metadata": {
            "name": "kubernetes",
            "labels": { "endpointslice.kubernetes.io/skip-mirror": "true" },
        },
        "subsets": [{ "addresses": addresses, "ports": ports }],
    });

    let ready = masters.map(|ip| json!({ "addresses": [ip], "conditions": { "ready": true } }));
    let slice = json!({
        "metadata": {
            "name": "kubernetes",
            "labels": { "kubernetes.io/service-name": "kubernetes" },
        },
        "addressType": "IPv4",
        "endpoints": Value::from_iter(ready),
        "ports": ports,
    });

    let authority = root_ca_pem(shared);
    let authentication = json!({
        "metadata": { "name": "extension-apiserver-authentication" },
        "data": {
            "client-ca-file": authority,
            "requestheader-allowed-names": r#"["front-proxy-client"]"#,
            "requestheader-client-ca-file": authority,
            "requestheader-extra-headers-prefix": r#"["X-Remote-Extra-"]"#,
            "requestheader-group-headers": r#"["X-Remote-Group"]"#,
            "requestheader-uid-headers": r#"["X-Remote-Uid"]"#,
            "requestheader-username-headers": r#"["X-Remote-User"]"#,
        },
    });

    let start = Timestamp::from_nanosecond(shared.started_at.0.into())
        .map_err(|error| error.to_string())?;
    let token_tracking = json!({
        "metadata": { "name": "kube-apiserver-legacy-service-account-token-tracking" },
        "data": { "since": start.strftime("%F").to_string() },
    });

    let slices = "/apis/discovery.k8s.io/v1/namespaces/default/endpointslices";
    Ok([
        ("/api/v1/namespaces/default/endpoints", endpoints),
        (slices, slice),
        ("/api/v1/namespaces/kube-system/configmaps", authentication),
        ("/api/v1/namespaces/kube-system/configmaps", token_tracking),
    ])
}
