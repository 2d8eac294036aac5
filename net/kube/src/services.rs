//! Source: `pkg/proxy/nftables/proxier.go`.

mod addresses;

pub use addresses::NodePortAddresses;

use crate::{
    endpoints::LocalNode,
    health::HealthServer,
    mesh::MeshView,
    objects::route,
    occupied::Occupied,
    reserved::{Reservations, Reserved},
    routed::{RoutedRanges, Unrouted},
    tracker::ChangeTracker,
};
use addresses::Follower;
use futures::StreamExt;
use ipnet::IpNet;
use k8s_openapi::api::{
    core::v1::{Node, Service},
    discovery::v1::EndpointSlice,
};
use luthier_core::{ControlLoop, Ctx, Delta, Next, Retry, Sources};
use luthier_env::{MonotonicTime, lock};
use luthier_kube::{Informers, Objects, Recorder};
use luthier_macros::async_impl;
use luthier_net::{Error, ErrorKind, NodeAddresses, ServiceDataplane, ServiceDelta};
use std::{
    collections::BTreeSet,
    net::IpAddr,
    sync::{Arc, Mutex},
    time::Duration,
};

const VERIFY_PERIOD: Duration = Duration::from_secs(3);
/// The resync interval for a dataplane that cannot verify its state.
const FALLBACK_RESYNC_PERIOD: Duration = Duration::from_secs(30);
/// Each address multiplies the dataplane's entries for node ports.
const MAX_SHARED_ADDRESSES: usize = 64;

/// The single work queue key of [`Services`]. Reconciling it syncs all pending changes.
#[derive(Copy, Clone, Debug, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct SyncKey;

/// A control loop that syncs Services to a [`ServiceDataplane`], like kube-proxy. It covers
/// ClusterIPs, externalIPs, load balancer addresses and node ports.
///
/// It honours the `Local` traffic policies, session affinity and the topology hints of
/// EndpointSlices. It ignores Services with the label `service.kubernetes.io/service-proxy-name`,
/// and EndpointSlices with the label `service.kubernetes.io/headless`.
///
/// # Guarantees
/// A change recomputes only the affected Service. Every 3 seconds the loop calls
/// [`verify`](ServiceDataplane::verify), and resyncs the dataplane if that fails. A dataplane that
/// cannot verify its state is resynced every 30 seconds.
///
/// Of several claims to one frontend, a ClusterIP wins, then a load balancer address, then an
/// externalIP; among equals, the first Service by namespace and name.
///
/// # Examples
///
/// ```
/// use luthier_core::{ControlLoop, MemoryCache};
/// use luthier_kube::ObjectKey;
/// use luthier_net::MemoryServices;
/// use luthier_net_kube::Services;
/// use std::sync::Arc;
///
/// let services = Arc::new(MemoryCache::<ObjectKey, _>::synced());
/// let slices = Arc::new(MemoryCache::<ObjectKey, _>::synced());
/// let dataplane = Arc::new(MemoryServices::default());
/// let control_loop = Services::over(services, slices, dataplane, [[192, 0, 2, 7].into()]);
/// assert_eq!(control_loop.name(), "services");
/// ```
#[derive(Debug)]
pub struct Services {
    services: Objects<Service>,
    slices: Objects<EndpointSlice>,
    dataplane: Arc<dyn ServiceDataplane>,
    tracker: Arc<Mutex<ChangeTracker>>,
    /// `None` until the dataplane is known to have the table's state.
    sync_times: Mutex<Option<SyncTimes>>,
    nodes: Option<Objects<Node>>,
    /// The Nodes whose addresses and pod ranges are not served as ClusterIPs.
    occupants: Option<Objects<Node>>,
    /// The Nodes whose ports are reserved, and the recorder for the Services that name one.
    reserving: Option<(Objects<Node>, Recorder)>,
    routed: Option<RoutedRanges>,
    follower: Option<Arc<Follower>>,
    mesh: Option<MeshView>,
    /// The machine's addresses that the dataplane was last given.
    addresses: Mutex<Option<NodeAddresses>>,
    /// The addresses of other nodes that it was given with them.
    shared_addresses: Mutex<BTreeSet<IpAddr>>,
    health: Option<Mutex<HealthServer>>,
    /// Keeps the caches alive.
    _informers: Option<Informers>,
}

