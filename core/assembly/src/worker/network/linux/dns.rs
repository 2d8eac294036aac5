//! The addresses of the cluster DNS, and the loops that fill the node's zone from the API.

use super::Context;
use crate::cluster_network::dns_addresses;
use ipnet::IpNet;
use luthier_core::{Options, Runner};
use luthier_net_dns::Zone;
use luthier_net_kube::{DnsCustomization, DnsRecords};
use std::net::{IpAddr, Ipv4Addr};

/// The cluster DNS address in the default Service range.
const DEFAULT_ADDRESS: IpAddr = IpAddr::V4(Ipv4Addr::new(10, 43, 0, 10));

/// The addresses of the cluster DNS on one node.
#[derive(Clone, Debug)]
pub(super) struct Addresses {
    /// The name servers in the pods' resolv.conf.
    pub(super) of_pods: Vec<IpAddr>,
    /// Those, and the addresses of the Service `kube-dns` if the node overrides them.
    pub(super) served: Vec<IpAddr>,
}

impl Addresses {
    pub(super) fn of(cx: &Context, services: &[IpNet]) -> Self {
        let mut of_pods = dns_addresses(&cx.network.dns, services);
        if of_pods.is_empty() {
            let note = format!("no ServiceCIDR is known yet; cluster DNS is {DEFAULT_ADDRESS}");
            cx.settings.note(note);
            of_pods.push(DEFAULT_ADDRESS);
        }

        let mut served = of_pods.clone();
        for address in &cx.access.cluster_dns {
            // An address outside the ranges may be overridden because this machine needs it.
            if !served.contains(address) && services.iter().any(|range| range.contains(address)) {
                served.push(*address);
            }
        }
        Self { of_pods, served }
    }
}

/// Adds the loops that follow the API.
pub(super) fn add_loops(cx: &Context, zone: &Zone, dns: &Addresses, runner: &mut Runner) {
    runner.add(
        DnsRecords::new(&cx.informers, zone.clone()),
        Options::default(),
    );

    let own = dns.served.iter().chain(&cx.access.cluster_dns).copied();
    let custom = DnsCustomization::new(&cx.env, &cx.informers, &cx.name, zone.clone(), own);
    runner.add(custom, Options::default());
}
