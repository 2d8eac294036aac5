//! The check of the name servers to which the cluster DNS forwards.

use super::{
    Findings, Problem, Skipped,
    start::{Start, skip_if},
};
use futures::future::join_all;
use luthier_env::Env;
use luthier_net_dns::ResolvConf;
use std::{
    io,
    net::{IpAddr, Ipv4Addr, Ipv6Addr, SocketAddr},
    path::Path,
    time::Duration,
};
use tokio::net::UdpSocket;

const SYSTEM_FILE: &str = "/etc/resolv.conf";
const ATTEMPTS: u32 = 3;
const ATTEMPT_TIMEOUT: Duration = Duration::from_secs(2);
/// A recursive query for the name servers of the root zone (RFC 1035, section 4.1).
const QUERY: [u8; 17] = [0x4c, 0x55, 1, 0, 0, 1, 0, 0, 0, 0, 0, 0, 0, 0, 2, 0, 1];

pub(super) async fn check(start: &Start<'_>) -> Findings {
    start.needs_containers()?;
    let given = start.node.network.resolv_conf.as_deref();
    let path = given.unwrap_or(Path::new(SYSTEM_FILE));
    skip_if(
        path == Path::new("/dev/null"),
        "--resolv-conf /dev/null names no server",
    )?;

    let ResolvConf {
        name_servers,
        problems,
        ..
    } = ResolvConf::read(path);
    let file = path.display();
    let fails = |cause: String| {
        Ok(vec![Problem::new(
            format!("{cause}, so names outside the cluster do not resolve"),
            format!(
                "put a working `nameserver` into {file}, or name another file with --resolv-conf"
            ),
        )])
    };
    if name_servers.is_empty() {
        let why = problems
            .first()
            .map(|why| format!(" ({why})"))
            .unwrap_or_default();
        return fails(format!("{file} has no usable name server{why}"));
    }

    let results = join_all(name_servers.iter().map(|to| query(&start.env, *to))).await;
    let errors = Vec::from_iter(results.into_iter().filter_map(Result::err));
    if errors.len() < name_servers.len() {
        return Ok(Vec::new());
    }
    // A cluster works without a network, and its DNS follows the file when one appears.
    if errors
        .iter()
        .all(|e| e.kind() == io::ErrorKind::NetworkUnreachable)
    {
        return Err(Skipped("the machine is offline"));
    }

    let failures = name_servers.iter().zip(errors);
    let failures = Vec::from_iter(failures.map(|(to, error)| format!("{}: {error}", to.ip())));
    fails(format!(
        "no name server in {file} responds ({})",
        failures.join("; ")
    ))
}

/// Succeeds if the server sends any response.
async fn query(env: &Env, server: SocketAddr) -> io::Result<()> {
    let any: IpAddr = match server {
        SocketAddr::V4(_) => Ipv4Addr::UNSPECIFIED.into(),
        SocketAddr::V6(_) => Ipv6Addr::UNSPECIFIED.into(),
    };
    let socket = UdpSocket::bind((any, 0)).await?;
    socket.connect(server).await?;

    let mut response = [0; 512];
    for _ in 0..ATTEMPTS {
        socket.send(&QUERY).await?;
        if let Ok(received) = env
            .timeout(ATTEMPT_TIMEOUT, socket.recv(&mut response))
            .await
        {
            return received.map(drop);
        }
    }
    Err(io::ErrorKind::TimedOut.into())
}
