//! The loops that configure a node's network from Nodes and ServiceCIDRs.

use crate::sync::lock;
use async_trait::async_trait;
use futures::{
    FutureExt, StreamExt,
    future::{BoxFuture, ready},
};
use ipnet::IpNet;
use k8s_openapi::api::{core::v1::Node, networking::v1::ServiceCIDR};
use luthier_core::{ControlLoop, Ctx, Delta, Next, Retry, Sources};
use luthier_kube::{Informers, Objects};
use luthier_net::{Error, ErrorKind, NetworkPlugin, NodeRanges, NodeRoute, Overlay};
use std::{
    fmt,
    sync::{Arc, Mutex},
    time::Duration,
};

/// The ServiceCIDR that the API server creates from its flags.
const DEFAULT_SERVICE_CIDR: &str = "kubernetes";
const RESYNC_INTERVAL: Duration = Duration::from_secs(10);
const RETRY_INTERVAL: Duration = Duration::from_secs(2);

/// A control loop that configures a [`NetworkPlugin`] with the node's podCIDRs, the service CIDRs,
/// and the podCIDRs and addresses of the other nodes.
///
/// It does nothing while the node's own Node object is missing.
#[derive(Debug)]
pub struct Ranges {
    node: String,
    nodes: Objects<Node>,
    service_cidrs: Objects<ServiceCIDR>,
    plugin: Arc<dyn NetworkPlugin>,
    consumers: Vec<Consumer>,
    /// The last `Unsupported` error that was logged, to avoid repeating it.
    last_warning: Mutex<Option<String>>,
    /// Keeps the caches alive.
    _informers: Option<Informers>,
}

struct Consumer(Box<dyn Fn(NodeRanges) -> BoxFuture<'static, Result<(), Error>> + Send + Sync>);

impl fmt::Debug for Consumer {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("Consumer")
    }
}

impl Ranges {
    /// Creates the loop for the node called `node`.
    pub fn new(
        informers: &Informers,
        node: impl Into<String>,
        plugin: Arc<dyn NetworkPlugin>,
    ) -> Self {
        Self {
            _informers: Some(informers.clone()),
            ..Self::over(informers.all(), informers.optional(), node, plugin)
        }
    }

    /// Creates the loop over caches that the caller fills.
    fn over(
        nodes: Objects<Node>,
        service_cidrs: Objects<ServiceCIDR>,
        node: impl Into<String>,
        plugin: Arc<dyn NetworkPlugin>,
    ) -> Self {
        Self {
            node: node.into(),
            nodes,
            service_cidrs,
            plugin,
            consumers: vec![],
            last_warning: Mutex::default(),
            _informers: None,
        }
    }

    /// Also passes the ranges to `consumer`, such as a service dataplane. It is called before the
    /// plugin, which may make the node ready, and again after any error.
    pub fn with_consumer<F>(
        mut self,
        consumer: impl Fn(NodeRanges) -> F + Send + Sync + 'static,
    ) -> Self
    where
        F: Future<Output = Result<(), Error>> + Send + 'static,
    {
        let boxed = Box::new(move |ranges| consumer(ranges).boxed());
        self.consumers.push(Consumer(boxed));
        self
    }

    /// Returns the ranges of these ServiceCIDRs, those of the default one first.
    ///
    /// # Examples
    ///
    /// ```
    /// use k8s_openapi::api::networking::v1::{ServiceCIDR, ServiceCIDRSpec};
    /// use luthier_net_kube::Ranges;
    ///
    /// let cidr = ServiceCIDR {
    ///     spec: Some(ServiceCIDRSpec { cidrs: Some(vec!["10.43.0.0/16".into()]) }),
    ///     ..Default::default()
    /// };
    /// assert_eq!(Ranges::of_services(&[cidr.into()])[0].to_string(), "10.43.0.0/16");
    /// ```
    pub fn of_services(service_cidrs: &[Arc<ServiceCIDR>]) -> Vec<IpNet> {
        let mut sorted = Vec::from_iter(service_cidrs);
        sorted.sort_by_key(|cidr| cidr.metadata.name.as_deref() != Some(DEFAULT_SERVICE_CIDR));
        let texts = sorted
            .iter()
            .filter_map(|c| c.spec.as_ref()?.cidrs.as_ref());
        texts.flatten().filter_map(|t| t.parse().ok()).collect()
    }
}

#[async_trait]
impl ControlLoop for Ranges {
    type Key = ();
    type Error = Error;

