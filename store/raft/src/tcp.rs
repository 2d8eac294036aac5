use crate::{Inbox, Peer, PeerMessage, Transport};
use bytes::{Bytes, BytesMut};
use futures::FutureExt;
use luthier_env::{Cancel, Check, Env, Impact};
use nix::sys::socket::{setsockopt, sockopt};
use rustls::{ClientConfig, ServerConfig};
use rustls_pki_types::{CertificateDer, ServerName};
use std::{
    collections::{BTreeMap, VecDeque},
    fmt, io,
    net::SocketAddr,
    sync::{Arc, Mutex, PoisonError},
    time::Duration,
};
use tokio::{
    io::{AsyncRead, AsyncReadExt, AsyncWriteExt},
    net::{TcpListener, TcpStream},
    runtime::Handle,
    sync::{mpsc, oneshot},
};
use tokio_rustls::{TlsAcceptor, TlsConnector};

/// Letters over TCP, inside TLS in which both sides show who they are.
///
/// A member makes one connection to each other member and writes to it; it reads from those that others make. Letters for somebody
/// who cannot be reached are dropped.
///
/// # Guarantees
/// Nobody is heard who does not show a certificate that [`Tls::server`] accepts and [`Tls::is_member`] knows for a member's, and
/// nobody is spoken to who does not show one of [`Tls::name`] that [`Tls::client`] accepts.
#[derive(Debug)]
pub struct TcpTransport {
    env: Env,
    /// Where sockets work: members send from threads on which they do not.
    runtime: Handle,
    tls: Tls,
    address: SocketAddr,
    listener: Mutex<Option<TcpListener>>,
    ways: Mutex<BTreeMap<String, mpsc::Sender<PeerMessage>>>,
    stop: Cancel,
}

/// What the members of one cluster know each other by.
#[derive(Clone)]
#[non_exhaustive]
pub struct Tls {
    /// For those who connect: it has to verify the certificates of clients.
    pub server: Arc<ServerConfig>,
    /// For connecting: it has to show a certificate.
    pub client: Arc<ClientConfig>,
    /// What the certificate of every member's server is for; `None`: the host in its address.
    pub name: Option<ServerName<'static>>,
    /// Whether a certificate, which is verified, is a member's: the same authority may sign others.
    pub is_member: fn(&CertificateDer<'_>) -> bool,
}

impl Tls {
    /// See the fields.
    pub fn new(
        server: Arc<ServerConfig>,
        client: Arc<ClientConfig>,
        name: impl Into<Option<ServerName<'static>>>,
        is_member: fn(&CertificateDer<'_>) -> bool,
    ) -> Self {
        Self {
            server,
            client,
            name: name.into(),
            is_member,
        }
    }
}

impl fmt::Debug for Tls {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "Tls({:?})", self.name)
    }
}

/// The longest letter there is. What claims to be longer comes from no member.
const LONGEST: usize = 64 << 20;
/// Letters that wait for a connection; more are dropped.
const QUEUE: usize = 4096;
/// So many bytes are written at a time, about.
const BUFFER: usize = 256 << 10;
/// A handshake that takes longer, or bytes that nobody confirms for so long, end a connection.
const PATIENCE: Duration = Duration::from_secs(5);
/// Before a member that could not be reached is tried again.
const PAUSE: Duration = Duration::from_millis(200);
/// A peer to which nothing was sent for so long is no longer reported: it may have been removed.
const FORGET_AFTER: Duration = Duration::from_secs(10);
/// Handshakes at a time. The oldest makes way, so that strangers neither use up the file descriptors nor keep members waiting.
const HANDSHAKES: usize = 128;

impl TcpTransport {
    /// Listens at `address`; port 0 takes one that is free. Call it inside a tokio runtime that has its network enabled.
    ///
    /// # Errors
    /// Those of the socket.
    pub async fn bind(env: &Env, address: SocketAddr, tls: Tls) -> io::Result<Arc<Self>> {
        let listener = TcpListener::bind(address).await?;
        Ok(Arc::new(Self {
            env: env.clone(),
            runtime: Handle::current(),
            tls,
            address: listener.local_addr()?,
            listener: Mutex::new(Some(listener)),
            ways: Mutex::default(),
            stop: Cancel::new(),
        }))
    }

