//! The loops that configure a node's network from Nodes and ServiceCIDRs.

use crate::{
    foreign_ranges,
    mesh::{MeshView, is_server},
    objects::{DEFAULT_SERVICE_CIDR, annotated_route, route, service_ranges},
    occupied,
    routed::{RoutedRanges, SharedRanges},
};
use futures::{
    FutureExt, StreamExt,
    future::{BoxFuture, ready},
};
use ipnet::IpNet;
use k8s_openapi::{
    api::{core::v1::Node, discovery::v1::EndpointSlice, networking::v1::ServiceCIDR},
    serde_json::json,
};
use kube::{
    Api,
    api::{Patch, PatchParams},
};
use luthier_core::{ControlLoop, Ctx, Delta, Next, Retry, Sources};
use luthier_env::lock;
use luthier_kube::{Informers, Objects};
use luthier_macros::async_impl;
use luthier_net::{Error, ErrorKind, NetworkPlugin, NodeRanges, NodeRoute, Overlay};
use std::{
    collections::{BTreeMap, BTreeSet},
    fmt,
    sync::{Arc, Mutex},
    time::Duration,
};

const RESYNC_INTERVAL: Duration = Duration::from_secs(10);
/// The time between two checks of the further service ranges that the plugin accepts.
const RECHECK_INTERVAL: Duration = Duration::from_secs(30);
const RETRY_INTERVAL: Duration = Duration::from_secs(2);
/// Bounds how long an unreachable API server delays the next repair of routes.
const PATCH_TIMEOUT: Duration = Duration::from_secs(5);
const UNREACHABLE_TAINT: &str = "node.kubernetes.io/unreachable";

/// A control loop that configures a [`NetworkPlugin`] with the node's podCIDRs, the service CIDRs,
/// and the podCIDRs and addresses of the other nodes.
///
/// It does nothing while the node's own Node object is missing. A ServiceCIDR other than
/// `kubernetes` is left out, with a warning, where it overlaps a node's addresses or pod ranges.
#[derive(Debug)]
pub struct Ranges {
    node: String,
    nodes: Objects<Node>,
    service_cidrs: Objects<ServiceCIDR>,
    slices: Option<Objects<EndpointSlice>>,
    /// The service ranges that were last left out, which has been logged.
    left_out: Mutex<Vec<IpNet>>,
    cluster: Vec<IpNet>,
    /// The pod ranges outside the cluster's that were last logged, with their nodes.
    foreign: Mutex<BTreeSet<(String, IpNet)>>,
    plugin: Arc<dyn NetworkPlugin>,
    accepted: Option<Accepted>,
    /// The service ranges that the plugin had when it was last configured.
    routed: Arc<SharedRanges>,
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

struct Accepted(Box<dyn Fn() -> Vec<IpNet> + Send + Sync>);

impl fmt::Debug for Accepted {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("Accepted")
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
            slices: None,
            left_out: Mutex::default(),
            cluster: vec![],
            foreign: Mutex::default(),
            plugin,
            accepted: None,
            routed: Arc::default(),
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

    /// Also leaves out a further ServiceCIDR that contains the address of an API server, as listed
    /// in the EndpointSlice `default/kubernetes`.
    pub fn with_api_servers(mut self, slices: Objects<EndpointSlice>) -> Self {
        self.slices = Some(slices);
        self
    }

    /// Sets the cluster's pod ranges. Another node's range outside them is left out, with a warning,
    /// if it has a node's address, or is wider than both this node's and a /16 (/48 in IPv6).
    pub fn with_cluster_ranges(mut self, cluster: Vec<IpNet>) -> Self {
        self.cluster = cluster;
        self
    }

    /// For a plugin that can refuse a service range: `accepted` returns those that it routes. It is
    /// called now and after each `configure`. Consumers get only those service ranges, and are
    /// called again when they have changed.
    pub fn with_accepted_services(
        mut self,
        accepted: impl Fn() -> Vec<IpNet> + Send + Sync + 'static,
    ) -> Self {
        self.routed.set(accepted());
        self.accepted = Some(Accepted(Box::new(accepted)));
        self
    }

