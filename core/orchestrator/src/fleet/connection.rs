//! Requests to whichever server responds.

use super::{
    address::Address,
    error::{Error, ErrorKind, Result},
    machine::{Machine, Socket},
    protocol::{
        EXCHANGE_TIMEOUT, Greeting, MAX_RESPONSE_BYTES, Request, Response, VERSION, receive, send,
    },
    spec::Json,
};
use luthier_env::{Impact, MonotonicTime, error_chain, lock};
use luthier_macros::compiled_once;
use luthier_membership::{
    recovery::{KnownServers, Mismatch, Witness},
    server_name,
};
use luthier_pki::{JoinToken, ServerIdentity, Validity, explain_tls_error};
use serde::{Serialize, de::DeserializeOwned};
use std::{
    collections::BTreeMap,
    io,
    net::SocketAddr,
    sync::{Arc, Mutex},
    time::Duration,
};
use tokio::sync::Semaphore;
use tokio_rustls::{TlsConnector, client::TlsStream, rustls::client::Resumption};

pub(super) const CONNECT_TIMEOUT: Duration = Duration::from_secs(3);
const RESPONSE_TIMEOUT: Duration = Duration::from_secs(5);
const MAX_REQUESTS_IN_FLIGHT: usize = 4;
/// The pause after all servers have failed.
pub(super) const RETRY_DELAY: Duration = Duration::from_millis(500);

/// The connections of one identity to the servers.
pub(super) struct Connection {
    pub(super) machine: Machine,
    tls: TlsConnector,
    bearer: Option<String>,
    servers: Arc<Mutex<Servers>>,
    witness: Witness,
    shown: Option<ServerIdentity>,
    /// The open streams, each with the time of its last response.
    idle: Mutex<Vec<(Ends, MonotonicTime, TlsStream<Socket>)>>,
    in_flight: Semaphore,
}

/// The server of a stream, and the period of the certificate that was shown to it.
type Ends = (Address, Option<Validity>);

struct Servers {
    known: KnownServers<Address>,
    /// The one to try first.
    current: Option<Address>,
    /// For each host name that has failed, the number of its IP addresses to pass over.
    turns: BTreeMap<Address, usize>,
}

impl Servers {
    fn order(&self) -> Vec<Address> {
        let mut order = self.known.all();
        let first = order
            .iter()
            .position(|one| Some(one) == self.current.as_ref());
        order.rotate_left(first.unwrap_or(0));
        order
    }

    fn pass_over(&mut self) {
        self.current = self.order().get(1).cloned();
    }

    fn turn(&self, address: &Address) -> usize {
        self.turns.get(address).copied().unwrap_or(0)
    }
}

impl Connection {
    /// Trusts the CA that `token` pins, and authenticates with the token.
    pub(super) fn new(machine: &Machine, seeds: Vec<Address>, token: &JoinToken) -> Result<Self> {
        let servers = Servers {
            known: KnownServers::new(seeds),
            current: None,
            turns: BTreeMap::new(),
        };
        Ok(Self {
            machine: machine.clone(),
            tls: connector(machine, token, None)?,
            bearer: Some(token.bearer()),
            servers: Arc::new(Mutex::new(servers)),
            witness: Witness::default(),
            shown: None,
            idle: Mutex::default(),
            in_flight: Semaphore::new(MAX_REQUESTS_IN_FLIGHT),
        })
    }

    pub(super) fn with_witness(self, witness: Witness) -> Self {
        Self { witness, ..self }
    }

    /// Returns a connection to the same servers whose requests do not queue behind these.
    pub(super) fn sibling(&self) -> Self {
        Self {
            machine: self.machine.clone(),
            tls: self.tls.clone(),
            bearer: self.bearer.clone(),
            servers: self.servers.clone(),
            witness: self.witness.clone(),
            shown: self.shown.clone(),
            idle: Mutex::default(),
            in_flight: Semaphore::new(MAX_REQUESTS_IN_FLIGHT),
        }
    }

    /// Returns a sibling that authenticates with a certificate.
    pub(super) fn certified(&self, token: &JoinToken, identity: &ServerIdentity) -> Result<Self> {
        Ok(Self {
            tls: connector(&self.machine, token, Some(identity))?,
            bearer: None,
            shown: Some(identity.clone()),
            ..self.sibling()
        })
    }

    /// Returns the known IP addresses.
    pub(super) fn servers(&self) -> Vec<SocketAddr> {
        let known = lock(&self.servers).known.all();
        known.iter().filter_map(Address::as_ip).collect()
    }

    /// Returns the number of known addresses, including host names.
    pub(super) fn address_count(&self) -> usize {
        lock(&self.servers).known.all().len()
    }

    /// Replaces the known addresses with `listed` and the seeds.
    pub(super) fn learn(&self, listed: &[SocketAddr]) {
        let listed = Vec::from_iter(listed.iter().copied().map(Address::Ip));
        lock(&self.servers).known.replace(&listed);
    }

    /// Makes the next request start with another server.
    pub(super) fn pass_over(&self) {
        lock(&self.servers).pass_over();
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
        serde_json::from_str(value.get()).map_err(|e| request.error(ErrorKind::Invalid, e))
    }

