//! The built-in pod networks: the attachment of pods, and the loops around it.

use super::{
    Context, DIRECTORY, NetworkKind, PodNetwork,
    beside::BesideNode,
    changeover::Changeover,
    cni, dns,
    faults::{self, Dataplanes},
    kind_error, mesh,
    overlay::NodeOverlay,
    own,
    taken_ranges::{WithRemedies, add_remedy},
    uplink::Uplink,
};
use crate::{DataDir, Error, ErrorKind, data_dir::explain, worker::mesh_status};
use ipnet::IpNet;
use k8s_openapi::api::networking::v1::ServiceCIDR;
use luthier_core::{Options, Runner};
use luthier_env::Env;
use luthier_net::{NetworkPlugin, PolicyDataplane, ServiceDataplane, UserspaceProxy, Wrapped};
use luthier_net_dns::Zone;
use luthier_net_kube::{Announcements, NodeConditions, Policies, Ranges};
use luthier_net_linux::{
    HostFirewall, LinkAnnouncer, Mode, Nft, NftPolicies, NftServices, NodeId, PodNetwork as Engine,
    PodNetworkOptions, Vxlan,
};
use std::{
    collections::BTreeSet,
    net::{IpAddr, SocketAddr},
    sync::Arc,
    time::Duration,
};

const SERVICE_CIDR_TIMEOUT: Duration = Duration::from_secs(10);
/// Subdirectory of [`DIRECTORY`] in which the policy loop records the running pods.
const POLICY_DIRECTORY: &str = "policy";

/// The node-level network, before its loops run.
#[derive(Clone, Debug)]
pub(super) struct Opened {
    pub(super) engine: Engine,
    pub(super) nft: Option<Nft>,
    pub(super) dns: dns::Addresses,
    id: NodeId,
    mode: Mode,
    /// The cluster's own service ranges.
    services: Vec<IpNet>,
    /// The features that pods lack if `nft` is missing, and the cause.
    without_nft: Option<String>,
    overlay: NodeOverlay,
}

/// Opens the pod network and adds its controllers to `runner`. `addresses` are those at which the
/// node serves NodePorts.
///
/// The inner error is the reason to do without it, if no kind was chosen.
pub(super) async fn start(
    cx: &Context,
    kind: NetworkKind,
    addresses: &[IpAddr],
    conditions: &NodeConditions,
    runner: &mut Runner,
) -> Result<Result<PodNetwork, String>, Error> {
    let zone = Zone::new(&cx.access.domain).map_err(|e| Error::caused(ErrorKind::Config, &e))?;
    let id = node_id(&cx.data)?;
    // Whether an earlier process left the network behind, possibly with running pods.
    let inherited = nix::net::if_::if_nametoindex(id.device().as_str()).is_ok();
    let node_dns = dns::NodeDns::open(cx, zone).await?;
    let opened = open(cx, kind, id, node_dns.listening()).await;
    let opened = match opened.map_err(|e| add_remedy(e, cx.settings.wording)) {
        Ok(opened) => opened,
        Err(e) if inherited || matches!(e.kind, luthier_net::ErrorKind::Corrupt(_)) => {
            return Err(Error::message(
                ErrorKind::Network,
                format!("{e}; `Worker::purge` removes the network"),
            ));
        }
        Err(e) if cx.settings.network.is_none() => {
            return Ok(Err(e.to_string()));
        }
        Err(e) => {
            purge(&cx.env, &cx.data).await?;
            return Err(kind_error(kind, ErrorKind::Network, &e));
        }
    };
    let mut network = match add_loops(cx, kind, &opened, addresses, conditions, runner).await {
        Ok(network) => network,
        Err(e) => {
            if !inherited {
                purge(&cx.env, &cx.data).await?;
            }
            return Err(kind_error(kind, ErrorKind::Network, &e));
        }
    };
    network.is_new = !inherited;
    let engine = opened.engine.clone();
    runner.service(
        "pod-network",
        |_, stop| async move { engine.run(stop).await },
    );
    node_dns.add_loops(cx, opened, runner);
    Ok(Ok(network))
}

