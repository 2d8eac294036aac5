//! Test-only: raw requests to a server in the same process.

use bytes::Bytes;
use http::{Request, Response};
use http_body_util::BodyExt;
use kube::client::Body;
use luthier_apiserver::{ApiServer, Identity};
use luthier_env::Env;
use luthier_store::MemoryStore;
use serde_json::{Value, json};
use std::{sync::Arc, time::Duration};

pub(super) const PROTOBUF: &str = "application/vnd.kubernetes.protobuf";
pub(super) const MAPS: &str = "/api/v1/namespaces/default/configmaps";
pub(super) const DEFINITIONS: &str = "/apis/apiextensions.k8s.io/v1/customresourcedefinitions";
pub(super) const FOOS: &str = "/apis/example.com/v1/namespaces/default/foos";

pub(super) async fn simulated() -> ApiServer {
    let env = Env::simulated(1);
    let store = Arc::new(MemoryStore::new(&env));
    ApiServer::builder(env, store).build().await.unwrap()
}

/// Sends `METHOD PATH` as an administrator, and returns when the head of the response is there.
pub(super) async fn open(
    api: &ApiServer,
    line: &str,
    headers: &[(&str, &str)],
    body: impl Into<Bytes>,
) -> Response<Body> {
    let (method, path) = line.split_once(' ').unwrap();
    let mut request = Request::builder().method(method).uri(path);
    for (name, value) in headers {
        request = request.header(*name, *value);
    }
    let request = request.body(Body::from(body.into())).unwrap();
    api.client(Identity::admin()).send(request).await.unwrap()
}

/// Sends a request like [`open`], and reads the whole body.
pub(super) async fn send(
    api: &ApiServer,
    line: &str,
    headers: &[(&str, &str)],
    body: impl Into<Bytes>,
) -> Response<Bytes> {
    let (head, body) = open(api, line, headers, body).await.into_parts();
    Response::from_parts(head, body.collect().await.unwrap().to_bytes())
}

pub(super) fn json_of(response: &Response<Bytes>) -> Value {
    serde_json::from_slice(response.body()).unwrap()
}

pub(super) async fn get(api: &ApiServer, path: &str) -> Value {
    json_of(&send(api, &format!("GET {path}"), &[], "").await)
}

/// Sends JSON, as a merge patch for PATCH, and expects success.
pub(super) async fn write(api: &ApiServer, line: &str, body: Value) -> Value {
    let media = if line.starts_with("PATCH") {
        "application/merge-patch+json"
    } else {
        "application/json"
    };
    let response = send(api, line, &[("content-type", media)], body.to_string()).await;
    assert!(response.status().is_success(), "{line}: {response:?}");
    json_of(&response)
}

/// Returns the definition of the kind Foo.
pub(super) fn definition(schema: Value) -> Value {
    let version = json!({
        "name": "v1", "served": true, "storage": true, "subresources": {"status": {}},
        "schema": {"openAPIV3Schema": schema},
    });
    let names = json!({"kind": "Foo", "plural": "foos"});
    json!({
        "apiVersion": "apiextensions.k8s.io/v1", "kind": "CustomResourceDefinition",
        "metadata": {"name": "foos.example.com"},
        "spec": {"group": "example.com", "scope": "Namespaced", "names": names, "versions": [version]},
    })
}

pub(super) async fn define(api: &ApiServer, schema: Value) {
    write(api, &format!("POST {DEFINITIONS}"), definition(schema)).await;
    settle(api).await;
}

/// Lets the server's own tasks run until they are idle. Time must be paused.
pub(super) async fn settle(api: &ApiServer) {
    api.server().env.sleep(Duration::from_millis(1)).await;
}

pub(super) fn anything() -> Value {
    json!({"type": "object", "x-kubernetes-preserve-unknown-fields": true})
}

pub(super) fn foo(name: &str) -> Value {
    json!({"apiVersion": "example.com/v1", "kind": "Foo", "metadata": {"name": name}})
}

/// Creates a pod in `default` that is bound to the node `n`.
pub(super) async fn bound_pod(api: &ApiServer, name: &str) {
    let account = json!({"metadata": {"name": name}});
    write(
        api,
        "POST /api/v1/namespaces/default/serviceaccounts",
        account,
    )
    .await;
    let containers = json!([{"name": "c", "image": "i"}]);
    let spec = json!({"nodeName": "n", "serviceAccountName": name, "containers": containers});
    let pod = json!({"metadata": {"name": name}, "spec": spec});
    write(api, "POST /api/v1/namespaces/default/pods", pod).await;
}
