//! The HTTP/2 connection to etcd, with failover between endpoints.

use crate::{
    cork::{Corked, Socket},
    proto::AuthenticateRequest,
    status::AUTH_NOT_ENABLED,
    streams::StreamExecutor,
};
use futures::{FutureExt, future::BoxFuture, future::Shared};
use http::{HeaderValue, Uri, uri::Authority};
use hyper::{body::Incoming, client::conn::http2};
use hyper_util::rt::{TokioIo, TokioTimer};
use luthier_env::{Env, lock};
use rustls::pki_types::ServerName;
use std::{
    error::Error as StdError,
    fmt, io,
    sync::{Arc, Mutex, MutexGuard},
    task::{Context, Poll},
    time::Duration,
};
use tokio::net::{TcpStream, UnixStream};
use tokio_rustls::TlsConnector;
use tonic::{Status, body::Body};

/// Timeout for connecting to one endpoint.
const CONNECT_TIMEOUT: Duration = Duration::from_secs(5);
/// Idle time during a call after which the server is pinged. It has half this time to respond. etcd
/// disconnects clients that ping within 5 s, or without an active call.
const KEEPALIVE_INTERVAL: Duration = Duration::from_secs(6);
/// HTTP/2 receive window per stream.
const STREAM_WINDOW_BYTES: u32 = 2 << 20;
/// HTTP/2 receive window per connection, large enough that unread watches cannot exhaust it.
const CONNECTION_WINDOW_BYTES: u32 = i32::MAX as u32;
const ALL_CLOSED: &str = "every connection was closed before the request could be sent";

/// A gRPC channel to one of several endpoints, for the clients in [`proto`](crate::proto).
///
/// It connects on first use, and fails over to the next endpoint when the connection breaks. Clones
/// share the connection.
///
/// ```
/// use luthier_env::Env;
/// use luthier_store_etcd::{Channel, proto::kv_client::KvClient};
///
/// # tokio::runtime::Runtime::new().unwrap().block_on(async {
/// let env = Env::real();
/// let kv = KvClient::new(Channel::new(&env, ["http://10.0.0.1:2379"], None).unwrap());
///
/// // An `https` endpoint needs a TLS configuration.
/// assert!(Channel::new(&env, ["https://10.0.0.1:2379"], None).is_err());
/// # });
/// ```
#[derive(Clone)]
pub struct Channel(Arc<Inner>);

struct Inner {
    env: Env,
    endpoints: Vec<Endpoint>,
    tls: Option<TlsConnector>,
    state: Mutex<State>,
}

#[derive(Default)]
struct State {
    connection: Option<Connection>,
    /// The ID of the latest connection, incremented for each new one.
    connection_id: u64,
    /// The index of the endpoint to try first when reconnecting.
    endpoint: usize,
    /// The auth token, if etcd has authentication enabled.
    token: Option<HeaderValue>,
}

impl State {
    fn is_current(&self, id: u64) -> bool {
        self.connection_id == id && self.connection.is_some()
    }
}

/// The connection and the token with which a channel sends requests.
#[derive(PartialEq)]
pub(crate) struct Session {
    connection_id: u64,
    token: Option<HeaderValue>,
}

type Connection = Shared<BoxFuture<'static, Result<Connected, NotSent>>>;

#[derive(Clone)]
struct Connected {
    requests: http2::SendRequest<Body>,
    endpoint: usize,
}

/// A parsed client URL.
#[derive(Clone, Debug, PartialEq, Eq)]
struct Endpoint {
    tls: bool,
    /// The host, or the path of a Unix socket if `port` is `None`.
    host: String,
    port: Option<u16>,
    authority: Authority,
}

/// The error for a request that reached no server, and so is safe to retry.
#[derive(Clone, Debug)]
pub(crate) struct NotSent(String);

impl fmt::Display for NotSent {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(&self.0)
    }
}

impl StdError for NotSent {}