/// Adds the loops for ranges, routes, policies and announcements.
async fn add_loops(
    cx: &Context,
    kind: NetworkKind,
    opened: &Opened,
    addresses: &[IpAddr],
    conditions: &NodeConditions,
    runner: &mut Runner,
) -> luthier_net::Result<PodNetwork> {
    let (env, informers, name) = (&cx.env, &cx.informers, &cx.name);
    let mut plugin: Arc<dyn NetworkPlugin> = Arc::new(Wrapped(WithRemedies {
        plugin: open_plugin(cx, kind, &opened.engine).await?,
        wording: cx.settings.wording,
    }));
    let router = opened.engine.clone();
    let mut ranges = Ranges::new(informers, name, plugin.clone())
        .with_cluster_ranges(cx.access.ranges.pods.clone())
        .with_api_servers(informers.all())
        .with_accepted_services(move || router.ranges().services);
    let routed = ranges.routed();

    let mut dataplanes = Dataplanes {
        dns: opened.dns.served.clone(),
        without_nft: opened.without_nft.clone(),
        ..Dataplanes::default()
    };
    let is_served_elsewhere = cx.settings.dataplane.is_some() || cx.network.no_proxy;
    let dataplane: Option<Arc<dyn ServiceDataplane>> = match &opened.nft {
        Some(nft) if is_served_elsewhere => {
            NftServices::purge(nft, opened.id).await.map(|()| None)?
        }
        None if is_served_elsewhere => None,
        Some(nft) => {
            let kernel = NftServices::open(env, nft.clone(), opened.id, addresses.to_vec());
            let kernel = Arc::new(kernel?);
            if let Err(error) = kernel.check().await {
                cx.settings.note(faults::services_fault(&error));
            }
            dataplanes.services = Some(kernel.clone());
            kernel.set_node_ranges(&opened.engine.ranges()).await?;
            let consumer = kernel.clone();
            ranges = ranges.with_consumer(move |ranges| {
                let kernel = consumer.clone();
                async move { kernel.set_node_ranges(&ranges).await }
            });
            Some(kernel)
        }
        None => {
            let proxy = Arc::new(UserspaceProxy::new(env, addresses.to_vec()));
            proxy.set_node_ranges(&opened.engine.ranges()).await?;
            let consumer = proxy.clone();
            ranges = ranges.with_consumer(move |ranges| {
                let proxy = consumer.clone();
                async move { proxy.set_node_ranges(&ranges).await }
            });
            Some(proxy)
        }
    };
    runner.add(ranges, Options::default());
    let changeover = Changeover::new(cx, opened.overlay.clone(), opened.engine.clone());
    runner.service("overlay", |_, stop| changeover.run(stop));
    let announcer = || Arc::new(LinkAnnouncer::new(env, cx.addresses.clone()));
    let is_announcing = !cx.network.no_load_balancers
        && cx.settings.parts.announcer.is_none()
        && !crate::rootless::is_active();
    let announcer = is_announcing.then(announcer);
    if let Some(announcer) = &announcer {
        let announcements = Announcements::new(informers, name, announcer.clone());
        runner.add(announcements, Options::default());
    }
    let uplink = Uplink {
        addresses: cx.latest_addresses.clone(),
        engine: opened.engine.clone(),
        overlay: opened.overlay.clone(),
        announcer,
        mtu: cx.settings.mtu,
    };
    let first = cx.addresses.clone();
    runner.service("uplink", |env, stop| uplink.follow(env, first, stop));

    let mut enforcer = own::policy_dataplane(cx).await?;
    let unenforced = match (&opened.nft, kind) {
        _ if cx.network.no_policy => Some(own::POLICIES_DISABLED),
        _ if enforcer.is_some() => None,
        (_, NetworkKind::Cni) => Some("CNI plugins attach its pods, and may enforce them"),
        (None, _) => Some("it has no usable nft program"),
        (_, NetworkKind::Macvlan) => Some("packets between macvlan pods bypass its firewall"),
        _ if plugin.capabilities().network_policy => None,
        _ => Some("its network plugin does not declare that the pods' packets pass its firewall"),
    };
    match &opened.nft {
        Some(nft) if enforcer.is_none() && unenforced.is_none() => {
            let kernel = Arc::new(NftPolicies::open(env, nft.clone(), opened.id)?);
            dataplanes.policies = Some(kernel.clone());
            enforcer = Some(kernel as Arc<dyn PolicyDataplane>);
        }
        Some(nft) => NftPolicies::purge(nft, opened.id).await?,
        None => {}
    }
    if let Some(enforcer) = enforcer {
        let policies = Policies::new(env, informers, name, enforcer)
            .with_state_dir(cx.data.join(DIRECTORY).join(POLICY_DIRECTORY))?
            .with_cluster_dns(opened.dns.served.clone());
        plugin = policies.gate(plugin);
        runner.add(policies, Options::default());
    }

    let engine = opened.engine.clone();
    let plugin = faults::add(
        cx,
        opened.overlay.clone(),
        opened.mode,
        engine,
        dataplanes,
        plugin,
        conditions,
        runner,
    );
    Ok(PodNetwork {
        plugin,
        dataplane,
        has_nftables: opened.nft.is_some(),
        own_services: opened.services.clone(),
        routed,
        mesh: Some(opened.overlay.inputs.view.clone()),
        dns: opened.dns.of_pods.clone(),
        served_dns: opened.dns.served.clone(),
        unenforced,
        is_built_in: true,
        is_new: false,
    })
}