    /// Where it listens.
    pub fn address(&self) -> SocketAddr {
        self.address
    }
}

impl Drop for TcpTransport {
    fn drop(&mut self) {
        self.stop.cancel();
    }
}

impl Transport for TcpTransport {
    fn open(&self, inbox: Inbox) {
        let listener = &self.listener;
        let listener = listener
            .lock()
            .unwrap_or_else(PoisonError::into_inner)
            .take();
        let Some(listener) = listener else {
            return tracing::error!("a transport serves one member, once");
        };
        let (env, tls, stop) = (self.env.clone(), self.tls.clone(), self.stop.clone());
        let accept = async move {
            let mut newest = VecDeque::new();
            while !inbox.is_closed() {
                let stream = luthier_env::select! {
                    () = stop.cancelled() => return,
                    accepted = listener.accept() => accepted,
                };
                let (stream, from) = match stream {
                    Ok(accepted) => accepted,
                    Err(e) => {
                        tracing::warn!(error = %e, "cannot take connections of other members");
                        env.sleep(PAUSE).await; // no file handles left, say
                        continue;
                    }
                };
                let (place, evicted) = oneshot::channel();
                newest.push_front(place);
                newest.truncate(HANDSHAKES);
                let hear = hear(env.clone(), tls.clone(), stream, inbox.clone(), evicted);
                let stop = stop.clone();
                let work = async move {
                    luthier_env::select! {
                        () = stop.cancelled() => {}
                        heard = hear => if let Err(e) = heard {
                            tracing::debug!(error = %e, %from, "a connection of another member has ended");
                        }
                    }
                };
                env.spawn("store peer in", work).detach();
            }
        };
        self.env.spawn("store peers", accept).detach();
    }

    fn send(&self, to: &Peer, letter: PeerMessage) {
        let mut ways = self.ways.lock().unwrap_or_else(PoisonError::into_inner);
        let way = ways.entry(to.address.clone()).or_insert_with(|| {
            let (way, letters) = mpsc::channel(QUEUE);
            let speak = speak(
                self.env.clone(),
                self.tls.clone(),
                to.address.clone(),
                letters,
            );
            let _inside = self.runtime.enter();
            self.env.spawn("store peer out", speak).detach();
            way
        });
        let _ = way.try_send(letter); // one who does not keep up loses some
    }
}

async fn in_time<T>(env: &Env, work: impl Future<Output = io::Result<T>>) -> io::Result<T> {
    let late = |_| io::Error::from(io::ErrorKind::TimedOut);
    env.timeout(PATIENCE, work).await.map_err(late)?
}

/// Has the kernel end a connection whose other side is gone within [`PATIENCE`], an idle one too.
fn configure(stream: &TcpStream) -> io::Result<()> {
    setsockopt(
        stream,
        sockopt::TcpUserTimeout,
        &(PATIENCE.as_millis() as u32),
    )?;
    setsockopt(stream, sockopt::KeepAlive, &true)?;
    setsockopt(stream, sockopt::TcpKeepIdle, &1)?;
    setsockopt(stream, sockopt::TcpKeepInterval, &1)?;
    stream.set_nodelay(true)
}

/// Reads letters until the connection ends.
async fn hear(
    env: Env,
    tls: Tls,
    stream: TcpStream,
    inbox: Inbox,
    evicted: oneshot::Receiver<()>,
) -> io::Result<()> {
    configure(&stream)?;
    let accept = TlsAcceptor::from(tls.server.clone()).accept(stream);
    let mut stream = luthier_env::select! {
        accepted = in_time(&env, accept) => accepted?,
        _ = evicted => return Err(io::Error::other("too many handshakes")),
    };
    let shown = stream.get_ref().1.peer_certificates();
    let member = shown.and_then(|c| c.first()).is_some_and(tls.is_member);
    if !member {
        let what = "whoever connects is no member of the cluster";
        return Err(io::Error::new(io::ErrorKind::PermissionDenied, what));
    }
    while !inbox.is_closed() {
        let Some(letter) = read(&mut stream).await? else {
            return Ok(());
        };
        let letter = PeerMessage::decode(letter).map_err(io::Error::other)?;
        inbox.deliver(letter);
    }
    Ok(())
}

