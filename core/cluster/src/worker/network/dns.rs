//! Runs the node's DNS server on the gateway address and redirects the cluster DNS address to it.

use super::ptp::Opened;
use luthier_env::{Cancel, Env, error_chain};
use luthier_net_dns::{Error, Options, Server, Zone};
use std::{
    net::{Ipv4Addr, SocketAddrV4},
    path::PathBuf,
    time::Duration,
};

const DNS_PORT: u16 = 53;
const RETRY_INTERVAL: Duration = Duration::from_secs(10);

pub(super) async fn serve(
    env: Env,
    pods: Opened,
    zone: Zone,
    resolv_conf: Option<PathBuf>,
    stop: Cancel,
) {
    let resolv_conf = resolv_conf.unwrap_or_else(|| "/etc/resolv.conf".into());
    let start = async |gateway: Ipv4Addr| -> Result<Server, Error> {
        let address = match pods.nft {
            // An ephemeral port leaves port 53 free for a resolver on the host.
            Some(_) => (gateway, 0),
            None => (pods.dns_address, DNS_PORT),
        };
        let options = Options::new(address.into())
            .with_resolv_conf(&resolv_conf)
            .with_aliases([pods.dns_address.into()]);
        Server::start(&env, zone.clone(), options).await
    };
    let follow_gateway = async {
        let mut gateway = pods.ptp.next_gateway(None).await;
        loop {
            match start(gateway).await {
                Ok(server) => {
                    let address = SocketAddrV4::new(gateway, server.port());
                    if let Err(e) = pods.ptp.redirect_dns(address).await {
                        tracing::warn!("pods cannot reach the DNS server yet: {e}");
                    }
                    gateway = pods.ptp.next_gateway(Some(gateway)).await;
                    server.stop().await;
                }
                Err(e) => {
                    tracing::error!("this node has no cluster DNS: {}", error_chain(&e));
                    env.sleep(RETRY_INTERVAL).await;
                    gateway = pods.ptp.next_gateway(None).await;
                }
            }
        }
    };
    luthier_env::select! {
        () = stop.cancelled() => {}
        () = follow_gateway => {}
    }
}
