//! The server's port: it authenticates connections, and bounds what they can take.

mod access;
mod addresses;
mod fairness;
mod guests;
mod handshakes;
mod relay;
mod requests;

pub(super) use access::shown_key;
pub(super) use guests::Reception;
pub use guests::{Entrance, Guest, Guests, Visitor};
pub(super) use relay::Leg;

use super::{
    backend::{Backend, Servers},
    metrics::Metrics,
    space::Space,
};
use crate::fleet::{
    error::{Error, ErrorKind, Result},
    grant::{Grant, Scope},
    machine::{Listener, Machine, Socket},
    protocol::{
        EXCHANGE_TIMEOUT, Greeting, MAX_GREETING_BYTES, MAX_REQUEST_BYTES, Pace, Request, Response,
        VERSION, has_unknown_name, receive, send,
        store::{MAX_STORE_REQUEST_BYTES, Operation},
    },
    spec::Json,
};
use addresses::Addresses;
use async_trait::async_trait;
use fairness::{Fairness, Share};
use guests::Arrival;
use handshakes::{Handshake, Handshakes, Lobby};
use luthier_env::{Cancel, Env, Impact, error_chain};
use luthier_macros::compiled_once;
use luthier_membership::{Authority, Caller, Continuity, Role, Session};
use serde::Deserialize;
use serde_json::value::to_raw_value;
use std::{io, ops::ControlFlow, sync::Arc, time::Duration};
use tokio::{
    io::AsyncReadExt,
    sync::{OwnedSemaphorePermit, Semaphore},
};
use tokio_rustls::{
    TlsAcceptor,
    rustls::{ServerConfig, pki_types::CertificateDer},
    server::TlsStream,
};

/// Each of 16,384 agents has several.
const MAX_AGENT_CONNECTIONS: usize = 65_536;
const MAX_CLIENT_CONNECTIONS: usize = 16_384;
const HANDSHAKE_TIMEOUT: Duration = Duration::from_secs(5);
const ACCEPT_RETRY_DELAY: Duration = Duration::from_millis(200);

#[async_trait]
pub(super) trait Handler: Send + Sync {
    /// Rejects a token holder's request that is malformed whatever the store has, or whose spec
    /// exceeds the grant.
    fn validate(&self, request: &Request, grant: Option<&Grant>) -> Result<()>;

