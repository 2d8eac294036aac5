use crate::{
    cork::{Corked, Socket},
    proto::AuthenticateRequest,
    status::AUTH_OFF,
    streams::Streams,
};
use futures::{FutureExt, future::BoxFuture, future::Shared};
use http::{HeaderValue, Uri, uri::Authority};
use hyper::{body::Incoming, client::conn::http2};
use hyper_util::rt::{TokioIo, TokioTimer};
use luthier_env::Env;
use rustls::pki_types::ServerName;
use std::{
    error::Error as StdError,
    fmt, io,
    sync::{Arc, Mutex, MutexGuard, PoisonError},
    task::{Context, Poll},
    time::Duration,
};
use tokio::net::{TcpStream, UnixStream};
use tokio_rustls::TlsConnector;
use tonic::{Status, body::Body};

/// How long a connection may take to be there.
const CONNECT: Duration = Duration::from_secs(5);
/// A server that says nothing during a call for so long is pinged, and has half as long to answer. etcd hangs up on clients that ping
/// within 5 s, or without a call.
const ALIVE: Duration = Duration::from_secs(6);
/// What a server may send before it is read: on one stream, on the connection. Watches that nobody reads must not use up the second.
const WINDOWS: (u32, u32) = (2 << 20, i32::MAX as u32);
const ALL_BROKE: &str = "every connection broke at once";

/// A connection to one of several endpoints, for the clients in [`proto`](crate::proto). Clones share it.
///
/// It is made when it is first needed, and when it breaks the next endpoint takes over.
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
    /// How many there have been: tells one from the next.
    count: u64,
    /// Where to begin the next time.
    endpoint: usize,
    /// Shows who we are, where users are asked for.
    token: Option<HeaderValue>,
}

impl State {
    fn is_current(&self, number: u64) -> bool {
        self.count == number && self.connection.is_some()
    }
}

type Connection = Shared<BoxFuture<'static, Result<Connected, NotSent>>>;

#[derive(Clone)]
struct Connected {
    requests: http2::SendRequest<Body>,
    endpoint: usize,
}

/// Where a member answers.
#[derive(Clone, Debug, PartialEq, Eq)]
struct Endpoint {
    tls: bool,
    /// Without a port, the path of a Unix socket.
    host: String,
    port: Option<u16>,
    authority: Authority,
}

/// Nothing reached any server.
#[derive(Clone, Debug)]
pub(crate) struct NotSent(String);

impl fmt::Display for NotSent {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(&self.0)
    }
}

impl StdError for NotSent {}

