//! The built-in pod network: veth pairs, host routes, nftables and cluster DNS.

use super::{Context, DIRECTORY, PodNetwork, dns, ptp_error};
use crate::{DataDir, Error, ErrorKind, data_dir::explain, worker::KnownRanges};
use ipnet::IpNet;
use k8s_openapi::api::networking::v1::ServiceCIDR;
use luthier_core::{Options, Runner};
use luthier_env::Env;
use luthier_net::{NodeRanges, ServiceDataplane, UserspaceProxy};
use luthier_net_dns::Zone;
use luthier_net_kube::{DnsRecords, Ranges, Routes};
use luthier_net_linux::{HostGateway, Nft, NftServices, NodeId, Ptp, PtpOptions};
use std::{
    net::{IpAddr, Ipv4Addr},
    sync::Arc,
    time::Duration,
};

/// Offset of the cluster DNS address in the Service range, as in k3s.
const DNS_ADDRESS_INDEX: u32 = 10;
/// The cluster DNS address in the default Service range.
const DEFAULT_DNS_ADDRESS: Ipv4Addr = Ipv4Addr::new(10, 43, 0, 10);
const SERVICE_CIDR_TIMEOUT: Duration = Duration::from_secs(10);

#[derive(Clone, Debug)]
pub(super) struct Opened {
    pub(super) ptp: Ptp,
    pub(super) nft: Option<Nft>,
    pub(super) dns_address: Ipv4Addr,
}

/// Opens the pod network and adds its controllers to `runner`. `addresses` are the node's.
///
/// The inner error is the reason to fall back to the host's network, if none was chosen.
pub(super) async fn start(
    cx: &Context,
    addresses: &[IpAddr],
    runner: &mut Runner,
) -> Result<Result<PodNetwork, String>, Error> {
    let (env, name) = (&cx.env, &cx.name);
    let requested = cx.settings.network.is_some();
    if let Some(ipv6) = first_ipv6(cx, requested) {
        let why = format!("{ipv6} is IPv6, and the pod network serves IPv4 only");
        return match requested {
            true => Err(ptp_error(ErrorKind::Config, &why)),
            false => Ok(Err(why)),
        };
    }
    let zone = Zone::new(&cx.access.domain).map_err(|e| Error::caused(ErrorKind::Config, &e))?;
    let id = node_id(&cx.data)?;
    // Whether an earlier process left the network behind, possibly with running pods.
    let inherited = nix::net::if_::if_nametoindex(id.device().as_str()).is_ok();
    let pods = match open(cx, id).await {
        Ok(pods) => pods,
        Err(e) if inherited || matches!(e.kind, luthier_net::ErrorKind::Corrupt(_)) => {
            return Err(Error::worded(ErrorKind::Network, |w| {
                format!(
                    "{e}; `{}` removes the network",
                    w.pick("Worker::purge", "luthier down")
                )
            }));
        }
        Err(e) if !requested => return Ok(Err(e.to_string())),
        Err(e) => {
            purge(env, &cx.data).await?;
            return Err(ptp_error(ErrorKind::Network, &e));
        }
    };
    let plugin = Arc::new(pods.ptp.clone());
    let mut ranges = Ranges::new(&cx.informers, name, plugin.clone());
    let dataplane: Option<Arc<dyn ServiceDataplane>> = match pods.nft.clone() {
        _ if cx.settings.dataplane.is_some() => None,
        Some(nft) => {
            let failed = |e| {
                let message = format!("cannot set up the Service dataplane: {e}");
                Error::message(ErrorKind::Network, message)
            };
            let kernel = NftServices::open(env, nft, id, addresses.to_vec());
            let kernel = Arc::new(kernel.map_err(failed)?);
            let saved = set_ranges(kernel.clone(), pods.ptp.ranges());
            saved.await.map_err(failed)?;
            let consumer = kernel.clone();
            ranges = ranges.with_consumer(move |ranges| set_ranges(consumer.clone(), ranges));
            Some(kernel)
        }
        None => {
            let proxy = UserspaceProxy::new(env, addresses.to_vec());
            Some(Arc::new(
                proxy.with_local_ranges(pods.ptp.ranges().services),
            ))
        }
    };
    runner.add(ranges, Options::default());
    let routes = Routes::new(&cx.informers, name, Arc::new(HostGateway::new(env, id)));
    runner.add(routes, Options::default());
    runner.add(
        DnsRecords::new(&cx.informers, zone.clone()),
        Options::default(),
    );
    let network = PodNetwork {
        plugin,
        dataplane,
        dns: Some(pods.dns_address.into()),
        is_built_in: true,
        is_new: !inherited,
    };
    let (ptp, resolv_conf) = (pods.ptp.clone(), cx.settings.resolv_conf.clone());
    runner.service("pod-network", |_, stop| async move { ptp.run(stop).await });
    runner.service("dns", |env, stop| {
        dns::serve(env, pods, zone, resolv_conf, stop)
    });
    Ok(Ok(network))
}