#[derive(Copy, Clone, Debug)]
struct SyncTimes {
    resynced_at: MonotonicTime,
    verify_at: MonotonicTime,
}

impl Services {
    /// Creates a loop that syncs `dataplane`. Endpoints on the node's `addresses` count as local.
    pub fn new(
        informers: &Informers,
        dataplane: Arc<dyn ServiceDataplane>,
        addresses: impl IntoIterator<Item = IpAddr>,
    ) -> Self {
        Self {
            _informers: Some(informers.clone()),
            ..Self::over(informers.all(), informers.all(), dataplane, addresses)
        }
    }

    /// Creates the loop over caches that the caller fills.
    pub fn over(
        services: Objects<Service>,
        slices: Objects<EndpointSlice>,
        dataplane: Arc<dyn ServiceDataplane>,
        addresses: impl IntoIterator<Item = IpAddr>,
    ) -> Self {
        let local_node = LocalNode {
            node: None,
            zone: None,
            addresses: addresses.into_iter().collect(),
        };
        Self {
            services,
            slices,
            dataplane,
            tracker: Arc::new(Mutex::new(ChangeTracker::new(local_node))),
            sync_times: Mutex::default(),
            nodes: None,
            occupants: None,
            reserving: None,
            routed: None,
            follower: None,
            mesh: None,
            addresses: Mutex::default(),
            shared_addresses: Mutex::default(),
            health: None,
            _informers: None,
        }
    }

    /// Identifies local endpoints by node name, which is required if pods have their own addresses.
    /// Endpoints without a node name are matched against `addresses`.
    pub fn on_node(
        self,
        name: impl Into<String>,
        addresses: impl IntoIterator<Item = IpAddr>,
    ) -> Self {
        let local_node = LocalNode {
            node: Some(name.into()),
            zone: None,
            addresses: addresses.into_iter().collect(),
        };
        lock(&self.tracker).local_node = local_node;
        self
    }

    /// Leaves port 53 of these addresses to the node's own DNS server. Only a Service in
    /// `kube-system` that has one as its cluster IP is served there, and only while it has
    /// endpoints.
    pub fn with_cluster_dns(self, addresses: impl IntoIterator<Item = IpAddr>) -> Self {
        lock(&self.tracker).cluster_dns = addresses.into_iter().collect();
        self
    }

    /// Follows zone hints, by the label `topology.kubernetes.io/zone` of the Node that
    /// [`on_node`](Self::on_node) names. Without this, only node hints are followed.
    pub fn with_topology(mut self, nodes: Objects<Node>) -> Self {
        self.nodes = Some(nodes);
        self
    }

    /// Does not serve a ClusterIP that is the address of a Node or an API server, or is in a Node's
    /// pod range, unless it is in the cluster's `own_ranges`. A further ServiceCIDR can overlap
    /// those addresses, and serving one would cut this node off from it.
    pub fn with_overlap_guard(mut self, nodes: Objects<Node>, own_ranges: Vec<IpNet>) -> Self {
        lock(&self.tracker).occupied = Some(Occupied::new(own_ranges));
        self.occupants = Some(nodes);
        self
    }

    /// Keeps Services off the addresses and ports of the API servers, the kubelets, SSH, the nodes'
    /// gateways, the Services of the API and DNS, and `reservations`. `name` is this node's.
    ///
    /// No external IP, load balancer address, node port or health check takes one. Nor does it lead
    /// to one, unless its Service is in `kube-system` or is `default/kubernetes`. The rest of the
    /// Service is served, and it gets the warning event `ReservedAddress`.
    pub fn with_reservations(
        mut self,
        nodes: Objects<Node>,
        name: impl Into<String>,
        reservations: Reservations,
        recorder: Recorder,
    ) -> Self {
        lock(&self.tracker).reserved = Some(Reserved::new(name.into(), reservations));
        self.reserving = Some((nodes, recorder));
        self
    }

