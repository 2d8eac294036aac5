//! The routers that put a host behind NAT, as those of homes and offices do.

use super::{Network, Topology, addresses, ip, isolate};
use crate::{
    Outcome, find_program,
    machine::{Machine, path_of},
    output, within,
};
use std::{fs::File, net::Ipv4Addr};

/// The last byte of a router's address on its host's link.
const ROUTER_NUMBER: u8 = 254;
/// The last byte of the address that all hosts have at first, if theirs are equal.
const SHARED_NUMBER: u8 = 2;

/// A router lets in only replies and forwarded ports. If it accepted other packets itself, their
/// conntrack entries would take the ports that its host is about to use.
const RULES: &str = "table ip router {
    chain forwarded { type nat hook prerouting priority -100; }
    chain translated { type nat hook postrouting priority 100; oifname wan masquerade; }
    chain input { type filter hook input priority 0; iifname wan ct state new drop; }
    chain forward {
        type filter hook forward priority 0
        iifname wan ct state new ct status & dnat == 0 drop
    }
}";

impl Network {
    /// Returns the address at which the switch sees a host: its router's, if it is behind NAT.
    pub fn public_ipv4(&self, host: usize) -> Ipv4Addr {
        addresses(self.link(host), self.numbers[host]).0
    }

    /// Makes a host's router forget all connections, as after its restart.
    ///
    /// # Errors
    /// Fails if the host is not behind NAT, or without the program `conntrack`.
    pub fn forget_mappings(&self, host: usize) -> Outcome {
        self.on_router(host, "conntrack", &["-F"])
    }

    /// Makes a host's router choose a random port for each new connection, so that no peer can
    /// learn its port from another. Otherwise it keeps the host's port.
    ///
    /// # Errors
    /// Fails if the host is not behind NAT.
    pub fn randomize_ports(&self, host: usize) -> Outcome {
        let rule = "insert rule ip router translated oifname wan masquerade fully-random";
        self.on_router(host, "nft", &[rule])
    }

    /// Forwards a port of `protocol`, `tcp` or `udp`, from a host's router to the host.
    ///
    /// # Errors
    /// Fails if the host is not behind NAT.
    pub fn forward_port(&self, host: usize, protocol: &str, port: u16) -> Outcome {
        let rule = format!(
            "add rule ip router forwarded iifname wan {protocol} dport {port} dnat to {}",
            self.ipv4(host)
        );
        self.on_router(host, "nft", &[&rule])
    }

    pub(super) fn is_behind_nat(&self, host: usize) -> bool {
        let has_nat = matches!(
            self.topology,
            Some(Topology::Nat | Topology::NatWithEqualAddresses)
        );
        has_nat && (1..self.hosts()).contains(&host)
    }

    /// Returns the address of a host behind NAT.
    pub(super) fn private_ipv4(&self, host: usize) -> Ipv4Addr {
        let number = self.numbers[host];
        if self.topology != Some(Topology::NatWithEqualAddresses) {
            return Ipv4Addr::new(192, 168, self.link(host), number);
        }
        let is_renumbered = usize::from(number) != host + 1;
        let number = if is_renumbered { number } else { SHARED_NUMBER };
        Ipv4Addr::new(192, 168, 1, number)
    }

    /// Connects a host to its link through a new router.
    pub(super) fn plug_behind_nat(&mut self, host: usize) -> Outcome {
        let create = || -> Outcome<File> {
            isolate()?;
            std::fs::write("/proc/sys/net/ipv4/ip_forward", "1")?;
            Ok(File::open("/proc/thread-self/ns/net")?)
        };
        let router = within(&self.namespaces[host].network, create)??;
        let path = path_of(&router);
        self.routers.insert(host, Machine::on(router));

        self.connect_to_switch(host, "wan", &path)?;
        let inside = self.path(host);
        let veth = format!("link add name lan type veth peer name eth0 netns {inside}");
        let gateway = self.private_gateway(host);
        self.ip_on_router(host, &veth)?;
        self.ip_on_router(host, &format!("address add {gateway}/24 dev lan"))?;
        self.ip_on_router(host, "link set lan up")?;
        self.on_router(host, "nft", &[RULES])?;
        self.configure_behind_nat(host)
    }

    /// Gives a host and its router their current addresses, and default routes.
    pub(super) fn configure_behind_nat(&self, host: usize) -> Outcome {
        let public = self.public_ipv4(host);
        let switch = self.gateway(host).0;
        self.ip_on_router(host, "address flush dev wan scope global")?;
        self.ip_on_router(host, &format!("address add {public}/24 dev wan"))?;
        self.ip_on_router(host, "link set wan up")?;
        self.ip_on_router(host, &format!("route replace default via {switch}"))?;

        let private = self.private_ipv4(host);
        let gateway = self.private_gateway(host);
        self.ip(host, &format!("address add {private}/24 dev eth0"))?;
        self.ip(host, "link set eth0 up")?;
        self.ip(host, &format!("route replace default via {gateway}"))
    }

    fn private_gateway(&self, host: usize) -> Ipv4Addr {
        let [a, b, c, _] = self.private_ipv4(host).octets();
        Ipv4Addr::new(a, b, c, ROUTER_NUMBER)
    }

    fn ip_on_router(&self, host: usize, line: &str) -> Outcome {
        let mut command = self.router(host)?.command();
        output(command.arg(ip()?).args(line.split(' '))).map(drop)
    }

    fn on_router(&self, host: usize, program: &str, args: &[&str]) -> Outcome {
        let path = find_program(program).ok_or(format!("{program} is not installed"))?;
        output(self.router(host)?.command().arg(path).args(args)).map(drop)
    }

    fn router(&self, host: usize) -> Outcome<&Machine> {
        let router = self.routers.get(&host);
        Ok(router.ok_or(format!("host {host} is not behind NAT"))?)
    }
}
