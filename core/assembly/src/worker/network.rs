//! The choice of the network plugin and the Service dataplane, and their controllers.

mod blocked_ports;
mod bound_ports;
#[cfg(feature = "net-linux")]
#[cfg_attr(not(feature = "net-cni"), path = "network/without_cni.rs")]
mod cni;
#[cfg(feature = "cri")]
mod cri;
mod encryption;
#[cfg_attr(not(feature = "net-linux"), path = "network/without_linux.rs")]
mod linux;
mod own;
mod private_address;
mod reserved;
#[cfg(feature = "rootless")]
mod rootless;

#[cfg(feature = "cri")]
pub(super) use cri::purge_cri;

use super::{
    Context, Loops, NetworkKind,
    runtime::Attachment,
    settings::{Settings, invalid},
};
use crate::{
    DataDir, Error, ErrorKind,
    rootless::in_node,
    terms::{
        ATTACHABLE_RUNTIME, CNI_BIN_DIR, CNI_CONF_DIR, CNI_TIMEOUT, MTU, NETWORK_CNI,
        NODE_PORT_ADDRESSES, WITHOUT_NODE_PROXY,
    },
};
use blocked_ports::BlockedPorts;
use ipnet::IpNet;
use luthier_core::{Options, Runner};
use luthier_env::{Env, Message, Rights, Term, message};
use luthier_net::{NetworkPlugin, ServiceDataplane, UserspaceProxy};
use luthier_net_kube::{
    Announcements, Enforcement, MeshView, NodeConditions, RoutedRanges, Services,
    UnenforcedPolicies,
};
use luthier_net_node::mesh_status;
pub(super) use own::Installed;
use std::{
    net::{IpAddr, Ipv4Addr},
    ops::RangeInclusive,
    sync::Arc,
};

/// Subdirectory of the data directory that holds the built-in pod network's state.
pub(super) const DIRECTORY: &str = "network";
/// Subdirectory of the data directory that holds the records of CNI attachments.
#[cfg(feature = "net-linux")]
const CNI_DIRECTORY: &str = "cni";
/// The valid MTUs: from the size that every IPv4 host accepts to a veth's maximum.
const MTU_BYTES: RangeInclusive<u32> = 576..=65_535;
const MIN_IPV6_MTU_BYTES: u32 = 1280;
/// The conditions that a Node has while its pod network does not work in full.
const DATAPLANE_UNAVAILABLE: &str = "DataplaneUnavailable";
const FIREWALL_BLOCKS_PODS: &str = "FirewallBlocksPods";
const PORTS_UNAVAILABLE: &str = "HostPortsUnavailable";
/// Those that only a node without root can have.
const EGRESS_UNAVAILABLE: &str = "PodEgressUnavailable";
const NETWORK_ISOLATED: &str = "PodNetworkIsolated";

#[derive(Debug)]
pub(super) struct Network {
    pods: Option<PodNetwork>,
    own: Installed,
    /// The node's conditions other than the kubelet's, which one of `loops` publishes.
    pub(super) conditions: NodeConditions,
    loops: Loops,
    /// The loops that join the machine's network to the node's, if the node has its own.
    relays: Option<Loops>,
    /// Whether a CRI daemon has been connected.
    #[cfg(feature = "cri")]
    has_cri: std::sync::atomic::AtomicBool,
}

/// A network on which pods have addresses of their own.
#[derive(Debug)]
struct PodNetwork {
    plugin: Arc<dyn NetworkPlugin>,
    /// The dataplane that comes with the plugin and serves its ClusterIPs.
    dataplane: Option<Arc<dyn ServiceDataplane>>,
    /// Whether that dataplane is in nftables.
    has_nftables: bool,
    /// Whether other machines are kept from the address that a node on loopback shows.
    guards_private_address: bool,
    /// The cluster's own service ranges, as opposed to further ServiceCIDRs.
    own_services: Vec<IpNet>,
    routed: RoutedRanges,
    /// The peers while the cluster uses the mesh, if this network can join one.
    mesh: Option<MeshView>,
    /// The name servers of pods.
    dns: Vec<IpAddr>,
    /// The addresses at which the node itself serves DNS.
    served_dns: Vec<IpAddr>,
    /// The reason why the node does not enforce NetworkPolicies.
    unenforced: Option<&'static str>,
    /// The configuration of the CNI plugins, if they attach the pods.
    cni: Option<Arc<dyn CniFacts>>,
    /// Whether it has the built-in node-level network, whichever plugin attaches the pods.
    is_built_in: bool,
    /// Whether this start has created it, so that no pod can be using it yet.
    is_new: bool,
}

