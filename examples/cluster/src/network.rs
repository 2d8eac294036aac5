//! Node networking: flags, the choice of plugin and Service dataplane, and their controllers.

mod dns;

use crate::{
    Outcome,
    data_dir::{DataDir, explain},
    node::{Access, Identity},
    progress::Progress,
    settings::Settings,
};
use clap::{Args, ValueEnum};
use ipnet::IpNet;
use k8s_openapi::api::networking::v1::ServiceCIDR;
use luthier::{
    core::{Options, Runner, ShutdownReport, error_chain},
    env::{Cancel, Env, Task},
    kube::Informers,
    kubelet::Builder,
    net_kube::{DnsRecords, Ranges, Routes, Services},
};
use luthier_net::{ErrorKind, NetworkPlugin, NodeRanges, ServiceDataplane, UserspaceProxy};
use luthier_net_dns::Zone;
use luthier_net_linux::{HostGateway, Nft, NftServices, NodeId, Ptp, PtpOptions};
use std::{
    net::{IpAddr, Ipv4Addr, SocketAddr},
    path::PathBuf,
    sync::Arc,
    time::Duration,
};

/// Subdirectory of the data directory that holds the pod network's state.
const DIRECTORY: &str = "network";
/// Offset of the cluster DNS address in the Service range, as in k3s.
const DNS_ADDRESS_INDEX: u32 = 10;
/// The cluster DNS address in the default Service range.
const DEFAULT_DNS_ADDRESS: Ipv4Addr = Ipv4Addr::new(10, 43, 0, 10);
const SERVICE_CIDR_TIMEOUT: Duration = Duration::from_secs(10);

#[derive(Args, Clone, Debug)]
pub(crate) struct NetworkArgs {
    /// Pod network plugin [default: ptp as root with the oci runtime, otherwise none]
    #[arg(long, value_enum, env = "LUTHIER_NETWORK")]
    network: Option<NetworkKind>,
    /// IP address of the cluster DNS [default: the tenth address of the Service range]
    #[arg(long, value_name = "IP", value_parser = dns_address)]
    cluster_dns: Option<IpAddr>,
    /// Cluster DNS domain. Saved in the cluster [default for a new cluster: cluster.local]
    #[arg(long, value_name = "NAME", value_parser = domain)]
    pub(crate) cluster_domain: Option<String>,
    /// Resolver configuration for names outside the cluster [default: /etc/resolv.conf]
    #[arg(long, value_name = "FILE", value_parser = readable)]
    resolv_conf: Option<PathBuf>,
}

#[derive(Copy, Clone, Debug, PartialEq, Eq, ValueEnum)]
enum NetworkKind {
    /// Per-pod IP addresses, ClusterIPs and cluster DNS; requires root
    Ptp,
    /// Pods use the host network and a userspace proxy serves NodePorts; the host's network
    /// configuration is not changed
    None,
}

fn dns_address(text: &str) -> Outcome<IpAddr> {
    let address: IpAddr = text.parse().map_err(|_| "expected an IP address")?;
    if address.is_unspecified() || address.is_multicast() {
        return Err("expected a unicast address".to_owned());
    }
    Ok(address)
}

fn domain(text: &str) -> Outcome<String> {
    let domain = text.trim_end_matches('.').to_ascii_lowercase();
    Zone::new(&domain).map_err(|e| error_chain(&e))?;
    Ok(domain)
}

fn readable(text: &str) -> Outcome<PathBuf> {
    std::fs::read(text).map_err(|e| e.to_string())?;
    std::path::absolute(text).map_err(|e| e.to_string())
}

/// The Service and pod CIDRs from a server's settings. Empty on an agent, which reads them from the
/// API.
#[derive(Debug, Default)]
pub(crate) struct KnownRanges {
    services: Vec<IpNet>,
    pods: Vec<IpNet>,
}

impl KnownRanges {
    pub(crate) fn of(settings: &Settings) -> Self {
        Self {
            services: settings.services.clone(),
            pods: settings.pods.clone(),
        }
    }

