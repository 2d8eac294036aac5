//! Anonymous network namespaces. Each is destroyed with its last process and file descriptor.

mod nat;

use crate::{
    Outcome, find_program,
    machine::{Machine, path_of},
    output,
};
use nix::sched::{CloneFlags, setns, unshare};
use std::{
    collections::BTreeMap,
    fs::File,
    net::{Ipv4Addr, Ipv6Addr},
    path::{Path, PathBuf},
    process::Command,
};

/// Moves the calling thread into a new network namespace that has only loopback. Threads and
/// processes that it starts afterwards are in that namespace too.
///
/// # Errors
/// Fails without root or iproute2.
pub fn isolate() -> Outcome {
    unshare(CloneFlags::CLONE_NEWNET).map_err(|e| format!("network namespaces need root: {e}"))?;
    output(Command::new(ip()?).args(["link", "set", "lo", "up"])).map(drop)
}

fn ip() -> Outcome<PathBuf> {
    find_program("ip").ok_or_else(|| "ip is not installed: install iproute2".into())
}

/// The links of a [`Network`]. Host 0 is always on link 0.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Topology {
    /// All hosts share one link.
    Link,
    /// Each host has a link of its own, and the switch routes between them.
    Routed,
    /// Hosts 0 and 1 share a link, and each other host has one of its own.
    Mixed,
    /// As [`Routed`](Self::Routed), with each host but 0 behind a router that masquerades it and
    /// lets no connection in. Host `n` then has an address in `192.168.n.0/24`, and no IPv6.
    Nat,
    /// As [`Nat`](Self::Nat), with the address 192.168.1.2 on each of those hosts.
    NatWithEqualAddresses,
}

/// Hosts, numbered from 0, and a switch between them that has an address on every link.
///
/// Link `n` is `10.77.n.0/24` and `fd77:n::/64`. Addresses that end in 200 or more are never used.
#[derive(Debug)]
pub struct Network {
    /// The hosts' namespaces, then the switch's.
    namespaces: Vec<Machine>,
    /// The routers of the hosts behind NAT.
    routers: BTreeMap<usize, Machine>,
    /// The directory with each host's own files, after [`Network::separate_mounts`].
    files: Option<PathBuf>,
    /// The last byte of each host's addresses, then of the switch's.
    numbers: Vec<u8>,
    /// `None` for one link without IPv6 and default routes.
    topology: Option<Topology>,
}

impl Network {
    /// Creates hosts on one IPv4 link, without default routes, and permanently moves the calling
    /// thread to the switch's namespace.
    ///
    /// # Errors
    /// As [`isolate`].
    pub fn enter(hosts: usize) -> Outcome<Self> {
        Self::create(hosts, None)
    }

    /// As [`Network::enter`], with IPv4 and IPv6. The switch is every host's default gateway, and
    /// has routes only to its own links.
    ///
    /// # Errors
    /// As [`isolate`].
    pub fn enter_with(hosts: usize, topology: Topology) -> Outcome<Self> {
        Self::create(hosts, Some(topology))
    }

    fn create(hosts: usize, topology: Option<Topology>) -> Outcome<Self> {
        let mut network = Self {
            namespaces: vec![],
            routers: BTreeMap::new(),
            files: None,
            numbers: (1..=u8::try_from(hosts + 1)?).collect(),
            topology,
        };
        for _ in 0..=hosts {
            isolate()?;
            let namespace = File::open("/proc/thread-self/ns/net")?;
            network.namespaces.push(Machine::on(namespace));
        }
        let last_link = (0..hosts).map(|host| network.link(host)).max();
        for link in 0..=last_link.unwrap_or(0) {
            network.ip(hosts, &format!("link add name eth{link} type bridge"))?;
            network.configure(hosts, &format!("eth{link}"), link)?;
        }
        if topology.is_some() {
            network.sysctl(hosts, "ipv4/ip_forward", 1)?;
            network.sysctl(hosts, "ipv6/conf/all/forwarding", 1)?;
        }
        (0..hosts).try_for_each(|host| network.plug(host))?;
        Ok(network)
    }