/// The current facts about a node's CNI plugins, which can be installed or replaced at any time.
trait CniFacts: std::fmt::Debug + Send + Sync {
    fn enforcement(&self) -> Enforcement;

    /// Returns whether the first addresses of a Node's podCIDR can be a pod's and not that node's.
    fn ignores_pod_ranges(&self) -> bool;
}

/// Checks that the chosen network fits the runtime and this process.
pub(super) fn check(settings: &Settings, attachment: Attachment) -> Result<(), Error> {
    check_options(settings)?;
    own::check(settings)?;
    let has_plugin = settings.parts.plugin.is_some();
    if has_plugin && attachment == Attachment::Impossible {
        return Err(invalid(message!(
            "`with_network` requires {ATTACHABLE_RUNTIME}, which needs root and the feature `oci`"
        )));
    }
    if let Some(kind) = settings.network.filter(|kind| *kind != NetworkKind::Host) {
        let why = obstacle(kind, attachment);
        return why.map_or(Ok(()), |why| Err(kind_error(kind, ErrorKind::Config, &why)));
    }
    if has_plugin {
        return Ok(());
    }
    if attachment == Attachment::Required {
        return Err(invalid(
            "the runtime leaves the pods' network to the agent: call `with_network`, or \
             `with_network_kind(NetworkKind::Ptp)`",
        ));
    }

    let why_on_host = match built_in_kind(settings) {
        Some(kind) => obstacle(kind, attachment),
        None => Some("call `with_network`, or `with_network_kind(NetworkKind::Ptp)`".into()),
    };
    match settings.parts.first_of_pod_network().zip(why_on_host) {
        Some((method, why)) => Err(invalid(message!(
            "{method} has no effect on the host's network: {why}"
        ))),
        None => Ok(()),
    }
}

/// Does the part of [`check`] that is the same for every user and machine.
pub(super) fn check_named(settings: &Settings, attachment: Attachment) -> Result<(), Error> {
    if attachment == Attachment::Impossible {
        return check(settings, attachment);
    }
    check_options(settings)?;
    own::check(settings)
}

/// Rejects a pod network whose rules would take the Services of the node's copy or original.
#[cfg(all(feature = "server", feature = "net-linux"))]
pub(super) fn check_no_twin(
    settings: &Settings,
    attachment: Attachment,
    data: &DataDir,
    node: &str,
) -> Result<(), Error> {
    if built_in_kind(settings).is_none_or(|kind| obstacle(kind, attachment).is_some()) {
        return Ok(());
    }
    let Some(twin) = data.twin_with_network(Some(node))? else {
        return Ok(());
    };
    let message = message!(
        "{} and {twin} hold copies of one cluster, and this node would take the other's Service \
         addresses, node ports and DNS. To run both, give this one a network namespace of its \
         own: run `ip netns add rehearsal` and `ip -n rehearsal link set lo up`, and put `nsenter \
         --net=/run/netns/rehearsal` before each command for it. Only if the pods of {twin} are \
         no longer needed, remove them with {} instead",
        data.path().display(),
        crate::terms::PURGE,
        twin = twin.display()
    );
    Err(Error::message(ErrorKind::Network, message))
}

/// Returns the built-in network to start, or `None` if the machine's is to be left alone.
fn built_in_kind(settings: &Settings) -> Option<NetworkKind> {
    match settings.network {
        Some(NetworkKind::Host) => None,
        None if settings.has_own_runtime() => None,
        chosen => Some(chosen.unwrap_or(NetworkKind::Ptp)),
    }
}