    fn ipv6(&self) -> impl Iterator<Item = &IpNet> {
        let all = self.services.iter().chain(&self.pods);
        all.filter(|range| range.addr().is_ipv6())
    }
}

/// The inputs of [`Network::start`].
pub(crate) struct Context<'a> {
    pub(crate) env: &'a Env,
    pub(crate) args: &'a NetworkArgs,
    /// Whether the runtime can give pods network namespaces.
    pub(crate) oci: bool,
    pub(crate) identity: &'a Identity,
    pub(crate) access: &'a Access,
    pub(crate) informers: &'a Informers,
    pub(crate) data: &'a DataDir,
    pub(crate) progress: &'a Progress,
}

#[derive(Debug)]
pub(crate) struct Network {
    args: NetworkArgs,
    domain: String,
    pods: Option<PodNetwork>,
    api: Option<SocketAddr>,
    stop: Cancel,
    loops: Task<ShutdownReport>,
}

#[derive(Clone, Debug)]
struct PodNetwork {
    id: NodeId,
    /// Whether an earlier process left the network behind, possibly with running pods.
    inherited: bool,
    ptp: Ptp,
    nft: Option<Nft>,
    dns_address: Ipv4Addr,
}

impl Network {
    /// Sets up the network and starts its controllers. Call it before starting the runtime and the
    /// kubelet.
    pub(crate) async fn start(cx: Context<'_>) -> Outcome<Self> {
        let (env, name) = (cx.env, &cx.identity.name);
        let pods = open(&cx).await?;
        let mut addresses = vec![cx.identity.address];
        if !cx.identity.address.is_loopback() {
            addresses.push(Ipv4Addr::LOCALHOST.into());
        }
        let proxy = UserspaceProxy::new(env, addresses.clone());
        let mut runner = Runner::new(env.clone());
        if let Some(pods) = pods.clone() {
            let mut ranges = Ranges::new(cx.informers, name, Arc::new(pods.ptp.clone()));
            let dataplane: Arc<dyn ServiceDataplane> = match pods.nft.clone() {
                Some(nft) => {
                    let failed = |e| format!("cannot set up the Service dataplane: {e}");
                    let kernel = NftServices::open(env, nft, pods.id, addresses.clone());
                    let kernel = Arc::new(kernel.map_err(failed)?);
                    let saved = set_ranges(kernel.clone(), pods.ptp.ranges());
                    saved.await.map_err(failed)?;
                    let consumer = kernel.clone();
                    ranges =
                        ranges.with_consumer(move |ranges| set_ranges(consumer.clone(), ranges));
                    kernel
                }
                None => Arc::new(proxy.with_local_ranges(pods.ptp.ranges().services)),
            };
            let services = Services::new(cx.informers, dataplane, addresses.clone());
            runner.add(services.on_node(name, addresses), Options::default());
            runner.add(ranges, Options::default());
            let routes = Routes::new(cx.informers, name, Arc::new(HostGateway::new(env, pods.id)));
            runner.add(routes, Options::default());
            let zone = Zone::new(&cx.access.domain).map_err(|e| error_chain(&e))?;
            runner.add(
                DnsRecords::new(cx.informers, zone.clone()),
                Options::default(),
            );
            let (ptp, resolv_conf) = (pods.ptp.clone(), cx.args.resolv_conf.clone());
            runner.service("pod-network", |_, stop| async move { ptp.run(stop).await });
            runner.service("dns", |env, stop| {
                dns::serve(env, pods, zone, resolv_conf, stop)
            });
        } else {
            let services = Services::new(cx.informers, Arc::new(proxy), addresses);
            runner.add(services, Options::default());
        }
        let stop = Cancel::new();
        Ok(Self {
            args: cx.args.clone(),
            domain: cx.access.domain.clone(),
            pods,
            api: cx.access.api,
            loops: env.spawn("network", runner.run(stop.clone())),
            stop,
        })
    }

    /// Returns whether pods get network namespaces of their own.
    pub(crate) fn attaches_pods(&self) -> bool {
        self.pods.is_some()
    }

