//! `/metrics` and the health endpoints of a process that runs control loops.

use crate::Informers;
use hyper::{Request, Response, header::CONTENT_TYPE, server::conn::http1, service::service_fn};
use hyper_util::rt::TokioIo;
use luthier_core::MetricSet;
use luthier_env::{Env, Os, Task, lock};
use luthier_macros::compiled_once;
use std::{
    fmt,
    future::ready,
    io,
    net::SocketAddr,
    sync::{Arc, Mutex},
    time::Duration,
};
use tokio::{net::TcpListener, sync::Semaphore};

/// Maximum number of concurrent connections. Further ones wait in the accept queue.
const MAX_CONNECTIONS: usize = 16;
/// Time limit for reading one request and writing its response.
const REQUEST_TIMEOUT: Duration = Duration::from_secs(10);

/// The health and metrics endpoints of a process. Clones share their settings.
///
/// | path | response |
/// |---|---|
/// | `/livez` | 200 while the process responds |
/// | `/healthz` | 500 while a non-advisory check of [`Env::health`] fails |
/// | `/readyz` | like `/healthz`; also 500, with their names, while caches have not synced |
/// | `/metrics` | the given metrics and those of the checks, in Prometheus' text format |
///
/// ```
/// # tokio::runtime::Builder::new_current_thread().enable_time()
/// #     .start_paused(true).build().unwrap().block_on(async {
/// # let env = luthier_env::Env::simulated(1);
/// let monitoring = luthier_kube::Monitoring::new(&env).with_metrics(|| "orders 3\n".to_owned());
/// assert_eq!(monitoring.respond("/readyz"), (200, "ok".to_owned()));
/// assert!(monitoring.respond("/metrics").1.starts_with("orders 3\n"));
/// # });
/// ```
#[derive(Clone)]
pub struct Monitoring {
    env: Env,
    sources: Arc<Mutex<Sources>>,
}

#[derive(Clone, Default)]
struct Sources {
    metrics: Vec<Arc<dyn Fn() -> String + Send + Sync>>,
    /// Each returns the reasons why the process is not ready.
    readiness: Vec<Arc<dyn Fn() -> Vec<String> + Send + Sync>>,
}

impl fmt::Debug for Monitoring {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Monitoring").finish_non_exhaustive()
    }
}

impl Monitoring {
    /// Creates the endpoints for the health checks of `env`.
    pub fn new(env: &Env) -> Self {
        Self {
            env: env.clone(),
            sources: Arc::default(),
        }
    }

    /// Adds the text that `metrics` returns at each scrape to `/metrics`.
    pub fn with_metrics(self, metrics: impl Fn() -> String + Send + Sync + 'static) -> Self {
        lock(&self.sources).metrics.push(Arc::new(metrics));
        self
    }

    /// Fails `/readyz` while a cache of `informers` has not synced.
    pub fn with_informers(self, informers: &Informers) -> Self {
        let informers = informers.clone();
        self.with_readiness(move || unsynced(&informers))
    }

    pub(crate) fn with_readiness(
        self,
        reasons: impl Fn() -> Vec<String> + Send + Sync + 'static,
    ) -> Self {
        lock(&self.sources).readiness.push(Arc::new(reasons));
        self
    }

    /// Returns the HTTP status and the text for a path with an optional query, without a socket.
    pub fn respond(&self, target: &str) -> (u16, String) {
        let (mut path, query) = target.split_once('?').unwrap_or((target, ""));
        let health = self.env.health();
        let sources = lock(&self.sources).clone();
        if path == "/metrics" {
            let mut text = String::new();
            for metrics in &sources.metrics {
                text += &metrics();
                if !text.is_empty() && !text.ends_with('\n') {
                    text.push('\n');
                }
            }
            let checks = MetricSet::default().with_health(health);
            return (200, format!("{text}{checks}"));
        }
        if path == "/readyz" {
            let reasons = sources.readiness.iter().flat_map(|reasons| reasons());
            let lines: String = reasons.map(|reason| format!("[-]{reason}\n")).collect();
            if !lines.is_empty() {
                return (500, format!("{lines}readyz check failed\n"));
            }
            // The process serves no API requests, so readiness is otherwise the same as health.
            path = "/healthz";
        }
        health.respond(path, query, false).unwrap_or_else(|| {
            let text = "not found: try /metrics, /livez, /readyz and /healthz\n";
            (404, text.to_owned())
        })
    }

    /// Serves the endpoints on `address` over plain HTTP, without authentication. Port 0 selects a
    /// free port.
    ///
    /// # Errors
    /// Fails if the address cannot be bound, and in a simulation, which has no sockets.
    #[compiled_once]
    pub async fn listen(&self, address: SocketAddr) -> io::Result<MonitoringServer> {
        let Some(os) = self.env.os() else {
            let cause = "a simulation has no sockets; call Monitoring::respond";
            return Err(io::Error::new(io::ErrorKind::Unsupported, cause));
        };
        self.listen_on(os, address)
    }

    pub(crate) fn listen_on(
        &self,
        os: Os<'_>,
        address: SocketAddr,
    ) -> io::Result<MonitoringServer> {
        let listener = TcpListener::from_std(os.listen(address)?)?;
        Ok(MonitoringServer {
            address: listener.local_addr()?,
            task: Some(self.env.spawn("metrics", self.clone().accept(listener))),
        })
    }

    async fn accept(self, listener: TcpListener) {
        let env = self.env.clone();
        let service = service_fn(move |request: Request<_>| {
            let target = request.uri().path_and_query();
            let (status, text) = self.respond(target.map_or("", |target| target.as_str()));
            let response = Response::builder().status(status);
            let response = response.header(CONTENT_TYPE, "text/plain; version=0.0.4");
            ready(response.body(text))
        });
        let permits = Arc::new(Semaphore::new(MAX_CONNECTIONS));
        while let Ok(permit) = permits.clone().acquire_owned().await {
            let Ok((stream, _)) = listener.accept().await else {
                env.sleep(Duration::from_secs(1)).await; // out of file descriptors, most likely
                continue;
            };
            let connection = http1::Builder::new()
                .keep_alive(false)
                .serve_connection(TokioIo::new(stream), service.clone());
            let clock = env.clone();
            let connection = async move {
                let _ = clock.timeout(REQUEST_TIMEOUT, connection).await;
                drop(permit);
            };
            env.spawn("metrics request", connection).detach();
        }
    }
}

pub(crate) fn unsynced(informers: &Informers) -> Vec<String> {
    let names = informers.unsynced().into_iter();
    names.map(|n| format!("cache {n} has not synced")).collect()
}

/// An open port with the endpoints of a [`Monitoring`]. Dropping it closes the port.
#[derive(Debug)]
#[must_use = "dropping it closes the port; call detach() to keep it open"]
pub struct MonitoringServer {
    address: SocketAddr,
    task: Option<Task<()>>,
}

impl MonitoringServer {
    /// Returns the address that was bound.
    pub fn address(&self) -> SocketAddr {
        self.address
    }

    /// Keeps the port open until the process exits.
    pub fn detach(mut self) {
        self.task = None;
    }

    /// Closes the port, and returns once it can be bound again.
    pub async fn stop(mut self) {
        if let Some(task) = self.task.take() {
            task.abort();
            let _aborted = task.await;
        }
    }
}

impl Drop for MonitoringServer {
    fn drop(&mut self) {
        if let Some(task) = &self.task {
            task.abort();
        }
    }
}