/// Returns the plugin that attaches pods, inside the embedder's wrappers.
async fn open_plugin(
    cx: &Context,
    kind: NetworkKind,
    engine: &Engine,
) -> luthier_net::Result<Arc<dyn NetworkPlugin>> {
    let other = if kind == NetworkKind::Cni {
        Some(cni::open(cx).await?)
    } else {
        cni::purge(&cx.env, &cx.data).await?;
        cx.settings.parts.plugin.clone()
    };

    let ranges = engine.ranges().pods;
    let node: Arc<dyn NetworkPlugin> = Arc::new(engine.clone());
    match other {
        Some(other) => {
            let plugin = own::wrap(cx, other, &ranges)?;
            Ok(Arc::new(Wrapped(BesideNode { plugin, node })))
        }
        None => own::wrap(cx, node, &ranges),
    }
}

async fn open(
    cx: &Context,
    kind: NetworkKind,
    id: NodeId,
    dns_servers: Vec<SocketAddr>,
) -> luthier_net::Result<Opened> {
    let mut options = PodNetworkOptions::new(id, cx.data.join(DIRECTORY));
    let services = service_ranges(cx, &options).await?;
    let dns = dns::Addresses::of(cx, &services);
    let nft = usable_nft(&cx.env).await;
    if let Ok(nft) = &nft {
        options = options.with_nft(nft.clone());
    }
    let overlay = NodeOverlay::new(cx, id, nft.as_ref().ok().cloned());
    let mtu = overlay.open(cx.network.overlay.unwrap_or_default()).await?;
    if let Some(bytes) = mtu.bytes {
        options = options.with_mtu(bytes);
    }
    let mode = match kind {
        _ if cx.settings.parts.plugin.is_some() => Mode::External,
        NetworkKind::Ptp | NetworkKind::Host => Mode::Ptp,
        NetworkKind::Bridge => Mode::Bridge,
        NetworkKind::Macvlan => Mode::Macvlan,
        NetworkKind::Cni => Mode::External,
    };
    let options = options
        .with_mode(mode)
        .with_cluster(cx.access.authority_pem.trim().as_bytes())
        .with_node_addresses(cx.addresses.clone())
        .with_service_ranges(services.clone())
        .with_dns_addresses(dns.served.clone())
        .with_dns_servers(dns_servers);
    let engine = Engine::open(&cx.env, options).await?;
    if mtu.is_for_running_pods {
        engine.resize_pods().await?;
    }
    let without_nft = nft.as_ref().err().map(|why| {
        format!(
            "without nft the userspace proxy serves Services, and pods have no host ports, no \
             masquerading and no NetworkPolicy ({why})"
        )
    });
    without_nft.iter().for_each(|note| cx.settings.note(note));
    Ok(Opened {
        engine,
        nft: nft.ok(),
        dns,
        id,
        mode,
        services,
        without_nft,
        overlay,
    })
}

