//! The connections of another protocol on the server's port, such as HTTP.
//!
//! The fleet's own callers ask TLS for one fixed host name, so all others are guests. A guest counts
//! as a handshake until it shows a token. Its requests then take the same path as a client's.

use super::{Gate, Seat, refusal};
use crate::fleet::{
    client::{Client, Direct},
    connection::{check_same_fleet, parse_token},
    error::{Error, ErrorKind, Result},
    machine::Socket,
    protocol::Request,
    spec::Json,
    stream::Stream,
    work::Spec,
};
use async_trait::async_trait;
use futures::future::BoxFuture;
use luthier_env::{Cancel, Env};
use luthier_membership::{Authority, Role, Session, server_name};
use luthier_pki::ServerIdentity;
use std::{fmt, io, sync::Arc};
use tokio::io::{AsyncBufReadExt, BufReader};
use tokio_rustls::{
    LazyConfigAcceptor,
    rustls::{ServerConfig, server::Acceptor},
    server::TlsStream,
};

/// The first byte of a TLS handshake (RFC 8446, section 5.1).
const TLS_HANDSHAKE: u8 = 22;
const LOOPBACK_NAMES: [&str; 3] = ["localhost", "127.0.0.1", "::1"];
const PIPE_BYTES: usize = 64 << 10;

type Visit = BoxFuture<'static, io::Result<()>>;

/// The settings with which a server takes guests.
#[non_exhaustive]
pub struct Guests {
    /// The certificate that guests see. By default the fleet's CA issues one.
    pub identity: Option<ServerIdentity>,
    /// The names in that default certificate, beside the server's address and loopback.
    pub names: Vec<String>,
    serve: Box<dyn Fn(Guest) -> Visit + Send + Sync>,
}

/// One connection of a guest.
#[derive(Debug)]
#[non_exhaustive]
pub struct Guest {
    /// Its bytes, after TLS.
    pub socket: Stream,
    /// Whether it uses TLS.
    pub is_encrypted: bool,
    /// Its way to the fleet.
    pub entrance: Entrance,
}

/// The means of one connection to turn a token into a [`Visitor`].
#[derive(Clone)]
pub struct Entrance {
    gate: Arc<Gate>,
    source: String,
    admitted: Cancel,
}

/// A guest with a token. It counts as a connection of that token while it or a client of it exists.
#[derive(Clone)]
pub struct Visitor(Arc<Attendance>);

struct Attendance {
    gate: Arc<Gate>,
    session: Session,
    seat: Seat,
}

pub(in crate::fleet::server) struct Reception {
    guests: Guests,
    tls: Arc<ServerConfig>,
}

pub(super) enum Arrival {
    Fleet(Box<TlsStream<Socket>>),
    /// The rest of the visit of a guest that has shown a token.
    Guest(Visit),
}

impl Guests {
    /// Creates settings under which `serve` handles each guest's connection.
    pub fn new(serve: impl Fn(Guest) -> Visit + Send + Sync + 'static) -> Self {
        Self {
            identity: None,
            names: vec![],
            serve: Box::new(serve),
        }
    }
}

impl Reception {
    /// Prepares TLS for the guests of a server that is reached as `hosts`.
    pub(in crate::fleet::server) fn new(
        guests: Guests,
        authority: &Authority,
        hosts: Vec<String>,
    ) -> Result<Self> {
        let subject = "TLS for the HTTP API";
        let identity = match &guests.identity {
            Some(identity) => identity.clone(),
            None => {
                let mut names = [hosts, guests.names.clone()].concat();
                names.extend(LOOPBACK_NAMES.map(str::to_owned));
                names.sort();
                names.dedup();
                let issued = authority.serving_identity(names);
                issued.map_err(|e| Error::new(ErrorKind::Invalid, "configure", subject, e))?
            }
        };

        let mut tls = ServerConfig::builder_with_provider(luthier_pki::provider())
            .with_safe_default_protocol_versions()
            .map_err(|e| Error::new(ErrorKind::Failed, "configure", subject, e))?
            .with_no_client_auth()
            .with_cert_resolver(Arc::new(identity));
        tls.alpn_protocols = vec![b"http/1.1".to_vec()];
        Ok(Self {
            guests,
            tls: Arc::new(tls),
        })
    }

    /// Completes TLS, and serves a guest until it has shown a token.
    pub(super) async fn receive(
        &self,
        gate: &Arc<Gate>,
        socket: Socket,
        source: &str,
    ) -> io::Result<Arrival> {
        // Later reads are larger than this buffer, and bypass it.
        let mut socket = BufReader::with_capacity(1, socket);
        let is_encrypted = socket.fill_buf().await? == [TLS_HANDSHAKE];
        let mut socket: Socket = Box::new(socket);
        if is_encrypted {
            let hello = LazyConfigAcceptor::new(Acceptor::default(), socket).await?;
            if hello.client_hello().server_name() == Some(&*server_name().to_str()) {
                let stream = hello.into_stream(gate.tls.clone()).await?;
                return Ok(Arrival::Fleet(Box::new(stream)));
            }
            socket = Box::new(hello.into_stream(self.tls.clone()).await?);
        }

        let admitted = Cancel::new();
        let mut visit = (self.guests.serve)(Guest {
            socket: Stream::new(socket),
            is_encrypted,
            entrance: Entrance {
                gate: gate.clone(),
                source: source.to_owned(),
                admitted: admitted.clone(),
            },
        });
        luthier_env::select! {
            () = admitted.cancelled() => Ok(Arrival::Guest(visit)),
            // Only a caller with a token earns the port a credit for its handshake.
            ended = &mut visit => ended.and(Err(io::Error::other("a guest has left"))),
        }
    }
}

