//! gRPC over the daemon's socket, with failures as the runtime's errors.

use crate::api::containerd::NAMESPACE;
use futures::future::BoxFuture;
use http::{HeaderValue, Uri, uri::PathAndQuery};
use hyper::body::Incoming;
use luthier_env::{Env, error_chain};
use luthier_plugins::Channel;
use luthier_runtime::{Error, ErrorKind, MAX_EXEC_OUTPUT_BYTES, Result};
use prost::Message;
use std::{
    io,
    path::PathBuf,
    task::{Context, Poll},
    time::Duration,
};
use tonic::{Code, Request, Status, Streaming, body::Body, client::Grpc};
use tonic_prost::ProstCodec;

const CALL_TIMEOUT: Duration = Duration::from_secs(120);
/// Enough for both outputs of `ExecSync`.
const MAX_RESPONSE_BYTES: usize = 4 * MAX_EXEC_OUTPUT_BYTES;

#[derive(Clone, Debug)]
pub(crate) struct Client {
    env: Env,
    channel: Channel,
}

/// A method, and the subject that its errors name.
#[derive(Copy, Clone)]
pub(crate) struct Call<'a> {
    client: &'a Client,
    service: &'static str,
    method: &'static str,
    subject: &'a str,
    timeout: Duration,
}

impl Client {
    pub(crate) fn new(env: Env, socket: PathBuf) -> Self {
        Self {
            channel: Channel::new(env.clone(), socket),
            env,
        }
    }

    pub(crate) fn runtime<'a>(&'a self, method: &'static str, subject: &'a str) -> Call<'a> {
        self.method("runtime.v1.RuntimeService", method, subject)
    }

    pub(crate) fn images<'a>(&'a self, method: &'static str, subject: &'a str) -> Call<'a> {
        self.method("runtime.v1.ImageService", method, subject)
    }

    pub(crate) fn method<'a>(
        &'a self,
        service: &'static str,
        method: &'static str,
        subject: &'a str,
    ) -> Call<'a> {
        Call {
            client: self,
            service,
            method,
            subject,
            timeout: CALL_TIMEOUT,
        }
    }
}

impl tower::Service<http::Request<Body>> for Client {
    type Response = http::Response<Incoming>;
    type Error = io::Error;
    type Future = BoxFuture<'static, io::Result<Self::Response>>;

    fn poll_ready(&mut self, _: &mut Context<'_>) -> Poll<io::Result<()>> {
        Poll::Ready(Ok(()))
    }

    fn call(&mut self, mut request: http::Request<Body>) -> Self::Future {
        let namespace = HeaderValue::from_static(NAMESPACE);
        request
            .headers_mut()
            .insert("containerd-namespace", namespace);
        let channel = self.channel.clone();
        Box::pin(async move { channel.send(request).await })
    }
}

impl Call<'_> {
    pub(crate) fn within(mut self, timeout: Duration) -> Self {
        self.timeout = timeout;
        self
    }

    /// Extends the time limit of a call in which the daemon itself waits for `wait`.
    pub(crate) fn waiting(self, wait: Duration) -> Self {
        self.within(wait.saturating_add(CALL_TIMEOUT))
    }

    pub(crate) async fn send<R: Message + Default + 'static>(
        self,
        request: impl Message + 'static,
    ) -> Result<R> {
        let (mut grpc, path) = self.prepare();
        let call = Box::pin(grpc.unary(Request::new(request), path, ProstCodec::default()));
        match self.client.env.timeout(self.timeout, call).await {
            Ok(response) => Ok(response.map_err(|status| self.error(&status))?.into_inner()),
            Err(_) => Err(self.unavailable(&format!("no response within {:?}", self.timeout))),
        }
    }

    /// Opens a stream of responses, without a time limit. It may return only with the first.
    pub(crate) async fn stream<R: Message + Default + 'static>(
        self,
        request: impl Message + 'static,
    ) -> Result<Streaming<R>> {
        let (mut grpc, path) = self.prepare();
        let call = grpc.server_streaming(Request::new(request), path, ProstCodec::default());
        Ok(call
            .await
            .map_err(|status| self.error(&status))?
            .into_inner())
    }

    pub(crate) fn error(self, status: &Status) -> Error {
        // A status from the daemon has no source.
        if let Some(cause) = std::error::Error::source(status) {
            return self.unavailable(&error_chain(cause));
        }
        let message = status.message();
        let kind = match status.code() {
            Code::Unavailable => return self.unavailable(message),
            _ if message == "server is not initialized yet" => return self.unavailable(message),
            Code::NotFound => ErrorKind::NotFound,
            Code::DeadlineExceeded => ErrorKind::Timeout,
            Code::Unimplemented => ErrorKind::Unsupported(message.into()),
            _ => ErrorKind::Failed(message.into()),
        };
        let error = Error::new(kind, self.method, self.subject);
        error.with_source(io::Error::other(message))
    }

    fn unavailable(self, why: &str) -> Error {
        let why = io::Error::other(format!("{}: {why}", self.client.channel.socket().display()));
        Error::new(ErrorKind::Unavailable, self.method, self.subject).with_source(why)
    }

    fn prepare(self) -> (Grpc<Client>, PathAndQuery) {
        let grpc = Grpc::with_origin(self.client.clone(), Uri::from_static("http://localhost"));
        let path = format!("/{}/{}", self.service, self.method).try_into();
        let path = path.expect("the names of services and methods are valid in a path");
        (grpc.max_decoding_message_size(MAX_RESPONSE_BYTES), path)
    }
}

/// Returns the daemon's message, or the reason why there was none.
pub(crate) fn cause(error: &Error) -> String {
    let source = error.source.as_ref();
    source.map_or_else(|| error.kind.to_string(), ToString::to_string)
}

/// Turns a missing object into `None`.
pub(crate) fn found<T>(result: Result<T>) -> Result<Option<T>> {
    match result {
        Err(e) if e.kind == ErrorKind::NotFound => Ok(None),
        other => other.map(Some),
    }
}

/// Rounds up to the whole seconds of CRI, below the point at which Go's durations overflow.
pub(crate) fn seconds(duration: Duration) -> i64 {
    (duration.as_secs_f64().ceil() as i64).min(i32::MAX.into())
}
