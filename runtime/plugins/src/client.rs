//! gRPC calls to a Unix socket.

use crate::{
    channel::{Channel, Connection},
    codec::{BytesCodec, MAX_MESSAGE_BYTES, decode, encode},
    error::RpcError,
};
use bytes::Bytes;
use futures::future::BoxFuture;
use http::{Uri, uri::PathAndQuery};
use luthier_env::{Cancel, Env};
use prost::Message;
use std::{
    marker::PhantomData,
    path::{Path, PathBuf},
    time::Duration,
};
use tonic::{Code, Request, Streaming, client::Grpc};

/// A gRPC client for one Unix socket. Clones share the connection, which ends with the last.
#[derive(Clone, Debug)]
pub struct Client {
    env: Env,
    channel: Channel,
}

/// The responses of a streaming call. Dropping them cancels the call.
#[derive(Debug)]
pub struct Responses<R> {
    stream: Streaming<Bytes>,
    message: PhantomData<fn() -> R>,
}

impl Client {
    /// Creates a client that connects at its first call. The path may have any length.
    pub fn new(env: Env, socket: impl Into<PathBuf>) -> Self {
        Self {
            channel: Channel::new(env.clone(), socket.into()),
            env,
        }
    }

    /// Returns the path of the socket.
    pub fn socket(&self) -> &Path {
        self.channel.socket()
    }

    /// Makes a unary call to `method`, such as `/csi.v1.Node/NodeGetInfo`. The peer is sent the
    /// `timeout` as its deadline.
    ///
    /// # Errors
    /// Returns the peer's status, `Unavailable` or `DeadlineExceeded`.
    ///
    /// # Panics
    /// Panics if `method` is not a valid path.
    pub async fn call<R: Message + Default>(
        &self,
        method: &'static str,
        request: &impl Message,
        timeout: Duration,
    ) -> Result<R, RpcError> {
        decode(self.call_encoded(method, encode(request), timeout).await?)
    }

    /// Opens a stream of responses, without a time limit. It may return only with the first.
    ///
    /// # Errors
    /// Returns the peer's status, or `Unavailable`.
    ///
    /// # Panics
    /// Panics if `method` is not a valid path.
    pub async fn stream<R: Message + Default>(
        &self,
        method: &'static str,
        request: &impl Message,
    ) -> Result<Responses<R>, RpcError> {
        Ok(Responses {
            stream: self.send(method, Request::new(encode(request))).await?,
            message: PhantomData,
        })
    }

    /// Connects unless connected, and returns a token that is cancelled when the connection ends.
    ///
    /// # Errors
    /// Returns `Unavailable` if nothing listens on the socket.
    pub async fn connect(&self) -> Result<Cancel, RpcError> {
        Ok(self.connection().await?.closed.child())
    }

    fn call_encoded(
        &self,
        method: &'static str,
        request: Bytes,
        timeout: Duration,
    ) -> BoxFuture<'_, Result<Bytes, RpcError>> {
        let mut request = Request::new(request);
        request.set_timeout(timeout);
        let call = async move {
            let mut stream = self.send(method, request).await?;
            let response = stream.message().await.map_err(RpcError::from_status)?;
            // The status follows the message, and may still be an error.
            let surplus = stream.message().await.map_err(RpcError::from_status)?;
            response
                .filter(|_| surplus.is_none())
                .ok_or_else(|| RpcError::new(Code::Internal, "expected exactly one response"))
        };

        Box::pin(async move {
            let deadline = self.env.now() + timeout;
            match self.env.timeout(timeout, call).await {
                // A peer in Go resets the stream at the deadline, which may be noticed first.
                Ok(Err(_)) if self.env.now() >= deadline => Err(deadline_exceeded()),
                Ok(result) => result,
                Err(_) => Err(deadline_exceeded()),
            }
        })
    }

    fn send(
        &self,
        method: &'static str,
        request: Request<Bytes>,
    ) -> BoxFuture<'_, Result<Streaming<Bytes>, RpcError>> {
        Box::pin(async move {
            let connection = self.connection().await?;
            let mut grpc = Grpc::with_origin(connection, Uri::from_static("http://localhost"))
                .max_decoding_message_size(MAX_MESSAGE_BYTES);
            let path = PathAndQuery::from_static(method);
            let response = grpc.server_streaming(request, path, BytesCodec).await;
            Ok(response.map_err(RpcError::from_status)?.into_inner())
        })
    }

    async fn connection(&self) -> Result<Connection, RpcError> {
        self.channel.connection().await.map_err(|error| {
            let socket = self.socket().display();
            let message = format!("connection error: dial unix {socket}: {error}");
            RpcError::new(Code::Unavailable, message)
        })
    }
}

impl<R: Message + Default> Responses<R> {
    /// Returns the next response, or `None` if the peer has ended the stream without an error.
    ///
    /// # Errors
    /// Returns the peer's status, or `Unavailable` if the connection broke.
    pub async fn message(&mut self) -> Result<Option<R>, RpcError> {
        let bytes = self.stream.message().await.map_err(RpcError::from_status)?;
        bytes.map(decode).transpose()
    }
}

fn deadline_exceeded() -> RpcError {
    RpcError::new(Code::DeadlineExceeded, "context deadline exceeded")
}
