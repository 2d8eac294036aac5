//! Serves a socket: TLS, HTTP/1.1 and HTTP/2, connection limits and graceful shutdown.

use super::{
    Mount, Router,
    coalesce::Coalesced,
    connection::{Activity, CloseReason},
    handle::{MAX_HEADER_BYTES, Peer},
    revocable,
    yielding::Yielding,
};
use crate::{
    dial::{nodes::Duplex, timeouts},
    plugins::authentication::proxy::Holder,
};
use futures::FutureExt;
use hyper::service::service_fn;
use hyper_util::{
    rt::{TokioIo, TokioTimer},
    server::conn::auto,
};
use luthier_env::{Cancel, Env, MonotonicTime, lock};
use luthier_pki::{CertificateError, ServerTls, Subject};
use rustls::{pki_types::CertificateDer, server::Acceptor};
use std::{
    convert::Infallible,
    future::poll_fn,
    net::SocketAddr,
    pin::Pin,
    sync::{Arc, Mutex},
    task::{Context, Poll},
    time::Duration,
};
use tokio::{
    io::{AsyncBufReadExt, BufReader},
    net::{TcpListener, TcpStream},
};
use tokio_rustls::{LazyConfigAcceptor, server::TlsStream};

/// The time that a client has for the TLS handshake.
const HANDSHAKE_TIMEOUT: Duration = Duration::from_secs(10);
/// The HTTP/2 preface, which hyper recognizes only in one piece.
const PREFACE: &[u8] = b"PRI * HTTP/2.0\r\n\r\nSM\r\n\r\n";
/// The new connections after which other tasks get a turn. A handshake takes milliseconds, and
/// after a restart all nodes connect at once. In the kernel's queue, its time limit does not run.
const ACCEPTS_PER_TURN: usize = 16;
/// The time that responses in flight have to finish at shutdown.
const DRAIN_TIMEOUT: Duration = Duration::from_secs(10);
/// The maximum number of concurrent requests on one HTTP/2 connection.
const MAX_CONCURRENT_STREAMS: u32 = 1000;
/// Open connections on one listener.
const MAX_CONNECTIONS: usize = 16_384;
/// The head of a request: its headers, a URL of up to 64 KiB, and their framing. It is also what
/// hyper buffers of each response.
const BUFFER_BYTES: usize = MAX_HEADER_BYTES + (96 << 10);

/// The least time between two warnings about client certificates.
const REJECTION_LOG_INTERVAL: Duration = Duration::from_secs(30);

/// The result of a connection.
type Ended = Result<(), tower::BoxError>;

/// The log of rejected client certificates, with the time of its last warning. Their holders learn
/// only the 401.
#[derive(Default)]
struct RejectionLog(Mutex<Option<MonotonicTime>>);

