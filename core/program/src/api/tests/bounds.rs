//! Bad requests, TLS, and the routes that a program cannot have.

use super::fixture::{Fleet, Game};
use crate::{
    ApiError, Call,
    api::{self, PlainHttp},
    objects::Kind,
    route::Route,
    site::Site,
};
use luthier_orchestrator::fleet::kit;
use serde_json::{Value, json};
use std::sync::Arc;
use tokio::io::{AsyncRead, AsyncReadExt, AsyncWrite, AsyncWriteExt};

/// Sends `request`, and returns all that arrives until the server closes the connection.
async fn exchange(mut socket: impl AsyncRead + AsyncWrite + Unpin, request: &str) -> String {
    socket.write_all(request.as_bytes()).await.unwrap();
    let mut response = String::new();
    socket.read_to_string(&mut response).await.unwrap();
    response
}

#[tokio::test]
async fn oversized_nested_or_malformed_body_is_refused_with_its_cause() {
    let fleet = Fleet::start().await;
    let sized = |body: &str| format!("content-length: {}\r\n\r\n{body}", body.len());
    let large = "x".repeat(1 << 20);
    for (rest, status, cause) in [
        // The refusal does not wait for the body.
        (
            "content-length: 99999999999\r\n\r\n".to_owned(),
            413,
            "at most 1048576 bytes",
        ),
        (
            format!("transfer-encoding: chunked\r\n\r\n100001\r\n{large}x\r\n"),
            413,
            "at most",
        ),
        (sized(&"[".repeat(500_000)), 400, "recursion limit exceeded"),
        (sized("name: a"), 400, "line 1 column"),
        (
            sized(r#"{"name": "a", "spec": {"mpa": ""}}"#),
            422,
            "spec.mpa: unknown field",
        ),
        (
            sized(r#"{"name": "a", "spec": {"map": 1}}"#),
            422,
            "spec.map: invalid type",
        ),
        (
            sized(&json!({"name": "a", "spec": {"map": large[..70_000]}}).to_string()),
            422,
            "65536",
        ),
    ] {
        let head = format!("authorization: Bearer {}\r\nconnection: close", fleet.token);
        let request = format!("POST /v1/works HTTP/1.1\r\n{head}\r\n{rest}");
        let response = exchange(fleet.socket().await, &request).await;
        let is_expected = response.starts_with(&format!("HTTP/1.1 {status}"));
        assert!(is_expected && response.contains(cause), "{response}");
    }
    assert!(fleet.client.list().await.unwrap().is_empty());
}

#[tokio::test]
async fn request_that_a_route_would_misread_is_refused() {
    let fleet = Fleet::start().await;
    for (line, status) in [
        ("GET /v1/works?state=running", 400),
        ("GET /v1/works?limit=0", 400),
        ("GET /v1/works?limit=1&limit=2", 400),
        ("GET /v1/works?since=5", 400),
        ("GET /v1/works?watch=true&since=0", 400),
        ("GET /v1/works?after=a", 400),
        ("GET /v1/works/Upper", 422),
        ("GET /v1/works/Upper/stream", 422),
        ("GET /v1/works/a/stream", 426),
        ("PATCH /v1/works/a", 405),
        ("GET /v1/work", 404),
        ("GET /v1/maps/panic", 500),
    ] {
        let error = fleet.call(line, Value::Null).await.json(status).await;
        assert_eq!(error["status"], status, "{line}");
    }
}

#[tokio::test]
async fn api_needs_tls_and_closes_a_connection_without_a_token() {
    let fleet = Fleet::start_with(PlainHttp::Refused).await;
    let request = "GET /readyz HTTP/1.1\r\n\r\n";
    let plain = exchange(fleet.socket().await, request).await;
    assert!(plain.contains("use https://"), "{plain}");

    let tls = luthier_pki::client_config(&fleet.env, kit::authority_pem(&fleet.server), None);
    let tls = tokio_rustls::TlsConnector::from(Arc::new(tls.unwrap()));
    for host in ["localhost", "127.0.0.1"] {
        let socket = tls.connect(host.try_into().unwrap(), fleet.socket().await);
        let response = exchange(socket.await.unwrap(), request).await;
        assert!(response.starts_with("HTTP/1.1 200"), "{response}");
    }
}

#[test]
fn route_or_kind_that_would_hide_another_is_refused() {
    let refusal = |site: Site<Game>| {
        let refused = api::guests(Arc::new(site), PlainHttp::Refused);
        refused.unwrap_err().to_string()
    };
    for (pattern, cause) in [
        ("GET /v1/works/newest", "in common"),
        ("GET /readyz", "reserved"),
        ("/v1/claim", "malformed"),
        ("POST v1/claim", "malformed"),
    ] {
        let mut site = Site::new("arena");
        let handler = async |_: Call<Game>, (): ()| Ok::<_, ApiError>(());
        site.routes.push(Route::of_user(pattern, handler));
        assert!(refusal(site).contains(cause), "{pattern}");
    }
    for plural in ["agents", "a/b", ""] {
        let mut site = Site::new("arena");
        site.kinds.push(Kind::new::<Game>(plural));
        assert!(refusal(site).contains(plural), "{plural}");
    }
}