    /// Returns a view of the service ranges that the plugin routes.
    pub fn routed(&self) -> RoutedRanges {
        RoutedRanges {
            service_cidrs: self.service_cidrs.clone(),
            ranges: self.routed.clone(),
        }
    }

    /// Passes the ranges to each consumer, without the service ranges that the plugin may refuse.
    async fn consume(&self, mut ranges: NodeRanges) -> Result<(), Error> {
        if self.accepted.is_some() {
            ranges.services = self.routed.get();
        }
        let mut consumed = Ok(());
        for Consumer(consumer) in &self.consumers {
            consumed = consumer(ranges.clone()).await.and(consumed);
        }
        consumed
    }

    fn remove_foreign_ranges(&self, own: &NodeRoute, peers: &mut [NodeRoute]) {
        let removed = foreign_ranges::remove(&self.cluster, Some(own), peers);
        let mut logged = lock(&self.foreign);
        for (node, range) in removed.difference(&logged) {
            tracing::warn!(
                "the pod range {range} of the node {node} is not routed, because it is outside the \
                 cluster's: delete that Node, and it gets another when it registers again"
            );
        }

        let mut outside = removed;
        for peer in peers.iter().filter(|_| !self.cluster.is_empty()) {
            for range in &peer.pods {
                if self.cluster.iter().any(|whole| whole.contains(range)) {
                    continue;
                }
                let entry = (peer.node.clone(), *range);
                if !logged.contains(&entry) {
                    tracing::warn!(
                        "the pod range {range} of the node {} is routed, although it is outside \
                         the cluster's: unless the cluster's range has changed, delete that Node",
                        peer.node
                    );
                }
                outside.insert(entry);
            }
        }
        *logged = outside;
    }

    /// Returns the service ranges, without the further ones that would cut a node off.
    fn usable_services(&self) -> Vec<IpNet> {
        let nodes = self.nodes.list();
        let mut taken = Vec::from_iter(nodes.iter().flat_map(|node| occupied::of_node(node)));
        let slices = self.slices.as_ref();
        let servers = slices.and_then(|slices| slices.get(&occupied::api_servers_key()));
        taken.extend(
            servers
                .and_then(|s| occupied::of_api_servers(&s))
                .unwrap_or_default(),
        );

        let (default, further): (Vec<_>, Vec<_>) = (self.service_cidrs.list().into_iter())
            .partition(|cidr| cidr.metadata.name.as_deref() == Some(DEFAULT_SERVICE_CIDR));
        let mut usable = Self::of_services(&default);
        let mut left_out = lock(&self.left_out);
        let logged = std::mem::take(&mut *left_out);
        for range in Self::of_services(&further) {
            if usable.contains(&range) {
                continue;
            }
            let overlaps = |other: &&IpNet| range.contains(*other) || other.contains(&range);
            let Some(other) = taken.iter().find(overlaps) else {
                usable.push(range);
                continue;
            };
            if !logged.contains(&range) {
                tracing::warn!(
                    "the ServiceCIDR with {range} is not routed, because it overlaps {other} of a \
                     node, its pods or an API server: replace it with an unused range"
                );
            }
            left_out.push(range);
        }
        usable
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
        service_ranges(service_cidrs)
    }
}

#[async_impl]
impl ControlLoop for Ranges {
    type Key = ();
    type Error = Error;

    fn name(&self) -> &'static str {
        "node-ranges"
    }

    fn sources(&self, sources: &mut Sources<()>) {
        watch_nodes(sources, &self.nodes, |node| {
            (route(node), occupied::of_node(node))
        });
        sources.watch(&*self.service_cidrs, |_| vec![()]);
        if let Some(slices) = &self.slices {
            sources.watch(&**slices, |slice: &EndpointSlice| {
                Vec::from_iter(occupied::of_api_servers(slice).map(drop))
            });
        }
    }