/// Rejects settings that the chosen network would ignore.
fn check_options(settings: &Settings) -> Result<(), Error> {
    // The kind whose plugin attaches the pods.
    let kind = match settings.parts.plugin {
        Some(_) => None,
        None => Some(settings.network.unwrap_or(NetworkKind::Ptp)),
    };
    let refuse = |method: Term, why: Message| Err(invalid(message!("{method} {why}")));
    // With CRI, the directories are where the node installs its own plugin.
    let installs_plugin = settings.uses_cri() && kind != Some(NetworkKind::Host);
    for (is_given, method) in [
        (
            settings.cni_conf_dir.is_some() && !installs_plugin,
            CNI_CONF_DIR,
        ),
        (
            !settings.cni_bin_dirs.is_empty() && !installs_plugin,
            CNI_BIN_DIR,
        ),
        (settings.cni_timeout.is_some(), CNI_TIMEOUT),
    ] {
        if is_given && kind != Some(NetworkKind::Cni) {
            return refuse(method, message!("requires {NETWORK_CNI}"));
        }
    }
    if settings.cni_timeout.is_some_and(|limit| limit.is_zero()) {
        return Err(invalid(message!("{CNI_TIMEOUT}: expected more than zero")));
    }
    if settings.dataplane.is_some() && settings.own_network().no_proxy {
        return Err(invalid(message!(
            "`with_service_dataplane` conflicts with {WITHOUT_NODE_PROXY}: remove one of them"
        )));
    }
    if settings.node_port_addresses.is_some() && settings.own_network().no_proxy {
        return refuse(
            NODE_PORT_ADDRESSES,
            message!(
                "conflicts with {WITHOUT_NODE_PROXY}: configure the program that serves node \
                 ports instead"
            ),
        );
    }
    let why = match (settings.mtu, kind) {
        (Some(_), None | Some(NetworkKind::Host | NetworkKind::Cni)) => {
            "applies to the networks ptp, bridge and macvlan only; a plugin has its own setting"
                .to_owned()
        }
        (Some(mtu), _) if !MTU_BYTES.contains(&mtu) => {
            format!(
                "is {mtu}: expected {} to {}",
                MTU_BYTES.start(),
                MTU_BYTES.end()
            )
        }
        _ => return Ok(()),
    };
    refuse(MTU, why.into())
}

/// Rejects an MTU that is too small for the cluster's IP families.
fn check_mtu(cx: &Context) -> Result<(), Error> {
    let has_ipv6 = cx.access.ranges.pods.iter().any(|r| r.addr().is_ipv6());
    match cx.settings.mtu {
        Some(mtu) if has_ipv6 && mtu < MIN_IPV6_MTU_BYTES => {
            let message = message!("{MTU} is {mtu}: IPv6 requires at least {MIN_IPV6_MTU_BYTES}");
            Err(Error::message(ErrorKind::Config, message))
        }
        _ => Ok(()),
    }
}

/// Returns the reason, if any, why the build, the user or the runtime rule out the built-in pod
/// network. Root's rights depend on the network namespace, so the start checks them there.
fn obstacle(kind: NetworkKind, attachment: Attachment) -> Option<Message> {
    let missing: &dyn std::fmt::Display = if !cfg!(feature = "net-linux") {
        &"the feature `net-linux` of luthier"
    } else if kind == NetworkKind::Cni && !cfg!(feature = "net-cni") {
        &"the feature `net-cni` of luthier"
    } else if !Rights::probe().is_root() {
        &"root"
    } else if attachment == Attachment::Impossible {
        &ATTACHABLE_RUNTIME
    } else {
        return None;
    };
    Some(message!("a pod network requires {missing}"))
}

fn kind_error(network: NetworkKind, kind: ErrorKind, why: &dyn std::fmt::Display) -> Error {
    Error::message(kind, message!("{}: {why}", network.option()))
}

/// Returns the name of the Service dataplane, as `/proxyMode` reports it.
fn proxy_mode(settings: &Settings, pods: Option<&PodNetwork>) -> &'static str {
    if settings.dataplane.is_some() {
        "custom"
    } else if pods.is_some_and(|pods| pods.has_nftables) {
        "nftables"
    } else {
        "userspace"
    }
}

