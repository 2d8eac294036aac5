//! Decides the addresses of all LoadBalancer Services. No I/O.

use super::{
    AddressPool,
    cluster::{self, Cluster, Host, Port, Slices},
    selection::Selection,
    status::{self, Origin},
};
use crate::service_fields::family_name;
use k8s_openapi::api::core::v1::Service;
use luthier_kube::{ObjectKey, Objects, TrimmedPod, key_of};
use luthier_net::{IpFamily, Protocol};
use std::{
    collections::{BTreeMap, BTreeSet},
    net::IpAddr,
    sync::Arc,
};

/// Limits the nodes in a status, because each listed address is a frontend on every node.
const MAX_LISTED_NODES: usize = 64;
/// Capturing these on every node would lock out the administrator, or cut the nodes apart.
const ALWAYS_RESERVED: [(Port, &str); 4] = [
    ((Protocol::Tcp, 2379), "etcd"),
    ((Protocol::Tcp, 2380), "etcd"),
    ((Protocol::Tcp, 22), "SSH"),
    ((Protocol::Udp, 8472), "VXLAN"),
];

#[derive(Debug, Default)]
pub(super) struct Settings {
    pub(super) pool: AddressPool,
    pub(super) reserved: BTreeSet<Port>,
    pub(super) disabled: bool,
}