    /// Configures the kubelet's network plugin and DNS settings.
    pub(crate) fn configure(&self, mut kubelet: Builder) -> Builder {
        if let Some(path) = &self.args.resolv_conf {
            kubelet = kubelet.resolv_conf(path);
        }
        let domain = &self.domain;
        match (&self.pods, self.api) {
            (Some(pods), _) => kubelet
                .network(Arc::new(pods.ptp.clone()))
                .cluster_dns([pods.dns_address.into()], domain),
            (None, Some(api)) => kubelet
                .cluster_dns(self.args.cluster_dns, domain)
                .api_address(api),
            (None, None) => kubelet.cluster_dns(self.args.cluster_dns, domain),
        }
    }

    /// Stops the controllers. Unless `teardown` is set, the kernel keeps forwarding pod traffic.
    pub(crate) async fn stop(self, teardown: bool) {
        self.stop.cancel();
        let _ = self.loops.await;
        // Unlike `purge`, `teardown` waits for attachments in progress.
        if let Some(pods) = self.pods.filter(|_| teardown)
            && let Err(e) = pods.ptp.teardown().await
        {
            tracing::warn!("{e}");
        }
    }

    /// Stops after a failed start, and removes the network if this process created it.
    pub(crate) async fn abandon(self, env: &Env, data: &DataDir) {
        let created = self.pods.as_ref().is_some_and(|pods| !pods.inherited);
        self.stop(created).await;
        if created && let Err(why) = purge(env, data).await {
            tracing::warn!("{why}");
        }
    }
}

async fn set_ranges(dataplane: Arc<NftServices>, ranges: NodeRanges) -> luthier_net::Result<()> {
    let of_peers = ranges.peers.into_iter().flat_map(|peer| peer.pods);
    let pods = Vec::from_iter(of_peers.chain(ranges.pods));
    dataplane.set_ranges(pods, ranges.services).await
}

/// Opens the pod network. Returns `None` if pods use the host network.
async fn open(cx: &Context<'_>) -> Outcome<Option<PodNetwork>> {
    let requested = cx.args.network;
    let fallback_reason = match (requested, unsupported_reason(cx)) {
        (Some(NetworkKind::None), _) => None,
        (Some(NetworkKind::Ptp), Some(why)) => return Err(format!("--network ptp: {why}")),
        (None, Some(why)) => Some(why),
        (_, None) => {
            let id = node_id(cx.data)?;
            let inherited = nix::net::if_::if_nametoindex(id.device().as_str()).is_ok();
            match open_ptp(cx, id, inherited).await {
                Ok(pods) => return Ok(Some(pods)),
                Err(e) if inherited || matches!(e.kind, ErrorKind::Corrupt(_)) => {
                    return Err(format!("{e}; `luthier down` removes the network"));
                }
                Err(e) if requested.is_none() => Some(e.to_string()),
                Err(e) => {
                    purge(cx.env, cx.data).await?;
                    return Err(format!("--network ptp: {e}"));
                }
            }
        }
    };
    if let Some(why) = fallback_reason {
        cx.progress.note(&format!(
            "pods share this machine's network, without addresses of their own, ClusterIPs or \
             cluster DNS: {why}"
        ));
    }
    // An nftables table left by an earlier run would divert NodePorts from the proxy.
    if let Err(why) = purge(cx.env, cx.data).await {
        tracing::warn!("{why}");
    }
    Ok(None)
}