    /// Handles a request whose names are the stored ones. The response has those of `scope`.
    async fn handle(&self, caller: &Caller<'_>, scope: &Scope, request: &Request) -> Result<Json>;

    /// Returns the number of the creations of one request that may be under way together.
    fn concurrent_creations(&self) -> usize;

    /// Returns whether the store already has the outcome of a write, which then needs no space.
    async fn is_decided(&self, request: &Request) -> Result<bool>;

    /// Handles a request for a stream, and returns the caller's leg of it.
    async fn upgrade(&self, caller: &Caller<'_>, request: &Request) -> Result<Leg>;

    /// Returns the response to an operation on the user's keys that has failed in the port.
    fn fail(&self, operation: &Operation, error: luthier_store::Error) -> Result<Json>;

    fn metrics(&self) -> &Metrics;
}

pub(super) struct Gate {
    env: Env,
    tls: Arc<ServerConfig>,
    reception: Option<Reception>,
    authority: Arc<Authority>,
    /// It is `None` in the gate of the server's own loops, which need no token and no failover.
    servers: Option<Servers>,
    addresses: Addresses,
    continuity: Option<Arc<Continuity>>,
    space: Arc<Space>,
    handler: Arc<dyn Handler>,
    descriptors: Option<usize>,
    connections: Arc<Semaphore>,
    /// Clients are counted apart, so that a flood of them keeps no agent out.
    clients: Arc<Fairness>,
}

/// The place of an authenticated connection.
enum Seat {
    Client(Share, Grant),
    Machine { _permit: OwnedSemaphorePermit },
}

impl Seat {
    fn grant(&self) -> Option<&Grant> {
        match self {
            Self::Client(_, grant) => Some(grant),
            Self::Machine { .. } => None,
        }
    }
}

/// A connection whose caller is authenticated.
struct Admitted {
    stream: TlsStream<Socket>,
    session: Session,
    seat: Seat,
    takes_receipts: bool,
}

impl Gate {
    pub(super) fn new(
        machine: &Machine,
        backend: &Backend,
        space: Arc<Space>,
        handler: Arc<dyn Handler>,
        reception: Option<Reception>,
    ) -> Arc<Self> {
        // The store and the agents need descriptors too.
        let descriptors = machine.platform.max_descriptors();
        let clients = MAX_CLIENT_CONNECTIONS.min(descriptors.unwrap_or(usize::MAX) / 4 * 3);
        Arc::new(Self {
            env: machine.env.clone(),
            tls: backend.tls.server.clone(),
            reception,
            authority: backend.authority.clone(),
            servers: Some(backend.servers.clone()),
            addresses: Addresses::default(),
            continuity: backend.continuity(),
            space,
            handler,
            descriptors,
            connections: Arc::new(Semaphore::new(MAX_AGENT_CONNECTIONS)),
            clients: Fairness::new(&machine.env, clients),
        })
    }

    /// Returns a gate that takes every caller for a client. It must not serve a port.
    pub(super) fn in_process(&self, handler: Arc<dyn Handler>) -> Arc<Self> {
        Arc::new(Self {
            env: self.env.clone(),
            tls: self.tls.clone(),
            reception: None,
            authority: self.authority.clone(),
            servers: None,
            addresses: Addresses::default(),
            continuity: self.continuity.clone(),
            space: self.space.clone(),
            handler,
            descriptors: None,
            connections: Arc::new(Semaphore::new(0)),
            clients: Fairness::new(&self.env, MAX_CLIENT_CONNECTIONS),
        })
    }

    #[compiled_once]
    pub(super) async fn serve(self: Arc<Self>, sockets: Listener, stop: Cancel) {
        let check = self.env.check("accept", "the API port", Impact::Advisory);
        let mut handshakes = Handshakes::new(self.descriptors);
        let mut lobby = Lobby::new(sockets);
        loop {
            let accepted = luthier_env::select! {
                () = stop.cancelled() => return,
                accepted = lobby.next(handshakes.room()) => accepted,
            };
            let (socket, source) = match accepted {
                None => return,
                Some(Ok(accepted)) => accepted,
                Some(Err(error)) => {
                    check.failed(format!("cannot accept a connection: {error}"));
                    self.env.sleep(ACCEPT_RETRY_DELAY).await;
                    continue;
                }
            };
            check.passed();

            let handshake = handshakes.begin(&self.env, &source).await;
            let gate = self.clone();
            let stopped = stop.cancelled();
            let connection = async move {
                luthier_env::select! {
                    () = stopped => {}
                    result = gate.converse(socket, &source, handshake) => if let Err(error) = result {
                        tracing::debug!(%error, "a connection to the fleet's API ended");
                    }
                }
            };
            self.env.spawn("fleet connection", connection).detach();
        }
    }

    async fn converse(
        self: &Arc<Self>,
        socket: Socket,
        source: &str,
        mut handshake: Handshake,
    ) -> io::Result<()> {
        let admission = async {
            let stream = match &self.reception {
                None => TlsAcceptor::from(self.tls.clone()).accept(socket).await?,
                Some(reception) => match Box::pin(reception.receive(self, socket, source)).await? {
                    Arrival::Fleet(stream) => *stream,
                    Arrival::Guest(visit) => return Ok(ControlFlow::Break(visit)),
                },
            };
            self.admit(stream, source).await.map(ControlFlow::Continue)
        };
        let admitted = luthier_env::select! {
            admitted = self.env.timeout(HANDSHAKE_TIMEOUT, admission) => {
                admitted.map_err(io::Error::other)??
            }
            _ = &mut handshake.evicted => return Err(io::Error::other("too many handshakes")),
        };
        handshake.succeeded();
        let Admitted {
            mut stream,
            session,
            seat,
            takes_receipts,
        } = match admitted {
            ControlFlow::Continue(admitted) => admitted,
            ControlFlow::Break(visit) => return visit.await,
        };

        // The caller learns the cause when it connects again.
        let leg = luthier_env::select! {
            result = self.attend(&mut stream, &session, &seat, takes_receipts) => result?,
            end = self.authority.ended(&session) => return Err(io::Error::other(end.reason())),
        };
        // It is boxed, so that other connections do not pay for its size.
        Box::pin(leg.relay(Box::new(stream), &self.authority, &session)).await;
        Ok(())
    }

    /// Serves requests until one turns the connection into a stream.
    async fn attend(
        &self,
        stream: &mut TlsStream<Socket>,
        session: &Session,
        seat: &Seat,
        takes_receipts: bool,
    ) -> io::Result<Leg> {
        loop {
            let pace = Pace::start(&self.env, EXCHANGE_TIMEOUT);
            let upgraded = luthier_env::select! {
                result = self.exchange(stream, session, seat, &pace, takes_receipts) => result?,
                error = pace.expired() => return Err(error),
            };
            if let Some(leg) = upgraded {
                return Ok(leg);
            }
        }
    }

    async fn admit(&self, mut stream: TlsStream<Socket>, source: &str) -> io::Result<Admitted> {
        let greeting = receive(&mut stream, MAX_GREETING_BYTES).await?;
        let greeting: Greeting = serde_json::from_slice(&greeting)?;

        let chain = stream.get_ref().1.peer_certificates();
        let leaf = chain.and_then(|chain| chain.first());
        let admitted = self.authenticate(&greeting, leaf, source).await;
        let admitted = admitted.inspect_err(|e| self.handler.metrics().count_refusal(e));
        let welcome = Response {
            servers: vec![],
            names: vec![],
            position: None,
            is_unknown_request: admitted.is_err().then_some(false),
            result: admitted.as_ref().map(|_| Json::default()).map_err(refusal),
        };
        send(&mut stream, &welcome).await?;
        let (session, seat) = admitted.map_err(|e| io::Error::other(error_chain(&e)))?;
        Ok(Admitted {
            stream,
            session,
            seat,
            takes_receipts: greeting.takes_receipts,
        })
    }

    async fn authenticate(
        &self,
        greeting: &Greeting,
        leaf: Option<&CertificateDer<'_>>,
        source: &str,
    ) -> Result<(Session, Seat)> {
        let refused = |kind, why: String| Error::new(kind, "accept", "a connection", why);
        if greeting.version != VERSION {
            let theirs = greeting.version;
            let why = format!("the server speaks version {VERSION} of the protocol, not {theirs}");
            return Err(refused(ErrorKind::Invalid, why));
        }

        let session = match self.servers {
            None => Session::in_process(Role::Client),
            Some(_) => {
                let bearer = greeting.bearer.as_deref();
                let position = greeting.position.as_deref();
                let session = self.authority.open_session(bearer, leaf, position).await;
                session.map_err(Error::membership)?
            }
        };
        let seat = self.seat(&session, source)?;
        Ok((session, seat))
    }

    fn seat(&self, session: &Session, source: &str) -> Result<Seat> {
        let refused = |kind, why: String| Error::new(kind, "accept", "a connection", why);
        let grant = match session.restriction() {
            None => session.role().and_then(Grant::of_role),
            Some(restriction) => Some(Grant::deserialize(restriction).map_err(|cause| {
                let why =
                    format!("this server's release cannot enforce the token's grant: {cause}");
                refused(ErrorKind::Denied, why)
            })?),
        };

        if let Some(grant) = grant {
            let client = match (grant.scope(), session.token_id()) {
                // Further machines or tokens must not let a tenant crowd out the others.
                (Some(scope), _) => format!("the scope {scope:?}"),
                (None, Some(id)) => format!("the token {id:?} at {source}"),
                (None, None) => format!("a loop of {source}"),
            };
            return Ok(Seat::Client(self.clients.connect(client)?, grant));
        }
        let _permit = self.connections.clone().try_acquire_owned().map_err(|_| {
            let why = format!("the server has {MAX_AGENT_CONNECTIONS} connections of agents");
            refused(ErrorKind::Unavailable, why)
        })?;
        Ok(Seat::Machine { _permit })
    }

    async fn exchange(
        &self,
        stream: &mut TlsStream<Socket>,
        session: &Session,
        seat: &Seat,
        pace: &Pace<'_>,
        takes_receipts: bool,
    ) -> io::Result<Option<Leg>> {
        let length = stream.read_u32().await? as usize;
        let is_large = (MAX_REQUEST_BYTES + 1..=MAX_STORE_REQUEST_BYTES).contains(&length);
        let (limit, _turn) = match seat {
            Seat::Client(share, _) if is_large => match share.large_turn().await {
                Ok(turn) => (MAX_STORE_REQUEST_BYTES, Some(turn)),
                Err(error) => {
                    let mut body = (&mut *stream).take(length as u64);
                    tokio::io::copy(&mut body, &mut tokio::io::sink()).await?;
                    let response = self.response(session, Err(error), false).await;
                    pace.send_response(stream, &response).await?;
                    return Ok(None);
                }
            },
            _ => (MAX_REQUEST_BYTES, None),
        };

        let json = pace
            .receive_request(stream, length, limit, takes_receipts)
            .await?;
        let request = serde_json::from_slice::<Request>(&json);
        let is_unknown = request.is_err() && has_unknown_name(&json);
        let mut upgraded = None;
        let result = match request.inspect(|it| self.handler.metrics().count_request(it)) {
            Ok(request @ (Request::Open { .. } | Request::Answer { .. })) => {
                let leg = self.upgrade(session, seat, request).await;
                leg.map(|leg| {
                    to_raw_value(&upgraded.insert(leg).run).expect("a string should encode")
                })
            }
            Ok(request) => self.dispatch(session, seat, request).await,
            // Callers of earlier releases recognize an unknown request by serde's words.
            Err(cause) => Err(Error::new(ErrorKind::Invalid, "decode", "a request", cause)),
        };
        let response = self.response(session, result, is_unknown).await;
        pace.send_response(stream, &response).await?;
        Ok(upgraded)
    }

    async fn response(
        &self,
        session: &Session,
        result: Result<Json>,
        is_unknown_request: bool,
    ) -> Response {
        let result = result.inspect_err(|e| self.handler.metrics().count_refusal(e));
        let position = match result {
            Ok(_) => self.authority.position().await,
            Err(_) => None,
        };
        let (servers, names) = match &self.servers {
            Some(servers) => {
                let is_frequent = session.role().is_none();
                self.addresses
                    .get(self.env.now(), servers, is_frequent)
                    .await
            }
            None => Default::default(),
        };
        Response {
            servers,
            names,
            is_unknown_request: result.is_err().then_some(is_unknown_request),
            result: result.map_err(|error| refusal(&error)),
            position,
        }
    }
}

/// Returns what the caller learns of an error. It adds the operation itself.
fn refusal(error: &Error) -> (ErrorKind, String) {
    match error.kind() {
        ErrorKind::Failed => (ErrorKind::Failed, error_chain(error)),
        kind => (*kind, error.cause()),
    }
}
