//! The connection to the daemon: API version, time limits and errors.

use bollard::{
    API_DEFAULT_VERSION, BollardRequest, Docker,
    errors::Error as DockerError,
    query_parameters::{KillContainerOptions, RemoveContainerOptions},
};
use http::{HeaderValue, Uri};
use luthier_env::Env;
use luthier_runtime::{Error, ErrorKind, Result};
use std::{
    io,
    sync::{
        Arc,
        atomic::{AtomicUsize, Ordering::Relaxed},
    },
    time::Duration,
};

/// The default of the kubelet's `--runtime-request-timeout`.
pub(crate) const REQUEST_TIMEOUT: Duration = Duration::from_secs(120);
/// The interval between requests for a state that has no event.
pub(crate) const POLL_INTERVAL: Duration = Duration::from_millis(20);
const PING_TIMEOUT: Duration = Duration::from_secs(5);
/// Bollard's limit covers only a response's head, so [`Client::call`] applies its own.
const BOLLARD_TIMEOUT_SECONDS: u64 = 3600;
/// API 1.41 is that of Docker Engine 20.10.
const MIN_API_MINOR: usize = 41;

/// A client of one daemon.
#[derive(Clone, Debug)]
pub(crate) struct Client {
    pub(crate) api: Docker,
    pub(crate) socket: String,
    pub(crate) env: Env,
    minor: Arc<AtomicUsize>,
}

impl Client {
    /// Creates a client, without connecting.
    pub(crate) fn new(env: Env, endpoint: &str) -> Result<Self> {
        const OP: &str = "connect to Docker at";
        let socket = endpoint.strip_prefix("unix://").unwrap_or(endpoint);
        if !socket.starts_with('/') {
            let why = "expected the socket of a daemon on this machine, as unix:///PATH".into();
            return Err(Error::new(ErrorKind::InvalidConfig(why), OP, endpoint));
        }
        let minor = Arc::new(AtomicUsize::new(MIN_API_MINOR));
        let negotiated = minor.clone();
        let api = Docker::connect_with_unix(socket, BOLLARD_TIMEOUT_SECONDS, API_DEFAULT_VERSION)
            .map_err(|e| convert(e, OP, socket))?
            .with_request_modifier(move |request| correct(request, negotiated.load(Relaxed)));
        Ok(Self {
            api,
            socket: socket.to_owned(),
            env,
            minor,
        })
    }

    /// Chooses the newest API version that both sides have, and returns the daemon's release.
    pub(crate) async fn negotiate(&self) -> Result<String> {
        const OP: &str = "read the version of Docker at";
        self.ping().await?;
        let daemon = self.call(OP, &self.socket, self.api.version()).await?;
        let minor = common_minor(&daemon.api_version.unwrap_or_default())
            .map_err(|kind| Error::new(kind, OP, &self.socket))?;
        self.minor.store(minor, Relaxed);
        Ok(daemon.version.unwrap_or_default())
    }

    /// Returns the `N` of the API version 1.N in use.
    pub(crate) fn minor(&self) -> usize {
        self.minor.load(Relaxed)
    }

    /// Checks that the daemon responds.
    pub(crate) async fn ping(&self) -> Result<()> {
        let op = "connect to Docker at";
        let ping = self.api.ping();
        self.within(PING_TIMEOUT, op, &self.socket, ping).await?;
        Ok(())
    }

    /// Sends a signal to a container, if it runs. For `SIGKILL` the daemon waits for the exit.
    pub(crate) async fn signal(&self, id: &str, signal: &str) -> Result<()> {
        let signal = signal.to_owned();
        let request = self
            .api
            .kill_container(id, Some(KillContainerOptions { signal }));
        match self.call("signal", id, request).await {
            Err(e) if matches!(e.kind, ErrorKind::NotFound | ErrorKind::WrongState(_)) => Ok(()),
            other => other,
        }
    }

    /// Kills and removes a container with its anonymous volumes, if it exists.
    pub(crate) async fn remove_container(&self, id: &str) -> Result<()> {
        let deadline = self.env.now() + REQUEST_TIMEOUT;
        loop {
            let options = RemoveContainerOptions {
                v: true,
                force: true,
                link: false,
            };
            let request = self.api.remove_container(id, Some(options));
            match self.call("remove", id, request).await {
                // An earlier removal is still in progress
                Err(e)
                    if matches!(e.kind, ErrorKind::WrongState(_)) && self.env.now() < deadline =>
                {
                    self.env.sleep(POLL_INTERVAL).await;
                }
                other => return if_found(other).map(drop),
            }
        }
    }

    /// Waits for a response for at most [`REQUEST_TIMEOUT`].
    pub(crate) async fn call<T>(
        &self,
        op: &'static str,
        subject: &str,
        request: impl Future<Output = std::result::Result<T, DockerError>>,
    ) -> Result<T> {
        self.within(REQUEST_TIMEOUT, op, subject, request).await
    }

