//! Runs the node's DNS servers on its gateway addresses and redirects the cluster DNS to them.

use super::linux::Opened;
use ipnet::IpNet;
use luthier_env::{Cancel, Env, error_chain};
use luthier_net_dns::{Error, Options, Server, Zone};
use std::{
    net::{IpAddr, Ipv4Addr, SocketAddr},
    path::PathBuf,
    time::Duration,
};

const DNS_PORT: u16 = 53;
const RETRY_INTERVAL: Duration = Duration::from_secs(10);
/// Offset of the cluster DNS address in the Service range, as in k3s.
const ADDRESS_INDEX: u32 = 10;
/// The cluster DNS address in the default Service range.
const DEFAULT_ADDRESS: IpAddr = IpAddr::V4(Ipv4Addr::new(10, 43, 0, 10));

/// Returns the `given` addresses of the cluster DNS, or else one in the first Service range of each
/// family. The error is the address to assume if there are neither.
pub(super) fn addresses(given: &[IpAddr], services: &[IpNet]) -> Result<Vec<IpAddr>, IpAddr> {
    if !given.is_empty() {
        return Ok(given.to_vec());
    }
    let first = services.first().ok_or(DEFAULT_ADDRESS)?;
    let other = services
        .iter()
        .find(|r| r.addr().is_ipv6() != first.addr().is_ipv6());
    let tenth = |range: &IpNet| {
        let address = match range.network() {
            IpAddr::V4(ip) => IpAddr::V4(u32::from(ip).saturating_add(ADDRESS_INDEX).into()),
            IpAddr::V6(ip) => {
                IpAddr::V6(u128::from(ip).saturating_add(ADDRESS_INDEX.into()).into())
            }
        };
        address.min(range.broadcast())
    };
    Ok([first].into_iter().chain(other).map(tenth).collect())
}

pub(super) async fn serve(
    env: Env,
    node: Opened,
    zone: Zone,
    resolv_conf: Option<PathBuf>,
    stop: Cancel,
) {
    let resolv_conf = resolv_conf.unwrap_or_else(|| "/etc/resolv.conf".into());
    let start = async |gateway: IpAddr, dns: IpAddr| -> Result<Server, Error> {
        let address = match node.nft {
            // An ephemeral port leaves port 53 free for a resolver on the host.
            Some(_) => (gateway, 0),
            None => (dns, DNS_PORT),
        };
        let options = Options::new(address.into())
            .with_resolv_conf(&resolv_conf)
            .with_aliases(node.dns_addresses.clone());
        Server::start(&env, zone.clone(), options).await
    };
    let follow_gateways = async {
        let mut gateways = node.engine.next_gateways(&[]).await;
        loop {
            let (mut servers, mut is_complete) = (vec![], true);
            for dns in node.dns_addresses.clone() {
                let Some(&gateway) = gateways.iter().find(|ip| ip.is_ipv6() == dns.is_ipv6())
                else {
                    continue;
                };
                match start(gateway, dns).await {
                    Ok(server) => servers.push((SocketAddr::new(gateway, server.port()), server)),
                    Err(e) => {
                        tracing::error!(
                            "this node has no cluster DNS at {dns}: {}",
                            error_chain(&e)
                        );
                        is_complete = false;
                    }
                }
            }
            let addresses = Vec::from_iter(servers.iter().map(|(address, _)| *address));
            if let Err(e) = node.engine.redirect_dns_to(addresses).await {
                tracing::warn!("pods cannot reach the DNS server yet: {e}");
            }
            if !is_complete {
                env.sleep(RETRY_INTERVAL).await;
                gateways.clear();
            }
            gateways = node.engine.next_gateways(&gateways).await;
            for (_, server) in servers {
                server.stop().await;
            }
        }
    };
    luthier_env::select! {
        () = stop.cancelled() => {}
        () = follow_gateways => {}
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn dns_is_at_the_tenth_address_of_the_first_service_range_of_each_family() {
        for (ranges, expected) in [
            ("10.43.0.0/16 10.44.0.0/16", "[10.43.0.10]"),
            ("fd00::/108 10.43.0.0/16", "[fd00::a, 10.43.0.10]"),
            ("10.43.0.0/29", "[10.43.0.7]"),
        ] {
            let ranges = Vec::from_iter(ranges.split(' ').map(|r| r.parse().unwrap()));
            assert_eq!(format!("{:?}", addresses(&[], &ranges).unwrap()), expected);
        }
        assert_eq!(addresses(&[], &[]), Err(DEFAULT_ADDRESS));
    }
}
