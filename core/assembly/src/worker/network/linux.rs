//! The built-in pod networks: the attachment of pods, and the loops around it.

mod changeover;
mod dns;
mod faults;
mod own_pods;
mod peers;
mod removal;
mod stray_addresses;
mod taken_ranges;
pub(super) mod traffic;

pub(super) use traffic::close_machine_ports;

use super::{CniFacts, Context, DIRECTORY, NetworkKind, PodNetwork, cni, kind_error, own};
use crate::{DataDir, Error, ErrorKind, data_dir::explain, terms::PURGE, worker::KUBELET_DIR};
use changeover::Changeover;
use faults::Dataplanes;
use ipnet::IpNet;
use k8s_openapi::api::networking::v1::ServiceCIDR;
use luthier_core::{Options, Runner};
use luthier_env::{Env, Right, Rights, message};
use luthier_net::{NetworkPlugin, PolicyDataplane, Wrapped};
use luthier_net_dns::Zone;
use luthier_net_kube::{Announcements, MeshView, NodeConditions, Policies, Ranges};
use luthier_net_linux::{
    LinkAnnouncer, Mode, NftPolicies, NodeId, PodNetwork as Engine, PodNetworkOptions,
};
use luthier_net_node::{NetworkOptions, NodeNetwork};
use removal::Traces;
use std::{collections::BTreeSet, net::IpAddr, sync::Arc, time::Duration};
use taken_ranges::{WithRemedies, with_remedy};

const SERVICE_CIDR_TIMEOUT: Duration = Duration::from_secs(10);
/// Subdirectory of [`DIRECTORY`] in which the policy loop records the running pods.
const POLICY_DIRECTORY: &str = "policy";

/// The node-level network, before its loops run.
struct Opened {
    network: NodeNetwork,
    dns: dns::Addresses,
    id: NodeId,
    /// The cluster's own service ranges.
    services: Vec<IpNet>,
    /// The features that pods lack if `nft` is missing, and the cause.
    without_nft: Option<String>,
    view: MeshView,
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
    // A bad domain is no reason to do without the network.
    Zone::new(&cx.access.domain).map_err(|e| Error::caused(ErrorKind::Config, &e))?;
    let id = node_id(&cx.data)?;
    // Whether an earlier process left the network behind, possibly with running pods.
    let inherited = nix::net::if_::if_nametoindex(id.device().as_str()).is_ok();
    if let Err(missing) = Rights::probe().require(Right::Network) {
        let why = format!("a pod network requires {missing}");
        if inherited || cx.settings.network.is_some() {
            return Err(kind_error(kind, ErrorKind::Network, &why));
        }
        return Ok(Err(why));
    }