    async fn within<T>(
        &self,
        limit: Duration,
        op: &'static str,
        subject: &str,
        request: impl Future<Output = std::result::Result<T, DockerError>>,
    ) -> Result<T> {
        // Bollard's futures are large, and would be part of every caller's
        match self.env.timeout(limit, Box::pin(request)).await {
            Ok(response) => response.map_err(|e| convert(e, op, subject)),
            Err(_) => Err(unavailable(
                op,
                subject,
                format!("no response in {limit:?}"),
            )),
        }
    }
}

/// Creates an [`ErrorKind::Unavailable`] error with a cause.
pub(crate) fn unavailable(op: &'static str, subject: &str, why: impl Into<String>) -> Error {
    Error::new(ErrorKind::Unavailable, op, subject).with_source(io::Error::other(why.into()))
}

/// Turns [`ErrorKind::NotFound`] into `None`.
pub(crate) fn if_found<T>(result: Result<T>) -> Result<Option<T>> {
    match result {
        Err(e) if e.kind == ErrorKind::NotFound => Ok(None),
        other => other.map(Some),
    }
}

/// Converts an error of bollard.
pub(crate) fn convert(error: DockerError, op: &'static str, subject: &str) -> Error {
    let of = |kind| Error::new(kind, op, subject);
    match error {
        DockerError::DockerResponseServerError {
            status_code,
            message,
        } => match status_code {
            400 => of(ErrorKind::InvalidConfig(message)),
            404 => of(ErrorKind::NotFound).with_source(io::Error::other(message)),
            409 => of(ErrorKind::WrongState(message)),
            503 => unavailable(op, subject, message),
            _ => of(ErrorKind::Failed(message)),
        },
        DockerError::HyperLegacyError { err } => {
            let mut cause: &dyn std::error::Error = &err;
            while let Some(source) = cause.source() {
                cause = source;
            }
            unavailable(op, subject, cause.to_string())
        }
        DockerError::SocketNotFoundError(_) => {
            unavailable(op, subject, "the socket does not exist; start dockerd")
        }
        DockerError::HyperResponseError { .. }
        | DockerError::IOError { .. }
        | DockerError::RequestTimeoutError => of(ErrorKind::Unavailable).with_source(error),
        other => Error::failed(op, subject, other),
    }
}

fn common_minor(daemon: &str) -> std::result::Result<usize, ErrorKind> {
    match daemon.strip_prefix("1.").map(str::parse::<usize>) {
        Some(Ok(minor @ MIN_API_MINOR..)) => Ok(minor.min(API_DEFAULT_VERSION.minor_version)),
        _ => Err(ErrorKind::Unsupported(format!(
            "API version {daemon:?}; expected Docker Engine 20.10 (1.{MIN_API_MINOR}) or later"
        ))),
    }
}

/// Corrects two faults of bollard 0.21. It drops the version from every path, so that the daemon
/// would use its newest API. And it encodes credentials in standard Base64, which the daemon
/// silently discards if they contain `+` or `/`.
fn correct(mut request: BollardRequest, minor: usize) -> BollardRequest {
    let path = request.uri().path();
    if !matches!(path, "/version" | "/_ping") && !path.starts_with("/v1.") {
        let mut parts = request.uri().clone().into_parts();
        let target = parts.path_and_query.take();
        parts.path_and_query = target.and_then(|t| format!("/v1.{minor}{t}").parse().ok());
        if let Ok(uri) = Uri::from_parts(parts) {
            *request.uri_mut() = uri;
        }
    }
    if let Some(auth) = request.headers_mut().get_mut("X-Registry-Auth")
        && let Ok(text) = auth.to_str()
        && let Ok(url_safe) = HeaderValue::try_from(text.replace('+', "-").replace('/', "_"))
    {
        *auth = url_safe;
    }
    request
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn api_version_is_the_older_of_both_sides_and_at_least_1_41() {
        assert_eq!(common_minor("1.41"), Ok(41));
        assert_eq!(common_minor("1.200"), Ok(API_DEFAULT_VERSION.minor_version));
        for old in ["1.40", "", "x"] {
            assert!(common_minor(old).unwrap_err().to_string().contains("20.10"));
        }
    }

    #[test]
    fn request_gets_the_api_version_and_url_safe_credentials() {
        let request = http::Request::post("unix://00/images/create?tag=1")
            .header("X-Registry-Auth", "a+b/")
            .body(bollard::body_full(Default::default()));
        let request = correct(request.unwrap(), 44);
        assert_eq!(request.uri(), "unix://00/v1.44/images/create?tag=1");
        assert_eq!(request.headers()["X-Registry-Auth"], "a-b_");
    }

    #[tokio::test]
    async fn remote_endpoint_is_rejected() {
        let error = Client::new(Env::real(), "tcp://docker.test:2375").unwrap_err();
        assert!(error.to_string().contains("unix:///PATH"), "{error}");
    }
}