/// Sets up the network and starts its controllers. Call it before starting the runtime and the
/// kubelet. It takes `cx` and returns it, because the work may move to another thread.
pub(super) async fn start(
    mut cx: Context,
    attachment: Attachment,
) -> Result<(Context, Network), Error> {
    cx.private_address = private_address::choose(&cx, attachment).await;
    let (mut cx, network) = start_in_place(cx, attachment).await?;
    if !private_address::is_usable(network.pods.as_ref(), network.is_apart_from_machine()) {
        cx.private_address = None;
    }
    Ok((cx, network))
}

/// Starts the network in the node's namespaces if it has any, and otherwise in the caller's.
async fn start_in_place(cx: Context, attachment: Attachment) -> Result<(Context, Network), Error> {
    #[cfg(feature = "rootless")]
    if let Some(namespaces) = rootless::namespaces(&cx, attachment) {
        return Box::pin(rootless::start(cx, attachment, namespaces)).await;
    }
    let network = Network::start(&cx, attachment).await?;
    Ok((cx, network))
}

/// Returns whether the node has a network of its own, whose relays open the machine's ports.
#[cfg(feature = "rootless")]
fn has_relays(cx: &Context, attachment: Attachment) -> bool {
    rootless::namespaces(cx, attachment).is_some()
}

#[cfg(not(feature = "rootless"))]
fn has_relays(_: &Context, _: Attachment) -> bool {
    false
}

/// Removes the built-in network.
pub(super) async fn purge(env: &Env, data: &DataDir) -> Result<(), Error> {
    let env = env.clone();
    let data = data.clone();
    in_node(async move { linux::purge(&env, &data).await }).await
}

impl Network {
    /// Starts in the network namespace of the calling thread.
    async fn start(cx: &Context, attachment: Attachment) -> Result<Self, Error> {
        let Context { env, settings, .. } = cx;
        check_mtu(cx)?;
        encryption::check(cx)?;
        let mut addresses = cx.addresses.clone();
        if !cx.address.is_loopback() {
            addresses.push(Ipv4Addr::LOCALHOST.into());
        }
        let mut runner = Runner::new(env.clone());
        #[cfg(feature = "cri")]
        let listener = cri::listen(cx)?;
        let conditions = NodeConditions::new(&cx.informers, &cx.name);
        cx.paths.report(&conditions);
        let pods = start_pods(cx, attachment, &addresses, &conditions, &mut runner).await?;
        #[cfg(feature = "cri")]
        let pods = pods.map(|pods| cri::relay(env, pods, listener, &mut runner));
        let is_built_in = pods.as_ref().is_some_and(|pods| pods.is_built_in);
        if !crate::rootless::is_active() {
            for kind in [EGRESS_UNAVAILABLE, PORTS_UNAVAILABLE, NETWORK_ISOLATED] {
                conditions.report(kind, "", None);
            }
        }
        runner.add(conditions.clone(), Options::default());
        let cni = pods.as_ref().and_then(|pods| pods.cni.clone());
        let of_plugin = pods.as_ref().and_then(|pods| pods.dataplane.clone());
        let userspace = || {
            let is_wanted = !cx.network.no_proxy;
            is_wanted.then(|| Arc::new(UserspaceProxy::new(env, addresses.clone())) as _)
        };
        if let Some(dataplane) = settings.dataplane.clone().or(of_plugin).or_else(userspace) {
            if dataplane.isolates_failures() && !has_relays(cx, attachment) {
                let ports = BlockedPorts::new(cx, Some(dataplane.clone()), conditions.clone());
                super::add_service(&mut runner, "blocked-ports", ports.run());
            }
            let mut services = Services::new(&cx.informers, dataplane, addresses.clone());
            if let Some(pods) = &pods {
                services = services
                    .on_node(&cx.name, addresses)
                    .with_topology(cx.informers.all())
                    .with_overlap_guard(cx.informers.all(), pods.own_services.clone())
                    .with_routed_ranges(pods.routed.clone())
                    .with_cluster_dns(pods.served_dns.clone());
                services = pods
                    .mesh
                    .iter()
                    .cloned()
                    .fold(services, Services::with_mesh);
            }
            let is_usable = private_address::is_usable(pods.as_ref(), has_relays(cx, attachment));
            let private = cx.private_address.filter(|_| is_usable);
            let choice = private_address::node_port_addresses(cx, private);
            let services = services.with_node_port_addresses(cx.informers.all(), &cx.name, choice);
            let mode = proxy_mode(settings, pods.as_ref());
            let services = services.with_proxy_health(cx.informers.all(), &cx.name, mode);
            let services = reserved::guard(cx, services, pods.as_ref(), cni.clone());
            runner.add(services, Options::default());
        }
        add_announcements(cx, is_built_in, &mut runner);
        let on_host = Some("its pods share the machine's network");
        if let Some(why) = pods.as_ref().map_or(on_host, |pods| pods.unenforced) {
            let mut reporter = UnenforcedPolicies::new(env, &cx.informers, &cx.name, why);
            if let Some(cni) = cni {
                reporter = reporter.with_probe(move || cni.enforcement());
            }
            runner.add(reporter, Options::default());
        }
        Ok(Self {
            pods,
            own: Installed::of(settings),
            conditions,
            loops: Loops::spawn(env, "network", runner),
            relays: None,
            #[cfg(feature = "cri")]
            has_cri: false.into(),
        })
    }

