//! A connector for hyper's pooling client.

use crate::{Proxies, Stream, proxy::tcp};
use http::Uri;
use hyper_util::rt::TokioIo;
use std::{
    pin::Pin,
    task::{Context, Poll},
};
use tower::{BoxError, Service, ServiceExt};

/// A connector that uses the proxy for each URL, if there is one. TLS with the server goes on top.
///
/// A request to a proxy that [forwards](crate::Proxy::forwards) it must also get the proxy's
/// [credentials](crate::Proxy::authorize).
#[derive(Clone, Debug, Default)]
pub struct Connector(Proxies);

impl Connector {
    /// Creates a connector.
    pub fn new(proxies: Proxies) -> Self {
        Self(proxies)
    }
}

impl Service<Uri> for Connector {
    type Response = TokioIo<Stream>;
    type Error = BoxError;
    type Future = Pin<Box<dyn Future<Output = Result<Self::Response, BoxError>> + Send>>;

    fn poll_ready(&mut self, _: &mut Context<'_>) -> Poll<Result<(), BoxError>> {
        Poll::Ready(Ok(()))
    }

    fn call(&mut self, url: Uri) -> Self::Future {
        let proxy = self.0.select(&url);
        Box::pin(async move {
            let stream = match proxy? {
                Some(proxy) => proxy.connect(&url).await?,
                None => Stream::new(tcp().oneshot(url).await?.into_inner()),
            };
            Ok(TokioIo::new(stream))
        })
    }
}
