//! A client with one identity and one HTTP/2 connection, as a kubelet has.

use super::{latencies::Verb, observed::Shared, protobuf};
use crate::{Outcome, systems::System};
use bytes::Bytes;
use futures::future::{self, BoxFuture, FutureExt};
use http::{
    HeaderValue, Method, StatusCode, Uri, header,
    uri::{Authority, Scheme},
};
use http_body_util::{BodyExt, Full};
use hyper::{body::Incoming, client::conn::http2};
use hyper_util::rt::{TokioExecutor, TokioIo};
use luthier::{
    core::error_chain,
    env::{Env, Rng},
    pki::{self, CertificateTemplate},
};
use serde::de::DeserializeOwned;
use serde_json::Value;
use std::{
    fmt::{self, Display},
    net::SocketAddr,
    sync::{Arc, Mutex, PoisonError},
    time::Duration,
};
use tokio::{net::TcpStream, sync::Semaphore};
use tokio_rustls::TlsConnector;

pub(super) const JSON: &str = "application/json";
const STRATEGIC_PATCH: &str = "application/strategic-merge-patch+json";
/// The pause before a retry doubles within these bounds, as in client-go's reflector and Lease
/// controller. A random part of up to the same length keeps nodes from retrying in step.
const MIN_RETRY_PAUSE: Duration = Duration::from_millis(800);
const MAX_RETRY_PAUSE: Duration = Duration::from_secs(7);

type Sender = http2::SendRequest<Full<Bytes>>;
/// An attempt to connect, whose result all requests share.
type Connection = future::Shared<BoxFuture<'static, Result<Sender, String>>>;

pub(super) struct Request {
    verb: Verb,
    /// The name under which the latency is recorded.
    resource: &'static str,
    path: String,
    body: Bytes,
    accept: &'static str,
    /// The codes of failures that are returned as responses, not as errors.
    tolerated: &'static [StatusCode],
    keeps_response: bool,
}

impl Request {
    pub(super) fn new(verb: Verb, resource: &'static str, path: impl Into<String>) -> Self {
        Self {
            verb,
            resource,
            path: path.into(),
            body: Bytes::new(),
            accept: JSON,
            tolerated: &[],
            keeps_response: true,
        }
    }

    /// Returns a creation. It tolerates a conflict, which the retry of a stored attempt gets.
    pub(super) fn create(
        resource: &'static str,
        path: impl Into<String>,
        body: impl Display,
    ) -> Self {
        let request = Self::new(Verb::Create, resource, path).with_body(body);
        request.tolerating(&[StatusCode::CONFLICT])
    }

    pub(super) fn with_body(mut self, body: impl Display) -> Self {
        self.body = body.to_string().into();
        self
    }

    pub(super) fn accepting(mut self, media_type: &'static str) -> Self {
        self.accept = media_type;
        self
    }

    /// Asks for protobuf, and converts the body unless it is a patch, as a kubelet does.
    pub(super) fn in_protobuf(mut self) -> Outcome<Self> {
        if !self.body.is_empty() && self.verb != Verb::Patch {
            self.body = protobuf::encode(self.body)?;
        }
        Ok(self.accepting(protobuf::MEDIA_TYPE))
    }

    pub(super) fn tolerating(mut self, codes: &'static [StatusCode]) -> Self {
        self.tolerated = codes;
        self
    }

    /// Drops a successful response as it arrives. A list of all pods can have a gigabyte.
    pub(super) fn discarding_response(mut self) -> Self {
        self.keeps_response = false;
        self
    }
}

pub(super) struct Response {
    pub(super) code: StatusCode,
    body: Bytes,
}

impl Response {
    pub(super) fn decode<T: DeserializeOwned>(&self) -> Outcome<T> {
        if protobuf::is_protobuf(&self.body) {
            return protobuf::decode(&self.body);
        }
        Ok(serde_json::from_slice(&self.body)?)
    }
}