/// Returns the reason, if any, why the flags or the user rule out a pod network.
fn unsupported_reason(cx: &Context<'_>) -> Option<String> {
    let known = &cx.access.ranges;
    let lacks_ipv4 = |ranges: &[IpNet]| {
        let all_ipv6 = ranges.iter().all(|range| range.addr().is_ipv6());
        ranges.first().copied().filter(|_| all_ipv6)
    };
    let ipv6 = match cx.args.network {
        Some(_) => known.ipv6().next().copied(),
        None => lacks_ipv4(&known.services).or(lacks_ipv4(&known.pods)),
    };
    let addresses = [Some(cx.identity.address), cx.args.cluster_dns];
    let address = addresses.into_iter().flatten().find(IpAddr::is_ipv6);
    if !nix::unistd::geteuid().is_root() {
        Some("a pod network requires root".to_owned())
    } else if !cx.oci {
        Some("a pod network requires --runtime oci".to_owned())
    } else {
        let ipv6 = ipv6
            .map(|r| r.to_string())
            .or(address.map(|a| a.to_string()));
        ipv6.map(|ipv6| format!("{ipv6} is IPv6, and the pod network serves IPv4 only"))
    }
}

async fn open_ptp(
    cx: &Context<'_>,
    id: NodeId,
    inherited: bool,
) -> luthier_net::Result<PodNetwork> {
    let mut options = PtpOptions::new(id, cx.data.join(DIRECTORY));
    let mut services = cx.access.ranges.services.clone();
    if services.is_empty() {
        services = Ptp::saved_ranges(&options)?.services;
    }
    if services.is_empty() {
        let cidrs = cx.informers.optional::<ServiceCIDR>();
        let _ = cx.env.timeout(SERVICE_CIDR_TIMEOUT, cidrs.ready()).await;
        services = Ranges::of_services(&cidrs.list());
    }
    services.retain(|range| range.addr().is_ipv4());
    let dns_address = match (cx.args.cluster_dns, services.first()) {
        (Some(IpAddr::V4(address)), _) => address,
        (_, Some(IpNet::V4(range))) => {
            let tenth = u32::from(range.network()).saturating_add(DNS_ADDRESS_INDEX);
            Ipv4Addr::from(tenth).min(range.broadcast())
        }
        _ => {
            let note = format!("no ServiceCIDR is known yet; cluster DNS is {DEFAULT_DNS_ADDRESS}");
            cx.progress.note(&note);
            DEFAULT_DNS_ADDRESS
        }
    };
    let nft = usable_nft(cx.env).await;
    if let Ok(nft) = &nft {
        options = options.with_nft(nft.clone());
    }
    let options = options
        .with_cluster(cx.access.authority_pem.trim().as_bytes())
        .with_node_address(cx.identity.address)
        .with_service_ranges(services)
        .with_dns_address(dns_address);
    let ptp = Ptp::open(cx.env, options).await?;
    if let Err(why) = &nft {
        cx.progress.note(&format!(
            "without nft the userspace proxy serves Services, and pods have no host ports and no \
             masquerading ({why})"
        ));
    }
    for range in cx.access.ranges.ipv6() {
        let note = format!("{range} is not served: pods and Services have IPv4 only");
        cx.progress.note(&note);
    }
    Ok(PodNetwork {
        id,
        inherited,
        ptp,
        nft: nft.ok(),
        dns_address,
    })
}

/// Finds `nft` and checks that the kernel supports nftables.
async fn usable_nft(env: &Env) -> luthier_net::Result<Nft> {
    let nft = Nft::find(env)?;
    nft.run("list tables\n").await?;
    Ok(nft)
}

fn node_id(data: &DataDir) -> Outcome<NodeId> {
    let id = data.id().parse::<NodeId>();
    id.map_err(|e| format!("{}: {e}", data.join("id").display()))
}

/// Removes the node's interfaces, routes and tables, and restores the sysctls.
pub(crate) async fn purge(env: &Env, data: &DataDir) -> Outcome {
    let directory = data.join(DIRECTORY);
    if !directory
        .try_exists()
        .map_err(|e| explain(&directory, &e))?
    {
        return Ok(());
    }
    let id = node_id(data)?;
    let mut options = PtpOptions::new(id, directory);
    let mut services = Ok(());
    if let Ok(nft) = usable_nft(env).await {
        services = NftServices::purge(&nft, id).await;
        options = options.with_nft(nft);
    }
    let pods = Ptp::purge(env, &options).await;
    pods.and(services)
        .map_err(|e| format!("cannot remove all of the pod network: {e}"))
}