#[derive(Clone, Debug, PartialEq, Eq)]
pub(super) enum Outcome {
    Assigned(Origin, Vec<IpAddr>),
    /// The reason and message of the condition and the event.
    Refused(&'static str, String),
    /// The Service is not, or no longer, this loop's.
    Released,
}

type Refusal = (&'static str, String);

/// Returns the outcome for each Service that is or was this loop's. Those that give up what they
/// have come first, so that no two statuses list one address at a time.
///
/// `all` has each Service for which [`is_relevant`] holds, ordered by key.
pub(super) fn plan(
    settings: &Settings,
    cluster: &Cluster,
    all: &[Arc<Service>],
    pods: Option<&Objects<TrimmedPod>>,
) -> Vec<(Arc<Service>, Outcome)> {
    let (mut own, others): (Vec<_>, Vec<_>) = all
        .iter()
        .cloned()
        .partition(|s| !settings.disabled && is_own(s));
    let released = others.iter().filter(|s| status::condition(s).is_some());
    let mut outcomes = Vec::from_iter(released.map(|s| (s.clone(), Outcome::Released)));
    if own.is_empty() {
        return outcomes;
    }
    own.sort_by_key(|service| service.metadata.creation_timestamp.clone());
    let mut planner = Planner {
        pool: &settings.pool,
        hosts: cluster.hosts(),
        slices: cluster.slices_of(&own),
        api_ports: cluster.api_ports(),
        ports: Ports::default(),
        host_ports: BTreeMap::new(),
        addresses: BTreeMap::new(),
        external_ips: all.iter().flat_map(|s| external_ips(s)).collect(),
    };
    if settings.pool.is_empty() {
        // A Service that appeared after `needs_pods` wakes the loop again.
        let Some(pods) = pods else {
            return outcomes;
        };
        for pod in pods.list() {
            for port in cluster::host_ports(&pod) {
                let users = planner.host_ports.entry(port).or_default();
                users.push(pod.clone());
            }
        }
    }
    planner.reserve(settings, all, &others);

    // A Service that has changed or left its node pool must not evict one that has stayed.
    let mut holders = own.clone();
    if settings.pool.is_empty() {
        holders
            .sort_by_cached_key(|service| (planner.has_moved(service), planner.selection(service)));
    }
    holders.iter().for_each(|service| planner.keep(service));

    // A Service that may take any address must not take the one that another requests.
    own.sort_by_key(|service| requested(service).is_none());
    for service in own {
        let outcome = match planner.assign(&service) {
            Ok((origin, addresses)) => Outcome::Assigned(origin, addresses),
            Err((reason, why)) => Outcome::Refused(reason, why),
        };
        outcomes.push((service, outcome));
    }
    outcomes.sort_by_key(|(service, _)| status::origin(service).is_none());
    outcomes
}

/// The user of a port or an address.
#[derive(Debug, PartialEq, Eq)]
enum Holder {
    Service(ObjectKey),
    System(&'static str),
}

impl Holder {
    fn of(service: &Service) -> Self {
        Self::Service(key_of(service))
    }

    /// Returns the name of the holder, unless it is `service`.
    fn other_than(&self, service: &Service) -> Option<String> {
        match self {
            Self::Service(key) => (*key != key_of(service)).then(|| format!("Service {key}")),
            Self::System(name) => Some((*name).to_owned()),
        }
    }
}

/// The ports in use on the nodes' addresses, each with the nodes on which its holders have it.
#[derive(Debug, Default)]
struct Ports(BTreeMap<(IpFamily, Port), Vec<(Selection, Holder)>>);

impl Ports {
    /// Gives `port` to `holder`, unless it is taken on `nodes`.
    fn hold(&mut self, family: IpFamily, port: Port, nodes: &Selection, holder: Holder) {
        if self.holder(family, port, nodes).is_none() {
            let holders = self.0.entry((family, port)).or_default();
            holders.push((nodes.clone(), holder));
        }
    }

    fn holder(&self, family: IpFamily, port: Port, nodes: &Selection) -> Option<&Holder> {
        let holders = self.0.get(&(family, port))?;
        let (_, holder) = holders.iter().find(|(held, _)| held.overlaps(nodes))?;
        Some(holder)
    }
}

#[derive(Debug)]
struct Planner<'a> {
    pool: &'a AddressPool,
    hosts: Vec<Host>,
    slices: Slices,
    api_ports: Vec<Port>,
    ports: Ports,
    /// Not granted anew to a Service of another namespace.
    host_ports: BTreeMap<Port, Vec<Arc<TrimmedPod>>>,
    addresses: BTreeMap<IpAddr, Holder>,
    /// Not picked from the pool. They evict nothing, because any user can list any address.
    external_ips: BTreeSet<IpAddr>,
}

impl Planner<'_> {
    /// Records what the nodes, node ports and the load balancers of other programs use.
    fn reserve(&mut self, settings: &Settings, all: &[Arc<Service>], others: &[Arc<Service>]) {
        let kubelets = self.hosts.iter().filter_map(|host| host.kubelet_port);
        let kubelets = kubelets.map(|port| ((Protocol::Tcp, port), "the kubelet"));
        let api = self.api_ports.iter().copied();
        let reserved = settings.reserved.iter().map(|port| (*port, "the cluster"));
        let system = (api.map(|port| (port, "the API server")))
            .chain(kubelets)
            .chain(ALWAYS_RESERVED)
            .chain(reserved);
        for family in [IpFamily::V4, IpFamily::V6] {
            for (port, name) in system.clone() {
                self.ports
                    .hold(family, port, &Selection::All, Holder::System(name));
            }
            for service in all {
                for port in cluster::node_ports(service) {
                    self.ports
                        .hold(family, port, &Selection::All, Holder::of(service));
                }
            }
        }
        for service in others.iter().filter(|service| status::is_foreign(service)) {
            let addresses = status::addresses(service).into_iter();
            (self.addresses).extend(addresses.map(|address| (address, Holder::of(service))));
        }
        let of_nodes = self.hosts.iter().flat_map(|host| &host.addresses);
        (self.addresses).extend(of_nodes.map(|address| (*address, Holder::System("a node"))));
    }

    fn selection(&self, service: &Service) -> Selection {
        cluster::selection(service, &self.hosts)
    }

    /// Returns whether none of the nodes that `service` lists is still selected for it.
    fn has_moved(&self, service: &Service) -> bool {
        let selection = self.selection(service);
        let listed = status::addresses(service);
        let selected = self
            .hosts
            .iter()
            .filter(|host| selection.admits(&host.labels));
        !selected
            .flat_map(|host| &host.addresses)
            .any(|address| listed.contains(address))
    }

    /// Returns a pod outside `namespace` that has `port` on a selected node, or on an unknown one.
    fn foreign_pod(&self, port: Port, namespace: &str, selection: &Selection) -> Option<ObjectKey> {
        let pods = self.host_ports.get(&port)?.iter();
        let mut foreign = pods.filter(|pod| pod.metadata.namespace.as_deref() != Some(namespace));
        let pod = foreign.find(|pod| {
            let node = pod.spec.as_ref().and_then(|spec| spec.node_name.as_deref());
            let host = self
                .hosts
                .iter()
                .find(|host| Some(host.name.as_str()) == node);
            host.is_none_or(|host| selection.admits(&host.labels))
        })?;
        Some(key_of(&**pod))
    }

    /// Records what `service` has and still wants, before any Service gets something new.
    fn keep(&mut self, service: &Service) {
        let selection = self.selection(service);
        let granted = status::granted_ports(service).unwrap_or_default();
        for family in families(service) {
            for port in cluster::ports(service).filter(|port| granted.contains(port)) {
                self.ports
                    .hold(family, port, &selection, Holder::of(service));
            }
            if let Some(address) = self.current(service, family) {
                let entry = self.addresses.entry(address);
                entry.or_insert_with(|| Holder::of(service));
            }
        }
    }

    /// Returns the pool address of `family` that `service` has, unless it requests another.
    fn current(&self, service: &Service, family: IpFamily) -> Option<IpAddr> {
        let requested = requested(service).and_then(|text| text.parse().ok());
        let requested = requested.filter(|address| IpFamily::of(*address) == family);
        status::addresses(service).into_iter().find(|address| {
            IpFamily::of(*address) == family
                && self.pool.contains(*address)
                && requested.is_none_or(|requested| requested == *address)
        })
    }

    fn assign(&mut self, service: &Service) -> Result<(Origin, Vec<IpAddr>), Refusal> {
        let families = families(service);
        let selection = self.selection(service);
        if !self.pool.is_empty() {
            self.check_announcers(&selection)?;
        }

        let requested = requested(service).map(|text| {
            let address = text.parse().ok();
            let address = address.filter(|address| families.contains(&IpFamily::of(*address)));
            address.ok_or_else(|| unavailable(text, "is not an address of the Service's families"))
        });
        let requested = requested.transpose()?;
        let policy = service.spec.as_ref().map(|s| s.ip_family_policy.as_deref());
        let needs_all = policy.flatten() == Some("RequireDualStack");
        let (mut addresses, mut missing) = (vec![], None);
        for family in &families {
            let requested = requested.filter(|address| IpFamily::of(*address) == *family);
            let found = if self.pool.is_empty() {
                self.on_nodes(service, &selection, *family, requested)?
            } else {
                Vec::from_iter(self.in_pool(service, *family, requested)?)
            };
            missing = missing.or(found.is_empty().then_some(*family));
            addresses.extend(found);
        }
        if addresses.is_empty() || (needs_all && missing.is_some()) {
            let family = family_name(missing.unwrap_or(IpFamily::V4));
            let why = if self.pool.is_empty() {
                let labels = selection.qualifier();
                format!("no node{labels} that is ready and not excluded has an {family} address")
            } else {
                format!("the pool has no free {family} address; enlarge it")
            };
            return Err(("NoAddress", why));
        }
        if !self.pool.is_empty() {
            let held = addresses.iter().map(|a| (*a, Holder::of(service)));
            self.addresses.extend(held);
            return Ok((Origin::Pool, addresses));
        }
        for family in families {
            for port in cluster::ports(service) {
                self.ports
                    .hold(family, port, &selection, Holder::of(service));
            }
        }
        Ok((Origin::Nodes, addresses))
    }

    /// Refuses labels that leave out all nodes that announce. A cluster without such a node has a
    /// warning of its own, and its Services keep their addresses.
    fn check_announcers(&self, selection: &Selection) -> Result<(), Refusal> {
        let mut able = self.hosts.iter().filter(|host| host.announces).peekable();
        if able.peek().is_none()
            || able.any(|host| !host.excluded && selection.admits(&host.labels))
        {
            return Ok(());
        }

        let labels = selection.qualifier();
        let why = format!("no node{labels} that is not excluded announces the pool's addresses");
        Err(("NoAddress", why))
    }

    fn on_nodes(
        &self,
        service: &Service,
        selection: &Selection,
        family: IpFamily,
        requested: Option<IpAddr>,
    ) -> Result<Vec<IpAddr>, Refusal> {
        let health = service.spec.as_ref().and_then(|s| s.health_check_node_port);
        let granted = status::granted_ports(service).unwrap_or_default();
        let namespace = key_of(service).namespace;
        for port @ (protocol, number) in cluster::ports(service) {
            let holder = self.ports.holder(family, port, selection);
            let own_check = protocol == Protocol::Tcp && health == Some(number.into());
            let own_check = own_check.then(|| "the Service's health check".to_owned());
            let pod = if granted.contains(&port) {
                None
            } else {
                self.foreign_pod(port, &namespace, selection)
            };
            let pod = pod.map(|pod| format!("pod {pod}"));
            if let Some(holder) = holder
                .and_then(|h| h.other_than(service))
                .or(own_check)
                .or(pod)
            {
                let protocol = format!("{protocol:?}").to_uppercase();
                let why = format!(
                    "port {number}/{protocol} of the nodes is used by {holder}; choose another \
                     port, or give the cluster a load balancer pool"
                );
                return Err(("PortConflict", why));
            }
        }

        let selected = self
            .hosts
            .iter()
            .filter(|h| !h.excluded && selection.admits(&h.labels));
        if let Some(address) = requested {
            if selected.clone().any(|h| h.addresses.contains(&address)) {
                return Ok(vec![address]);
            }
            let labels = selection.qualifier();
            let why =
                format!("belongs to no node{labels} that is not excluded, and there is no pool");
            return Err(unavailable(address, &why));
        }

        let hosts = selected.clone().filter(|h| h.address(family).is_some());
        let hosts = self.slices.receivers(service, family, hosts).into_iter();
        let mut addresses = BTreeSet::from_iter(hosts.filter_map(|host| host.address(family)));
        if addresses.is_empty() {
            // The ingress is the record of the granted ports, and must outlast an outage.
            let known = selected.filter_map(|host| host.address(family));
            let listed = status::addresses(service);
            addresses.extend(known.filter(|address| listed.contains(address)));
        }
        Ok(addresses.into_iter().take(MAX_LISTED_NODES).collect())
    }

    fn in_pool(
        &self,
        service: &Service,
        family: IpFamily,
        requested: Option<IpAddr>,
    ) -> Result<Option<IpAddr>, Refusal> {
        let holder = |address: &IpAddr| self.addresses.get(address)?.other_than(service);
        let Some(address) = requested else {
            let free =
                |a: &IpAddr| !self.addresses.contains_key(a) && !self.external_ips.contains(a);
            let current = self.current(service, family);
            let current = current.filter(|address| holder(address).is_none());
            return Ok(current.or_else(|| self.pool.addresses(family).find(free)));
        };
        if !self.pool.contains(address) {
            let why = format!("is not in the pool {}", self.pool);
            return Err(unavailable(address, &why));
        }
        match holder(&address) {
            Some(holder) => Err(unavailable(address, &format!("is used by {holder}"))),
            None => Ok(Some(address)),
        }
    }
}

fn unavailable(address: impl std::fmt::Display, why: &str) -> Refusal {
    let why = format!("loadBalancerIP {address} {why}; change or remove it");
    ("AddressUnavailable", why)
}

fn is_own(service: &Service) -> bool {
    let mut spec = service.spec.iter();
    cluster::is_load_balancer(service)
        && spec.all(|spec| spec.load_balancer_class.is_none())
        && !status::is_foreign(service)
}

fn requested(service: &Service) -> Option<&str> {
    let text = service.spec.as_ref()?.load_balancer_ip.as_deref();
    text.filter(|text| !text.is_empty())
}

/// Returns the families of the ClusterIPs, the primary one first.
fn families(service: &Service) -> Vec<IpFamily> {
    let spec = service.spec.iter();
    let texts = spec.flat_map(|spec| spec.cluster_ips.iter().flatten());
    let addresses = texts.filter_map(|text| text.parse().ok());
    addresses.map(IpFamily::of).collect()
}

fn external_ips(service: &Service) -> impl Iterator<Item = IpAddr> {
    let spec = service.spec.iter();
    let texts = spec.flat_map(|spec| spec.external_ips.iter().flatten());
    texts.filter_map(|text| text.parse().ok())
}

/// Returns whether a Service has or needs a port or an address that a [`plan`] must know of.
pub(super) fn is_relevant(service: &Service) -> bool {
    cluster::is_load_balancer(service)
        || status::condition(service).is_some()
        || status::is_foreign(service)
        || cluster::node_ports(service).next().is_some()
        || external_ips(service).next().is_some()
}

/// Returns whether [`plan`] reads the host ports of pods.
pub(super) fn needs_pods(settings: &Settings, all: &[Arc<Service>]) -> bool {
    !settings.disabled && settings.pool.is_empty() && all.iter().any(|s| is_own(s))
}
