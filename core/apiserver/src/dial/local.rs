//! Webhooks and aggregated APIs that run in the server's own process.

use super::{Target, nodes::NodeStream, target::Chooser};
use crate::response::{Incoming, erase};
use bytes::Bytes;
use futures::{FutureExt, future::BoxFuture};
use http::{Request, Response};
use http_body_util::{BodyExt, Full};
use kube::client::Body;
use luthier_env::{error_chain, lock};
use std::{
    collections::BTreeMap,
    fmt, io,
    panic::AssertUnwindSafe,
    sync::{Arc, Mutex},
};
use tower::{BoxError, Service, ServiceExt};

type Handler = Arc<
    dyn Fn(Request<Body>) -> BoxFuture<'static, Result<Response<Incoming>, String>> + Send + Sync,
>;

/// A connection that is opened when it is awaited.
pub(super) type Connecting = BoxFuture<'static, io::Result<NodeStream>>;
type Connector = Arc<dyn Fn(&str, u16) -> Option<Connecting> + Send + Sync>;

/// A table of tower services that take the place of Services and URLs, for webhooks and aggregated
/// APIs. The server calls them without a socket, TLS or a Service object.
///
/// Clones share one table, which can change while the server runs. Pass one to
/// [`Builder::with_local_services`](crate::Builder::with_local_services). The limits on time and
/// size are those of a remote call. An error or a panic of a service is a failed call.
///
/// A service that holds a client of its server keeps that server alive until it is removed.
#[derive(Clone, Default)]
pub struct LocalServices {
    handlers: Arc<Mutex<BTreeMap<Key, Handler>>>,
    connector: Arc<Mutex<Option<Connector>>>,
}

#[derive(Debug, PartialEq, Eq, PartialOrd, Ord)]
enum Key {
    Service(String, String),
    /// A host, a port and a path without its final slash.
    Url(String, u16, String),
}

impl LocalServices {
    /// Serves all ports and paths of a Service, in place of an earlier entry.
    pub fn insert_service<S, B>(&self, namespace: &str, name: &str, service: S)
    where
        S: Service<Request<Body>, Response = Response<B>, Error: Into<BoxError>, Future: Send>
            + Clone
            + Send
            + 'static,
        B: http_body::Body<Data = Bytes, Error: Into<BoxError>> + Send + 'static,
    {
        lock(&self.handlers).insert(
            Key::Service(namespace.into(), name.into()),
            handler(service),
        );
    }

    /// Serves a URL and the paths below it. The longest match wins, and receives the whole path.
    ///
    /// # Panics
    /// If `url` does not have the form `https://HOST[:PORT][/PATH]`.
    pub fn insert_url<S, B>(&self, url: &str, service: S)
    where
        S: Service<Request<Body>, Response = Response<B>, Error: Into<BoxError>, Future: Send>
            + Clone
            + Send
            + 'static,
        B: http_body::Body<Data = Bytes, Error: Into<BoxError>> + Send + 'static,
    {
        let key = url_key(url).unwrap_or_else(|why| panic!("{why}"));
        lock(&self.handlers).insert(key, handler(service));
    }

    /// Removes the entry of a Service, and returns whether there was one.
    pub fn remove_service(&self, namespace: &str, name: &str) -> bool {
        lock(&self.handlers)
            .remove(&Key::Service(namespace.into(), name.into()))
            .is_some()
    }

    /// Removes the entry of a URL, and returns whether there was one. Later calls of that URL open
    /// a socket.
    pub fn remove_url(&self, url: &str) -> bool {
        url_key(url).is_ok_and(|key| lock(&self.handlers).remove(&key).is_some())
    }

    /// Lets `connector` take the place of the network for each host and port that has no entry, and
    /// for which it returns a future. A Service has the host `NAME.NAMESPACE.svc`. The server speaks
    /// TLS over the connection, and verifies the certificate. For `luthier::testing` only.
    #[doc(hidden)]
    pub fn set_connector(
        &self,
        connector: impl Fn(&str, u16) -> Option<Connecting> + Send + Sync + 'static,
    ) {
        *lock(&self.connector) = Some(Arc::new(connector));
    }

    pub(super) fn connect(&self, target: &Target) -> Option<Connecting> {
        let connector = lock(&self.connector).clone()?;
        connector(&target.host, target.port)
    }

    pub(super) fn find(&self, target: &Target) -> Option<Handler> {
        // No certificate is checked here, so the server behind a Service must not choose one.
        if target.chooser == Chooser::TenantsServer {
            return None;
        }
        let all = lock(&self.handlers);
        let found = all.iter().rfind(|(key, _)| match key {
            Key::Service(namespace, name) => target
                .service
                .as_ref()
                .is_some_and(|to| (&to.0, &to.1) == (namespace, name)),
            Key::Url(host, port, prefix) => {
                let rest = target.path.strip_prefix(prefix);
                (host, *port) == (&target.host, target.port)
                    && rest.is_some_and(|rest| rest.is_empty() || rest.starts_with(['/', '?']))
            }
        });
        found.map(|(_, handler)| handler.clone())
    }
}

pub(super) async fn call(
    handler: &Handler,
    request: Request<Full<Bytes>>,
) -> Result<Response<Incoming>, String> {
    let (mut head, body) = request.into_parts();
    let Ok(body) = body.collect().await.map(|body| body.to_bytes());
    if !body.is_empty() {
        head.headers
            .insert(http::header::CONTENT_LENGTH, body.len().into());
    }
    let work = AssertUnwindSafe(handler(Request::from_parts(head, body.into())));
    work.catch_unwind()
        .await
        .unwrap_or_else(|_| Err("the service panicked".into()))
}

fn url_key(url: &str) -> Result<Key, String> {
    let target = Target::url(url)?;
    Ok(Key::Url(
        target.host,
        target.port,
        target.path.trim_end_matches('/').into(),
    ))
}

fn handler<S, B>(service: S) -> Handler
where
    S: Service<Request<Body>, Response = Response<B>, Error: Into<BoxError>, Future: Send>
        + Clone
        + Send
        + 'static,
    B: http_body::Body<Data = Bytes, Error: Into<BoxError>> + Send + 'static,
{
    // The mutex spares the service a `Sync` bound.
    let service = Mutex::new(service);
    Arc::new(move |request| {
        let response = lock(&service).clone().oneshot(request);
        response
            .map(|done| match done {
                Ok(response) => Ok(response.map(erase)),
                Err(error) => Err(error_chain(&*error.into())),
            })
            .boxed()
    })
}

impl fmt::Debug for LocalServices {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_set().entries(lock(&self.handlers).keys()).finish()
    }
}