    async fn reconcile(&self, _: &Ctx, (): &()) -> Result<Next, Error> {
        let (Some(own), mut peers) = split(&self.nodes, &self.node) else {
            return Ok(Next::Done);
        };
        self.remove_foreign_ranges(&own, &mut peers);
        let services = self.usable_services();
        let ranges = NodeRanges::new(own.pods)
            .with_services(services)
            .with_peers(peers);
        let mut consumed = self.consume(ranges.clone()).await;
        let configured = self.plugin.configure(&ranges).await;

        // A plugin can fail after it has routed the ranges.
        let routed = match &self.accepted {
            Some(Accepted(accepted)) => accepted(),
            None => ranges.services.clone(),
        };
        if self.routed.set(routed) && self.accepted.is_some() {
            consumed = self.consume(ranges).await;
        }

        let warning = match configured {
            Ok(()) => None,
            Err(e) if matches!(e.kind, ErrorKind::Unsupported(_)) => Some(e.to_string()),
            Err(e) => return Err(e),
        };
        let mut last_warning = lock(&self.last_warning);
        if let Some(warning) = warning.as_ref().filter(|_| warning != *last_warning) {
            tracing::warn!("{warning}");
        }
        *last_warning = warning;
        consumed?;

        // The machine's addresses and gateway can move into a further range, or out of it.
        if self.accepted.is_some() && self.service_cidrs.list().len() > 1 {
            return Ok(Next::After(RECHECK_INTERVAL));
        }
        Ok(Next::Done)
    }

    fn on_error(&self, (): &(), _: &Error) -> Retry {
        Retry::After(RETRY_INTERVAL)
    }
}

/// A control loop that passes the podCIDRs, internal addresses and annotations of the other nodes
/// to an [`Overlay`], on each change and every 10 seconds to repair its routes.
///
/// # Guarantees
/// - The annotations from [`Overlay::configure`] are kept on the node's own Node object, which
///   requires permission to patch `nodes/status`. Routes do not wait for that.
/// - A peer is left out once it is deleted or the control plane considers it unreachable: its
///   `Ready` condition is `Unknown`, and it has the taint
///   `node.kubernetes.io/unreachable:NoExecute`. Until then its pods stay reachable, whether or not
///   its agent runs.
#[derive(Debug)]
pub struct Routes {
    node: String,
    nodes: Objects<Node>,
    overlay: Arc<dyn Overlay>,
    mesh: Option<MeshView>,
    cluster: Vec<IpNet>,
    /// Keeps the cache alive, and provides the API client.
    informers: Option<Informers>,
}

impl Routes {
    /// Creates the loop for the node called `node`.
    pub fn new(informers: &Informers, node: impl Into<String>, overlay: Arc<dyn Overlay>) -> Self {
        Self {
            informers: Some(informers.clone()),
            ..Self::over(informers.all(), node, overlay)
        }
    }

    /// Creates the loop over a cache that the caller fills.
    fn over(nodes: Objects<Node>, node: impl Into<String>, overlay: Arc<dyn Overlay>) -> Self {
        Self {
            node: node.into(),
            nodes,
            overlay,
            mesh: None,
            cluster: vec![],
            informers: None,
        }
    }

    /// Passes the peers of `view` to an encrypted overlay, unreachable ones too. The view is
    /// refreshed before each call of the overlay.
    pub fn for_mesh(mut self, view: MeshView) -> Self {
        self.mesh = Some(view);
        self
    }

    /// Leaves out the same pod ranges as [`Ranges::with_cluster_ranges`].
    pub fn with_cluster_ranges(mut self, cluster: Vec<IpNet>) -> Self {
        self.cluster = cluster;
        self
    }

    /// Returns the node itself and its peers.
    fn routes(&self) -> (Option<NodeRoute>, Vec<NodeRoute>) {
        if let Some(mesh) = &self.mesh {
            let plan = mesh.refresh();
            return (plan.own.clone(), plan.peers.clone());
        }
        let nodes = self.nodes.list();
        let is_own = |node: &&Arc<Node>| node.metadata.name.as_ref() == Some(&self.node);
        let peers = nodes.iter().filter(|node| !is_own(node) && !is_lost(node));
        let own = nodes.iter().find(is_own).map(|node| annotated_route(node));
        (own, peers.map(|node| annotated_route(node)).collect())
    }

