//! The server's port: it authenticates connections, and bounds what they can take.

use crate::fleet::{
    error::{Error, ErrorKind, Result},
    machine::{Listener, Socket},
    protocol::{
        EXCHANGE_TIMEOUT, Greeting, MAX_GREETING_BYTES, MAX_REQUEST_BYTES, Request, Response,
        VERSION, receive, send,
    },
    spec::Json,
};
use async_trait::async_trait;
use futures::StreamExt;
use luthier_env::{Cancel, Env, Impact, error_chain};
use luthier_macros::compiled_once;
use luthier_membership::{Authority, Caller, Role, Session};
use luthier_store_raft::{RaftStore, Tls};
use std::{collections::VecDeque, io, sync::Arc, time::Duration};
use tokio::sync::{Semaphore, SemaphorePermit, oneshot};
use tokio_rustls::{TlsAcceptor, rustls::pki_types::CertificateDer, server::TlsStream};

/// The oldest handshake is evicted, so that strangers can neither exhaust file descriptors nor keep
/// others out.
const MAX_HANDSHAKES: usize = 128;
const MAX_CONNECTIONS: usize = 16_384;
const HANDSHAKE_TIMEOUT: Duration = Duration::from_secs(5);
const ACCEPT_RETRY_DELAY: Duration = Duration::from_millis(200);

#[async_trait]
pub(super) trait Handler: Send + Sync {
    /// Rejects a token holder's request that is malformed whatever the store has.
    fn validate(&self, request: &Request) -> Result<()>;

    async fn handle(&self, caller: &Caller<'_>, request: &Request) -> Result<Json>;
}

pub(super) struct Gate {
    env: Env,
    tls: TlsAcceptor,
    authority: Arc<Authority>,
    store: Arc<RaftStore>,
    handler: Arc<dyn Handler>,
    connections: Semaphore,
    /// Clients are counted apart, so that a flood of them keeps no agent out.
    client_connections: Semaphore,
}

impl Gate {
    pub(super) fn new(
        env: &Env,
        tls: &Tls,
        authority: Arc<Authority>,
        store: Arc<RaftStore>,
        handler: Arc<dyn Handler>,
    ) -> Arc<Self> {
        Arc::new(Self {
            env: env.clone(),
            tls: TlsAcceptor::from(tls.server.clone()),
            authority,
            store,
            handler,
            connections: Semaphore::new(MAX_CONNECTIONS),
            client_connections: Semaphore::new(MAX_CONNECTIONS),
        })
    }

    #[compiled_once]
    pub(super) async fn serve(self: Arc<Self>, mut sockets: Listener, stop: Cancel) {
        let check = self.env.check("accept", "the API port", Impact::Advisory);
        let mut handshakes = VecDeque::<oneshot::Sender<()>>::new();
        loop {
            let accepted = luthier_env::select! {
                () = stop.cancelled() => return,
                accepted = sockets.next() => accepted,
            };
            let socket = match accepted {
                None => return,
                Some(Ok(socket)) => socket,
                Some(Err(error)) => {
                    check.failed(format!("cannot accept a connection: {error}"));
                    self.env.sleep(ACCEPT_RETRY_DELAY).await;
                    continue;
                }
            };
            check.passed();

            let (eviction, evicted) = oneshot::channel();
            handshakes.retain(|handshake| !handshake.is_closed());
            handshakes.push_front(eviction);
            handshakes.truncate(MAX_HANDSHAKES);

            let gate = self.clone();
            let stopped = stop.cancelled();
            let connection = async move {
                luthier_env::select! {
                    () = stopped => {}
                    result = gate.converse(socket, evicted) => if let Err(error) = result {
                        tracing::debug!(%error, "a connection to the fleet's API ended");
                    }
                }
            };
            self.env.spawn("fleet connection", connection).detach();
        }
    }

    async fn converse(&self, socket: Socket, evicted: oneshot::Receiver<()>) -> io::Result<()> {
        let (mut stream, session, _seat) = luthier_env::select! {
            admitted = self.env.timeout(HANDSHAKE_TIMEOUT, self.admit(socket)) => {
                admitted.map_err(io::Error::other)??
            }
            _ = evicted => return Err(io::Error::other("too many handshakes")),
        };
        loop {
            let exchange = self.exchange(&mut stream, &session);
            let result = self.env.timeout(EXCHANGE_TIMEOUT, exchange).await;
            result.map_err(io::Error::other)??;
        }
    }