impl Entrance {
    /// Returns the server's clock, tasks and health checks.
    pub fn env(&self) -> &Env {
        &self.gate.env
    }

    /// Returns the guest's IP address, or the name of its simulated machine.
    pub fn source(&self) -> &str {
        &self.source
    }

    /// Returns whether the server can serve a client now, which needs a quorum. It may wait long.
    pub async fn is_ready(&self) -> bool {
        let session = Session::in_process(Role::Reader);
        let Ok(seat) = self.gate.seat(&session, "the readiness check") else {
            return false;
        };
        let leader = self.gate.dispatch(&session, &seat, Request::Leader);
        leader.await.is_ok()
    }

    /// Admits the holder of `token`. Each of its calls checks the token again.
    ///
    /// # Errors
    /// [`Denied`](ErrorKind::Denied) unless it is a valid token of this fleet, and
    /// [`Unavailable`](ErrorKind::Unavailable) if it has too many connections.
    pub async fn admit(&self, token: &str) -> Result<Visitor> {
        let admitted = self.authenticate(token).await;
        let admitted = admitted.inspect_err(|e| self.gate.handler.metrics().count_refusal(e))?;
        self.admitted.cancel();
        Ok(Visitor(Arc::new(admitted)))
    }

    async fn authenticate(&self, token: &str) -> Result<Attendance> {
        let denied = |why| Error::new(ErrorKind::Denied, "use", "the token", why);
        let authority = &self.gate.authority;
        let token = parse_token(token)
            .map_err(|_| denied("expected the whole token, which has four parts"))?;
        check_same_fleet(&token, authority.keys().certificate())
            .map_err(|_| denied("it belongs to another fleet"))?;

        let bearer = token.bearer();
        let session = authority.open_session(Some(&bearer), None, None).await;
        let session = session.map_err(Error::membership)?;
        Ok(Attendance {
            seat: self.gate.seat(&session, &self.source)?,
            gate: self.gate.clone(),
            session,
        })
    }
}

impl Visitor {
    /// Returns a client with the token's rights, which calls only this server. A call that it cannot
    /// serve fails after 5 s.
    pub fn client<W: Spec>(&self) -> Client<W> {
        Client::direct(self.0.gate.env.clone(), self.0.clone())
    }

    /// Waits until the token has expired or was revoked.
    pub async fn ended(&self) {
        self.0.gate.authority.ended(&self.0.session).await;
    }

    /// Waits until a request above 128 KiB may be read into memory, for as long as the result lives.
    ///
    /// # Errors
    /// [`Unavailable`](ErrorKind::Unavailable) after 2 s, and [`Denied`](ErrorKind::Denied) unless
    /// the token is a client's.
    pub async fn reserve_large_request(&self) -> Result<impl Send> {
        match &self.0.seat {
            Seat::Client(share, _) => share.large_turn().await,
            Seat::Machine { .. } => {
                let why = "the token is not a client's";
                Err(Error::new(ErrorKind::Denied, "accept", "a request", why))
            }
        }
    }
}

impl Attendance {
    /// Returns the error that a client would make of the refusal of `request`.
    fn refuse(&self, request: &Request, error: &Error) -> Error {
        self.gate.handler.metrics().count_refusal(error);
        let (kind, cause) = refusal(error);
        request.error(kind, cause)
    }
}

#[async_trait]
impl Direct for Attendance {
    async fn call(&self, request: &Request) -> Result<Json> {
        self.gate.handler.metrics().count_request(request);
        let response = self
            .gate
            .dispatch(&self.session, &self.seat, request.clone());
        response.await.map_err(|e| self.refuse(request, &e))
    }

    async fn upgrade(self: Arc<Self>, request: &Request) -> Result<Socket> {
        self.gate.handler.metrics().count_request(request);
        let leg = self
            .gate
            .upgrade(&self.session, &self.seat, request.clone());
        let leg = leg.await.map_err(|e| self.refuse(request, &e))?;

        let (near, far) = tokio::io::duplex(PIPE_BYTES);
        let env = self.gate.env.clone();
        let relay = async move {
            leg.relay(Box::new(far), &self.gate.authority, &self.session)
                .await;
        };
        env.spawn("fleet stream", relay).detach();
        Ok(Box::new(near))
    }
}

impl fmt::Debug for Guests {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "Guests({:?})", self.names)
    }
}

impl fmt::Debug for Entrance {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "Entrance({})", self.source)
    }
}

impl fmt::Debug for Visitor {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "Visitor({:?})", self.0.session.token_id())
    }
}
