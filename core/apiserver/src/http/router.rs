//! The state of the HTTP layer.

use super::{
    MetricsSource, Reports, client, discovery, flow::Flow, metrics::Metrics, openapi::Publisher,
    render::Renderer,
};
use crate::{
    builtin::core::Advertiser,
    dial::tunnels::Tunnels,
    extend::Context,
    plugins::{
        aggregation::Aggregator,
        audit::Auditor,
        authentication::{Authenticator, proxy::Proxies},
        delegation::HostProxies,
        fairness::{self, Fairness},
    },
};
use std::{fmt, sync::Arc};

/// The plugins that the filters call.
pub(crate) struct Settings {
    pub(crate) authenticator: Authenticator,
    pub(crate) proxies: Option<Arc<Proxies>>,
    /// Set in place of `proxies` in an aggregated server.
    pub(crate) host_proxies: Option<Arc<HostProxies>>,
    pub(crate) auditor: Option<Arc<Auditor>>,
    pub(crate) aggregator: Arc<Aggregator>,
    pub(crate) fairness: Fairness,
    /// The metrics of other components of this process.
    pub(crate) metrics: Vec<Box<dyn MetricsSource>>,
    pub(crate) reports: Reports,
    pub(crate) tunnels: Arc<Tunnels>,
    pub(crate) advertiser: Option<Arc<Advertiser>>,
}

/// The receiver of one server's requests, from sockets and from its own process.
pub(crate) struct Router {
    pub(super) cx: Arc<Context>,
    pub(super) settings: Settings,
    pub(super) flow: Flow,
    pub(super) metrics: Metrics,
    pub(super) renderer: Renderer,
    pub(super) publisher: Publisher,
    pub(super) discovery: discovery::Cache,
}

impl Router {
    /// Creates the router, and lets `cx` make clients of it.
    pub(crate) fn new(cx: Arc<Context>, settings: Settings) -> Arc<Self> {
        let router = Arc::new(Self {
            cx,
            settings,
            flow: Flow::default(),
            metrics: Metrics::default(),
            renderer: Renderer::default(),
            publisher: Publisher::default(),
            discovery: discovery::Cache::default(),
        });
        let weak = Arc::downgrade(&router);
        router
            .cx
            .connect
            .get_or_init(|| Box::new(move |identity| Some(client(weak.upgrade()?, identity, ()))));
        router
    }

    /// Returns the proxies that may name users now.
    pub(crate) fn proxies(&self) -> Option<Arc<Proxies>> {
        match &self.settings.host_proxies {
            Some(host) => Some(host.current()),
            None => self.settings.proxies.clone(),
        }
    }

    /// Returns the CAs of the proxies, unless they can change while the server runs.
    pub(crate) fn fixed_proxy_authority_pem(&self) -> Option<&str> {
        Some(&self.settings.proxies.as_ref()?.authority_pem)
    }

    /// Starts to maintain the objects of fairness and aggregation. A failure is logged and retried.
    pub(crate) async fn start(&self) {
        futures::join!(
            fairness::start(&self.cx),
            self.settings.aggregator.start(&self.cx)
        );
    }
}

impl fmt::Debug for Router {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Router").finish_non_exhaustive()
    }
}