    /// Serves the ClusterIPs of a ServiceCIDR other than `kubernetes` only while this node routes
    /// its range. One that it leaves out has addresses of other machines, and the node's firewall
    /// does not guard it.
    pub fn with_routed_ranges(mut self, routed: RoutedRanges) -> Self {
        lock(&self.tracker).unrouted = Some(Unrouted::new(routed.ranges.clone()));
        self.routed = Some(routed);
        self
    }

    /// Serves node ports and health checks on the addresses of this machine that `choice` selects,
    /// which are read every 3 seconds. The node's own addresses then follow the InternalIPs of the
    /// Node `name`. Call it after [`on_node`](Self::on_node).
    ///
    /// The addresses and pod ranges of other Nodes are left out, and so are all but 64 further
    /// addresses. A dataplane without [`set_node_addresses`](ServiceDataplane::set_node_addresses)
    /// keeps its addresses under [`NodePortAddresses::All`], and otherwise gets no Service.
    pub fn with_node_port_addresses(
        mut self,
        nodes: Objects<Node>,
        name: impl Into<String>,
        choice: NodePortAddresses,
    ) -> Self {
        let primary = lock(&self.tracker).local_node.addresses.clone();
        self.follower = Some(Arc::new(Follower::new(name.into(), nodes, choice, primary)));
        self
    }

    /// Makes up for the node addresses that the mesh of `view` cannot carry, because several nodes
    /// have them. An endpoint at such an address is reached at the first address of its node's pod
    /// range. With [`with_node_port_addresses`](Self::with_node_port_addresses), this node serves
    /// the node ports of up to 64 such addresses itself.
    pub fn with_mesh(mut self, view: MeshView) -> Self {
        self.mesh = Some(view);
        self
    }

    /// Serves each `healthCheckNodePort` over HTTP on the node's addresses: status 200 while the
    /// Service has a ready endpoint on this node, otherwise 503. It is also 503 once the dataplane
    /// has been out of sync for a minute.
    pub fn with_health_checks(mut self) -> Self {
        self.health.get_or_insert_default();
        self
    }

    /// As [`with_health_checks`](Self::with_health_checks), and also serves kube-proxy's own ports.
    /// One that is in use is tried again every 3 seconds.
    ///
    /// - `/livez` on port 10256 fails once the dataplane has been out of sync for a minute. A sync
    ///   that fails counts as done if the dataplane
    ///   [isolates failures](ServiceDataplane::isolates_failures).
    /// - `/healthz` there also fails while the Node `name` is missing, is being deleted, or has the
    ///   taint `ToBeDeletedByClusterAutoscaler`.
    /// - `/proxyMode` on 127.0.0.1:10249 returns `mode`.
    pub fn with_proxy_health(
        mut self,
        nodes: Objects<Node>,
        name: &str,
        mode: &'static str,
    ) -> Self {
        lock(self.health.get_or_insert_default()).serve_proxy(nodes, name, mode);
        self
    }
}

#[async_impl]
impl ControlLoop for Services {
    type Key = SyncKey;
    type Error = Error;