async fn set_ranges(dataplane: Arc<NftServices>, ranges: NodeRanges) -> luthier_net::Result<()> {
    let of_peers = ranges.peers.into_iter().flat_map(|peer| peer.pods);
    let pods = Vec::from_iter(of_peers.chain(ranges.pods));
    dataplane.set_ranges(pods, ranges.services).await
}

fn ipv6_ranges(known: &KnownRanges) -> impl Iterator<Item = &IpNet> {
    let all = known.services.iter().chain(&known.pods);
    all.filter(|range| range.addr().is_ipv6())
}

/// Returns an IPv6 range or address that rules out the network. One that is not `requested` serves
/// the IPv4 half of a dual-stack cluster.
fn first_ipv6(cx: &Context, requested: bool) -> Option<String> {
    let known = &cx.access.ranges;
    let lacks_ipv4 = |ranges: &[IpNet]| {
        let all_ipv6 = ranges.iter().all(|range| range.addr().is_ipv6());
        ranges.first().copied().filter(|_| all_ipv6)
    };
    let range = match requested {
        true => ipv6_ranges(known).next().copied(),
        false => lacks_ipv4(&known.services).or(lacks_ipv4(&known.pods)),
    };
    let addresses = [Some(cx.address), cx.settings.cluster_dns];
    let address = addresses.into_iter().flatten().find(IpAddr::is_ipv6);
    range
        .map(|r| r.to_string())
        .or(address.map(|a| a.to_string()))
}

async fn open(cx: &Context, id: NodeId) -> luthier_net::Result<Opened> {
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
    let dns_address = match (cx.settings.cluster_dns, services.first()) {
        (Some(IpAddr::V4(address)), _) => address,
        (_, Some(IpNet::V4(range))) => {
            let tenth = u32::from(range.network()).saturating_add(DNS_ADDRESS_INDEX);
            Ipv4Addr::from(tenth).min(range.broadcast())
        }
        _ => {
            let note = format!("no ServiceCIDR is known yet; cluster DNS is {DEFAULT_DNS_ADDRESS}");
            cx.settings.note(note);
            DEFAULT_DNS_ADDRESS
        }
    };
    let nft = usable_nft(&cx.env).await;
    if let Ok(nft) = &nft {
        options = options.with_nft(nft.clone());
    }
    let options = options
        .with_cluster(cx.access.authority_pem.trim().as_bytes())
        .with_node_address(cx.address)
        .with_service_ranges(services)
        .with_dns_address(dns_address);
    let ptp = Ptp::open(&cx.env, options).await?;
    if let Err(why) = &nft {
        cx.settings.note(format!(
            "without nft the userspace proxy serves Services, and pods have no host ports and no \
             masquerading ({why})"
        ));
    }
    for range in ipv6_ranges(&cx.access.ranges) {
        let note = format!("{range} is not served: pods and Services have IPv4 only");
        cx.settings.note(note);
    }
    Ok(Opened {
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

fn node_id(data: &DataDir) -> Result<NodeId, Error> {
    let id = data.id().parse::<NodeId>();
    id.map_err(|e| {
        Error::message(
            ErrorKind::DataDir,
            format!("{}: {e}", data.join("id").display()),
        )
    })
}

/// Removes the node's interfaces, routes and tables, and restores the sysctls.
pub(in crate::worker) async fn purge(env: &Env, data: &DataDir) -> Result<(), Error> {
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
    pods.and(services).map_err(|e| {
        let message = format!("cannot remove all of the pod network: {e}");
        Error::message(ErrorKind::Network, message)
    })
}
