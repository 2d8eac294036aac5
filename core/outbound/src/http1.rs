//! HTTP/1.1 over a stream that the caller has opened.

use crate::Stream;
use http::{Request, Response};
use hyper::{
    body::{Body, Incoming},
    client::conn::http1::{Builder, SendRequest},
};
use hyper_util::rt::TokioIo;
use luthier_env::{Env, Task};
use std::{
    io::{self, IoSlice},
    pin::{Pin, pin},
    task::{Context, Poll, Waker},
};
use tokio::io::{AsyncRead, AsyncWrite, ReadBuf};
use tower::BoxError;

/// hyper panics at a smaller limit.
const MIN_BUFFER_BYTES: usize = 8 << 10;

/// A client of HTTP/1.1 over any stream, such as a tunnel, a Unix socket or a port of a pod.
///
/// It supports upgrades, and servers that respond before they have read the request, as a shell
/// loop does. The caller sets the `Host` header, and bounds the time and the size of the body.
///
/// ```
/// use luthier_outbound::Http1;
/// use tokio::io::AsyncWriteExt;
///
/// # #[tokio::main] async fn main() -> Result<(), Box<dyn std::error::Error>> {
/// let (stream, mut server) = tokio::io::duplex(1024);
/// server.write_all(b"HTTP/1.1 204 No Content\r\n\r\n").await?;
///
/// let request = http::Request::get("/").header("host", "app").body(String::new())?;
/// let response = Http1::new(&luthier_env::Env::real()).send(stream, request).await?;
/// assert_eq!(response.status(), 204);
/// # Ok(()) }
/// ```
#[derive(Clone, Debug)]
pub struct Http1 {
    env: Env,
    builder: Builder,
}

impl Http1 {
    /// Creates a client whose connections are tasks of `env`.
    pub fn new(env: &Env) -> Self {
        Self {
            env: env.clone(),
            builder: Builder::new(),
        }
    }

    /// Limits a connection's read buffer, and so the head of a response. The default is about
    /// 400 KiB, and the minimum is 8 KiB.
    pub fn with_max_buffer_bytes(mut self, bytes: usize) -> Self {
        self.builder.max_buf_size(bytes.max(MIN_BUFFER_BYTES));
        self
    }

    /// Sends one request, and returns the head of its response.
    pub async fn send<S, B>(
        &self,
        stream: S,
        request: Request<B>,
    ) -> hyper::Result<Response<Incoming>>
    where
        S: AsyncRead + AsyncWrite + Send + Unpin + 'static,
        B: Body<Data: Send, Error: Into<BoxError>> + Send + 'static,
    {
        let (mut sender, connection) = self.open(stream).await?;
        connection.detach();
        sender.send_request(request).await
    }

    /// Starts a connection for several requests. Its task ends once the sender and the last
    /// response are dropped.
    pub async fn open<S, B>(&self, stream: S) -> hyper::Result<(SendRequest<B>, Task<()>)>
    where
        S: AsyncRead + AsyncWrite + Send + Unpin + 'static,
        B: Body<Data: Send, Error: Into<BoxError>> + Send + 'static,
    {
        let (sender, connection) = self.builder.handshake(RequestFirst::wrap(stream)).await?;
        let work = async move {
            // A failure reaches the caller through the response or its body.
            let _ = connection.with_upgrades().await;
        };
        Ok((sender, self.env.spawn("outgoing connection", work)))
    }

    /// Sends one request, and returns what `read` makes of the response. The connection runs in
    /// the caller's task and ends with the call, unless `read` upgrades it.
    ///
    /// This is for peers that may know only Go's client: the names of headers are sent in title
    /// case, and malformed headers of the response are skipped.
    pub fn exchange<F: Future<Output: Send> + Send>(
        stream: impl AsyncRead + AsyncWrite + Send + 'static,
        request: Request<String>,
        read: impl FnOnce(Response<Incoming>) -> F + Send,
    ) -> impl Future<Output = hyper::Result<F::Output>> + Send {
        let stream = RequestFirst::wrap(Stream::new(stream));
        let mut builder = Builder::new();
        builder
            .title_case_headers(true)
            .ignore_invalid_headers_in_responses(true);

        async move {
            let (mut sender, connection) = builder.handshake(stream).await?;
            let response = sender.send_request(request);
            let mut result = pin!(async { Ok(read(response.await?).await) });
            luthier_env::select! {
                _ = connection.with_upgrades() => {}
                result = &mut result => return result,
            }
            result.await
        }
    }
}

/// A stream that has nothing to read before its first write, since hyper rejects a response that
/// precedes its request.
struct RequestFirst<S> {
    stream: S,
    /// `None` after the first write.
    held_reader: Option<Waker>,
}

impl<S> RequestFirst<S> {
    fn wrap(stream: S) -> TokioIo<Self> {
        TokioIo::new(Self {
            stream,
            held_reader: Some(Waker::noop().clone()),
        })
    }

    fn release_reader(&mut self) {
        if let Some(reader) = self.held_reader.take() {
            reader.wake();
        }
    }
}

impl<S: AsyncRead + Unpin> AsyncRead for RequestFirst<S> {
    fn poll_read(
        mut self: Pin<&mut Self>,
        cx: &mut Context<'_>,
        buffer: &mut ReadBuf<'_>,
    ) -> Poll<io::Result<()>> {
        if let Some(reader) = &mut self.held_reader {
            reader.clone_from(cx.waker());
            return Poll::Pending;
        }
        Pin::new(&mut self.stream).poll_read(cx, buffer)
    }
}

impl<S: AsyncWrite + Unpin> AsyncWrite for RequestFirst<S> {
    fn poll_write(
        mut self: Pin<&mut Self>,
        cx: &mut Context<'_>,
        bytes: &[u8],
    ) -> Poll<io::Result<usize>> {
        self.release_reader();
        Pin::new(&mut self.stream).poll_write(cx, bytes)
    }

    fn poll_write_vectored(
        mut self: Pin<&mut Self>,
        cx: &mut Context<'_>,
        slices: &[IoSlice<'_>],
    ) -> Poll<io::Result<usize>> {
        self.release_reader();
        Pin::new(&mut self.stream).poll_write_vectored(cx, slices)
    }

    fn is_write_vectored(&self) -> bool {
        self.stream.is_write_vectored()
    }

    fn poll_flush(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        Pin::new(&mut self.stream).poll_flush(cx)
    }

    fn poll_shutdown(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        Pin::new(&mut self.stream).poll_shutdown(cx)
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use tokio::io::{AsyncReadExt, AsyncWriteExt, duplex};

    #[tokio::test]
    async fn bytes_that_arrive_with_the_head_of_an_upgrade_are_kept() {
        let (stream, mut server) = duplex(1024);
        let response = b"HTTP/1.1 101 UPGRADED\r\nUpgrade: tcp\r\n\r\nx";
        server.write_all(response).await.unwrap();

        let client = Http1::new(&Env::real());
        let response = client.send(stream, Request::new(String::new())).await;
        let upgraded = hyper::upgrade::on(response.unwrap()).await.unwrap();

        assert_eq!(TokioIo::new(upgraded).read_u8().await.unwrap(), b'x');
    }

    #[tokio::test]
    async fn connection_without_a_request_closes_with_its_sender() {
        let (stream, mut server) = duplex(1024);

        drop(
            Http1::new(&Env::real())
                .open::<_, String>(stream)
                .await
                .unwrap(),
        );

        assert_eq!(server.read(&mut [0]).await.unwrap(), 0);
    }
}