    fn name(&self) -> &'static str {
        "node-ranges"
    }

    fn sources(&self, sources: &mut Sources<()>) {
        watch_routes(sources, &self.nodes);
        sources.watch(&*self.service_cidrs, |_| vec![()]);
    }

    async fn reconcile(&self, _: &Ctx, (): &()) -> Result<Next, Error> {
        let (Some(own), peers) = split(&self.nodes, &self.node) else {
            return Ok(Next::Done);
        };
        let ranges = NodeRanges::new(own.pods)
            .with_services(Self::of_services(&self.service_cidrs.list()))
            .with_peers(peers);
        let mut consumed = Ok(Next::Done);
        for Consumer(consumer) in &self.consumers {
            consumed = consumer(ranges.clone()).await.and(consumed);
        }
        let warning = match self.plugin.configure(&ranges).await {
            Ok(()) => None,
            Err(e) if matches!(e.kind, ErrorKind::Unsupported(_)) => Some(e.to_string()),
            Err(e) => return Err(e),
        };
        let mut last_warning = lock(&self.last_warning);
        if let Some(warning) = warning.as_ref().filter(|_| warning != *last_warning) {
            tracing::warn!("{warning}");
        }
        *last_warning = warning;
        consumed
    }

    fn on_error(&self, (): &(), _: &Error) -> Retry {
        Retry::After(RETRY_INTERVAL)
    }
}

/// A control loop that passes the podCIDRs and internal addresses of the other nodes to an
/// [`Overlay`], on each change and every 10 seconds to repair its routes.
#[derive(Debug)]
pub struct Routes {
    node: String,
    nodes: Objects<Node>,
    overlay: Arc<dyn Overlay>,
    /// Keeps the cache alive.
    _informers: Option<Informers>,
}

impl Routes {
    /// Creates the loop for the node called `node`.
    pub fn new(informers: &Informers, node: impl Into<String>, overlay: Arc<dyn Overlay>) -> Self {
        Self {
            _informers: Some(informers.clone()),
            ..Self::over(informers.all(), node, overlay)
        }
    }

    /// Creates the loop over a cache that the caller fills.
    fn over(nodes: Objects<Node>, node: impl Into<String>, overlay: Arc<dyn Overlay>) -> Self {
        Self {
            node: node.into(),
            nodes,
            overlay,
            _informers: None,
        }
    }
}

#[async_trait]
impl ControlLoop for Routes {
    type Key = ();
    type Error = Error;

    fn name(&self) -> &'static str {
        "node-routes"
    }

    fn sources(&self, sources: &mut Sources<()>) {
        watch_routes(sources, &self.nodes);
    }

    async fn reconcile(&self, _: &Ctx, (): &()) -> Result<Next, Error> {
        let (_, peers) = split(&self.nodes, &self.node);
        self.overlay.reconcile(&peers).await?;
        Ok(Next::After(RESYNC_INTERVAL))
    }

    fn on_error(&self, (): &(), _: &Error) -> Retry {
        Retry::After(RETRY_INTERVAL)
    }
}

/// Watches Nodes, without the status updates that change no route.
fn watch_routes(sources: &mut Sources<()>, nodes: &Objects<Node>) {
    let relevant = nodes.subscribe().filter(|delta| {
        ready(match delta {
            Delta::Upsert {
                old: Some(old),
                new,
            } => route(old) != route(new),
            _ => true,
        })
    });
    sources.deltas(relevant.boxed(), |_| vec![()]);
}

/// Returns the node called `name`, and all others.
fn split(nodes: &Objects<Node>, name: &str) -> (Option<NodeRoute>, Vec<NodeRoute>) {
    let mut routes = Vec::from_iter(nodes.list().iter().map(|node| route(node)));
    let own = routes.iter().position(|route| route.node == name);
    (own.map(|at| routes.remove(at)), routes)
}

fn route(node: &Node) -> NodeRoute {
    let pods = node.spec.iter().flat_map(|spec| match &spec.pod_cidrs {
        Some(all) if !all.is_empty() => &all[..],
        _ => spec.pod_cidr.as_slice(),
    });
    let addresses = node
        .status
        .iter()
        .flat_map(|s| s.addresses.iter().flatten());
    let internal = addresses.filter(|address| address.type_ == "InternalIP");
    NodeRoute::new(
        node.metadata.name.clone().unwrap_or_default(),
        pods.filter_map(|text| text.parse().ok()).collect(),
        internal.filter_map(|a| a.address.parse().ok()).collect(),
    )
}

#[cfg(test)]
mod tests;
