//! Requests to whichever server responds.

use super::{
    authority::server_name,
    error::{Error, ErrorKind, Result},
    machine::{Machine, Socket},
    protocol::{Greeting, MAX_RESPONSE_BYTES, Request, Response, VERSION, receive, send},
};
use luthier_env::{Impact, error_chain, lock};
use luthier_macros::compiled_once;
use luthier_pki::{Credentials, JoinToken, ServerIdentity, explain_tls_error};
use serde::{Serialize, de::DeserializeOwned};
use serde_json::Value;
use std::{
    collections::VecDeque,
    io,
    net::SocketAddr,
    sync::{Arc, Mutex},
    time::Duration,
};
use tokio::sync::Semaphore;
use tokio_rustls::{TlsConnector, client::TlsStream};

const CONNECT_TIMEOUT: Duration = Duration::from_secs(3);
const RESPONSE_TIMEOUT: Duration = Duration::from_secs(5);
const MAX_REQUESTS_IN_FLIGHT: usize = 4;
/// The pause after all servers have failed.
pub(super) const RETRY_DELAY: Duration = Duration::from_millis(500);

/// The connections of one identity to the servers.
pub(super) struct Connection {
    pub(super) machine: Machine,
    tls: TlsConnector,
    bearer: Option<String>,
    /// The addresses that stay known even if a server does not list them.
    seeds: Vec<SocketAddr>,
    /// All known addresses, starting with the one to try next.
    servers: Arc<Mutex<VecDeque<SocketAddr>>>,
    idle: Mutex<Vec<(SocketAddr, TlsStream<Socket>)>>,
    in_flight: Semaphore,
}

impl Connection {
    /// Trusts the CA that `token` pins. Authenticates with `credentials`, or else with the token.
    pub(super) fn new(
        machine: &Machine,
        seeds: Vec<SocketAddr>,
        token: &JoinToken,
        credentials: Option<&Credentials>,
    ) -> Result<Self> {
        let failed = |e| Error::new(ErrorKind::Failed, "configure", "TLS", e);
        let (mut config, _) = token.client_config(&machine.env).map_err(failed)?;
        if let Some(credentials) = credentials {
            let identity = ServerIdentity::new(credentials).map_err(failed)?;
            config.client_auth_cert_resolver = Arc::new(identity);
        }
        Ok(Self {
            machine: machine.clone(),
            tls: TlsConnector::from(Arc::new(config)),
            bearer: credentials.is_none().then(|| token.bearer()),
            servers: Arc::new(Mutex::new(seeds.iter().copied().collect())),
            seeds,
            idle: Mutex::default(),
            in_flight: Semaphore::new(MAX_REQUESTS_IN_FLIGHT),
        })
    }

    /// Returns a connection to the same servers whose requests do not queue behind these.
    pub(super) fn sibling(&self) -> Self {
        Self {
            machine: self.machine.clone(),
            tls: self.tls.clone(),
            bearer: self.bearer.clone(),
            seeds: self.seeds.clone(),
            servers: self.servers.clone(),
            idle: Mutex::default(),
            in_flight: Semaphore::new(MAX_REQUESTS_IN_FLIGHT),
        }
    }

    /// Returns the known addresses, sorted.
    pub(super) fn servers(&self) -> Vec<SocketAddr> {
        let mut servers = Vec::from(lock(&self.servers).clone());
        servers.sort_unstable();
        servers
    }

    /// Replaces the known addresses with `listed` and the seeds.
    pub(super) fn learn(&self, listed: &[SocketAddr]) {
        if listed.is_empty() {
            return;
        }
        let mut servers = lock(&self.servers);
        servers.retain(|known| listed.contains(known) || self.seeds.contains(known));
        for address in listed {
            if !servers.contains(address) {
                servers.push_back(*address);
            }
        }
    }

    /// Makes the next request start with another server.
    #[cfg(feature = "network")]
    pub(super) fn pass_over(&self) {
        lock(&self.servers).rotate_left(1);
    }

    /// Repeats `request` for as long as the servers are unavailable.
    pub(super) async fn call_until_available<T: DeserializeOwned>(
        &self,
        request: &Request,
    ) -> Result<T> {
        let env = &self.machine.env;
        let check = env.check("servers", "joining the fleet", Impact::Unready);
        loop {
            match self.call(request).await {
                Err(e) if *e.kind() == ErrorKind::Unavailable => check.failed(error_chain(&e)),
                result => return result,
            }
            env.sleep(RETRY_DELAY).await;
        }
    }

