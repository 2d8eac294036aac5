//! The API server's end of a tunnel.

use crate::{
    destination::{Destination, DialError},
    liveness::{Liveness, ended},
    stream::{
        CONNECTION_WINDOW_BYTES, Duplex, MAX_HEADER_BYTES, MAX_STREAMS, Reader,
        STREAM_WINDOW_BYTES, Writer,
    },
};
use bytes::Bytes;
use futures::{FutureExt, future::BoxFuture};
use h2::client::{Builder, SendRequest};
use luthier_env::{Cancel, CancelOnDrop, Env};
use luthier_macros::compiled_once;
use std::{io, sync::Arc};
use tokio::sync::Semaphore;

/// One more than the node allows, whose pings are the only input of an idle tunnel.
const MAX_SILENT_INTERVALS: u32 = 3;

/// A source of streams to one node. Clones share the connection.
#[derive(Clone, Debug)]
pub struct Tunnel {
    env: Env,
    requests: SendRequest<Bytes>,
    streams: Arc<Semaphore>,
    closed: Cancel,
}

impl Tunnel {
    /// Starts a tunnel on an upgraded connection. The future that comes with it does its work, and
    /// returns the cause of its end. Dropping the future ends the tunnel and all its streams.
    ///
    /// # Errors
    /// Fails if the connection cannot be written to.
    #[compiled_once(Self)]
    pub async fn start(
        env: &Env,
        connection: Box<dyn Duplex>,
    ) -> io::Result<(Self, BoxFuture<'static, io::Error>)> {
        let (liveness, connection) = Liveness::of(connection);
        let handshake = Builder::new()
            .initial_window_size(STREAM_WINDOW_BYTES)
            .initial_connection_window_size(CONNECTION_WINDOW_BYTES)
            .max_header_list_size(MAX_HEADER_BYTES)
            .enable_push(false)
            .handshake::<_, Bytes>(connection);
        let (requests, connection) = handshake.await.map_err(io::Error::other)?;
        let tunnel = Self {
            env: env.clone(),
            requests,
            streams: Arc::new(Semaphore::new(MAX_STREAMS as usize)),
            closed: Cancel::new(),
        };

        let env = env.clone();
        let guard = CancelOnDrop(tunnel.closed.clone());
        let work = async move {
            let guard = guard;
            luthier_env::select! {
                result = connection => ended(result),
                error = liveness.silence(&env, MAX_SILENT_INTERVALS) => error,
                () = guard.0.cancelled() => io::Error::other("the tunnel can open no more streams"),
            }
        };
        Ok((tunnel, work.boxed()))
    }

    /// Returns whether the tunnel has ended.
    pub fn is_closed(&self) -> bool {
        self.closed.is_cancelled()
    }

    /// Opens a stream. The caller bounds the time, and dropping the call ends the node's attempt.
    ///
    /// # Errors
    /// See [`DialError`]. After [`Closed`](DialError::Closed), [`is_closed`](Self::is_closed) is true.
    pub async fn dial(&self, destination: &Destination) -> Result<Box<dyn Duplex>, DialError> {
        let request = destination.to_request();
        let request = request.map_err(|error| DialError::Failed(error.to_string()))?;
        let permit = self.streams.clone().try_acquire_owned();
        let permit = permit.map_err(|_| DialError::Full)?;

        let exchange = async {
            let mut requests = self.requests.clone().ready().await?;
            let (response, frames) = requests.send_request(request, false)?;
            Ok::<_, h2::Error>((response.await?, frames))
        };
        let (response, frames) = exchange.await.map_err(|error| self.failure(&error))?;
        if let Some(error) = DialError::of(&response) {
            return Err(error);
        }
        let reader = Reader::start(&self.env, response.into_body(), Some(permit));
        Ok(Box::new(tokio::io::join(reader, Writer::new(frames))))
    }

    /// Converts the error of a request. Any but a reset concerns the whole connection.
    fn failure(&self, error: &h2::Error) -> DialError {
        if error.is_reset() {
            return DialError::Failed(error.to_string());
        }
        self.closed.cancel();
        DialError::Closed
    }
}
