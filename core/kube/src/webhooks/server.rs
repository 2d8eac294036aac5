//! The HTTPS server of an operator's webhooks.

use super::{WebhookCertificate, Webhooks};
use crate::{Error, ErrorKind, error::BoxError};
use futures::{FutureExt, StreamExt, future::BoxFuture, stream::FuturesUnordered};
use hyper::{server::conn::http1, service::service_fn};
use hyper_util::rt::TokioIo;
use kube::Client;
use luthier_env::{Cancel, Env, select};
use luthier_pki::ServerIdentity;
use std::{net::SocketAddr, pin::pin, sync::Arc, time::Duration};
use tokio::{
    net::{TcpListener, TcpStream},
    sync::Notify,
};
use tokio_rustls::{TlsAcceptor, rustls::ServerConfig};
use tower::Service;

/// Maximum number of concurrent connections. Further ones wait in the accept queue.
const MAX_CONNECTIONS: usize = 512;
const HANDSHAKE_TIMEOUT: Duration = Duration::from_secs(10);
/// The time without a new request after which a connection is closed. Go's clients close theirs
/// after 90 s, so no request meets a closing connection.
const IDLE_TIMEOUT: Duration = Duration::from_secs(120);
/// The time that requests get to finish at shutdown.
const SHUTDOWN_TIMEOUT: Duration = Duration::from_secs(10);
const ACCEPT_RETRY_DELAY: Duration = Duration::from_secs(1);

#[derive(Clone)]
pub(crate) struct WebhookServer {
    env: Env,
    webhooks: Webhooks,
    address: SocketAddr,
    certificate: WebhookCertificate,
    identity: ServerIdentity,
}

impl WebhookServer {
    pub(crate) fn new(
        env: Env,
        webhooks: Webhooks,
        address: SocketAddr,
        certificate: WebhookCertificate,
    ) -> Self {
        Self {
            env,
            webhooks,
            address,
            certificate,
            identity: ServerIdentity::pending(),
        }
    }

    /// Returns the reason why a handshake would fail, if any.
    pub(crate) fn unready(&self) -> Option<String> {
        let now = self.env.os()?.wall();
        let fault = match self.identity.validity() {
            Some(validity) => validity.check(now).err()?.to_string(),
            None => "there is no certificate yet".to_owned(),
        };
        Some(format!("webhooks on {}: {fault}", self.address))
    }

    /// Opens the port, and returns the work that serves it until `stop`.
    pub(crate) fn start(&self, client: &Client, stop: Cancel) -> Result<BoxFuture<'_, ()>, Error> {
        let failed = |kind, cause| Error::new(kind, "serve webhooks on", self.address, cause);
        let invalid = |cause: BoxError| failed(ErrorKind::Invalid, cause);
        if self.webhooks.handlers.is_empty() {
            return Err(invalid("there are none; call validate or mutate".into()));
        }
        self.certificate.validate().map_err(invalid)?;

        // A simulation has no sockets, and a key would make its history differ between runs.
        let Some(os) = self.env.os() else {
            return Ok(stop.cancelled().boxed());
        };
        let identity = self.identity.clone();
        let renewal = self.certificate.start(&self.env, client, identity);
        let renewal = renewal.map_err(invalid)?;
        let tls = self.acceptor().map_err(invalid)?;
        let listener = os.listen(self.address).and_then(TcpListener::from_std);
        let listener = listener.map_err(|e| failed(ErrorKind::Listen, e.into()))?;

        Ok(Box::pin(async move {
            select! {
                () = renewal => {}
                () = self.serve(listener, tls, stop) => {}
            }
        }))
    }

    fn acceptor(&self) -> Result<TlsAcceptor, BoxError> {
        let mut config = ServerConfig::builder_with_provider(luthier_pki::provider())
            .with_safe_default_protocol_versions()?
            .with_no_client_auth()
            .with_cert_resolver(Arc::new(self.identity.clone()));
        config.alpn_protocols = vec![b"http/1.1".to_vec()];
        Ok(Arc::new(config).into())
    }

    async fn serve(&self, listener: TcpListener, tls: TlsAcceptor, stop: Cancel) {
        let mut connections = FuturesUnordered::new();
        loop {
            select! {
                () = stop.cancelled() => break,
                Some(ended) = connections.next(), if !connections.is_empty() => {
                    if let Err(error) = ended {
                        tracing::debug!(%error, "a connection to the webhooks failed");
                    }
                }
                socket = self.accept(&listener), if connections.len() < MAX_CONNECTIONS => {
                    connections.push(self.connection(socket, &tls, &stop));
                }
            }
        }

        drop(listener);
        let finished = connections.count();
        let _ = self.env.timeout(SHUTDOWN_TIMEOUT, finished).await;
    }

    async fn accept(&self, listener: &TcpListener) -> TcpStream {
        loop {
            match listener.accept().await {
                Ok((socket, _)) => return socket,
                Err(error) => tracing::warn!(%error, "cannot accept a connection to the webhooks"),
            }
            self.env.sleep(ACCEPT_RETRY_DELAY).await;
        }
    }

    async fn connection(
        &self,
        socket: TcpStream,
        tls: &TlsAcceptor,
        stop: &Cancel,
    ) -> Result<(), BoxError> {
        let _ = socket.set_nodelay(true); // it only saves time
        let handshake = self.env.timeout(HANDSHAKE_TIMEOUT, tls.accept(socket));
        let stream = TokioIo::new(handshake.await??);

        let requested = Notify::new();
        let service = service_fn(|request| {
            requested.notify_one();
            self.webhooks.clone().call(request)
        });
        let mut connection = pin!(http1::Builder::new().serve_connection(stream, service));
        loop {
            select! {
                ended = &mut connection => return Ok(ended?),
                () = stop.cancelled() => break,
                next = self.env.timeout(IDLE_TIMEOUT, requested.notified()) => next?,
            }
        }
        connection.as_mut().graceful_shutdown();
        Ok(connection.await?)
    }
}