    #[compiled_once]
    async fn call_untyped(&self, request: &Request) -> Result<Json> {
        let _permit = (self.in_flight.acquire().await.ok()).filter(|_| !request.is_held());
        let mut failures = vec![];
        let mut kind = ErrorKind::Denied;
        let order = lock(&self.servers).order();
        for address in order {
            let turn = lock(&self.servers).turn(&address);
            let cause = match self.call_at(&address, request).await {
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
            if servers.order().first() == Some(&address) {
                servers.pass_over();
            }
            if let Address::Name(..) = address {
                servers.turns.insert(address, turn.wrapping_add(1));
            }
        }
        Err(request.error(kind, failures.join("; ")))
    }

    async fn call_at(
        &self,
        address: &Address,
        request: &Request,
    ) -> io::Result<Result<Json, (ErrorKind, String)>> {
        let ends = (
            address.clone(),
            self.shown.as_ref().and_then(ServerIdentity::validity),
        );
        let mut idle = self.take_idle(&ends);
        let (stream, response) = loop {
            let is_reused = idle.is_some();
            let mut stream = match idle.take() {
                Some(stream) => stream,
                None => {
                    let (stream, welcome) =
                        self.within(CONNECT_TIMEOUT, self.reach(address)).await?;
                    if welcome.result.is_err() {
                        return Ok(welcome.result);
                    }
                    stream
                }
            };
            let error = match self
                .within(RESPONSE_TIMEOUT, exchange(&mut stream, request))
                .await
            {
                Ok(response) => break (stream, response),
                Err(error) => error,
            };

            // A server that has restarted has closed them all, and accepts a new one at once.
            lock(&self.idle).retain(|(own, ..)| *own != ends);
            if !is_reused || error.kind() == io::ErrorKind::TimedOut {
                return Err(error);
            }
        };

        // An agent reports each run that it takes on. Its heartbeats are not worth a write to disk.
        let is_report = matches!(request, Request::Report { .. } | Request::Reports { .. });
        if let Some(position) = &response.position
            && let Err(mismatch) = self.witness.advance(position, is_report)
        {
            return Err(io::Error::other(match mismatch {
                Mismatch::WentBack => "the fleet was restored without this server",
                _ => "agent/position is of another fleet; remove that file",
            }));
        }
        self.learn(&response.servers);
        // Its certificate may have expired by the server's clock, which a new handshake reveals.
        if !matches!(response.result, Err((ErrorKind::Unavailable, _))) {
            lock(&self.idle).push((ends, self.machine.env.now(), stream));
        }
        Ok(response.result)
    }

    fn take_idle(&self, ends: &Ends) -> Option<TlsStream<Socket>> {
        let mut idle = lock(&self.idle);
        let now = self.machine.env.now();
        idle.retain(|(own, used, _)| {
            own == ends && now + RESPONSE_TIMEOUT < *used + EXCHANGE_TIMEOUT
        });
        idle.pop().map(|(.., stream)| stream)
    }

    /// Resolves `address`, and greets the first server of the fleet that it leads to.
    async fn reach(&self, address: &Address) -> io::Result<(TlsStream<Socket>, Response)> {
        let found = address.resolve(&self.machine).await?;
        // A silent server uses up the timeout, so it must not be the first each time.
        let first = lock(&self.servers).turn(address) % found.len().max(1);

        let mut errors = vec![];
        for one in found[first..].iter().chain(&found[..first]) {
            match self.greet(*one).await {
                Ok(greeted) => return Ok(greeted),
                Err(error) => errors.push(error),
            }
        }
        // A refusal by TLS is final, so it is returned only if no server may just be down.
        let error = errors
            .into_iter()
            .min_by_key(|e| explain_tls_error(e).is_some());
        Err(error.unwrap_or_else(|| io::Error::other("the name has no address")))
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
            position: self.witness.position(),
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
        result.unwrap_or_else(|_| {
            Err(io::Error::new(
                io::ErrorKind::TimedOut,
                format!("no response in {limit:?}"),
            ))
        })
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

fn connector(
    machine: &Machine,
    token: &JoinToken,
    identity: Option<&ServerIdentity>,
) -> Result<TlsConnector> {
    let failed = |e| Error::new(ErrorKind::Failed, "configure", "TLS", e);
    let (mut config, _) = token.client_config(&machine.env).map_err(failed)?;
    if let Some(identity) = identity {
        config.client_auth_cert_resolver = Arc::new(identity.clone());
        // A resumed session would keep a certificate that has been replaced.
        config.resumption = Resumption::disabled();
    }
    Ok(TlsConnector::from(Arc::new(config)))
}

pub(super) fn parse_token(token: &str) -> Result<JoinToken> {
    let parsed = token.parse::<JoinToken>();
    parsed.map_err(|e| Error::new(ErrorKind::Invalid, "use", "the token", e))
}

/// Checks that `token` is of the fleet whose CA a machine has stored.
pub(super) fn check_same_fleet(token: &JoinToken, authority: &str) -> Result<()> {
    let pins = token.pins(authority);
    if pins.map_err(|e| Error::new(ErrorKind::Failed, "read", "the stored CA", e))? {
        return Ok(());
    }
    let why =
        "the directory belongs to another fleet; use that fleet's token or an empty directory";
    Err(Error::new(ErrorKind::Denied, "use", "the token", why))
}

/// Parses addresses that are separated by commas. The result is not empty.
pub(super) fn parse_addresses(list: &str) -> Result<Vec<Address>> {
    list.split(',').map(str::parse).collect()
}
