//! One HTTP/1.1 exchange on a connection of its own, with time and size limits.

use super::{
    Registries,
    url::{self, Origin},
};
use crate::error::{ImageError, ImageResult, Transience};
use bytes::Bytes;
use http::{HeaderMap, HeaderValue, Request, StatusCode, Uri, header};
use http_body_util::{BodyExt, Full};
use hyper::body::Incoming;
use hyper_util::client::legacy::connect::HttpConnector;
use luthier_env::{Env, Task};
use luthier_outbound::Http1;
use rustls::pki_types::ServerName;
use std::{io, sync::Arc, time::Duration};
use tokio::io::{AsyncRead, AsyncWrite};
use tokio_rustls::TlsConnector;
use tower::ServiceExt;

/// A body must advance by this much within each idle timeout, so that a trickle ends too.
const MIN_PROGRESS_BYTES: usize = 32 << 10;
/// A plain HTTP server may wait for the end of a TLS handshake's "request line" forever.
const LOOPBACK_HANDSHAKE_TIMEOUT: Duration = Duration::from_secs(5);
const USER_AGENT: &str = concat!("luthier/", env!("CARGO_PKG_VERSION"));

/// A failed exchange.
pub(super) struct Failure {
    pub(super) fault: ImageError,
    /// Whether the server does not support TLS, as opposed to having a bad certificate.
    pub(super) no_tls: bool,
}

impl From<Failure> for ImageError {
    fn from(failure: Failure) -> Self {
        failure.fault
    }
}

/// A response whose body is still to be read. Dropping it closes the connection.
pub(crate) struct Response {
    pub(super) url: Uri,
    pub(super) status: StatusCode,
    pub(super) headers: HeaderMap,
    body: Incoming,
    env: Env,
    idle_timeout: Duration,
    /// The bytes received and the time spent waiting for them, since the last full step.
    step: (usize, Duration),
    _connection: Connection,
}

struct Connection(Task<()>);

impl Drop for Connection {
    fn drop(&mut self) {
        self.0.abort();
    }
}

trait Stream: AsyncRead + AsyncWrite + Send + Unpin {}
impl<T: AsyncRead + AsyncWrite + Send + Unpin> Stream for T {}

/// Sends a request whose URI is absolute. Redirects are not followed.
pub(super) async fn send(
    env: &Env,
    registries: &Registries,
    mut request: Request<Full<Bytes>>,
) -> Result<Response, Failure> {
    let url = request.uri().clone();
    let failed = |why: String, no_tls: bool, transience: Transience| Failure {
        fault: ImageError::registry(format!("{}: {why}", url::without_query(&url)))
            .with_transience(transience),
        no_tls,
    };
    let limit = registries.idle_timeout;
    let late = |what: &str| format!("timed out: no {what} within {limit:?}");
    let origin = Origin::of(&url);
    let connected = env.timeout(limit, connect(registries, &mut request)).await;
    let tcp = (connected.unwrap_or_else(|_| Err(late("connection"))))
        .map_err(|why| failed(why, url.port().is_none(), Transience::Unreachable))?;
    let stream: Box<dyn Stream> = if origin.tls {
        let limit = if origin.is_loopback() {
            limit.min(LOOPBACK_HANDSHAKE_TIMEOUT)
        } else {
            limit
        };
        let secured = env.timeout(limit, secure(registries, &url, tcp)).await;
        let secured = secured.unwrap_or_else(|_| Err(io::ErrorKind::TimedOut.into()));
        secured.map_err(|e| {
            let (why, no_tls) = explain(&e);
            failed(why, no_tls, handshake_transience(&e))
        })?
    } else {
        tcp
    };
    let broken = |e: hyper::Error| failed(causes(&e), false, Transience::Transient);
    let (mut sender, connection) = Http1::new(env).open(stream).await.map_err(broken)?;
    let connection = Connection(connection);
    let response = env.timeout(limit, sender.send_request(request)).await;
    let response = response.map_err(|_| failed(late("response"), false, Transience::Transient))?;
    let (head, body) = response.map_err(broken)?.into_parts();
    Ok(Response {
        url,
        status: head.status,
        headers: head.headers,
        body,
        env: env.clone(),
        idle_timeout: limit,
        step: (0, Duration::ZERO),
        _connection: connection,
    })
}

