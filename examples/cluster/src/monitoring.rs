//! `/metrics` and the health endpoints of an agent or a standalone component.

use crate::Outcome;
use hyper::{Request, Response, header::CONTENT_TYPE, server::conn::http1, service::service_fn};
use hyper_util::rt::TokioIo;
use luthier::{core::MetricSet, env::Env};
use std::{future::ready, net::SocketAddr, sync::Arc, time::Duration};
use tokio::{net::TcpListener, sync::Semaphore};

/// Maximum number of concurrent connections. Further ones wait in the accept queue.
const MAX_CONNECTIONS: usize = 16;
/// Time limit for reading one request and writing its response.
const REQUEST_TIMEOUT: Duration = Duration::from_secs(10);

/// Serves the endpoints over plain HTTP, without authentication, until the process exits.
pub(crate) async fn serve(
    env: &Env,
    address: SocketAddr,
    metrics: impl Fn() -> String + Send + Sync + 'static,
) -> Outcome {
    let listener = TcpListener::bind(address).await;
    let listener = listener.map_err(|e| format!("cannot serve metrics on {address}: {e}"))?;
    let (metrics, health) = (Arc::new(metrics), env.health().clone());
    let service = service_fn(move |request: Request<_>| {
        let (path, query) = (request.uri().path(), request.uri().query().unwrap_or(""));
        // These components serve no API requests, so readiness is the same as health.
        let path = if path == "/readyz" { "/healthz" } else { path };
        let (status, text) = match health.respond(path, query, false) {
            Some(response) => response,
            None if path == "/metrics" => {
                let checks = MetricSet::default().with_health(&health);
                (200, format!("{}{checks}", metrics()))
            }
            None => (
                404,
                "not found: try /metrics, /livez, /readyz and /healthz\n".to_owned(),
            ),
        };
        let response = Response::builder().status(status);
        ready(
            response
                .header(CONTENT_TYPE, "text/plain; version=0.0.4")
                .body(text),
        )
    });
    let (tasks, permits) = (env.clone(), Arc::new(Semaphore::new(MAX_CONNECTIONS)));
    let accepting = async move {
        while let Ok(permit) = permits.clone().acquire_owned().await {
            let Ok((stream, _)) = listener.accept().await else {
                tasks.sleep(Duration::from_secs(1)).await; // out of file descriptors, most likely
                continue;
            };
            let connection = http1::Builder::new()
                .keep_alive(false)
                .serve_connection(TokioIo::new(stream), service.clone());
            let clock = tasks.clone();
            let connection = async move {
                let _ = clock.timeout(REQUEST_TIMEOUT, connection).await;
                drop(permit);
            };
            tasks.spawn("metrics request", connection).detach();
        }
    };
    env.spawn("metrics", accepting).detach();
    Ok(())
}
