//! The API as a tower service, for an HTTP server of the embedder's.

use super::{Router, connection::Activity, handle::Peer};
use bytes::Bytes;
use futures::{FutureExt, future::BoxFuture};
use http::{Request, Response};
use http_body_util::{BodyExt, combinators::UnsyncBoxBody};
use luthier_env::CancelOnDrop;
use std::{
    convert::Infallible,
    fmt,
    sync::Arc,
    task::{Context, Poll},
};
use tower::BoxError;

/// A [`tower::Service`] that serves the API inside your own HTTP server, such as one of axum.
/// [`ApiServer::service`](crate::ApiServer::service) creates it. It keeps the server running.
///
/// # Expected flow
/// Route all paths that your application lacks to it. At shutdown call [`close`](Self::close), wait
/// for your server's connections, and then stop the control plane.
///
/// # Guarantees
/// Each request is authenticated by its headers, and passes the same authorization, admission and
/// limits as one on the API's own port. One without credentials is that of `system:anonymous`.
/// Neither a header nor an extension of a request can name its user.
///
/// # Caveats
/// The connections are yours, with their TLS, their timeouts and their number. Client certificates
/// and the headers of an authenticating proxy are not read. Add a
/// [`ClientAddress`](crate::ClientAddress) to each request, or audit events lack the address, and
/// all anonymous clients share one budget.
#[derive(Clone)]
pub struct ApiService {
    peer: Arc<Peer>,
    _running: Arc<CancelOnDrop>,
}

impl ApiService {
    pub(crate) fn new(router: Arc<Router>, running: Arc<CancelOnDrop>) -> Self {
        let peer = Peer {
            closing: router.cx.closing.child(),
            router,
            identity: None,
            certificate: None,
            holder: Default::default(),
            address: None,
        };
        Self {
            peer: Arc::new(peer),
            _running: running,
        }
    }

    /// Ends the watches of this service and its clones, now and from now on. A graceful shutdown
    /// would otherwise wait for them. Other requests are still served.
    pub fn close(&self) {
        self.peer.closing.cancel();
    }
}

impl<B> tower::Service<Request<B>> for ApiService
where
    B: http_body::Body<Data = Bytes, Error: Into<BoxError>> + Send + 'static,
{
    type Response = Response<UnsyncBoxBody<Bytes, Infallible>>;
    type Error = Infallible;
    type Future = BoxFuture<'static, Result<Self::Response, Infallible>>;

    /// Is always ready. Under load, a request waits in its user's queue or gets 429.
    fn poll_ready(&mut self, _: &mut Context<'_>) -> Poll<Result<(), Infallible>> {
        Poll::Ready(Ok(()))
    }

    fn call(&mut self, request: Request<B>) -> Self::Future {
        // The response's unread bytes count against its user, as on a connection of the server.
        let open = Arc::new(Activity::default()).begin();
        let handled = self.peer.clone().handle(request);
        handled
            .map(|handled| Ok(open.respond(handled).map(BodyExt::boxed_unsync)))
            .boxed()
    }
}

impl fmt::Debug for ApiService {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("ApiService").finish_non_exhaustive()
    }
}