/// Connects to the server or its proxy, and addresses the request to match.
async fn connect(
    registries: &Registries,
    request: &mut Request<Full<Bytes>>,
) -> Result<Box<dyn Stream>, String> {
    let url = request.uri().clone();
    let host = HeaderValue::from_str(url.authority().map_or("", |a| a.as_str()));
    let headers = request.headers_mut();
    headers.insert(header::HOST, host.map_err(|e| e.to_string())?);
    headers.insert(header::USER_AGENT, HeaderValue::from_static(USER_AGENT));

    let proxy = registries.proxies.select(&url).map_err(|e| e.to_string())?;
    if let Some(proxy) = proxy.as_ref().filter(|proxy| proxy.forwards(&url)) {
        proxy.authorize(headers);
    } else if let Some(target) = url.path_and_query() {
        *request.uri_mut() = target.clone().into();
    }
    if let Some(proxy) = proxy {
        let stream = proxy.connect(&url).await.map_err(|e| e.to_string())?;
        return Ok(Box::new(stream));
    }

    let mut connector = HttpConnector::new();
    connector.enforce_http(false);
    connector.set_nodelay(true);
    // Divided among the host's addresses
    connector.set_connect_timeout(Some(registries.idle_timeout));
    let connected = connector.oneshot(url).await.map_err(|e| causes(&e))?;
    Ok(Box::new(connected.into_inner()))
}

async fn secure(
    registries: &Registries,
    url: &Uri,
    tcp: Box<dyn Stream>,
) -> io::Result<Box<dyn Stream>> {
    let config = registries.tls(url).client_config(&registries.system_roots);
    let connector = TlsConnector::from(Arc::new(config.map_err(io::Error::other)?));
    let name = ServerName::try_from(Origin::of(url).host).map_err(io::Error::other)?;
    Ok(Box::new(connector.connect(name, tcp).await?))
}

/// Describes a failed handshake, and returns whether the server lacks TLS altogether.
fn explain(e: &io::Error) -> (String, bool) {
    let cause = e.get_ref().and_then(|e| e.downcast_ref::<rustls::Error>());
    let (hint, no_tls) = match cause {
        Some(rustls::Error::InvalidCertificate(_)) => (
            " (a private CA needs tls.ca_file in registries.yaml)",
            false,
        ),
        Some(rustls::Error::InvalidMessage(_)) => (
            " (a plain HTTP registry needs an http:// endpoint in registries.yaml)",
            true,
        ),
        cause => ("", cause.is_none()),
    };
    let why = luthier_pki::explain_tls_error(e).unwrap_or_else(|| e.to_string());
    (format!("TLS handshake failed: {why}{hint}"), no_tls)
}

/// Tells a handshake that the network broke from one that either side refused.
fn handshake_transience(e: &io::Error) -> Transience {
    match e.kind() {
        io::ErrorKind::InvalidData | io::ErrorKind::Other => Transience::Permanent,
        _ => Transience::Transient,
    }
}

fn causes(e: &(dyn std::error::Error + 'static)) -> String {
    let chain = std::iter::successors(Some(e), |e| e.source());
    let texts: Vec<_> = chain.map(ToString::to_string).collect();
    texts.join(": ")
}

impl Response {
    /// Returns the next part of the body, or `None` at its end.
    pub(crate) async fn chunk(&mut self) -> ImageResult<Option<Bytes>> {
        loop {
            let began = self.env.now();
            let left = self.idle_timeout.saturating_sub(self.step.1);
            let why = match self.env.timeout(left, self.body.frame()).await {
                Ok(None) => return Ok(None),
                Ok(Some(Ok(frame))) => {
                    let data = frame.into_data().unwrap_or_default();
                    let (bytes, waited) = self.step;
                    self.step = match bytes + data.len() {
                        MIN_PROGRESS_BYTES.. => (0, Duration::ZERO),
                        bytes => (bytes, waited + (self.env.now() - began)),
                    };
                    if data.is_empty() {
                        continue;
                    }
                    return Ok(Some(data));
                }
                Ok(Some(Err(e))) => format!("the response was cut off: {}", causes(&e)),
                Err(_) => format!(
                    "timed out: less than {MIN_PROGRESS_BYTES} bytes arrived within {:?}",
                    self.idle_timeout
                ),
            };
            let fault = ImageError::registry(why).with_transience(Transience::Transient);
            return Err(fault.context(url::without_query(&self.url)));
        }
    }

    /// Reads a body of at most `limit` bytes.
    pub(crate) async fn bytes(&mut self, limit: u64) -> ImageResult<Vec<u8>> {
        let mut all = Vec::new();
        while let Some(chunk) = self.chunk().await? {
            if (all.len() + chunk.len()) as u64 > limit {
                let why = format!("the response is over {limit} bytes");
                return Err(ImageError::invalid(why).context(url::without_query(&self.url)));
            }
            all.extend_from_slice(&chunk);
        }
        Ok(all)
    }

    /// Returns whether the response states its length, so that a cut cannot go unnoticed.
    pub(super) fn has_length(&self) -> bool {
        self.headers.contains_key(header::CONTENT_LENGTH)
    }

    pub(super) fn header(&self, name: &str) -> Option<&str> {
        self.headers.get(name)?.to_str().ok()
    }
}
