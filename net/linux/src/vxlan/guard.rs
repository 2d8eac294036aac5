//! The nftables table that lets only nodes send into the tunnel.
//!
//! VXLAN has no authentication, and the inner packet may claim any source. Any host that can send
//! to the port could therefore pose as any pod.

use super::PORT;
use crate::{Nft, NodeId, annotations::VNI, family::Family};
use ipnet::IpNet;
use luthier_net::Result;
use std::{collections::BTreeSet, net::IpAddr};

/// Everything that the table depends on.
#[derive(Debug)]
pub(super) struct Rules {
    /// The addresses of the node's tunnel endpoints, at most one of each family.
    pub(super) local: Vec<IpAddr>,
    /// The addresses of all nodes that have a tunnel endpoint.
    pub(super) nodes: BTreeSet<IpAddr>,
    /// The pod ranges of all nodes.
    pub(super) pods: Vec<IpNet>,
}

/// The kernel's copy of the table.
#[derive(Debug, Default)]
pub(super) enum Guard {
    #[default]
    Unknown,
    Absent,
    Loaded {
        script: String,
        listing: String,
    },
}

pub(super) fn table(id: NodeId) -> String {
    format!("luthier-{id}-vxlan")
}

impl Guard {
    /// Loads `rules` unless they are in force. Without a tunnel endpoint it deletes the table.
    pub(super) async fn ensure(&mut self, nft: &Nft, id: NodeId, rules: &Rules) -> Result<()> {
        let (name, before) = (table(id), std::mem::take(self));
        if rules.local.is_empty() {
            if !matches!(before, Self::Absent) {
                nft.delete_table("inet", &name).await?;
            }
            *self = Self::Absent;
            return Ok(());
        }
        let (wanted, list) = (rules.script(&name), format!("list table inet {name}\n"));
        if let Self::Loaded { script, listing } = &before
            && *script == wanted
        {
            if nft.run(&list).await.is_ok_and(|now| now == *listing) {
                *self = before;
                return Ok(());
            }
            tracing::warn!("the nftables table {name} was changed or deleted; restoring it");
        }
        nft.run(&wanted).await?;
        *self = Self::Loaded {
            script: wanted,
            listing: nft.run(&list).await?,
        };
        Ok(())
    }
}

impl Rules {
    /// Returns the script that replaces the table in one transaction.
    fn script(&self, name: &str) -> String {
        // Other VNIs on the port belong to other programs.
        let vxlan = format!("udp dport {PORT} @th,96,24 {VNI}");
        let table = format!("table inet {name}");
        let mut script = format!("add {table}\ndelete {table}\nadd {table}\n");
        for (hook, priority) in [
            ("prerouting", -300),
            ("output", -300),
            ("input", 0),
            ("forward", 0),
        ] {
            script += &format!(
                "add chain inet {name} {hook} {{ type filter hook {hook} priority {priority}; }}\n"
            );
        }
        for &local in &self.local {
            let family = Family::of(local);
            let (ip, kind) = match family {
                Family::V4 => ("ip", "ipv4"),
                Family::V6 => ("ip6", "ipv6"),
            };
            let nodes = self.nodes.iter().filter(|a| Family::of(**a) == family);
            let nodes = Vec::from_iter(nodes.map(ToString::to_string));
            // nft rejects a set whose intervals overlap.
            let pods = IpNet::aggregate(&self.pods).into_iter();
            let pods = pods.filter(|range| Family::of(range.addr()) == family);
            let pods = Vec::from_iter(pods.map(|range| range.to_string()));
            for (set, flags, elements) in [("nodes", "", nodes), ("pods", "flags interval;", pods)]
            {
                let set = format!("inet {name} {set}_{ip}");
                script += &format!("add set {set} {{ type {kind}_addr; {flags} }}\n");
                if !elements.is_empty() {
                    script += &format!("add element {set} {{ {} }}\n", elements.join(", "));
                }
            }
            let (nodes, pods) = (format!("@nodes_{ip}"), format!("@pods_{ip}"));
            let (from, to) = (format!("{ip} saddr"), format!("{ip} daddr"));
            let incoming = format!("{from} {nodes} {to} {local}");
            for (chain, rule) in [
                // Untracked packets cost no conntrack entry for each inner flow, and escape the
                // NAT that the inner packet's mark asks for.
                ("prerouting", format!("{incoming} notrack")),
                ("output", format!("{from} {local} {to} {nodes} notrack")),
                // One that is tracked was addressed to something else, such as a node port.
                ("input", format!("{incoming} ct state untracked accept")),
                ("input", format!("meta nfproto {kind} drop")),
                // Masquerading would give these the address of this node.
                ("forward", format!("{from} {pods} {to} != {pods} drop")),
                ("forward", format!("{from} != {nodes} {to} {nodes} drop")),
                ("forward", format!("{to} {nodes} ct status dnat drop")),
            ] {
                script += &format!("add rule inet {name} {chain} {vxlan} {rule}\n");
            }
        }
        script
    }
}
