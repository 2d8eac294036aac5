//! The checks of nftables, the firewall, forwarding and ports.

use super::{
    Findings, Problem, Skipped,
    start::{Start, skip_if},
};
use crate::{denial, server::bind_address};
use luthier_assembly::{DataDir, Defaults};
use luthier_env::{Right, Rights};
use luthier_net::ErrorKind;
use luthier_net_linux::{FirewallState, Obstacle, check_nftables, find_firewalls};
use nix::unistd::{AccessFlags, access};
use std::{
    io,
    net::{IpAddr, Ipv4Addr, SocketAddr},
};
use tokio::net::TcpSocket;

const FORWARDING_SYSCTL: &str = "/proc/sys/net/ipv4/ip_forward";
const NETWORK_DENIED: &str = "root may not change the network here, so pods get none of their own";

pub(super) async fn nft(start: &Start<'_>) -> Findings {
    start.needs_pod_network()?;
    let is_rootless = start.namespaces.as_ref().is_some_and(Result::is_ok);
    if !is_rootless {
        start.needs_root()?;
        if let Err(missing) = start.rights.require(Right::Network) {
            let remedy = format!("give the process {missing}");
            return Ok(vec![Problem::new(NETWORK_DENIED, remedy)]);
        }
    }
    let Err(error) = check_nftables(&start.env).await else {
        return Ok(Vec::new());
    };
    let is_installed = !matches!(error.kind, ErrorKind::Unsupported(_));
    skip_if(
        is_rootless && is_installed,
        "only the node can try its rules",
    )?;

    Ok(vec![match &error.kind {
        ErrorKind::Unsupported(_) => Problem::new(
            "nft is not installed, so pods have no masquerading, host ports or NetworkPolicy",
            "install the package nftables",
        ),
        ErrorKind::Denied(_) => Problem::new(
            NETWORK_DENIED,
            "allow nftables in the seccomp or security profile of the process. In a container, \
             run it with --privileged",
        ),
        other => {
            let effect = "the rules for Services cannot be loaded";
            match Obstacle::of(&error) {
                Some(obstacle) => blocked(effect, obstacle),
                None => Problem::new(
                    format!("{effect}: {other}"),
                    "see docs/operate/firewalls.md",
                ),
            }
        }
    }])
}

pub(super) async fn firewall(start: &Start<'_>) -> Findings {
    start.needs_pod_network()?;
    start.needs_root()?;
    let reports = find_firewalls(&start.env).await;
    let reports = reports.map_err(|_| Skipped("the rules cannot be listed"))?;

    let mut problems = Vec::new();
    let mut is_incomplete = false;
    for report in reports {
        if let Some(obstacle) = &report.obstacle {
            let name = &report.name;
            let effect = format!("{name} denies by default, and the node cannot open it for pods");
            problems.push(blocked(&effect, obstacle));
        }
        // Such a table is most often empty, so the node passes over it too.
        is_incomplete |= matches!(report.state, FirewallState::Unknown(_));
    }
    skip_if(
        is_incomplete && problems.is_empty(),
        "a table of iptables cannot be read",
    )?;
    Ok(problems)
}

fn blocked(effect: &str, obstacle: &Obstacle) -> Problem {
    Problem::new(format!("{effect}: {}", obstacle.cause), obstacle.remedy)
}

pub(super) fn forwarding(start: &Start<'_>) -> Findings {
    start.needs_pod_network()?;
    start.needs_root()?;

    // A node also sets the sysctls of its own interfaces, so it is not enough that this one is 1.
    let denied = access(FORWARDING_SYSCTL, AccessFlags::W_OK).err().map(|errno| {
        Problem::new(
            format!(
                "{FORWARDING_SYSCTL} cannot be written ({}), so the node cannot route for its pods",
                errno.desc()
            ),
            "run `mount -o remount,rw /proc/sys`. In a container, run it with --privileged",
        )
    });
    Ok(Vec::from_iter(denied))
}

/// Checks the ports that a start cannot do without. A kubelet whose port is not given picks a free
/// one. `--node-ip` is not checked, because it may be an address that NAT forwards here.
pub(super) fn ports(start: &Start<'_>) -> Findings {
    start.needs_no_process()?;
    let server = start.server;

    let mut wanted = Vec::new();
    if start.is_agent {
        let metrics = start.args.metrics_bind_address;
        wanted.extend(metrics.map(|at| (at, "--metrics-bind-address", "--metrics-bind-address")));
    } else {
        let ip = bind_address(server);
        let api = SocketAddr::new(ip, server.https_listen_port);
        wanted.push((api, "--https-listen-port", "--bind-address"));

        let clustering = &server.clustering;
        let had_peers = DataDir::has_own(start.data_dir, "peer-address");
        if clustering.cluster_init || clustering.server.is_some() || had_peers {
            let peers = SocketAddr::new(ip, clustering.peer_port);
            wanted.push((peers, "--peer-port", "--bind-address"));
        }
    }
    if start.needs_node().is_ok() {
        // The parser of the flags has reported a damaged record.
        let defaults = Defaults::of(start.data_dir).unwrap_or(Defaults::LATEST);
        let (ip, ip_flag) = match crate::node::kubelet_addresses(
            server,
            start.node.defaults.unwrap_or(defaults),
        )[..]
        {
            [only] if server.bind_address == Some(only) => (only, "--bind-address"),
            [only] if start.node.kubelet_address.is_some() => (only, "--kubelet-arg address"),
            [only] => (only, "--node-ip"),
            _ => (IpAddr::from(Ipv4Addr::UNSPECIFIED), "--node-ip"),
        };
        let kubelet = start
            .node
            .kubelet_port
            .map(|port| SocketAddr::new(ip, port));
        wanted.extend(kubelet.map(|at| (at, "--kubelet-port", ip_flag)));
    }

    let mut problems = Vec::new();
    for (address, port_flag, ip_flag) in wanted {
        if let Err(error) = reserve(address) {
            problems.push(port_problem(address, port_flag, ip_flag, &error));
        }
    }
    problems.dedup();
    Ok(problems)
}

/// Binds `address` for a moment, without listening, so that a server which starts now still can.
fn reserve(address: SocketAddr) -> io::Result<()> {
    let socket = match address {
        SocketAddr::V4(_) => TcpSocket::new_v4()?,
        SocketAddr::V6(_) => TcpSocket::new_v6()?,
    };
    socket.set_reuseaddr(true)?;
    socket.bind(address)
}

fn port_problem(address: SocketAddr, port_flag: &str, ip_flag: &str, error: &io::Error) -> Problem {
    let (ip, port) = (address.ip(), address.port());
    match error.kind() {
        io::ErrorKind::AddrInUse => Problem::new(
            format!("port {port} is in use"),
            format!(
                "stop the program that `ss -ltnp sport = {port}` names, or choose another port \
                 with {port_flag}"
            ),
        ),
        io::ErrorKind::PermissionDenied => Problem::new(
            format!("this process may not listen on port {port}"),
            denial::remedy(
                Rights::probe(),
                Right::LowPorts,
                &format!("choose a port above 1023 with {port_flag}"),
            ),
        ),
        io::ErrorKind::AddrNotAvailable => Problem::new(
            format!("{ip} is not an address of this machine"),
            format!("remove {ip_flag}, or give it an address that `ip address` lists"),
        ),
        _ => Problem::new(
            format!("cannot listen on {address}: {error}"),
            format!("choose another address with {ip_flag}"),
        ),
    }
}