impl RejectionLog {
    fn add(
        &self,
        env: &Env,
        from: SocketAddr,
        chain: &[CertificateDer<'_>],
        why: &CertificateError,
    ) {
        let subject = chain.first().and_then(|leaf| Subject::of(leaf).ok());
        let user = subject.unwrap_or_default().user;
        let mut last = lock(&self.0);
        let is_recent = last.is_some_and(|last| env.now() < last + REJECTION_LOG_INTERVAL);
        // A client may well have a certificate for another service, and a token for this one.
        if why.is_unknown_authority() || is_recent {
            return tracing::debug!(%from, "rejected the client certificate of {user:?}: {why}");
        }
        *last = Some(env.now());
        tracing::warn!(%from, "rejected the client certificate of {user:?}: {why}");
    }
}

/// Runs hyper's own tasks as the server's.
#[derive(Clone)]
struct Tasks(Env);

impl<F: Future + Send + 'static> hyper::rt::Executor<F> for Tasks
where
    F::Output: Send,
{
    fn execute(&self, work: F) {
        self.0.spawn("apiserver/http", work).detach();
    }
}

/// Serves `listener` until `cancel`, then drains the responses in flight.
pub(crate) async fn serve(
    router: Arc<Router>,
    listener: TcpListener,
    tls: Option<ServerTls>,
    mounts: Arc<[Mount]>,
    cancel: Cancel,
) {
    let env = router.cx.env.clone();
    let rejections = Arc::new(RejectionLog::default());
    let closing = router.cx.closing.child();
    let (alive, mut ended) = tokio::sync::mpsc::channel::<Infallible>(1);
    let mut was_full = false;
    let accepting = env.check("accept", "the API's port", luthier_env::Impact::Advisory);
    let accepting = accepting.with_grace(Duration::ZERO);
    for attempt in 1_usize.. {
        if attempt.is_multiple_of(ACCEPTS_PER_TURN) {
            tokio::task::yield_now().await;
        }
        let accepted = luthier_env::select! {
            () = cancel.cancelled() => break,
            () = closing.cancelled() => break,
            accepted = listener.accept() => accepted,
        };
        let (stream, address) = match accepted {
            Ok(accepted) => accepted,
            Err(error) => {
                // Usually the process is out of file descriptors, until other connections close.
                accepting.failed(format!("cannot accept a connection: {error}"));
                env.sleep(Duration::from_millis(50)).await;
                continue;
            }
        };
        accepting.passed();
        let is_full = alive.strong_count() > MAX_CONNECTIONS;
        if is_full && !was_full {
            tracing::warn!(
                limit = MAX_CONNECTIONS,
                "too many connections; closing new ones"
            );
        }
        was_full = is_full;
        if is_full {
            continue;
        }
        let _ = timeouts::configure(&stream);
        let mut peer = Peer {
            router: router.clone(),
            identity: None,
            certificate: None,
            holder: Default::default(),
            address: Some(address.ip().to_canonical()),
            closing: closing.clone(),
        };
        let (tls, mounts, alive) = (tls.clone(), mounts.clone(), alive.clone());
        let rejections = rejections.clone();
        let work = async move {
            let _alive = alive;
            let Some(tls) = tls else {
                return converse(peer, Box::new(stream), mounts).await;
            };
            let env = peer.router.cx.env.clone();
            let handshake = Box::pin(shake_hands(&tls, stream));
            let Ok(Ok(stream)) = env.timeout(HANDSHAKE_TIMEOUT, handshake).await else {
                return;
            };
            let chain = stream.get_ref().1.peer_certificates().unwrap_or_default();
            match tls.verify_client(&env, chain) {
                Ok(()) => peer.set_certificates(chain),
                Err(error) => {
                    if let Some(distrusted) = peer.accept_host_proxy(chain) {
                        let stream = Box::new(stream);
                        return Box::pin(converse_until(peer, stream, mounts, distrusted)).await;
                    }
                    rejections.add(&env, address, chain, &error);
                    peer.holder = Holder::Unknown;
                }
            }
            let stream = revocable::watch(&mut peer, Box::new(stream));
            converse(peer, stream, mounts).await;
        };
        env.spawn("apiserver/connection", work).detach();
    }
    drop((listener, alive));
    closing.cancel();
    let _ = env.timeout(DRAIN_TIMEOUT, ended.recv()).await;
}

/// Completes a TLS handshake, without verifying the client's certificate.
async fn shake_hands(tls: &ServerTls, stream: TcpStream) -> std::io::Result<TlsStream<TcpStream>> {
    let begun = LazyConfigAcceptor::new(Acceptor::default(), stream).await?;
    let groups = begun.client_hello().named_groups().unwrap_or_default();
    let config = tls.unverifying_config_for(groups).clone();
    begun.into_stream(config).await
}

/// Serves one connection, and closes it gracefully once `end` is cancelled.
async fn converse_until(
    mut peer: Peer,
    stream: Box<dyn Duplex>,
    mounts: Arc<[Mount]>,
    end: Cancel,
) {
    let closing = peer.closing.child();
    peer.closing = closing.clone();
    let mut conversation = std::pin::pin!(converse(peer, stream, mounts));
    luthier_env::select! {
        () = end.cancelled() => closing.cancel(),
        () = conversation.as_mut() => return,
    }
    conversation.await;
}

/// Serves one connection. Its type is erased, so that hyper's server is compiled once.
pub(super) async fn converse(peer: Peer, stream: Box<dyn Duplex>, mounts: Arc<[Mount]>) {
    let env = peer.router.cx.env.clone();
    let closing = peer.closing.clone();
    // A silent client gets no buffers, and the wait for it is bounded.
    let mut stream = BufReader::with_capacity(PREFACE.len(), Yielding::new(stream));
    let begun = luthier_env::select! {
        begun = env.timeout(super::connection::FIRST_REQUEST_TIMEOUT, stream.fill_buf()) => matches!(begun, Ok(Ok([_, ..]))),
        () = closing.cancelled() => false,
    };
    if !begun {
        return;
    }
    // An upgraded HTTP/1 connection leaves this task, so its flushes must take effect.
    let (stream, output): (Box<dyn Duplex>, _) = if stream.buffer() == PREFACE {
        let output = Coalesced::new(stream);
        (Box::new(output.clone()), Some(output))
    } else {
        (Box::new(stream), None)
    };

    let mut builder = auto::Builder::new(Tasks(env.clone()));
    // `pipeline_flush` must stay off: with it hyper buffers a response that is not read without
    // bound. The watchdog bounds the time for a head, without a timer for each request.
    builder
        .http1()
        .header_read_timeout(None)
        .max_buf_size(BUFFER_BYTES);
    builder
        .http2()
        .timer(TokioTimer::new())
        .max_concurrent_streams(MAX_CONCURRENT_STREAMS)
        .max_header_list_size(BUFFER_BYTES as u32)
        .max_send_buf_size(BUFFER_BYTES)
        .keep_alive_interval(Duration::from_secs(30))
        .keep_alive_timeout(Duration::from_secs(30));
    let (peer, activity) = (Arc::new(peer), Arc::new(Activity::default()));
    let watchdog = activity.clone().watch(peer.router.clone());
    // A certificate is verified once for a connection. If it was not valid yet, the client's next
    // connection may succeed, so this one ends after a 401.
    let refused = Cancel::new();
    let on_401 = matches!(peer.holder, Holder::Unknown).then(|| refused.clone());
    let requests = activity.clone();
    let service = service_fn(move |request: http::Request<hyper::body::Incoming>| {
        let open = requests.begin();
        let work = match mounts
            .iter()
            .find(|mount| mount.serves(request.uri().path()))
        {
            Some(mount) => mount.clone().handle(peer.clone(), request),
            None => peer.clone().handle(request),
        };
        let on_401 = on_401.clone();
        work.map(move |handled| {
            if let Some(refused) = on_401
                && handled.0.status() == http::StatusCode::UNAUTHORIZED
            {
                refused.cancel();
            }
            Ok::<_, Infallible>(open.respond(handled))
        })
    });
    let connection = builder.serve_connection_with_upgrades(TokioIo::new(stream), service);
    let mut connection = std::pin::pin!(connection);
    let mut has_yielded = false;
    let mut drive = |connection: Pin<&mut (dyn Future<Output = Ended> + Send)>,
                     task: &mut Context<'_>| {
        let Some(output) = &output else {
            return connection.poll(task);
        };
        // A response wakes this task ahead of all others. Those that are ready, such as the watch
        // that reports the same write, add their frames first. An idle server has none to wait for.
        has_yielded = activity.take_expects_more() && !has_yielded;
        if has_yielded {
            task.waker().wake_by_ref();
            return Poll::Pending;
        }

        let polled = connection.poll(task);
        match output.poll_send(task) {
            Poll::Ready(Err(error)) if polled.is_pending() => Poll::Ready(Err(error.into())),
            _ => polled,
        }
    };
    let ended = luthier_env::select! {
        done = poll_fn(|task| drive(connection.as_mut(), task)) => Some(done),
        () = closing.cancelled() => None,
        () = refused.cancelled() => None,
        verdict = watchdog => match verdict {
            CloseReason::Idle => None,
            CloseReason::Stalled => return,
        },
    };
    let done = match ended {
        Some(done) => done,
        None => {
            connection.as_mut().graceful_shutdown();
            let drained = poll_fn(|task| drive(connection.as_mut(), task));
            env.timeout(DRAIN_TIMEOUT, drained).await.unwrap_or(Ok(()))
        }
    };
    if let Err(error) = done {
        tracing::debug!(%error, "a connection ended early");
    }
}
