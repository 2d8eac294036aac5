//! Other services on the API's port.

use super::Body;
use bytes::Bytes;
use futures::future::BoxFuture;
use http::{Request, Response};
use hyper::body::Incoming;
use std::{fmt, sync::Arc};

type Handler =
    dyn Fn(Request<Incoming>, Option<Bytes>) -> BoxFuture<'static, Response<Body>> + Send + Sync;

/// A service that shares the API's port, for [`serve_with`](crate::ApiServer::serve_with).
///
/// Its requests are neither authenticated nor authorized, and their bodies are not limited.
#[derive(Clone)]
pub struct Mount {
    prefix: Arc<str>,
    pub(super) handler: Arc<Handler>,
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
        }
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