    let opened = open(cx, id, options(cx, kind, id)?).await;
    let opened = match opened {
        Ok(opened) => opened,
        Err(e) if inherited || matches!(e.kind, luthier_net::ErrorKind::Corrupt(_)) => {
            return Err(Error::message(
                ErrorKind::Network,
                message!("{}; {PURGE} removes the network", with_remedy(&e)),
            ));
        }
        Err(e) if cx.settings.network.is_none() => {
            return Ok(Err(with_remedy(&e).to_string()));
        }
        Err(e) => {
            purge(&cx.env, &cx.data).await?;
            return Err(kind_error(kind, ErrorKind::Network, &with_remedy(&e)));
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
    dns::add_loops(cx, opened.network.zone(), &opened.dns, runner);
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
    let network = &opened.network;
    let (plugin, cni) = open_plugin(cx, kind, network).await?;
    let mut plugin: Arc<dyn NetworkPlugin> = Arc::new(Wrapped(WithRemedies { plugin }));
    let router = network.pods().clone();
    let mut ranges = Ranges::new(informers, name, plugin.clone())
        .with_cluster_ranges(cx.access.ranges.pods.clone())
        .with_api_servers(informers.all())
        .with_accepted_services(move || router.ranges().services);
    let routed = ranges.routed();

    let mut dataplanes = Dataplanes {
        without_nft: opened.without_nft.clone(),
        ..Dataplanes::default()
    };
    let mut dataplane = None;
    if cx.settings.dataplane.is_some() || cx.network.no_proxy {
        network.remove_services().await?;
    } else {
        let services = network.open_services(addresses.to_vec())?;
        if let Err(error) = services.check().await {
            cx.settings.note(faults::services_fault(&error));
        }
        services.set_ranges(&network.pods().ranges()).await?;
        if services.needs_own_pods() {
            own_pods::follow(cx, services.clone(), runner);
        }
        dataplane = Some(services.dataplane());
        dataplanes.services = Some(services.clone());
        ranges = ranges.with_consumer(move |ranges| {
            let services = services.clone();
            async move { services.set_ranges(&ranges).await }
        });
    }
    runner.add(ranges, Options::default());
    let changeover = Changeover::new(cx, network.clone(), opened.view.clone());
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
    network.add_upkeep(runner, announcer);

    let mut enforcer = own::policy_dataplane(cx).await?;
    let unenforced = match (network.nft().ok(), kind) {
        _ if cx.network.no_policy => Some(own::POLICIES_DISABLED),
        _ if enforcer.is_some() => None,
        (_, NetworkKind::Cni) => Some("CNI plugins attach its pods"),
        (None, _) => Some("it has no usable nft program"),
        (_, NetworkKind::Macvlan) => Some("packets between macvlan pods bypass its firewall"),
        _ if plugin.capabilities().network_policy => None,
        _ => Some("its network plugin does not declare that the pods' packets pass its firewall"),
    };
    match network.nft().ok() {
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

    let plugin = faults::add(cx, network, dataplanes, plugin, conditions, runner);
    Ok(PodNetwork {
        plugin,
        dataplane,
        has_nftables: network.nft().is_ok(),
        guards_private_address: network.pods().guards_private_address(),
        own_services: opened.services.clone(),
        routed,
        mesh: Some(opened.view.clone()),
        dns: opened.dns.of_pods.clone(),
        served_dns: opened.dns.served.clone(),
        unenforced,
        cni,
        is_built_in: true,
        is_new: false,
    })
}

/// Returns the plugin that attaches pods, inside the embedder's wrappers, and its facts if it is CNI.
async fn open_plugin(
    cx: &Context,
    kind: NetworkKind,
    network: &NodeNetwork,
) -> luthier_net::Result<(Arc<dyn NetworkPlugin>, Option<Arc<dyn CniFacts>>)> {
    let (other, facts) = if kind == NetworkKind::Cni {
        let (plugin, facts) = cni::open(cx, network).await?;
        (Some(stray_addresses::warn_of(cx, plugin)), Some(facts))
    } else {
        cni::purge(&cx.env, &cx.data).await?;
        network.pods().set_plugin_subnets(None).await?;
        (cx.settings.parts.plugin.clone(), None)
    };

    let ranges = network.pods().ranges().pods;
    let plugin = match other {
        Some(other) => network.beside(own::wrap(cx, other, &ranges)?),
        None => own::wrap(cx, Arc::new(network.pods().clone()), &ranges)?,
    };
    Ok((plugin, facts))
}

/// Returns the options that follow from the node's settings.
fn options(cx: &Context, kind: NetworkKind, id: NodeId) -> Result<NetworkOptions, Error> {
    let settings = &cx.settings;
    let mode = match kind {
        _ if cx.settings.parts.plugin.is_some() => Mode::External,
        NetworkKind::Ptp | NetworkKind::Host => Mode::Ptp,
        NetworkKind::Bridge => Mode::Bridge,
        NetworkKind::Macvlan => Mode::Macvlan,
        NetworkKind::Cni => Mode::External,
    };
    // Only the mesh needs a guess for a cluster that has recorded no range.
    let cluster = match mode {
        Mode::External => cx.access.ranges.pods.clone(),
        _ => peers::cluster_ranges(cx),
    };
    let mut options = NetworkOptions::new(id, cx.data.join(DIRECTORY))
        .with_mode(mode)
        .with_overlay(cx.network.overlay.unwrap_or_default())
        .with_cluster(cx.access.authority_pem.trim().as_bytes(), cluster)
        .with_addresses(cx.latest_addresses.clone())
        .with_external_addresses(settings.external_addresses.clone())
        .with_run_dir(cx.data.run_dir()?)
        .with_pods_dir(cx.data.join(KUBELET_DIR).join("pods"))
        .with_machine(cx.machine.clone());

    if let Some(path) = &settings.resolv_conf {
        let absolute = std::path::absolute(path).map_err(|e| explain(path, &e))?;
        options = options.with_resolv_conf(absolute);
    }
    if let Some(overlay) = &settings.parts.overlay {
        options = options.with_own_overlay(overlay.clone());
    }
    if let Some(mtu) = settings.mtu {
        options = options.with_mtu(mtu);
    }
    if settings.no_firewall_rules {
        options = options.without_firewall_rules();
    }
    Ok(options)
}

async fn open(cx: &Context, id: NodeId, options: NetworkOptions) -> luthier_net::Result<Opened> {
    let saved = PodNetworkOptions::new(id, cx.data.join(DIRECTORY));
    let services = service_ranges(cx, &saved).await?;
    let dns = dns::Addresses::of(cx, &services);
    let view = peers::view(cx);
    let options = options
        .with_service_ranges(services.clone())
        .with_dns(&cx.access.domain, dns.served.clone())
        .with_mesh_peers(Arc::new(peers::Nodes(view.clone())));
    let network = NodeNetwork::open(&cx.env, options).await?;

    let without_nft = network.nft().err().map(|why| {
        format!(
            "without nft the userspace proxy serves Services, and pods have no host ports, no \
             masquerading and no NetworkPolicy ({why})"
        )
    });
    without_nft.iter().for_each(|note| cx.settings.note(note));
    Ok(Opened {
        network,
        dns,
        id,
        services,
        without_nft,
        view,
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

    let message = message!(
        "pods are attached to this node's pod network, which this start would remove: start with \
         the network of the last run, or first stop the pods with {PURGE}"
    );
    Err(Error::message(ErrorKind::Network, message))
}

/// Removes the node's DNS, interfaces, routes, tables and firewall rules, and restores the sysctls.
pub(in crate::worker) async fn purge(env: &Env, data: &DataDir) -> Result<(), Error> {
    let directory = data.join(DIRECTORY);
    let is_due = removal::is_due(Traces::of(data), Rights::probe()).map_err(|missing| {
        let message = format!(
            "an earlier start has created the pod network in {}, and removing it requires \
             {missing}",
            directory.display()
        );
        Error::message(ErrorKind::Network, message)
    })?;

    let mut result = cni::purge(env, data).await;
    if is_due {
        data.reserve(crate::data_dir::Part::Network)?;
        let mut options = NetworkOptions::new(node_id(data)?, directory);
        match data.run_dir() {
            Ok(run_dir) => options = options.with_run_dir(run_dir),
            Err(error) => {
                let error = std::io::Error::other(error);
                result = result.and(Err(luthier_net::Error::io(
                    "remove",
                    "the cluster DNS",
                    error,
                )));
            }
        }
        result = result.and(NodeNetwork::purge(env, &options).await);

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
