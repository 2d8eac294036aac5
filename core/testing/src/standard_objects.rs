//! The objects that every cluster has, but that a control plane without a port does not create.
//!
//! Sources: `pkg/controlplane/reconcilers`, and `clusterauthenticationtrust` and
//! `legacytokentracking` in `pkg/controlplane/controller`.

use super::{Result, TestCluster, shared::Shared};
use k8s_openapi::jiff::Timestamp;
use serde_json::{Value, json};

/// The masters' addresses lie beyond those of the nodes.
const MASTER_NETWORK: &str = "10.0.255";
const API_PORT: u16 = 6443;

/// Returns the content of `kube-root-ca.crt`: the CA that programs trust, and that of the ports.
pub(super) fn root_ca_pem(shared: &Shared) -> String {
    let of_ports = shared.port_authority.as_ref();
    let of_ports = of_ports.map_or("", |authority| authority.certificate_pem());
    [of_ports, shared.authority.certificate_pem()].concat()
}

/// Creates the objects once. No task keeps them, so that an idle cluster has no further timer.
pub(super) async fn create(cluster: &TestCluster) -> Result {
    for (collection, object) in objects(cluster.shared())? {
        let request = http::Request::post(format!("{collection}?fieldManager=kube-apiserver"))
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