    /// Returns whether pods get network namespaces of their own.
    pub(super) fn attaches_pods(&self) -> bool {
        self.pods.is_some()
    }

    /// Returns whether the network is in a namespace of its own, and not in the machine's.
    pub(super) fn is_apart_from_machine(&self) -> bool {
        self.relays.is_some()
    }

    /// Configures the kubelet's network plugin, its DNS settings and the API's address for pods.
    pub(super) fn configure(
        &self,
        cx: &Context,
        mut kubelet: luthier_kubelet::Builder,
    ) -> luthier_kubelet::Builder {
        let Context {
            settings, access, ..
        } = cx;
        if let Some(path) = &settings.resolv_conf {
            kubelet = kubelet.resolv_conf(path);
        }
        let directory = cx.data.join(DIRECTORY);
        kubelet = kubelet.json_page("mesh", move || mesh_status::read(directory.clone()));
        let (dns, api) = match &self.pods {
            Some(pods) => {
                kubelet = kubelet.network(pods.plugin.clone());
                // Beside a node's own namespace, `host:` programs have no ClusterIPs.
                let of_programs = access.api.filter(|_| self.relays.is_some());
                let api = access.advertised_api.filter(|_| !pods.is_built_in);
                (pods.dns.clone(), api.or(of_programs))
            }
            None => (cx.network.dns.clone(), access.api),
        };
        // Without ClusterIPs, pods cannot reach the Service `kubernetes`.
        if let Some(api) = api.filter(|_| self.own.services.is_none()) {
            kubelet = kubelet.api_address(api);
        }
        kubelet.cluster_dns(dns, &access.domain)
    }

    /// Stops the controllers. The kernel keeps forwarding pod traffic.
    pub(super) async fn stop(self) {
        if let Some(relays) = self.relays {
            relays.stop().await;
        }
        self.loops.stop().await;
    }

    /// Stops the controllers, and lets the plugin and the embedder's parts revert their changes.
    pub(super) async fn tear_down(mut self) -> Result<(), Error> {
        match self.relays.take() {
            Some(relays) => {
                relays.stop().await;
                in_node(self.tear_down_here()).await
            }
            None => self.tear_down_here().await,
        }
    }

    async fn tear_down_here(self) -> Result<(), Error> {
        self.loops.stop().await;
        let mut result = Ok(());
        // Unlike `purge`, `teardown` waits for attachments in progress.
        if let Some(pods) = &self.pods {
            match pods.plugin.teardown().await {
                // `purge` follows, and reports what it cannot remove.
                Err(e) if !self.own.has_plugin => warn!("{e}"),
                other => result = other,
            }
        }
        result = result.and(self.own.tear_down().await);
        result.map_err(|e| Error::caused(ErrorKind::Network, &e))
    }