    fn name(&self) -> &'static str {
        "services"
    }

    fn sources(&self, sources: &mut Sources<SyncKey>) {
        let tracker = self.tracker.clone();
        sources.stream(self.services.subscribe().map(move |delta| {
            lock(&tracker).service(delta);
            vec![SyncKey]
        }));
        let tracker = self.tracker.clone();
        sources.stream(self.slices.subscribe().map(move |delta| {
            lock(&tracker).slice(delta);
            vec![SyncKey]
        }));
        if let Some(nodes) = &self.nodes {
            let tracker = self.tracker.clone();
            let changed = move |delta| lock(&tracker).node(delta).then_some(SyncKey);
            sources.stream(nodes.subscribe().map(changed).map(Vec::from_iter));
        }
        if let Some(nodes) = &self.occupants {
            let tracker = self.tracker.clone();
            let changed = move |delta| lock(&tracker).occupant(delta).then_some(SyncKey);
            sources.stream(nodes.subscribe().map(changed).map(Vec::from_iter));
        }
        if let Some((nodes, _)) = &self.reserving {
            let tracker = self.tracker.clone();
            let changed = move |delta| lock(&tracker).reserve_node(delta).then_some(SyncKey);
            sources.stream(nodes.subscribe().map(changed).map(Vec::from_iter));
        }
        let pods = lock(&self.tracker)
            .reserved
            .as_ref()
            .and_then(Reserved::pods);
        if let Some(pods) = pods {
            sources.stream(pods.subscribe().map(|_| vec![SyncKey]));
        }
        if let Some(routed) = &self.routed {
            let tracker = self.tracker.clone();
            sources.stream(routed.service_cidrs.subscribe().map(move |delta| {
                lock(&tracker).service_cidr(delta);
                vec![SyncKey]
            }));
            let tracker = self.tracker.clone();
            sources.stream(routed.changes().map(move |()| {
                lock(&tracker).recompute_all();
                vec![SyncKey]
            }));
        }
        if let Some(mesh) = &self.mesh {
            let tracker = self.tracker.clone();
            let follower = self.follower.clone();
            sources.stream(mesh.detours().map(move |detours| {
                if !lock(&tracker).set_detours(detours) {
                    return vec![];
                }
                if let Some(follower) = &follower {
                    follower.expire();
                }
                vec![SyncKey]
            }));
        }
        if let Some(follower) = self.follower.clone() {
            let nodes = follower.nodes.subscribe();
            sources.stream(nodes.map(move |delta| match delta {
                Delta::Upsert { old, new }
                    if new.metadata.name.as_ref() == Some(&follower.node)
                        && old.as_deref().map(route) != Some(route(&new)) =>
                {
                    follower.expire();
                    vec![SyncKey]
                }
                // The other Nodes are known now, and with them the addresses to leave out.
                Delta::Synced => {
                    follower.expire();
                    vec![SyncKey]
                }
                _ => vec![],
            }));
        }
    }

    async fn reconcile(&self, cx: &Ctx, _: &SyncKey) -> Result<Next, Error> {
        if let Some(health) = &self.health {
            lock(health).begin_sync(&cx.env);
        }
        let synced = self.sync(cx).await;
        if let Some(health) = &self.health {
            // Any tenant can name a port that cannot be opened.
            if synced.is_ok() || self.dataplane.isolates_failures() {
                lock(health).finish_sync(&cx.env);
            }
            let tracker = lock(&self.tracker);
            let followed = lock(&self.addresses);
            let addresses = match &*followed {
                Some(addresses) => &addresses.node_ports,
                None if self.follower.is_some() => return synced,
                None => &tracker.local_node.addresses,
            };
            let is_port_taken = tracker.serves_on_node(crate::health::PROXY_HEALTH_PORT);
            lock(health).sync(&cx.env, addresses, &tracker.health_checks, is_port_taken);
        }
        synced
    }

    /// Retries at a fixed interval, so that a port in use does not delay the other Services.
    fn on_error(&self, _: &SyncKey, _: &Error) -> Retry {
        Retry::After(Duration::from_secs(5))
    }
}