/// Returns the Service ranges from the cluster's settings, an earlier run, or else the API.
async fn service_ranges(
    cx: &Context,
    options: &PodNetworkOptions,
) -> luthier_net::Result<Vec<IpNet>> {
    let mut services = cx.access.ranges.services.clone();
    if services.is_empty() {
        services = Engine::saved_ranges(options)?.services;
    }
    if services.is_empty() {
        let cidrs = cx.informers.optional::<ServiceCIDR>();
        let _ = cx.env.timeout(SERVICE_CIDR_TIMEOUT, cidrs.ready()).await;
        services = Ranges::of_services(&cidrs.list());
    }

    // The first of each family is the cluster's own. The others are further ServiceCIDRs.
    let mut families = BTreeSet::new();
    services.retain(|range| families.insert(range.addr().is_ipv4()));
    Ok(services)
}

/// Finds `nft` and checks that the kernel supports nftables.
async fn usable_nft(env: &Env) -> luthier_net::Result<Nft> {
    let nft = Nft::find(env)?;
    nft.run("list tables\n").await?;
    Ok(nft)
}

fn node_id(data: &DataDir) -> Result<NodeId, Error> {
    let id = data.id().parse::<NodeId>();
    id.map_err(|e| {
        Error::message(
            ErrorKind::DataDir,
            format!("{}: {e}", data.join("id").display()),
        )
    })
}

/// Rejects a start without the built-in network while pods of an earlier run are attached to it.
pub(super) async fn check_not_abandoned(cx: &Context) -> Result<(), Error> {
    // Such an ID has never had a network.
    let Ok(id) = node_id(&cx.data) else {
        return Ok(());
    };
    let env = cx.env.clone();
    let options = PodNetworkOptions::new(id, cx.data.join(DIRECTORY));
    let has_pods = crate::rootless::in_node(async move {
        match nix::net::if_::if_nametoindex(id.device().as_str()) {
            Ok(_) => Engine::has_pods(&env, &options),
            Err(_) => Ok(false),
        }
    });
    if !has_pods
        .await
        .map_err(|e| Error::caused(ErrorKind::Network, &e))?
    {
        return Ok(());
    }

    let message = "pods are attached to this node's pod network, which this start would remove: \
        start with the network of the last run, or first stop the pods with `Worker::purge`";
    Err(Error::message(ErrorKind::Network, message))
}

/// Removes the node's DNS, interfaces, routes, tables and firewall rules, and restores the sysctls.
pub(in crate::worker) async fn purge(env: &Env, data: &DataDir) -> Result<(), Error> {
    let directory = data.join(DIRECTORY);
    let mut result = cni::purge(env, data).await;
    // A node may have rules, and no file of its own in the directory.
    let may_have_rules = nix::unistd::geteuid().is_root() && data.join("agent/agent-id").exists();
    if directory.is_dir() && (may_have_rules || !data.is_foreign(DIRECTORY)) {
        data.reserve(crate::data_dir::Part::Network)?;
        let id = node_id(data)?;
        result = result.and(dns::purge(env, data).await);
        if !crate::rootless::is_active() {
            result = result.and(HostFirewall::purge(env, id, &directory).await);
        }
        let mut options = PodNetworkOptions::new(id, directory);
        let nft = usable_nft(env).await.ok();
        if let Some(nft) = &nft {
            result = result.and(NftServices::purge(nft, id).await);
            options = options.with_nft(nft.clone());
        }
        result = result.and(Vxlan::purge(env, id, nft.as_ref()).await);
        result = result.and(Engine::purge(env, &options).await);
        // After the pods' interfaces, which could send in the clear without it.
        let state = mesh_status::directory(data.path());
        result = result.and(mesh::purge(env, id, nft.as_ref(), &state).await.map(drop));
        // Last, so that no pod is ever reachable without its policy.
        if let Some(nft) = &nft {
            result = result.and(NftPolicies::purge(nft, id).await);
        }
        let sandboxes = data.join(DIRECTORY).join(POLICY_DIRECTORY);
        if result.is_ok() {
            luthier_fstree::remove_matching(&sandboxes, |name| {
                luthier_fstree::final_name(name) == "sandboxes.json"
            })
            .map_err(|e| explain(&sandboxes, &e))?;
        }
    }
    result.map_err(|e| {
        let message = format!("cannot remove all of the pod network: {e}");
        Error::message(ErrorKind::Network, message)
    })
}