/// The next frame; `None`: that was the last one. Memory is taken as bytes arrive, not as a length promises.
pub(crate) async fn read(stream: &mut (impl AsyncRead + Unpin)) -> io::Result<Option<Bytes>> {
    let mut length = [0; 4];
    match stream.read_exact(&mut length).await {
        Err(e) if e.kind() == io::ErrorKind::UnexpectedEof => return Ok(None),
        read => read?,
    };
    let length = u32::from_le_bytes(length) as usize;
    if length > LONGEST {
        return Err(io::Error::new(
            io::ErrorKind::InvalidData,
            "a letter too long",
        ));
    }
    let mut frame = BytesMut::with_capacity(length.min(BUFFER));
    let mut rest = stream.take(length as u64);
    while frame.len() < length {
        if rest.read_buf(&mut frame).await? == 0 {
            return Err(io::ErrorKind::UnexpectedEof.into());
        }
    }
    Ok(Some(frame.freeze()))
}

/// Writes letters to an address, over one connection after the other.
async fn speak(env: Env, tls: Tls, address: String, mut letters: mpsc::Receiver<PeerMessage>) {
    let (mut batch, mut warned) = (Vec::new(), false);
    // The others may still have a quorum, so one lost peer fails no endpoint.
    let new_check = || {
        env.check(
            "store-peer",
            format!("store member {address}"),
            Impact::Advisory,
        )
    };
    let mut check = new_check();
    loop {
        // a connection is made when there is something to say
        match env
            .timeout(FORGET_AFTER, letters.recv_many(&mut batch, QUEUE))
            .await
        {
            Ok(0) => return,
            Ok(_) => {}
            Err(_) => {
                check = new_check();
                continue;
            }
        }
        let spoken = converse(&env, &tls, &address, &check, &mut batch, &mut letters).await;
        match spoken {
            Ok(()) => return,
            // how rustls reports a certificate that either side refuses
            Err(e) if e.kind() == io::ErrorKind::InvalidData && !warned => {
                warned = true;
                tracing::warn!(error = %e, address, "TLS with another member fails");
            }
            Err(e) => check.failed(format_args!("unreachable: {e}")),
        }
        batch.clear();
        env.sleep(PAUSE).await;
        while letters.try_recv().is_ok() {} // what was said meanwhile is old
    }
}

async fn converse(
    env: &Env,
    tls: &Tls,
    address: &str,
    check: &Check,
    batch: &mut Vec<PeerMessage>,
    letters: &mut mpsc::Receiver<PeerMessage>,
) -> io::Result<()> {
    let stream = in_time(env, TcpStream::connect(address)).await?;
    configure(&stream)?;
    let name = match &tls.name {
        Some(name) => name.clone(),
        None => {
            let host = address.rsplit_once(':').map_or(address, |(host, _)| host);
            let host = host.trim_matches(['[', ']']).to_owned();
            ServerName::try_from(host).map_err(io::Error::other)?
        }
    };
    let connect = TlsConnector::from(tls.client.clone()).connect(name, stream);
    let mut stream = in_time(env, connect).await?;
    let mut buffer = Vec::with_capacity(BUFFER);
    let mut settled = env.sleep(PAUSE).fuse();
    loop {
        for letter in batch.drain(..) {
            let letter = letter.encode();
            buffer.extend((letter.len() as u32).to_le_bytes());
            buffer.extend(letter);
            if buffer.len() >= BUFFER {
                stream.write_all(&buffer).await?;
                buffer.clear();
            }
        }
        stream.write_all(&buffer).await?;
        stream.flush().await?;
        buffer.clear();
        // Followers write to each other only in elections: a connection that ended unnoticed would swallow the next votes
        let count = loop {
            luthier_env::select! {
                read = stream.read_u8() => return read.and(Err(io::ErrorKind::ConnectionReset.into())),
                count = letters.recv_many(batch, QUEUE) => break count,
                // Not at the handshake: TLS 1.3 reports a rejected client certificate after it.
                () = &mut settled => check.passed(),
            }
        };
        if count == 0 {
            return stream.shutdown().await;
        }
    }
}