    /// Stops after a failed start, and removes the network if this start has created it.
    pub(super) async fn abandon(self, cx: &Context) {
        if !self.pods.as_ref().is_some_and(|pods| pods.is_new) {
            return self.stop().await;
        }
        // The embedder's plugin may hold the pods of a run without the node-level network.
        if cx.settings.parts.plugin.is_some() {
            self.stop().await;
        } else if let Err(error) = self.tear_down().await {
            warn!("{error}");
        }
        remove_stale_network(cx).await;
    }
}

/// Starts the pod network with as much of the built-in one as the settings and the machine allow.
/// Returns `None` for the host's network.
async fn start_pods(
    cx: &Context,
    attachment: Attachment,
    addresses: &[IpAddr],
    conditions: &NodeConditions,
    runner: &mut Runner,
) -> Result<Option<PodNetwork>, Error> {
    let settings = &cx.settings;
    #[cfg(feature = "net-cni")]
    cni::check_not_abandoned(cx)?;

    let mut missing = None;
    let mut has_failed = false;
    if let Some(kind) = built_in_kind(settings) {
        missing = obstacle(kind, attachment);
        if missing.is_none() {
            match linux::start(cx, kind, addresses, conditions, runner).await? {
                Ok(pods) => return Ok(Some(pods)),
                Err(why) => missing = Some(why.into()),
            }
            has_failed = true;
        }
    }
    #[cfg(feature = "net-linux")]
    if !has_failed {
        linux::check_not_abandoned(cx).await?;
    }
    remove_stale_network(cx).await;
    if cx.network.is_encrypted() {
        let why = missing.unwrap_or_else(|| "it has no built-in pod network".into());
        return Err(encryption::refusal(why));
    }

    let plugin = settings.parts.plugin.clone();
    let consequence = match plugin {
        Some(_) => {
            "the network plugin runs without routes to other nodes, ClusterIPs or cluster DNS"
        }
        None => "pods share the machine's network",
    };
    let failure = missing.as_ref().filter(|_| has_failed);
    let message = failure.map(|why| format!("{consequence}: {why}"));
    conditions.report(DATAPLANE_UNAVAILABLE, "NoPodNetwork", message);
    conditions.report(FIREWALL_BLOCKS_PODS, "", None);

    if let Some(plugin) = plugin {
        if let Some(why) = missing {
            settings.note(format!("{consequence}: {why}"));
        }
        let pods = own::start_alone(cx, plugin, runner).await;
        return pods
            .map(Some)
            .map_err(|e| Error::caused(ErrorKind::Network, &e));
    }
    match (missing, settings.parts.first_of_pod_network()) {
        (None, _) => {}
        (Some(why), Some(method)) => {
            let message = message!("{method} requires a pod network: {why}");
            return Err(Error::message(ErrorKind::Network, message));
        }
        (Some(why), None) => settings.note(format!(
            "pods share this machine's network, without addresses of their own, ClusterIPs or \
             cluster DNS: {why}"
        )),
    }
    Ok(None)
}

/// Adds the loop for the embedder's announcer, or for a node that announces nothing. The built-in
/// network has added that of its own.
fn add_announcements(cx: &Context, is_built_in: bool, runner: &mut Runner) {
    let announcements = match &cx.settings.parts.announcer {
        _ if cx.network.no_load_balancers => Announcements::disabled(&cx.informers, &cx.name),
        Some(own) => Announcements::new(&cx.informers, &cx.name, own.clone()),
        None if is_built_in && !crate::rootless::is_active() => return,
        None => Announcements::disabled(&cx.informers, &cx.name),
    };
    runner.add(announcements, Options::default());
}

/// Lets CNI plugins delete their attachments while the pods' namespaces still exist, without which
/// some leave their firewall rules behind. [`purge`] tries again, and reports a failure.
#[cfg(feature = "net-cni")]
pub(super) async fn release_plugins(env: &Env, data: &DataDir) {
    let env = env.clone();
    let data = data.clone();
    if let Err(error) = in_node(async move { cni::purge(&env, &data).await }).await {
        debug!("{error}");
    }
}

/// Removes the built-in network of an earlier run, whose nftables table would divert NodePorts.
async fn remove_stale_network(cx: &Context) {
    if let Err(error) = purge(&cx.env, &cx.data).await {
        warn!("{}", luthier_env::error_chain(&error));
    }
}