impl From<NotSent> for Status {
    fn from(reason: NotSent) -> Self {
        let mut status = Self::unavailable(reason.0.clone());
        status.set_source(Arc::new(reason));
        status
    }
}

impl fmt::Debug for Channel {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let all = self.0.endpoints.iter().map(|e| &e.authority);
        f.debug_list().entries(all).finish()
    }
}

impl Endpoint {
    fn parse(url: &str) -> Result<Self, String> {
        let invalid = |reason: &str| {
            // It may be a database's connection string, with a password.
            if url.contains(['@', '=']) {
                return format!("invalid etcd endpoint: {reason}");
            }
            format!("invalid etcd endpoint `{url}`: {reason}")
        };
        if let Some(path) = url.strip_prefix("unix://") {
            return Ok(Self {
                tls: false,
                host: path.to_owned(),
                port: None,
                authority: Authority::from_static("localhost"),
            });
        }
        let uri: Uri = url
            .parse()
            .map_err(|e| invalid(&format!("not a URL: {e}")))?;
        let tls = match uri.scheme_str() {
            Some("https") => true,
            Some("http") => false,
            _ => return Err(invalid("expected the scheme http://, https:// or unix://")),
        };
        let authority = uri.authority().ok_or_else(|| invalid("missing host"))?;
        if !matches!(uri.path(), "" | "/") || uri.query().is_some() {
            return Err(invalid("must not have a path or query"));
        }
        let host = authority.host().trim_matches(['[', ']']);
        Ok(Self {
            tls,
            host: host.to_owned(),
            port: Some(authority.port_u16().unwrap_or(2379)),
            authority: authority.clone(),
        })
    }
}

impl Channel {
    /// Creates a channel to `endpoints`, given as `https://host:port`, `http://host:port` or
    /// `unix://path`. It does not connect yet.
    ///
    /// # Errors
    /// A message if `endpoints` is empty, an endpoint is malformed, or an `https` endpoint is given
    /// without `tls`.
    pub fn new(
        env: &Env,
        endpoints: impl IntoIterator<Item = impl AsRef<str>>,
        tls: Option<Arc<rustls::ClientConfig>>,
    ) -> Result<Self, String> {
        let endpoints = endpoints.into_iter();
        let endpoints: Vec<_> = endpoints
            .map(|url| Endpoint::parse(url.as_ref()))
            .collect::<Result<_, _>>()?;
        if endpoints.is_empty() {
            return Err("at least one etcd endpoint is required".to_owned());
        }
        if tls.is_none()
            && let Some(e) = endpoints.iter().find(|e| e.tls)
        {
            return Err(format!(
                "the endpoint {} needs a TLS configuration",
                e.authority
            ));
        }
        let tls = tls.map(|tls| {
            let mut tls = rustls::ClientConfig::clone(&tls);
            tls.alpn_protocols = vec![b"h2".to_vec()];
            TlsConnector::from(Arc::new(tls))
        });
        Ok(Self(Arc::new(Inner {
            env: env.clone(),
            endpoints,
            tls,
            state: Mutex::default(),
        })))
    }

    /// Waits up to `timeout` per endpoint for a usable connection, and returns its ID.
    pub(crate) async fn connect(&self, timeout: Duration) -> Result<u64, NotSent> {
        // This also discards a closed connection, so that the ID below belongs to the one awaited.
        if let Some(live) = self.0.live().now_or_never() {
            return live.map(|(id, _)| id);
        }
        for _ in &self.0.endpoints {
            let (id, _) = self.0.connection();
            match self.0.env.timeout(timeout, self.0.live()).await {
                Ok(live) => return live.map(|(id, _)| id),
                Err(_) => self.abandon(id),
            }
        }
        Err(NotSent("timed out connecting to every endpoint".to_owned()))
    }

    pub(crate) fn session(&self) -> Session {
        let state = self.0.state();
        Session {
            connection_id: state.connection_id,
            token: state.token.clone(),
        }
    }