    /// Returns the first IPv4 address of a host on link 0.
    pub fn address(host: usize) -> Ipv4Addr {
        Ipv4Addr::new(10, 77, 0, 1 + host as u8)
    }

    /// Returns a host's current IPv4 address.
    pub fn ipv4(&self, host: usize) -> Ipv4Addr {
        if self.is_behind_nat(host) {
            return self.private_ipv4(host);
        }
        self.public_ipv4(host)
    }

    /// Returns a host's current IPv6 address, which it has after [`Network::enter_with`].
    pub fn ipv6(&self, host: usize) -> Ipv6Addr {
        addresses(self.link(host), self.numbers[host]).1
    }

    /// Returns the switch's address on link 0.
    pub fn switch(&self) -> Ipv4Addr {
        Self::address(self.hosts())
    }

    /// Returns the switch's addresses on a host's link.
    pub fn gateway(&self, host: usize) -> (Ipv4Addr, Ipv6Addr) {
        addresses(self.link(host), self.numbers[self.hosts()])
    }

    /// Returns the number of hosts, without the switch.
    pub fn hosts(&self) -> usize {
        self.namespaces.len() - 1
    }

    /// Gives a host addresses on its link that no host has had, in place of its own. Behind NAT,
    /// its router gets a new address too.
    ///
    /// # Errors
    /// Fails if `ip` does, or if the link has no address left.
    pub fn renumber(&mut self, host: usize) -> Outcome {
        let next = self.numbers.iter().max().map(|last| last + 1);
        self.numbers[host] = next.filter(|&n| n < 200).ok_or("no address is left")?;
        self.ip(host, "address flush dev eth0 scope global")?;
        if self.is_behind_nat(host) {
            return self.configure_behind_nat(host);
        }
        self.configure(host, "eth0", self.link(host))
    }

    /// Removes a host's IPv4 address and routes.
    ///
    /// # Errors
    /// Fails if `ip` does.
    pub fn remove_ipv4(&self, host: usize) -> Outcome {
        self.ip(host, "-4 address flush dev eth0")
    }

    /// Gives each host a mount namespace with its own `/var/lib` and `/var/log`, which are kept in
    /// `directory` and start empty. Later [commands](Self::command) run in it, and their mounts
    /// are visible only there.
    ///
    /// # Errors
    /// Fails without root.
    pub fn separate_mounts(&mut self, directory: &Path) -> Outcome {
        self.files = Some(directory.to_owned());
        (0..self.hosts()).try_for_each(|host| self.mount_own_files(host))
    }

    /// Disconnects a host and replaces its namespaces with new ones, which have nothing but its
    /// addresses and files. Processes stay in the old namespaces.
    ///
    /// # Errors
    /// As [`isolate`].
    pub fn replace(&mut self, host: usize) -> Outcome {
        self.ip(self.hosts(), &format!("link delete port{host}"))?;
        let create = || -> Outcome<File> {
            isolate()?;
            Ok(File::open("/proc/thread-self/ns/net")?)
        };
        self.namespaces[host] = Machine::on(self.within(host, create)??);
        self.mount_own_files(host)?;
        self.plug(host)
    }

    /// Runs `work` on a thread in a host's namespace.
    ///
    /// # Errors
    /// Fails without root, or if `work` panics.
    pub fn within<T: Send>(&self, host: usize, work: impl FnOnce() -> T + Send) -> Outcome<T> {
        within(&self.namespaces[host].network, work)
    }

    /// Returns a command that runs its arguments on a host. The process is killed when the thread
    /// that started it ends. A node among them takes `/var/lib/kubelet` and the log directories
    /// only if they are [the host's own](Self::separate_mounts).
    pub fn command(&self, host: usize) -> Command {
        self.namespaces[host].command()
    }

    /// Returns the path of a host's namespace, for `nsenter --net=`.
    pub fn path(&self, host: usize) -> String {
        path_of(&self.namespaces[host].network)
    }

