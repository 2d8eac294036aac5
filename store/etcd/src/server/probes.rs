//! What load balancers, scripts and monitoring ask of an etcd without gRPC.

use super::{Core, VERSION};
use http::{HeaderValue, Response, StatusCode, Uri, header::CONTENT_TYPE};
use http_body_util::Full;
use tonic::{Status, body::Body};

const JSON: &str = "application/json";
const METRICS: &str = "application/openmetrics-text; version=1.0.0; charset=utf-8";
const TEXT: &str = "text/plain; charset=utf-8";

impl Core {
    pub(super) async fn probe(&self, uri: &Uri) -> Response<Body> {
        let ok = || answer(StatusCode::OK, TEXT, "ok\n");
        let answered = match uri.path() {
            "/health" => Ok(self.health(uri.query().unwrap_or_default()).await),
            // without a majority too: a restart would not bring one back
            "/livez" => self.cluster().await.map(|_| ok()),
            "/readyz" => self.status().await.map(|_| ok()),
            "/metrics" => self
                .metrics()
                .await
                .map(|text| answer(StatusCode::OK, METRICS, text)),
            "/version" => {
                let text = format!(r#"{{"etcdserver":"{VERSION}","etcdcluster":"{VERSION}"}}"#);
                Ok(answer(StatusCode::OK, JSON, text))
            }
            _ => Ok(answer(StatusCode::NOT_FOUND, TEXT, "404 page not found\n")),
        };
        answered
            .unwrap_or_else(|e: Status| answer(StatusCode::SERVICE_UNAVAILABLE, TEXT, e.message()))
    }

    /// With `serializable=true&exclude=NOSPACE` it is the probe of liveness that kubeadm gives an etcd.
    async fn health(&self, query: &str) -> Response<Body> {
        let has = |wanted| query.split('&').any(|parameter| parameter == wanted);
        let status = match has("serializable=true") {
            true => self.cluster().await.map(|here| here.store),
            false => self.status().await,
        };
        let (code, reason) = match status {
            Ok(status) if !status.no_space || has("exclude=NOSPACE") => (StatusCode::OK, ""),
            Ok(_) => (StatusCode::SERVICE_UNAVAILABLE, "ALARM NOSPACE"),
            Err(_) => (StatusCode::SERVICE_UNAVAILABLE, "RAFT NO LEADER"),
        };
        let well = code.is_success();
        answer(
            code,
            JSON,
            format!(r#"{{"health":"{well}","reason":"{reason}"}}"#),
        )
    }
}

fn answer(code: StatusCode, kind: &'static str, text: impl Into<String>) -> Response<Body> {
    let mut answer = Response::new(Body::new(Full::from(text.into())));
    *answer.status_mut() = code;
    answer
        .headers_mut()
        .insert(CONTENT_TYPE, HeaderValue::from_static(kind));
    answer
}
