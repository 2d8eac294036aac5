//! A network namespace for each master, and one for the bridge between them and the clients.
//!
//! They have no names: each ends with its last process and file descriptor, however the run ends.

use super::ensure;
use crate::Outcome;
use nix::sched::{CloneFlags, unshare};
use std::{fs::File, net::Ipv4Addr, os::fd::AsRawFd, process::Command};

/// The machines, by number.
pub(super) const HOSTS: [usize; 3] = [0, 1, 2];
const SWITCH: usize = HOSTS.len();

pub(super) fn address(host: usize) -> Ipv4Addr {
    Ipv4Addr::new(10, 77, 0, 1 + host as u8)
}

pub(super) struct Network(Vec<File>);

impl Network {
    /// Makes it, and moves the calling thread to the bridge.
    pub(super) fn enter() -> Outcome<Self> {
        let mut network = Self(vec![]);
        for _ in 0..=SWITCH {
            unshare(CloneFlags::CLONE_NEWNET)
                .map_err(|e| format!("network namespaces need root: {e}"))?;
            network.0.push(File::open("/proc/thread-self/ns/net")?);
        }
        let ip = |host, line: &str| output(network.command(host).arg("ip").args(line.split(' ')));
        ip(SWITCH, "link add name eth0 type bridge")?;
        for host in HOSTS {
            let inside = network.path(host);
            ip(
                SWITCH,
                &format!("link add name port{host} type veth peer name eth0 netns {inside}"),
            )?;
            ip(SWITCH, &format!("link set port{host} master eth0 up"))?;
        }
        for host in 0..=SWITCH {
            ip(host, &format!("address add {}/24 dev eth0", address(host)))?;
            ip(host, "link set eth0 up")?;
            ip(host, "link set lo up")?;
        }
        Ok(network)
    }

    /// Runs its arguments on a host, as a process that does not outlive the thread which starts it.
    pub(super) fn command(&self, host: usize) -> Command {
        let mut command = Command::new("setpriv");
        command
            .args(["--pdeathsig", "KILL", "nsenter"])
            .arg(format!("--net={}", self.path(host)));
        command
    }

    /// Drops what goes to the peer port at the `input` or `output` hook of a host. Members write only on connections that they
    /// made, so messages still flow the other way.
    pub(super) fn cut(&self, host: usize, hook: &str) -> Outcome {
        let chain = format!("type filter hook {hook} priority 0; tcp dport 2380 drop;");
        self.nft(
            host,
            &format!("table ip cut {{ chain peers {{ {chain} }}; }}"),
        )
    }

    pub(super) fn heal(&self, host: usize) -> Outcome {
        self.nft(host, "delete table ip cut")
    }

    fn nft(&self, host: usize, script: &str) -> Outcome {
        output(self.command(host).args(["nft", script])).map(drop)
    }

    fn path(&self, host: usize) -> String {
        format!(
            "/proc/{}/fd/{}",
            std::process::id(),
            self.0[host].as_raw_fd()
        )
    }
}

/// What a command prints, which has to end well.
pub(super) fn output(command: &mut Command) -> Outcome<String> {
    let output = command.output().map_err(|e| format!("{command:?}: {e}"))?;
    let said = String::from_utf8_lossy(&output.stderr);
    ensure(output.status.success(), format!("{command:?}: {said}"))?;
    Ok(String::from_utf8(output.stdout)?)
}