    /// Returns the path of a host's [mount namespace](Self::separate_mounts), if it has one, for
    /// `nsenter --mount=`.
    pub fn mounts_path(&self, host: usize) -> Option<String> {
        self.namespaces[host].mounts.as_ref().map(path_of)
    }

    pub(crate) fn machine(&self, host: usize) -> Outcome<Machine> {
        self.namespaces[host].try_clone()
    }

    fn mount_own_files(&mut self, host: usize) -> Outcome {
        let Some(directory) = &self.files else {
            return Ok(());
        };
        self.namespaces[host].separate_mounts(&directory.join(format!("var-{host}")))
    }

    fn link(&self, host: usize) -> u8 {
        match self.topology {
            _ if host == self.hosts() => 0,
            None | Some(Topology::Link) => 0,
            Some(Topology::Routed | Topology::Nat | Topology::NatWithEqualAddresses) => host as u8,
            Some(Topology::Mixed) => host.saturating_sub(1) as u8,
        }
    }

    /// Connects a host to its link.
    fn plug(&mut self, host: usize) -> Outcome {
        if self.is_behind_nat(host) {
            return self.plug_behind_nat(host);
        }
        self.connect_to_switch(host, "eth0", &self.path(host))?;
        self.configure(host, "eth0", self.link(host))
    }

    /// Creates `device` in the namespace at `path`, with its other end on a host's link.
    fn connect_to_switch(&self, host: usize, device: &str, path: &str) -> Outcome {
        let switch = self.hosts();
        let link = self.link(host);
        let veth = format!("link add name port{host} type veth peer name {device} netns {path}");
        self.ip(switch, &veth)?;
        self.ip(switch, &format!("link set port{host} master eth{link} up"))
    }

    /// Brings a device up with its addresses and, on a host, the default routes.
    fn configure(&self, host: usize, device: &str, link: u8) -> Outcome {
        let (ipv4, ipv6) = addresses(link, self.numbers[host]);
        self.ip(host, &format!("address add {ipv4}/24 dev {device}"))?;
        if self.topology.is_some() {
            // Duplicate address detection would keep the device silent for a second or two.
            self.sysctl(host, &format!("ipv6/conf/{device}/accept_dad"), 0)?;
            self.ip(host, &format!("address add {ipv6}/64 dev {device} nodad"))?;
        }
        if host == self.hosts() {
            // Otherwise a bridge takes the lowest address of its ports, which `replace` changes.
            let address = format!("02:77:00:00:{link:02x}:01");
            self.ip(host, &format!("link set {device} address {address}"))?;
        }
        self.ip(host, &format!("link set {device} up"))?;
        if self.topology.is_some() && host != self.hosts() {
            let (ipv4, ipv6) = self.gateway(host);
            self.ip(host, &format!("route replace default via {ipv4}"))?;
            self.ip(host, &format!("-6 route replace default via {ipv6}"))?;
        }
        Ok(())
    }

    fn ip(&self, host: usize, line: &str) -> Outcome {
        output(self.command(host).arg(ip()?).args(line.split(' '))).map(drop)
    }

    fn sysctl(&self, host: usize, name: &str, value: u8) -> Outcome {
        let write = || std::fs::write(format!("/proc/sys/net/{name}"), value.to_string());
        Ok((self.within(host, write)?).map_err(|e| format!("net/{name}: {e}"))?)
    }
}

/// Runs `work` on a thread in a network namespace. Sockets that it opens stay in the namespace.
///
/// # Errors
/// Fails without root, or if `work` panics.
pub fn within<T: Send>(namespace: &File, work: impl FnOnce() -> T + Send) -> Outcome<T> {
    let enter = || setns(namespace, CloneFlags::CLONE_NEWNET).map(|()| work());
    let result = std::thread::scope(|scope| scope.spawn(enter).join());
    Ok(result.map_err(|_| "a thread in a network namespace panicked")??)
}

fn addresses(link: u8, number: u8) -> (Ipv4Addr, Ipv6Addr) {
    let ipv6 = Ipv6Addr::new(0xfd77, link.into(), 0, 0, 0, 0, 0, number.into());
    (Ipv4Addr::new(10, 77, link, number), ipv6)
}
