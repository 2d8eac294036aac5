//! Other services on the API's port.

mod gate;
mod relay;

use super::Body;
use crate::{offload, request::Identity};
use bytes::Bytes;
use futures::future::BoxFuture;
use http::{Request, Response, request::Parts};
use hyper::body::Incoming;
use std::{fmt, net::IpAddr, sync::Arc, time::Duration};

type Handler =
    dyn Fn(Request<Incoming>, Option<Bytes>) -> BoxFuture<'static, Response<Body>> + Send + Sync;
type FindUser = dyn Fn(&Parts) -> Option<Identity> + Send + Sync;

/// A request extension with the address of a remote client.
///
/// Each request of a [`Mount`] has one. Copy it to the requests that you send for that client
/// through [`ApiServer::client`](crate::ApiServer::client) or
/// [`authenticating_client`](crate::ApiServer::authenticating_client), and their audit events
/// have the address.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct ClientAddress(pub IpAddr);

/// A service that shares the API's port, for [`serve_with`](crate::ApiServer::serve_with).
///
/// # Guarantees
/// Its requests share the memory, the queues and the threads of their user with those of the API.
/// The handler gets the request's body as it arrives. Unless the server knows the caller, the body
/// is limited to 3 MiB, and the handler must return the head of its response within 60 s of the
/// request's start. Past a limit, or after a panic, the client gets a `Status`.
/// From that head on, the response and a request without `Content-Length` may stream without end.
///
/// # Caveats
/// An authenticated caller has neither limit, unless [`with_timeout`](Self::with_timeout),
/// [`with_max_body_bytes`](Self::with_max_body_bytes) or
/// [`with_buffered_bodies`](Self::with_buffered_bodies) sets it.
///
/// The handler must authenticate and authorize its requests. The server's authenticators see the
/// credentials only to choose whose limits apply: unknown ones count as none, and are passed on.
/// The handler must also bound what it keeps of a request's body after it has responded. Trailers
/// reach it only with a body that is not buffered and has no `Content-Length`.
#[derive(Clone)]
pub struct Mount {
    prefix: Arc<str>,
    /// Private, so that only `gate` can call it.
    handler: Arc<Handler>,
    find_user: Option<Arc<FindUser>>,
    max_body_bytes: Option<usize>,
    timeout: Option<Duration>,
    buffers_bodies: bool,
}

impl Mount {
    /// Serves the path `prefix`, such as `/console`, and all paths below it. `handler` receives
    /// each request with the verified client certificate (DER) of its connection.
    pub fn new(
        prefix: &str,
        handler: impl Fn(Request<Incoming>, Option<Bytes>) -> BoxFuture<'static, Response<Body>>
        + Send
        + Sync
        + 'static,
    ) -> Self {
        Self {
            prefix: prefix.trim_end_matches('/').into(),
            handler: Arc::new(handler),
            find_user: None,
            max_body_bytes: None,
            timeout: None,
            buffers_bodies: false,
        }
    }

    /// Sets the largest request body of any caller. All bodies of one user together are then
    /// limited to 48 MiB.
    #[must_use]
    pub fn with_max_body_bytes(mut self, bytes: usize) -> Self {
        self.max_body_bytes = Some(bytes);
        self
    }

    /// Sets the time from the start of any caller's request to the head of its response.
    #[must_use]
    pub fn with_timeout(mut self, timeout: Duration) -> Self {
        self.timeout = Some(timeout);
        self
    }

    /// Calls the handler only once the whole body has arrived, so that a slow client holds nothing
    /// of the service's own. The default limits of 3 MiB and 60 s then apply to every caller.
    #[must_use]
    pub fn with_buffered_bodies(mut self) -> Self {
        self.buffers_bodies = true;
        self
    }

    /// Finds the user whose limits apply, for a service with sessions of its own. If `find` returns
    /// `None`, the request's credentials decide.
    #[must_use]
    pub fn with_user(
        mut self,
        find: impl Fn(&Parts) -> Option<Identity> + Send + Sync + 'static,
    ) -> Self {
        self.find_user = Some(Arc::new(find));
        self
    }

    /// Announces synchronous work on `bytes` of input, from a handler or the body of its response.
    /// If these are many, the caller continues on one of its user's threads for long work, until it
    /// next has to wait. On any other task this returns at once.
    pub fn before_work(bytes: usize) -> BoxFuture<'static, ()> {
        Box::pin(offload::stage_of(bytes))
    }

    pub(super) fn serves(&self, path: &str) -> bool {
        let rest = path.strip_prefix(&*self.prefix);
        rest.is_some_and(|rest| rest.is_empty() || rest.starts_with('/'))
    }
}

impl fmt::Debug for Mount {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_tuple("Mount").field(&self.prefix).finish()
    }
}