impl Display for Response {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let body = match self.decode::<Value>() {
            Ok(status) => status.to_string(),
            Err(_) => String::from_utf8_lossy(&self.body).into_owned(),
        };
        write!(f, "{}: {body:.500}", self.code)
    }
}

pub(super) struct Client {
    pub(super) env: Env,
    pub(super) observed: Shared,
    address: SocketAddr,
    authority: Authority,
    tls: TlsConnector,
    handshakes: Arc<Semaphore>,
    connection: Mutex<Option<Connection>>,
    rng: Mutex<Rng>,
}

impl Client {
    /// Issues a certificate for `user`. The first request connects, with a permit of `handshakes`.
    pub(super) fn new(
        env: &Env,
        system: &System,
        user: &CertificateTemplate,
        observed: &Shared,
        handshakes: &Arc<Semaphore>,
    ) -> Outcome<Arc<Self>> {
        let credentials = system.authority.issue(env, user)?;
        let authority = system.authority.certificate_pem();
        let mut tls = pki::client_config(env, authority, Some(&credentials))?;
        tls.alpn_protocols = vec![b"h2".to_vec()];

        Ok(Arc::new(Self {
            env: env.clone(),
            observed: observed.clone(),
            address: system.address,
            authority: system.address.to_string().parse()?,
            tls: Arc::new(tls).into(),
            handshakes: handshakes.clone(),
            connection: Mutex::new(None),
            rng: Mutex::new(env.rng(&format!("{user:?}"))),
        }))
    }

    /// Runs `work` until the run ends. Its failure ends the run.
    pub(super) fn spawn(&self, name: &str, work: impl Future<Output = Outcome> + Send + 'static) {
        let observed = self.observed.clone();
        let subject = name.to_owned();
        let supervised = async move {
            if let Err(why) = work.await {
                let failure = format!("{subject}: {}", error_chain(&*why));
                observed.lock().failure.get_or_insert(failure);
            }
        };
        self.env.spawn(name, supervised).detach();
    }

    /// Sends a request, and records its latency. It is repeated after 429, 5xx or a broken
    /// connection, until the time limit of the phase.
    pub(super) async fn call(&self, request: Request) -> Outcome<Response> {
        let started = self.env.now();
        let mut failures = 0;
        let response = loop {
            let cause = match self.attempt(&request).await {
                Ok(response) if is_transient(response.code) => describe(&request, &response),
                Ok(response) => break response,
                Err(why) => error_chain(&*why),
            };
            self.back_off(&mut failures, cause).await;
        };

        let time = self.env.now() - started;
        let latencies = &mut self.observed.lock().latencies;
        latencies.record(request.verb, request.resource, time);
        if response.code.is_success() || request.tolerated.contains(&response.code) {
            return Ok(response);
        }
        Err(describe(&request, &response).into())
    }

    /// Sends a request once, and reads the response.
    pub(super) async fn attempt(&self, request: &Request) -> Outcome<Response> {
        let (head, mut stream) = self.open(request).await?.into_parts();
        let mut body = Bytes::new();
        if request.keeps_response || !head.status.is_success() {
            body = stream.collect().await?.to_bytes();
        } else {
            while stream.frame().await.transpose()?.is_some() {}
        }
        Ok(Response {
            code: head.status,
            body,
        })
    }