    async fn admit(
        &self,
        socket: Socket,
    ) -> io::Result<(TlsStream<Socket>, Session, SemaphorePermit<'_>)> {
        let mut stream = self.tls.accept(socket).await?;
        let greeting = receive(&mut stream, MAX_GREETING_BYTES).await?;
        let greeting: Greeting = serde_json::from_slice(&greeting)?;

        let chain = stream.get_ref().1.peer_certificates();
        let leaf = chain.and_then(|chain| chain.first());
        let admitted = self.authenticate(&greeting, leaf).await;
        let welcome = Response {
            servers: vec![],
            position: None,
            result: admitted.as_ref().map(|_| Json::default()).map_err(refusal),
        };
        send(&mut stream, &welcome).await?;
        let (session, seat) = admitted.map_err(|e| io::Error::other(error_chain(&e)))?;
        Ok((stream, session, seat))
    }

    async fn authenticate(
        &self,
        greeting: &Greeting,
        leaf: Option<&CertificateDer<'_>>,
    ) -> Result<(Session, SemaphorePermit<'_>)> {
        let refused = |kind, why: String| Error::new(kind, "accept", "a connection", why);
        if greeting.version != VERSION {
            let theirs = greeting.version;
            let why = format!("the server speaks version {VERSION} of the protocol, not {theirs}");
            return Err(refused(ErrorKind::Invalid, why));
        }

        let bearer = greeting.bearer.as_deref();
        let session = self
            .authority
            .open_session(bearer, leaf, greeting.position.as_deref())
            .await;
        let session = session.map_err(Error::membership)?;
        let (seats, callers) = match session.role() {
            Some(Role::Client) => (&self.client_connections, "clients"),
            _ => (&self.connections, "agents"),
        };
        let seat = seats.try_acquire().map_err(|_| {
            let why = format!("the server has {MAX_CONNECTIONS} connections of {callers}");
            refused(ErrorKind::Unavailable, why)
        })?;
        Ok((session, seat))
    }

    async fn handle(&self, session: &Session, request: &Request) -> Result<Json> {
        // This comes first, because it needs no quorum.
        if let Some(role) = session.role() {
            if request.role() != Some(role) {
                let why = format!("the token for the role {role:?} does not allow this");
                return Err(request.error(ErrorKind::Denied, why));
            }
            self.handler.validate(request)?;
        }
        let caller = self
            .authority
            .authenticate(session)
            .await
            .map_err(Error::membership)?;
        let response = self.handler.handle(&caller, request).await?;
        if request.is_held() {
            // The token may have been revoked during the wait.
            self.authority
                .authenticate(session)
                .await
                .map_err(Error::membership)?;
        }
        Ok(response)
    }

    async fn exchange(&self, stream: &mut TlsStream<Socket>, session: &Session) -> io::Result<()> {
        let json = receive(stream, MAX_REQUEST_BYTES).await?;
        let result = match serde_json::from_slice::<Request>(&json) {
            Ok(request) => self.handle(session, &request).await,
            Err(cause) => Err(Error::new(ErrorKind::Invalid, "decode", "a request", cause)),
        };

        let position = self.authority.position().await.filter(|_| result.is_ok());

        // A store that has stopped lists no members, and the caller then keeps those that it knows.
        let members = self.store.members().await.unwrap_or_default();
        let addresses = members.iter().flat_map(|member| &member.client_urls);
        let response = Response {
            servers: addresses.filter_map(|text| text.parse().ok()).collect(),
            result: result.map_err(|error| refusal(&error)),
            position,
        };
        send(stream, &response).await
    }
}

/// Returns what the caller learns of an error. It adds the operation itself.
fn refusal(error: &Error) -> (ErrorKind, String) {
    match error.kind() {
        ErrorKind::Failed => (ErrorKind::Failed, error_chain(error)),
        kind => (*kind, error.cause()),
    }
}
