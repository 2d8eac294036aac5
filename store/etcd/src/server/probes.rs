//! The plain HTTP endpoints: health checks, metrics and version.

use super::{ServerState, VERSION};
use futures::FutureExt;
use http::{HeaderValue, Response, StatusCode, Uri, header::CONTENT_TYPE};
use http_body_util::Full;
use tonic::{Status, body::Body};

const JSON: &str = "application/json";
const METRICS: &str = "application/openmetrics-text; version=1.0.0; charset=utf-8";
const TEXT: &str = "text/plain; charset=utf-8";

impl ServerState {
    pub(super) async fn probe(&self, uri: &Uri) -> Response<Body> {
        let ok = || response(StatusCode::OK, TEXT, "ok\n");
        let result = match uri.path() {
            "/health" | "/livez" | "/readyz" if self.store.failed().now_or_never().is_some() => {
                Err(Status::unavailable("the store has stopped"))
            }
            "/health" => Ok(self.health(uri.query().unwrap_or_default()).await),
            // Succeeds without a quorum, since a restart would not restore one.
            "/livez" => self.cluster().await.map(|_| ok()),
            "/readyz" => self.status().await.map(|_| ok()),
            "/metrics" => self
                .metrics()
                .await
                .map(|text| response(StatusCode::OK, METRICS, text)),
            "/version" => {
                let text = format!(r#"{{"etcdserver":"{VERSION}","etcdcluster":"{VERSION}"}}"#);
                Ok(response(StatusCode::OK, JSON, text))
            }
            _ => Ok(response(
                StatusCode::NOT_FOUND,
                TEXT,
                "404 page not found\n",
            )),
        };
        result.unwrap_or_else(|e: Status| {
            response(StatusCode::SERVICE_UNAVAILABLE, TEXT, e.message())
        })
    }

    /// Handles `/health`. kubeadm's liveness probe adds `serializable=true&exclude=NOSPACE`.
    async fn health(&self, query: &str) -> Response<Body> {
        let has = |wanted| query.split('&').any(|parameter| parameter == wanted);
        let status = if has("serializable=true") {
            self.cluster().await.map(|local| local.store)
        } else {
            self.status().await
        };
        let (code, reason) = match status {
            Ok(status) if !status.no_space || has("exclude=NOSPACE") => (StatusCode::OK, ""),
            Ok(_) => (StatusCode::SERVICE_UNAVAILABLE, "ALARM NOSPACE"),
            Err(_) => (StatusCode::SERVICE_UNAVAILABLE, "RAFT NO LEADER"),
        };
        let healthy = code.is_success();
        response(
            code,
            JSON,
            format!(r#"{{"health":"{healthy}","reason":"{reason}"}}"#),
        )
    }
}

fn response(code: StatusCode, kind: &'static str, text: impl Into<String>) -> Response<Body> {
    let mut response = Response::new(Body::new(Full::from(text.into())));
    *response.status_mut() = code;
    response
        .headers_mut()
        .insert(CONTENT_TYPE, HeaderValue::from_static(kind));
    response
}
