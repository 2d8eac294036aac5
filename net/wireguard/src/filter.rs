//! The nftables table that confines pod traffic to the tunnel, whatever the routes say.
//!
//! The routes and this table each keep pod traffic off the wire without the other. Without the
//! table, however, packets to a node's own address are held back only if they come from a pod and
//! go to a port below 32768.

use crate::{
    options::{Lane, probe_port},
    routes::MARK,
    udp::MAX_TTL,
};
use ipnet::IpNet;
use luthier_net::Result;
use luthier_net_linux::{Nft, NodeId};
use std::{collections::BTreeSet, net::IpAddr};

/// The words of nft for one IP family.
struct Family {
    ip: &'static str,
    name: &'static str,
    ttl: &'static str,
    /// The IP and TCP headers.
    header_bytes: u32,
}

const FAMILIES: [Family; 2] = [
    Family {
        ip: "ip",
        name: "ipv4",
        ttl: "ttl",
        header_bytes: 40,
    },
    Family {
        ip: "ip6",
        name: "ipv6",
        ttl: "hoplimit",
        header_bytes: 60,
    },
];

impl Family {
    fn has(&self, address: IpAddr) -> bool {
        address.is_ipv6() == (self.ip == "ip6")
    }
}

/// Everything that the table depends on, apart from the addresses of the peers.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) struct Rules {
    pub(crate) id: NodeId,
    pub(crate) port: u16,
    pub(crate) relayed_mtu: u32,
    /// The node's own pod ranges.
    pub(crate) own: Vec<IpNet>,
    /// The pod ranges of the cluster.
    pub(crate) cover: Vec<IpNet>,
}

/// The kernel's copy of the table, if it is known.
#[derive(Debug, Default)]
pub(crate) struct Filter(Option<Loaded>);

#[derive(Debug)]
struct Loaded {
    rules: Rules,
    nodes: BTreeSet<IpAddr>,
    /// `None` after a change of `nodes`.
    listing: Option<String>,
}

pub(crate) fn table(id: NodeId) -> String {
    format!("luthier-{id}-wireguard")
}

impl Filter {
    /// Puts `rules` in force for the peers at `nodes`. Unless `is_repair`, it trusts that the table
    /// is as it was left, and sends only the difference.
    pub(crate) async fn ensure(
        &mut self,
        nft: &Nft,
        rules: Rules,
        nodes: BTreeSet<IpAddr>,
        is_repair: bool,
    ) -> Result<()> {
        let name = table(rules.id);
        let list = format!("list table inet {name}\n");

        // Taken, so that a failed or dropped call is followed by a whole load.
        if let Some(mut loaded) = self.0.take().filter(|loaded| loaded.rules == rules) {
            let is_in_force = if loaded.nodes != nodes && !is_repair {
                let added = elements("add", &name, nodes.difference(&loaded.nodes));
                let deleted = elements("delete", &name, loaded.nodes.difference(&nodes));
                loaded.listing = None;
                nft.run(&(added + &deleted)).await.is_ok()
            } else if let Some(listing) = loaded.listing.as_ref().filter(|_| is_repair) {
                let is_intact = nft.run(&list).await.is_ok_and(|now| now == *listing);
                if !is_intact {
                    tracing::warn!(
                        "the nftables table {name} was changed or deleted; restoring it"
                    );
                }
                is_intact && loaded.nodes == nodes
            } else {
                !is_repair
            };
            if is_in_force {
                self.0 = Some(Loaded { nodes, ..loaded });
                return Ok(());
            }
        }

        let script = rules.script(&name) + &elements("add", &name, nodes.iter());
        nft.run(&script).await?;
        let listing = Some(nft.run(&list).await?);
        self.0 = Some(Loaded {
            rules,
            nodes,
            listing,
        });
        Ok(())
    }
}

/// Returns the commands that add or delete the addresses of peers.
fn elements<'a>(
    verb: &str,
    table: &str,
    nodes: impl Iterator<Item = &'a IpAddr> + Clone,
) -> String {
    let mut script = String::new();
    for family in &FAMILIES {
        let own = nodes.clone().filter(|address| family.has(**address));
        if let Some(list) = list(own) {
            script += &format!("{verb} element inet {table} nodes_{} {list}\n", family.ip);
        }
    }
    script
}

fn list(items: impl Iterator<Item = impl ToString>) -> Option<String> {
    let items = Vec::from_iter(items.map(|item| item.to_string()));
    (!items.is_empty()).then(|| format!("{{ {} }}", items.join(", ")))
}

/// Returns the lines that `rules` makes for each family.
fn each(rules: impl Fn(&Family) -> String) -> String {
    FAMILIES.each_ref().map(rules).join("\n")
}

impl Rules {
    /// Returns the script that replaces the table in one transaction.
    fn script(&self, name: &str) -> String {
        let table = format!("table inet {name}");
        let body = [
            self.sets(),
            self.confinement(),
            self.node_addresses(),
            self.ports(),
        ]
        .concat();
        format!("add {table}\ndelete {table}\n{table} {{\n{body}}}\n")
    }

    fn interface(&self, lane: Lane) -> String {
        format!("\"{}\"", lane.interface(self.id))
    }

    /// Returns the set of both interfaces.
    fn tunnel(&self) -> String {
        format!(
            "{{ {} }}",
            Lane::ALL.map(|lane| self.interface(lane)).join(", ")
        )
    }

