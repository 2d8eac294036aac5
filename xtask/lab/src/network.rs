//! Anonymous network namespaces. Each is destroyed with its last process and file descriptor.

use crate::{Outcome, find_program, output};
use nix::sched::{CloneFlags, unshare};
use std::{fs::File, net::Ipv4Addr, os::fd::AsRawFd, path::PathBuf, process::Command};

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

/// Hosts on one link, numbered from 0, and a switch between them that has an address too.
#[derive(Debug)]
pub struct Network {
    /// The hosts' namespaces, then the switch's.
    namespaces: Vec<File>,
}

impl Network {
    /// Creates the hosts, and permanently moves the calling thread to the switch's namespace.
    ///
    /// # Errors
    /// As [`isolate`].
    pub fn enter(hosts: usize) -> Outcome<Self> {
        let mut network = Self { namespaces: vec![] };
        for _ in 0..=hosts {
            isolate()?;
            let namespace = File::open("/proc/thread-self/ns/net")?;
            network.namespaces.push(namespace);
        }
        let (switch, program) = (hosts, ip()?);
        let ip =
            |host, line: &str| output(network.command(host).arg(&program).args(line.split(' ')));
        ip(switch, "link add name eth0 type bridge")?;
        for host in 0..hosts {
            let inside = network.path(host);
            let veth = format!("link add name port{host} type veth peer name eth0 netns {inside}");
            ip(switch, &veth)?;
            ip(switch, &format!("link set port{host} master eth0 up"))?;
        }
        for host in 0..=switch {
            let address = Self::address(host);
            ip(host, &format!("address add {address}/24 dev eth0"))?;
            ip(host, "link set eth0 up")?;
        }
        Ok(network)
    }

    /// Returns a host's address.
    pub fn address(host: usize) -> Ipv4Addr {
        Ipv4Addr::new(10, 77, 0, 1 + host as u8)
    }

    /// Returns the switch's address.
    pub fn switch(&self) -> Ipv4Addr {
        Self::address(self.namespaces.len() - 1)
    }

    /// Returns a command that runs its arguments on a host. The process is killed when the thread
    /// that started it ends.
    pub fn command(&self, host: usize) -> Command {
        let mut command = Command::new("setpriv");
        command.args(["--pdeathsig", "KILL", "nsenter"]);
        command.arg(format!("--net={}", self.path(host)));
        command
    }

    /// Returns the path of a host's namespace, for `nsenter --net=`.
    pub fn path(&self, host: usize) -> String {
        let descriptor = self.namespaces[host].as_raw_fd();
        format!("/proc/{}/fd/{descriptor}", std::process::id())
    }
}