    async fn publish(&self, cx: &Ctx, changes: Annotations) -> Result<(), Error> {
        let Some(informers) = self.informers.as_ref().filter(|_| !changes.is_empty()) else {
            return Ok(());
        };
        let api = Api::<Node>::all(informers.client().clone());
        let patch = Patch::Merge(json!({ "metadata": { "annotations": changes } }));
        let params = PatchParams::default();
        let patched = api.patch_status(&self.node, &params, &patch);
        let why = match cx.env.timeout(PATCH_TIMEOUT, patched).await {
            Ok(Ok(_)) => return Ok(()),
            Ok(Err(e)) => e.to_string(),
            Err(_) => format!("no response from the API server after {PATCH_TIMEOUT:?}"),
        };
        let subject = format!("node {}", self.node);
        Err(Error::new(ErrorKind::Failed(why), "annotate", subject))
    }
}

#[async_impl]
impl ControlLoop for Routes {
    type Key = ();
    type Error = Error;

    fn name(&self) -> &'static str {
        "node-routes"
    }

    fn sources(&self, sources: &mut Sources<()>) {
        watch_nodes(sources, &self.nodes, |node| {
            (annotated_route(node), is_lost(node), is_server(node))
        });
        if let Some(slices) = self.mesh.as_ref().and_then(MeshView::slices) {
            sources.watch(&**slices, |slice: &EndpointSlice| {
                Vec::from_iter(occupied::of_api_servers(slice).map(drop))
            });
        }
    }

    async fn reconcile(&self, cx: &Ctx, (): &()) -> Result<Next, Error> {
        let (own, mut peers) = self.routes();
        foreign_ranges::remove(&self.cluster, own.as_ref(), &mut peers);
        let changes = match own {
            Some(own) => {
                let wanted = self.overlay.configure(&own).await;
                wanted.map(|wanted| unpublished(&own, wanted))
            }
            None => Ok(Annotations::new()),
        };
        // One peer without a route must not keep the others from learning of this node.
        let routed = self.overlay.reconcile(&peers).await;
        routed.and(self.publish(cx, changes?).await)?;
        Ok(Next::After(RESYNC_INTERVAL))
    }

    fn on_error(&self, (): &(), _: &Error) -> Retry {
        Retry::After(RETRY_INTERVAL)
    }
}

/// Annotations to set, or to remove if `None`.
type Annotations = BTreeMap<String, Option<String>>;

/// Returns the annotations in `wanted` that differ from the node's.
fn unpublished(own: &NodeRoute, mut wanted: Annotations) -> Annotations {
    wanted.retain(|name, value| own.annotations.get(name) != value.as_ref());
    wanted
}

/// Returns whether the control plane considers a node unreachable. The condition alone is not
/// enough: the taint is withheld when all nodes stop sending heartbeats, which points to a fault of
/// the control plane.
fn is_lost(node: &Node) -> bool {
    let status = node.status.iter();
    let mut conditions = status.flat_map(|status| status.conditions.iter().flatten());
    let mut taints = node.spec.iter().flat_map(|s| s.taints.iter().flatten());
    conditions.any(|c| c.type_ == "Ready" && c.status == "Unknown")
        && taints.any(|t| t.key == UNREACHABLE_TAINT && t.effect == "NoExecute")
}

/// Watches Nodes, without the updates that leave `view` unchanged.
fn watch_nodes<T: PartialEq + 'static>(
    sources: &mut Sources<()>,
    nodes: &Objects<Node>,
    view: fn(&Node) -> T,
) {
    let relevant = nodes.subscribe().filter(move |delta| {
        ready(match delta {
            Delta::Upsert {
                old: Some(old),
                new,
            } => view(old) != view(new),
            _ => true,
        })
    });
    sources.deltas(relevant.boxed(), |_| vec![()]);
}

/// Returns the node called `name`, and all others.
pub(crate) fn split(nodes: &Objects<Node>, name: &str) -> (Option<NodeRoute>, Vec<NodeRoute>) {
    let mut routes = Vec::from_iter(nodes.list().iter().map(|node| route(node)));
    let own = routes.iter().position(|route| route.node == name);
    (own.map(|at| routes.remove(at)), routes)
}

#[cfg(test)]
mod tests;