impl Services {
    async fn sync(&self, cx: &Ctx) -> Result<Next, Error> {
        if let Some(follower) = &self.follower {
            let followed = self.follow_addresses(cx, follower).await;
            followed.inspect_err(|_| follower.expire())?;
        }

        let delta = self.take_delta();
        // Taken, because the dataplane's state is unknown if this call is dropped.
        let mut sync_times = lock(&self.sync_times).take();
        if let (Some(delta), Some(_)) = (delta, sync_times)
            && let Err(error) = self.dataplane.apply(&delta).await
        {
            tracing::warn!("resyncing Services after a failed change: {error}");
            sync_times = None;
        }
        let now = cx.env.now();
        if let Some(times) = sync_times.filter(|times| now >= times.verify_at) {
            sync_times = self.verify(times, now).await;
        }
        let times = match sync_times {
            Some(times) => times,
            None => {
                let full = lock(&self.tracker).full();
                if full.generation == 0 {
                    return Ok(Next::Done); // The caches are still filling.
                }
                self.dataplane.resync(&full).await?;
                SyncTimes {
                    resynced_at: now,
                    verify_at: now + VERIFY_PERIOD,
                }
            }
        };
        *lock(&self.sync_times) = Some(times);
        Ok(Next::After(times.verify_at - now))
    }

    /// Returns the pending changes, and records an event for each new refusal among them.
    fn take_delta(&self) -> Option<ServiceDelta> {
        let machine = self.follower.as_ref().map(|follower| follower.machine());
        let mut tracker = lock(&self.tracker);
        let machine = machine.unwrap_or_else(|| tracker.local_node.addresses.clone());
        if let Some(reserved) = &mut tracker.reserved {
            reserved.refresh(machine);
        }

        let delta = tracker.take_delta();
        let refusals = std::mem::take(&mut tracker.unreported);
        if let Some((_, recorder)) = &self.reserving {
            for (service, note) in refusals {
                recorder.warning(&*service, "ReservedAddress", note);
            }
        }
        delta
    }

    /// Gives the dataplane the node's addresses if they have changed, and requests a resync.
    async fn follow_addresses(&self, cx: &Ctx, follower: &Follower) -> Result<(), Error> {
        let Some(addresses) = follower.poll(&cx.env).await else {
            return Ok(());
        };
        let shared: BTreeSet<IpAddr> = {
            let tracker = lock(&self.tracker);
            let all = tracker.detours.shared.iter().copied();
            all.take(MAX_SHARED_ADDRESSES).collect()
        };
        let is_known = lock(&self.addresses).as_ref() == Some(&addresses);
        if is_known && *lock(&self.shared_addresses) == shared {
            return Ok(());
        }

        // Health checks listen on the machine's addresses, so only the dataplane gets the others.
        let mut served = addresses.clone();
        served.node_ports.extend(&shared);
        *lock(&self.sync_times) = None;
        match self.dataplane.set_node_addresses(&served).await {
            // These two are defaults, under which a dataplane may keep the addresses that it has.
            Err(error)
                if matches!(error.kind, ErrorKind::Unsupported(_))
                    && matches!(
                        follower.choice,
                        NodePortAddresses::All | NodePortAddresses::PrimaryAndLocalhost
                    ) => {}
            result => result?,
        }

        let loopback = addresses.node_ports.iter().filter(|a| a.is_loopback());
        let local = addresses.primary.iter().chain(loopback).copied();
        lock(&self.tracker).set_addresses(local.collect());
        *lock(&self.addresses) = Some(addresses);
        *lock(&self.shared_addresses) = shared;
        Ok(())
    }

    /// Returns `None` if the dataplane needs a resync.
    async fn verify(&self, times: SyncTimes, now: MonotonicTime) -> Option<SyncTimes> {
        let intact = match self.dataplane.verify().await {
            Ok(()) => true,
            Err(error) if matches!(error.kind, ErrorKind::Unsupported(_)) => {
                now - times.resynced_at < FALLBACK_RESYNC_PERIOD
            }
            Err(error) => {
                tracing::warn!("resyncing Services: {error}");
                false
            }
        };
        intact.then_some(SyncTimes {
            verify_at: now + VERIFY_PERIOD,
            ..times
        })
    }
}

#[cfg(test)]
mod tests;
