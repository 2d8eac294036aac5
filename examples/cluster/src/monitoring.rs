//! `/metrics` and the health endpoints of a part that runs without an API server beside it.

use crate::Outcome;
use hyper::{Request, Response, header::CONTENT_TYPE, server::conn::http1, service::service_fn};
use hyper_util::rt::TokioIo;
use luthier::env::Env;
use std::{future::ready, net::SocketAddr, sync::Arc, time::Duration};
use tokio::{net::TcpListener, sync::Semaphore};

/// Further connections wait.
const CONNECTIONS: usize = 16;
/// For one request and its answer.
const PATIENCE: Duration = Duration::from_secs(10);

/// Answers over plain HTTP, to anyone, until the process ends.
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
        // Such a part takes no requests, so it is ready exactly when it is healthy.
        let path = if path == "/readyz" { "/healthz" } else { path };
        let (status, text) = match health.respond(path, query, false) {
            Some(response) => response,
            None if path == "/metrics" => (200, format!("{}{health}", metrics())),
            None => (
                404,
                "there are /metrics, /livez, /readyz and /healthz\n".to_owned(),
            ),
        };
        let response = Response::builder().status(status);
        ready(
            response
                .header(CONTENT_TYPE, "text/plain; version=0.0.4")
                .body(text),
        )
    });
    let (tasks, places) = (env.clone(), Arc::new(Semaphore::new(CONNECTIONS)));
    let accepting = async move {
        while let Ok(place) = places.clone().acquire_owned().await {
            let Ok((stream, _)) = listener.accept().await else {
                tasks.sleep(Duration::from_secs(1)).await; // out of file descriptors, most likely
                continue;
            };
            let answer = http1::Builder::new()
                .keep_alive(false)
                .serve_connection(TokioIo::new(stream), service.clone());
            let clock = tasks.clone();
            let answer = async move {
                let _ = clock.timeout(PATIENCE, answer).await;
                drop(place);
            };
            tasks.spawn("metrics request", answer).detach();
        }
    };
    env.spawn("metrics", accepting).detach();
    Ok(())
}