    /// The sets stay empty in a family that the cluster does not use.
    fn sets(&self) -> String {
        let all = [&self.cover[..], &self.own].concat();
        let mut text = String::new();
        for family @ Family { ip, name, .. } in &FAMILIES {
            for (set, ranges) in [("pods", &all), ("own", &self.own)] {
                // nft rejects a set whose intervals overlap.
                let ranges = IpNet::aggregate(ranges).into_iter();
                let ranges = list(ranges.filter(|range| family.has(range.addr())));
                let ranges = ranges
                    .map(|list| format!("elements = {list};"))
                    .unwrap_or_default();
                text +=
                    &format!("set {set}_{ip} {{ type {name}_addr; flags interval; {ranges} }}\n");
            }
            text += &format!("set nodes_{ip} {{ type {name}_addr; }}\n");
        }
        text
    }

    /// Returns the chains that keep the pod ranges off the other interfaces.
    fn confinement(&self) -> String {
        let tunnel = self.tunnel();
        let forged = each(|Family { ip, .. }| {
            format!(
                "{ip} saddr @own_{ip} fib saddr . iif oif missing drop
                 {ip} saddr @pods_{ip} {ip} saddr != @own_{ip} drop
                 {ip} daddr @own_{ip} {ip} saddr != @own_{ip} drop"
            )
        });
        let leaks = each(|Family { ip, .. }| {
            format!(
                "{ip} daddr @pods_{ip} {ip} daddr != @own_{ip} drop
                 {ip} daddr @nodes_{ip} meta mark & {MARK:#x} != 0 drop"
            )
        });
        let to_own_pods = each(|Family { ip, .. }| format!("{ip} daddr @own_{ip} return"));

        // `arrive` runs before NAT, so it spares Services and the replies to masqueraded pods.
        // `forward` keeps peers from using this node as a router to its other networks.
        format!(
            "chain arrive {{
               type filter hook prerouting priority -300;
               iifname {tunnel} return
               iifname \"lo\" return
               ip6 saddr fe80::/10 return
               {forged}
             }}
             chain forward {{
               type filter hook forward priority 0;
               iifname != {tunnel} return
               {to_own_pods}
               ct status dnat return
               drop
             }}
             chain leave {{
               type filter hook postrouting priority 0;
               oifname {tunnel} return
               oifname \"lo\" return
               {leaks}
             }}\n"
        )
    }

    /// Returns the chains that send to a peer's own address through the tunnel, from a pod or
    /// through a Service.
    fn node_addresses(&self) -> String {
        let tunnel = self.tunnel();
        let mark = format!("meta mark set meta mark | {MARK:#x}");
        let to_nodes = each(|Family { ip, .. }| format!("{ip} daddr @nodes_{ip} jump to_node"));
        let from_pods = each(|Family { ip, .. }| format!("{ip} saddr @pods_{ip} {mark}"));
        let from_nodes = each(|Family { ip, .. }| {
            format!("iifname {tunnel} {ip} saddr != @pods_{ip} jump from_node")
        });
        let masquerade = each(|Family { ip, .. }| {
            format!("oifname {tunnel} {ip} saddr != @own_{ip} masquerade fully-random")
        });

        // `to_node` lets the replies to a machine that has come to a node port go back the same
        // way. Every node masquerades into the tunnel, so `from_node` accepts only replies.
        format!(
            "chain to_node {{
               ct direction reply ct status dnat return
               ct status dnat {mark}
               {from_pods}
             }}
             chain from_node {{
               ct direction reply return
               drop
             }}
             chain prerouting {{
               type filter hook prerouting priority -50;
               {from_nodes}
               {to_nodes}
             }}
             chain output {{
               type route hook output priority -50;
               {to_nodes}
             }}
             chain translate {{
               type nat hook postrouting priority 102;
               {masquerade}
             }}\n"
        )
    }

    /// Returns the chains that keep each of the node's UDP ports to its own layer.
    fn ports(&self) -> String {
        let tunnel = self.tunnel();
        let [direct, relayed] = Lane::ALL.map(|lane| self.interface(lane));
        let [direct_port, relayed_port] = Lane::ALL.map(|lane| lane.port(self.port));
        let probes = probe_port(self.port);
        let forwarded = each(|Family { ip, ttl, .. }| {
            format!("iifname {tunnel} udp dport {probes} {ip} {ttl} != {MAX_TTL} drop")
        });
        let clamp = each(
            |Family {
                 name, header_bytes, ..
             }| {
                let size = self.relayed_mtu.saturating_sub(*header_bytes);
                format!(
                    "oifname {relayed} meta nfproto {name} tcp flags & syn != 0 \
                 tcp option maxseg size set {size}"
                )
            },
        );

        // An encrypted packet that enters the interface that made it would go round for ever.
        format!(
            "chain input {{
               type filter hook input priority 0;
               iifname {tunnel} udp dport {direct_port} drop
               iifname != {direct} udp dport {relayed_port} drop
               {forwarded}
             }}
             chain loops {{
               type filter hook output priority 0;
               oifname {tunnel} udp sport {direct_port} drop
               oifname {relayed} udp sport {relayed_port} drop
             }}
             chain clamp {{
               type filter hook postrouting priority -150;
               {clamp}
             }}\n"
        )
    }
}
