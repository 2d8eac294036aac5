//! An HTTP/2 connection to a Unix socket that is opened again when it breaks.

use crate::socket;
use futures::future::BoxFuture;
use hyper::{body::Incoming, client::conn::http2};
use hyper_util::rt::{TokioExecutor, TokioIo};
use luthier_env::{Cancel, Env};
use luthier_macros::compiled_once;
use std::{
    io,
    path::{Path, PathBuf},
    sync::Arc,
    task::{Context, Poll},
};
use tokio::sync::Mutex;
use tonic::body::Body;

/// The transport of a gRPC client. Clones share the connection, which ends with the last.
#[derive(Clone, Debug)]
pub struct Channel {
    env: Env,
    socket: Arc<Path>,
    /// Locked while connecting, so that concurrent calls share one connection. Connecting to a Unix
    /// socket never waits for the peer.
    connection: Arc<Mutex<Option<Connection>>>,
}

#[derive(Clone, Debug)]
pub(crate) struct Connection {
    sender: http2::SendRequest<Body>,
    pub(crate) closed: Cancel,
}

impl Channel {
    /// Creates a channel that connects at its first request. The path may have any length.
    pub fn new(env: Env, socket: PathBuf) -> Self {
        Self {
            env,
            socket: socket.into(),
            connection: Arc::default(),
        }
    }

    /// Returns the path of the socket.
    pub fn socket(&self) -> &Path {
        &self.socket
    }

    /// Sends a request, and returns the head of its response.
    ///
    /// # Errors
    /// Fails if nothing listens on the socket, or the connection breaks.
    #[compiled_once]
    pub async fn send(&self, request: http::Request<Body>) -> io::Result<http::Response<Incoming>> {
        let response = self.connection().await?.sender.send_request(request);
        response.await.map_err(io::Error::other)
    }

    pub(crate) async fn connection(&self) -> io::Result<Connection> {
        let mut current = self.connection.lock().await;
        if let Some(open) = current.as_ref().filter(|open| !open.sender.is_closed()) {
            return Ok(open.clone());
        }

        let opened = self.open().await?;
        *current = Some(opened.clone());
        Ok(opened)
    }

    async fn open(&self) -> io::Result<Connection> {
        let stream = TokioIo::new(socket::connect(&self.socket).await?);
        let handshake = http2::handshake(TokioExecutor::new(), stream).await;
        let (sender, connection) = handshake.map_err(io::Error::other)?;

        let closed = Cancel::new();
        let on_close = closed.clone();
        let drive = async move {
            // The calls in flight report the error.
            let _ = connection.await;
            on_close.cancel();
        };
        self.env.spawn("grpc connection", drive).detach();
        Ok(Connection { sender, closed })
    }
}

impl tower::Service<http::Request<Body>> for Connection {
    type Response = http::Response<Incoming>;
    type Error = hyper::Error;
    type Future = BoxFuture<'static, hyper::Result<Self::Response>>;

    fn poll_ready(&mut self, _: &mut Context<'_>) -> Poll<hyper::Result<()>> {
        Poll::Ready(Ok(()))
    }

    fn call(&mut self, request: http::Request<Body>) -> Self::Future {
        Box::pin(self.sender.send_request(request))
    }
}