    /// Abandons connection `id` for the next endpoint. Repeated calls with one ID advance only
    /// once.
    pub(crate) fn abandon(&self, id: u64) {
        let mut state = self.0.state();
        if state.connection_id == id
            && let Some(connection) = state.connection.take()
        {
            let connected = connection.peek().and_then(|c| c.as_ref().ok());
            state.endpoint = connected.map_or(state.endpoint, |c| c.endpoint) + 1;
        }
    }

    /// Authenticates and stores the token for later requests. Succeeds if auth is disabled.
    pub(crate) async fn login(&self, user: &str, password: &str) -> Result<(), Status> {
        let request = AuthenticateRequest {
            name: user.to_owned(),
            password: password.to_owned(),
        };
        let mut auth = crate::proto::auth_client::AuthClient::new(self.clone());
        let token = match auth.authenticate(request).await {
            Err(status) if AUTH_NOT_ENABLED.is(&status) => None,
            response => Some(HeaderValue::try_from(response?.into_inner().token)),
        };
        self.0.state().token = token
            .transpose()
            .map_err(|e| Status::internal(e.to_string()))?;
        Ok(())
    }
}

impl Inner {
    fn state(&self) -> MutexGuard<'_, State> {
        lock(&self.state)
    }

    /// Returns the current connection and its ID, and starts connecting if there is none.
    fn connection(self: &Arc<Self>) -> (u64, Connection) {
        let mut state = self.state();
        if let Some(connection) = &state.connection {
            return (state.connection_id, connection.clone());
        }
        let inner = self.clone();
        let first = state.endpoint;
        let connection = async move { inner.connect(first).await }.boxed().shared();
        state.connection_id += 1;
        state.connection = Some(connection.clone());
        (state.connection_id, connection)
    }

    /// Returns an open connection and its ID, replacing one that was closed while idle.
    async fn live(self: &Arc<Self>) -> Result<(u64, Connected), NotSent> {
        for _ in 0..=self.endpoints.len() {
            let (id, connection) = self.connection();
            let connected = connection.await.inspect_err(|_| self.mark_broken(id, 0))?;
            if !self.state().is_current(id) {
                continue; // Another request has abandoned it.
            }
            if !connected.requests.is_closed() {
                return Ok((id, connected));
            }
            self.mark_broken(id, connected.endpoint + 1);
        }
        Err(NotSent(ALL_CLOSED.to_owned()))
    }

    /// Discards connection `id`, and makes `next` the endpoint to try first.
    fn mark_broken(&self, id: u64, next: usize) {
        let mut state = self.state();
        if state.connection_id == id {
            state.connection = None;
            state.endpoint = next;
        }
    }

    /// Tries every endpoint, starting at index `first`.
    async fn connect(&self, first: usize) -> Result<Connected, NotSent> {
        let mut errors = vec![];
        for n in first..first + self.endpoints.len() {
            let endpoint = &self.endpoints[n % self.endpoints.len()];
            let tried = self.env.timeout(CONNECT_TIMEOUT, self.dial(endpoint)).await;
            let timeout = || io::Error::from(io::ErrorKind::TimedOut);
            match tried.unwrap_or_else(|_| Err(timeout().into())) {
                Ok(requests) => {
                    return Ok(Connected {
                        requests,
                        endpoint: n,
                    });
                }
                Err(e) => errors.push(format!("{}: {e}", endpoint.authority)),
            }
        }
        Err(NotSent(format!(
            "cannot connect to any endpoint ({})",
            errors.join("; ")
        )))
    }

    async fn dial(
        &self,
        endpoint: &Endpoint,
    ) -> Result<http2::SendRequest<Body>, Box<dyn StdError + Send + Sync>> {
        let Some(port) = endpoint.port else {
            return self
                .handshake(UnixStream::connect(&endpoint.host).await?)
                .await;
        };
        let stream = TcpStream::connect((&endpoint.host[..], port)).await?;
        stream.set_nodelay(true)?;
        match &self.tls {
            Some(tls) if endpoint.tls => {
                let name = ServerName::try_from(endpoint.host.clone())?;
                let stream = tls
                    .connect(name, stream)
                    .await
                    .map_err(crate::tls::readable)?;
                self.handshake(stream).await
            }
            _ => self.handshake(stream).await,
        }
    }

    async fn handshake(
        &self,
        stream: impl Socket,
    ) -> Result<http2::SendRequest<Body>, Box<dyn StdError + Send + Sync>> {
        let streams = StreamExecutor::default();
        let socket = Corked::new(stream);
        let (requests, connection) = http2::Builder::new(streams.clone())
            .timer(TokioTimer::new())
            .initial_stream_window_size(STREAM_WINDOW_BYTES)
            .initial_connection_window_size(CONNECTION_WINDOW_BYTES)
            .keep_alive_interval(KEEPALIVE_INTERVAL)
            .keep_alive_timeout(KEEPALIVE_INTERVAL / 2)
            .handshake(TokioIo::new(socket.clone()))
            .await?;
        let work = async move {
            if let Err(error) = streams.drive(connection, socket).await {
                tracing::debug!(%error, "connection to etcd failed");
            }
        };
        self.env.spawn("etcd/client", work).detach();
        Ok(requests)
    }

    async fn send(
        self: Arc<Self>,
        mut request: http::Request<Body>,
    ) -> Result<http::Response<Incoming>, Status> {
        if let Some(token) = self.state().token.clone()
            && request.uri().path() != "/etcdserverpb.Auth/Authenticate"
        {
            request.headers_mut().insert("token", token);
        }
        let path = request.uri().path_and_query().cloned();
        for _ in 0..=self.endpoints.len() {
            let (id, mut connected) = self.live().await?;
            let endpoint = &self.endpoints[connected.endpoint % self.endpoints.len()];
            let mut uri = Uri::builder()
                .scheme(if endpoint.tls { "https" } else { "http" })
                .authority(endpoint.authority.clone());
            if let Some(path) = &path {
                uri = uri.path_and_query(path.clone());
            }
            *request.uri_mut() = uri
                .build()
                .map_err(|e| Status::internal(format!("invalid request URI: {e}")))?;
            match connected.requests.try_send_request(request).await {
                Ok(response) => return Ok(response),
                Err(mut e) => {
                    self.mark_broken(id, connected.endpoint + 1);
                    match e.take_message() {
                        Some(unsent) => request = unsent,
                        None => return Err(Status::unavailable(e.into_error().to_string())),
                    }
                }
            }
        }
        Err(NotSent(ALL_CLOSED.to_owned()).into())
    }
}

impl tower::Service<http::Request<Body>> for Channel {
    type Response = http::Response<Incoming>;
    type Error = Status;
    type Future = BoxFuture<'static, Result<Self::Response, Status>>;

    fn poll_ready(&mut self, _: &mut Context<'_>) -> Poll<Result<(), Status>> {
        Poll::Ready(Ok(()))
    }

    fn call(&mut self, request: http::Request<Body>) -> Self::Future {
        self.0.clone().send(request).boxed()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn endpoint_parser_accepts_only_host_urls() {
        let e = Endpoint::parse("https://[::1]:2390/").expect("a valid URL");
        assert_eq!((e.tls, &e.host[..], e.port), (true, "::1", Some(2390)));
        assert_eq!(
            Endpoint::parse("http://a").expect("a valid URL").port,
            Some(2379)
        );
        for (bad, reason) in [
            ("a:2379", "scheme"),
            ("ftp://x", "scheme"),
            ("http://a/b", "path"),
            ("http://", "URL"),
        ] {
            let message = Endpoint::parse(bad).expect_err("an invalid URL");
            assert!(
                message.contains(bad) && message.contains(reason),
                "{message}"
            );
        }
    }
}