impl From<NotSent> for Status {
    fn from(why: NotSent) -> Self {
        let mut status = Self::unavailable(why.0.clone());
        status.set_source(Arc::new(why));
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
        let wrong = |why: &str| format!("the endpoint `{url}` {why}");
        if let Some(path) = url.strip_prefix("unix://") {
            return Ok(Self {
                tls: false,
                host: path.to_owned(),
                port: None,
                authority: Authority::from_static("localhost"),
            });
        }
        let uri: Uri = url.parse().map_err(|e| wrong(&format!("is no URL: {e}")))?;
        let tls = match uri.scheme_str() {
            Some("https") => true,
            Some("http") => false,
            _ => return Err(wrong("begins neither with http:// nor with https://")),
        };
        let authority = uri.authority().ok_or_else(|| wrong("names no host"))?;
        if !matches!(uri.path(), "" | "/") || uri.query().is_some() {
            return Err(wrong("has a path"));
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
    /// A channel to the members that answer at `endpoints`, as `https://host:port` or `unix://path`. TLS needs a configuration.
    ///
    /// # Errors
    /// Words about what is wrong with an endpoint.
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
            return Err("no endpoint is given".to_owned());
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

    /// Waits for the connection that the next request takes, up to `timeout` at each endpoint, and returns its number.
    pub(crate) async fn connect(&self, timeout: Duration) -> Result<u64, NotSent> {
        // also puts aside one that broke, so that the number below is of the one that is waited for
        if let Some(live) = self.0.live().now_or_never() {
            return live.map(|(number, _)| number);
        }
        for _ in &self.0.endpoints {
            let (number, _) = self.0.connection();
            match self.0.env.timeout(timeout, self.0.live()).await {
                Ok(live) => return live.map(|(number, _)| number),
                Err(_) => self.leave(number),
            }
        }
        Err(NotSent("no endpoint answers in time".to_owned()))
    }

    /// Goes on with the endpoint after that of connection `number`, however many requests have failed there.
    pub(crate) fn leave(&self, number: u64) {
        let mut state = self.0.state();
        if state.count == number
            && let Some(connection) = state.connection.take()
        {
            let connected = connection.peek().and_then(|c| c.as_ref().ok());
            state.endpoint = connected.map_or(state.endpoint, |c| c.endpoint) + 1;
        }
    }

    /// Shows who we are from now on, unless the server does not care.
    pub(crate) async fn login(&self, user: &str, password: &str) -> Result<(), Status> {
        let request = AuthenticateRequest {
            name: user.to_owned(),
            password: password.to_owned(),
        };
        let mut auth = crate::proto::auth_client::AuthClient::new(self.clone());
        let token = match auth.authenticate(request).await {
            Err(status) if AUTH_OFF.is(&status) => None,
            answer => Some(HeaderValue::try_from(answer?.into_inner().token)),
        };
        self.0.state().token = token
            .transpose()
            .map_err(|e| Status::internal(e.to_string()))?;
        Ok(())
    }
}

impl Inner {
    fn state(&self) -> MutexGuard<'_, State> {
        self.state.lock().unwrap_or_else(PoisonError::into_inner)
    }

    /// The connection there is, or the one that is being made, with its number.
    fn connection(self: &Arc<Self>) -> (u64, Connection) {
        let mut state = self.state();
        if let Some(connection) = &state.connection {
            return (state.count, connection.clone());
        }
        let (inner, first) = (self.clone(), state.endpoint);
        let connection = async move { inner.connect(first).await }.boxed().shared();
        state.count += 1;
        state.connection = Some(connection.clone());
        (state.count, connection)
    }

    /// A connection with its number. One that broke while nobody used it is noticed now, and the next one is made.
    async fn live(self: &Arc<Self>) -> Result<(u64, Connected), NotSent> {
        for _ in 0..=self.endpoints.len() {
            let (number, connection) = self.connection();
            let connected = connection.await.inspect_err(|_| self.broken(number, 0))?;
            if !self.state().is_current(number) {
                continue; // another request has left it meanwhile
            }
            if !connected.requests.is_closed() {
                return Ok((number, connected));
            }
            self.broken(number, connected.endpoint + 1);
        }
        Err(NotSent(ALL_BROKE.to_owned()))
    }

    /// Connection `number` is of no use any more.
    fn broken(&self, number: u64, next: usize) {
        let mut state = self.state();
        if state.count == number {
            state.connection = None;
            state.endpoint = next;
        }
    }

    /// Tries every endpoint, from the `first` on.
    async fn connect(&self, first: usize) -> Result<Connected, NotSent> {
        let mut why = vec![];
        for n in first..first + self.endpoints.len() {
            let endpoint = &self.endpoints[n % self.endpoints.len()];
            let tried = self.env.timeout(CONNECT, self.dial(endpoint)).await;
            let timeout = || io::Error::from(io::ErrorKind::TimedOut);
            match tried.unwrap_or_else(|_| Err(timeout().into())) {
                Ok(requests) => {
                    return Ok(Connected {
                        requests,
                        endpoint: n,
                    });
                }
                Err(e) => why.push(format!("{}: {e}", endpoint.authority)),
            }
        }
        Err(NotSent(format!("no endpoint answers ({})", why.join("; "))))
    }

    async fn dial(
        &self,
        endpoint: &Endpoint,
    ) -> Result<http2::SendRequest<Body>, Box<dyn StdError + Send + Sync>> {
        let Some(port) = endpoint.port else {
            return self.begin(UnixStream::connect(&endpoint.host).await?).await;
        };
        let stream = TcpStream::connect((&endpoint.host[..], port)).await?;
        stream.set_nodelay(true)?;
        match &self.tls {
            Some(tls) if endpoint.tls => {
                let name = ServerName::try_from(endpoint.host.clone())?;
                self.begin(tls.connect(name, stream).await?).await
            }
            _ => self.begin(stream).await,
        }
    }

    async fn begin(
        &self,
        stream: impl Socket,
    ) -> Result<http2::SendRequest<Body>, Box<dyn StdError + Send + Sync>> {
        let (streams, socket) = (Streams::default(), Corked::new(stream));
        let (requests, connection) = http2::Builder::new(streams.clone())
            .timer(TokioTimer::new())
            .initial_stream_window_size(WINDOWS.0)
            .initial_connection_window_size(WINDOWS.1)
            .keep_alive_interval(ALIVE)
            .keep_alive_timeout(ALIVE / 2)
            .handshake(TokioIo::new(socket.clone()))
            .await?;
        let work = async move {
            if let Err(error) = streams.of(connection, socket).await {
                tracing::debug!(%error, "a connection to etcd ended");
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
            let (number, mut connected) = self.live().await?;
            let endpoint = &self.endpoints[connected.endpoint % self.endpoints.len()];
            let mut uri = Uri::builder()
                .scheme(if endpoint.tls { "https" } else { "http" })
                .authority(endpoint.authority.clone());
            if let Some(path) = &path {
                uri = uri.path_and_query(path.clone());
            }
            *request.uri_mut() = uri
                .build()
                .map_err(|e| Status::internal(format!("a request without a path: {e}")))?;
            match connected.requests.try_send_request(request).await {
                Ok(response) => return Ok(response),
                Err(mut e) => {
                    self.broken(number, connected.endpoint + 1);
                    match e.take_message() {
                        Some(unsent) => request = unsent,
                        None => return Err(Status::unavailable(e.into_error().to_string())),
                    }
                }
            }
        }
        Err(NotSent(ALL_BROKE.to_owned()).into())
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
    fn endpoints_are_urls_of_hosts() {
        let e = Endpoint::parse("https://[::1]:2390/").expect("good");
        assert_eq!((e.tls, &e.host[..], e.port), (true, "::1", Some(2390)));
        assert_eq!(Endpoint::parse("http://a").expect("good").port, Some(2379));
        for (bad, why) in [
            ("a:2379", "neither"),
            ("ftp://x", "neither"),
            ("http://a/b", "path"),
            ("http://", "URL"),
        ] {
            let said = Endpoint::parse(bad).expect_err("bad");
            assert!(said.contains(bad) && said.contains(why), "{said}");
        }
    }
}
