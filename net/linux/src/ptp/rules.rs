//! The nftables table of the pod network, as text: guards, host ports, DNS and masquerading.

use crate::NodeId;
use ipnet::{IpNet, Ipv4Net};
use luthier_net::{HostPort, Protocol};
use std::{
    fmt,
    net::{Ipv4Addr, SocketAddrV4},
};

/// Everything that the table depends on. Its `Display` is the script that replaces the table in
/// one transaction.
#[derive(Clone, Debug)]
pub(super) struct Rules {
    pub(super) id: NodeId,
    /// The gateway address, with the prefix length of the node's pod range.
    pub(super) gateway: Option<Ipv4Net>,
    /// The destinations that see a pod's own address: pod ranges, and nodes with a route back.
    pub(super) cluster: Vec<IpNet>,
    /// Pods that have an address of an earlier range, to which no other node has a route.
    pub(super) stale: Vec<Ipv4Addr>,
    pub(super) host_ports: Vec<(HostPort, Ipv4Addr)>,
    /// The cluster's DNS address, and this node's server.
    pub(super) dns: Option<(Ipv4Addr, SocketAddrV4)>,
}

pub(super) fn protocol_name(protocol: Protocol) -> Option<&'static str> {
    match protocol {
        Protocol::Tcp => Some("tcp"),
        Protocol::Udp => Some("udp"),
        Protocol::Sctp => Some("sctp"),
        _ => None,
    }
}

impl Rules {
    fn pods(&self) -> String {
        format!("\"{}*\"", self.id.veth_prefix())
    }

    /// Runs before NAT: a Service may lead a pod to loopback, the pod itself may not go there.
    /// The `fib` rule holds even where `rp_filter` is loose for all interfaces.
    fn guard(&self) -> Vec<String> {
        let pods = self.pods();
        vec![
            "type filter hook prerouting priority -300".to_owned(),
            format!("iifname {pods} ip daddr 127.0.0.0/8 drop"),
            format!("iifname {pods} ip saddr 127.0.0.0/8 drop"),
            format!("iifname {pods} fib saddr . iif oif missing drop"),
        ]
    }

    fn host_ports(&self) -> Vec<String> {
        let rule = |(port, pod): &(HostPort, Ipv4Addr)| {
            let protocol = protocol_name(port.protocol)?;
            let address = port.address.map(|a| format!("ip daddr {a} "));
            let (address, from, to) = (address.unwrap_or_default(), port.host, port.workload);
            Some(format!(
                "{address}{protocol} dport {from} dnat to {pod}:{to}"
            ))
        };
        self.host_ports.iter().filter_map(rule).collect()
    }

    /// Runs after the chains of Services, so a Service at the DNS address takes precedence.
    fn destination_nat(&self, hook: &str) -> Vec<String> {
        let mut rules = vec![format!("type nat hook {hook} priority -99")];
        if hook == "prerouting" {
            // A neighbour on the link can address 127.0.0.1 too, and must not get its host ports.
            rules.push("ip daddr 127.0.0.0/8 return".to_owned());
        }
        if let Some((address, server)) = self.dns {
            let rule =
                |protocol| format!("ip daddr {address} {protocol} dport 53 dnat to {server}");
            rules.extend(["udp", "tcp"].map(rule));
        }
        if !self.host_ports.is_empty() {
            rules.push("fib daddr type local jump hostports".to_owned());
        }
        rules
    }

    fn source_nat(&self) -> Vec<String> {
        let mut rules = vec!["type nat hook postrouting priority 101".to_owned()];
        let Some(gateway) = self.gateway else {
            return rules;
        };
        let (pods, range, gateway) = (self.pods(), gateway.trunc(), gateway.addr());
        rules.push(format!(
            "oifname {pods} ip saddr 127.0.0.0/8 snat to {gateway}"
        ));
        let mut owners = Vec::from_iter(self.host_ports.iter().map(|(_, pod)| *pod));
        owners.dedup();
        let hairpin = |pod| format!("ip saddr {pod} ip daddr {pod} snat to {gateway}");
        rules.extend(owners.iter().map(hairpin));
        rules.push(format!("oifname {pods} return"));
        rules.push("oifname \"lo\" return".to_owned());
        if !self.stale.is_empty() {
            let stale = list(&self.stale);
            rules.push(format!("ip saddr {stale} masquerade fully-random"));
        }
        // nft rejects a set whose intervals overlap.
        let cluster = [&self.cluster[..], &[range.into()]].concat();
        let cluster = list(&IpNet::aggregate(&cluster));
        rules.push(format!(
            "ip saddr {range} ip daddr != {cluster} masquerade fully-random"
        ));
        rules
    }
}

impl fmt::Display for Rules {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let table = format!("table ip {}", self.id.table());
        writeln!(f, "add {table}\ndelete {table}\n{table} {{")?;
        for (name, rules) in [
            ("guard", self.guard()),
            ("hostports", self.host_ports()),
            ("prerouting", self.destination_nat("prerouting")),
            ("output", self.destination_nat("output")),
            ("postrouting", self.source_nat()),
        ] {
            writeln!(f, "  chain {name} {{")?;
            for rule in rules {
                writeln!(f, "    {rule};")?;
            }
            writeln!(f, "  }}")?;
        }
        writeln!(f, "}}")
    }
}

fn list(items: &[impl ToString]) -> String {
    let items = Vec::from_iter(items.iter().map(ToString::to_string));
    format!("{{ {} }}", items.join(", "))
}