    /// Sends `request` to one server after the other, until one serves or rejects it.
    pub(super) async fn call<T: DeserializeOwned>(&self, request: &Request) -> Result<T> {
        let value = self.call_untyped(request).await?;
        serde_json::from_value(value).map_err(|e| request.error(ErrorKind::Invalid, e))
    }

    #[compiled_once]
    async fn call_untyped(&self, request: &Request) -> Result<Value> {
        let _permit = self.in_flight.acquire().await;
        let mut failures = vec![];
        let mut kind = ErrorKind::Denied;
        let attempts = lock(&self.servers).len();
        for _ in 0..attempts {
            let Some(address) = lock(&self.servers).front().copied() else {
                break;
            };
            let cause = match self.call_at(address, request).await {
                Ok(Ok(value)) => return Ok(value),
                Ok(Err((ErrorKind::Unavailable, cause))) => {
                    kind = ErrorKind::Unavailable;
                    cause
                }
                Ok(Err((kind, cause))) => return Err(request.error(kind, cause)),
                // The address may have passed to another fleet, so the others are still tried.
                Err(error) => explain_tls_error(&error).unwrap_or_else(|| {
                    kind = ErrorKind::Unavailable;
                    error.to_string()
                }),
            };
            failures.push(format!("{address}: {cause}"));

            // A concurrent call may have moved on already.
            let mut servers = lock(&self.servers);
            if servers.front() == Some(&address) {
                servers.rotate_left(1);
            }
        }
        Err(request.error(kind, failures.join("; ")))
    }

    async fn call_at(
        &self,
        address: SocketAddr,
        request: &Request,
    ) -> io::Result<Result<Value, (ErrorKind, String)>> {
        let mut stream = match self.take_idle(address) {
            Some(stream) => stream,
            None => {
                let (stream, welcome) = self.within(CONNECT_TIMEOUT, self.greet(address)).await?;
                if welcome.result.is_err() {
                    return Ok(welcome.result);
                }
                stream
            }
        };
        let response = self.within(RESPONSE_TIMEOUT, exchange(&mut stream, request));
        let response = response.await?;
        self.learn(&response.servers);
        lock(&self.idle).push((address, stream));
        Ok(response.result)
    }

    fn take_idle(&self, address: SocketAddr) -> Option<TlsStream<Socket>> {
        let mut idle = lock(&self.idle);
        idle.retain(|(server, _)| *server == address);
        idle.pop().map(|(_, stream)| stream)
    }

    #[compiled_once]
    pub(super) async fn greet(
        &self,
        address: SocketAddr,
    ) -> io::Result<(TlsStream<Socket>, Response)> {
        let socket = self.machine.platform.connect(address).await?;
        let mut stream = self.tls.connect(server_name(), socket).await?;
        let greeting = Greeting {
            version: VERSION,
            bearer: self.bearer.clone(),
        };
        let welcome = exchange(&mut stream, &greeting).await?;
        Ok((stream, welcome))
    }

    async fn within<T>(
        &self,
        limit: Duration,
        work: impl Future<Output = io::Result<T>>,
    ) -> io::Result<T> {
        let result = self.machine.env.timeout(limit, work).await;
        result.unwrap_or_else(|_| Err(io::Error::other(format!("no response in {limit:?}"))))
    }
}

async fn exchange(
    stream: &mut TlsStream<Socket>,
    message: &impl Serialize,
) -> io::Result<Response> {
    send(stream, message).await?;
    let json = receive(stream, MAX_RESPONSE_BYTES).await?;
    Ok(serde_json::from_slice(&json)?)
}

/// Parses addresses that are separated by commas. The result is not empty.
pub(super) fn parse_addresses(list: &str) -> Result<Vec<SocketAddr>> {
    list.split(',').map(parse_address).collect()
}

/// Parses the address of a server.
pub(super) fn parse_address(text: &str) -> Result<SocketAddr> {
    let is_usable = |a: &SocketAddr| (1..u16::MAX).contains(&a.port()) && !a.ip().is_unspecified();
    text.trim().parse().ok().filter(is_usable).ok_or_else(|| {
        let why = "expected the IP address of a server and a port from 1 to 65534, such as \
                   10.0.0.1:7000";
        let subject = format!("the address {text:?}");
        Error::new(ErrorKind::Invalid, "use", subject, why)
    })
}