    /// Sends a request once, and returns when the head of the response has arrived.
    pub(super) async fn open(&self, request: &Request) -> Outcome<http::Response<Incoming>> {
        let method = match request.verb {
            Verb::Get | Verb::List => Method::GET,
            Verb::Create => Method::POST,
            Verb::Update => Method::PUT,
            Verb::Patch => Method::PATCH,
            Verb::Delete => Method::DELETE,
        };
        let uri = Uri::builder()
            .scheme(Scheme::HTTPS)
            .authority(self.authority.clone())
            .path_and_query(request.path.as_str());
        let mut message = http::Request::builder()
            .method(method)
            .uri(uri.build()?)
            .header(header::USER_AGENT, HeaderValue::from_static("bench"))
            .header(header::ACCEPT, HeaderValue::from_static(request.accept));
        if !request.body.is_empty() {
            let media_type = match request.verb {
                Verb::Patch => STRATEGIC_PATCH,
                _ if protobuf::is_protobuf(&request.body) => protobuf::MEDIA_TYPE,
                _ => JSON,
            };
            message = message.header(header::CONTENT_TYPE, HeaderValue::from_static(media_type));
        }
        let message = message.body(Full::new(request.body.clone()))?;

        let mut sender = self.connection().await?;
        Ok(sender.send_request(message).await?)
    }

    /// Counts a failed attempt, also in the consecutive `failures`, and pauses before the next.
    pub(super) async fn back_off(&self, failures: &mut u32, cause: String) {
        self.back_off_up_to(MAX_RETRY_PAUSE, failures, cause).await;
    }

    /// As [`Client::back_off`], with another bound for the pause.
    pub(super) async fn back_off_up_to(&self, most: Duration, failures: &mut u32, cause: String) {
        self.count_retry(cause);
        let pause = retry_pause(*failures, most).mul_f64(1.0 + self.random_unit());
        *failures += 1;
        self.env.sleep(pause).await;
    }

    fn count_retry(&self, cause: String) {
        let latencies = &mut self.observed.lock().latencies;
        latencies.retries += 1;
        latencies.last_retry_cause = Some(cause);
    }

    /// Returns a random number from 0 to 1.
    pub(super) fn random_unit(&self) -> f64 {
        let mut rng = self.rng.lock().unwrap_or_else(PoisonError::into_inner);
        rng.unit()
    }

    /// Returns the connection that is open or being opened, or else begins another.
    fn connection(&self) -> Connection {
        let mut current = self
            .connection
            .lock()
            .unwrap_or_else(PoisonError::into_inner);
        current.take_if(|attempt| match attempt.peek() {
            Some(Ok(sender)) => sender.is_closed(),
            Some(Err(_)) => true,
            None => false,
        });

        let attempt = current.get_or_insert_with(|| {
            let connecting = connect(
                self.env.clone(),
                self.tls.clone(),
                self.address,
                self.handshakes.clone(),
            );
            let connecting = connecting.map(|result| result.map_err(|why| error_chain(&*why)));
            connecting.boxed().shared()
        });
        attempt.clone()
    }
}

async fn connect(
    env: Env,
    tls: TlsConnector,
    address: SocketAddr,
    handshakes: Arc<Semaphore>,
) -> Outcome<Sender> {
    let _permit = handshakes.acquire().await?;
    let stream = TcpStream::connect(address).await?;
    stream.set_nodelay(true)?;
    let stream = tls.connect(address.ip().into(), stream).await?;

    let (sender, connection) = http2::handshake(TokioExecutor::new(), TokioIo::new(stream)).await?;
    env.spawn("connection", connection).detach();
    Ok(sender)
}

fn retry_pause(earlier_failures: u32, most: Duration) -> Duration {
    let factor = 2_u32.saturating_pow(earlier_failures);
    MIN_RETRY_PAUSE.saturating_mul(factor).min(most)
}

/// Returns whether a request that got this code may succeed if it is repeated.
pub(super) fn is_transient(code: StatusCode) -> bool {
    code == StatusCode::TOO_MANY_REQUESTS || code.is_server_error()
}

fn describe(request: &Request, response: &Response) -> String {
    let Request { verb, path, .. } = request;
    format!("{verb:?} {path}: {response}")
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn retry_pause_doubles_up_to_its_bound() {
        let pauses =
            [0, 1, 3, 4, 100].map(|failures| retry_pause(failures, MAX_RETRY_PAUSE).as_millis());
        assert_eq!(pauses, [800, 1600, 6400, 7000, 7000]);
    }
}
