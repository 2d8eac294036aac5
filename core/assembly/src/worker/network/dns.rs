//! Runs the node's DNS servers on its gateway addresses and redirects the cluster DNS to them.

use super::{Context, DIRECTORY, linux::Opened};
use crate::{
    DataDir, Error,
    cluster_network::dns_addresses,
    data_dir::explain,
    dns_standby::{self, Config, Standby},
    rootless::Machine,
    worker::KUBELET_DIR,
};
use futures::future::{join, join_all};
use ipnet::IpNet;
use luthier_core::{Options, Runner};
use luthier_env::{Cancel, Env, error_chain};
use luthier_net_dns::{Server, Sockets, Zone, ZoneFile};
use luthier_net_kube::{DnsCustomization, DnsRecords};
use std::{
    io,
    net::{IpAddr, Ipv4Addr, SocketAddr},
    path::PathBuf,
    time::Duration,
};

const DNS_PORT: u16 = 53;
const RETRY_INTERVAL: Duration = Duration::from_secs(10);
/// The time between the exit of a standby and the start of the next.
const RESTART_DELAY: Duration = Duration::from_secs(1);
/// The cluster DNS address in the default Service range.
const DEFAULT_ADDRESS: IpAddr = IpAddr::V4(Ipv4Addr::new(10, 43, 0, 10));
/// The file in [`DIRECTORY`] that holds the last records.
const RECORDS_FILE: &str = "dns-records";

/// The addresses of the cluster DNS on one node.
#[derive(Clone, Debug)]
pub(super) struct Addresses {
    /// The name servers in the pods' resolv.conf.
    pub(super) of_pods: Vec<IpAddr>,
    /// Those, and the addresses of the Service `kube-dns` if the node overrides them.
    pub(super) served: Vec<IpAddr>,
}

impl Addresses {
    pub(super) fn of(cx: &Context, services: &[IpNet]) -> Self {
        let mut of_pods = dns_addresses(&cx.network.dns, services);
        if of_pods.is_empty() {
            let note = format!("no ServiceCIDR is known yet; cluster DNS is {DEFAULT_ADDRESS}");
            cx.settings.note(note);
            of_pods.push(DEFAULT_ADDRESS);
        }

        let mut served = of_pods.clone();
        for address in &cx.access.cluster_dns {
            // An address outside the ranges may be overridden because this machine needs it.
            if !served.contains(address) && services.iter().any(|range| range.contains(address)) {
                served.push(*address);
            }
        }
        Self { of_pods, served }
    }
}

/// The records and the sockets of a node's DNS.
#[derive(Debug)]
pub(super) struct NodeDns {
    config: Config,
    zone: Zone,
    file: ZoneFile,
    sockets: Vec<Sockets>,
    /// The sockets are in the node's network. The servers and the standby run on the machine's,
    /// where the upstream servers are.
    machine: Machine,
}

impl NodeDns {
    /// Takes over the records and the sockets that an earlier process has left.
    pub(super) async fn open(cx: &Context, zone: Zone) -> Result<Self, Error> {
        let absolute = |path: PathBuf| match std::path::absolute(&path) {
            Ok(absolute) => Ok(absolute.into_os_string()),
            Err(error) => Err(explain(&path, &error)),
        };
        let resolv_conf = cx.settings.resolv_conf.clone();
        let config = Config {
            run_dir: cx.data.run_dir()?,
            records: absolute(cx.data.join(DIRECTORY).join(RECORDS_FILE))?,
            pods_dir: absolute(cx.data.join(KUBELET_DIR).join("pods"))?,
            resolv_conf: absolute(resolv_conf.unwrap_or_else(|| "/etc/resolv.conf".into()))?,
            domain: cx.access.domain.clone(),
            aliases: Vec::new(),
        };

        let env = cx.env.clone();
        let run_dir = config.run_dir.clone();
        let inherit = async move { dns_standby::inherit(&env, &run_dir).await };
        let inherited = cx.machine.run(inherit).await;
        let sockets = inherited.unwrap_or_else(|error| {
            warn!("cannot take over the DNS sockets, so lookups may be lost: {error}");
            Vec::new()
        });
        let file = ZoneFile::restore(&cx.env, config.records.clone(), zone.clone()).await;
        Ok(Self {
            config,
            zone,
            file,
            sockets,
            machine: cx.machine.clone(),
        })
    }

    /// Returns the addresses of the sockets.
    pub(super) fn listening(&self) -> Vec<SocketAddr> {
        self.sockets.iter().map(Sockets::address).collect()
    }

    /// Adds the loops that follow the API, and the service that answers queries.
    pub(super) fn add_loops(mut self, cx: &Context, node: Opened, runner: &mut Runner) {
        self.config.aliases.clone_from(&node.dns.served);
        let records = DnsRecords::new(&cx.informers, self.zone.clone());
        runner.add(records, Options::default());

        let own_addresses = node
            .dns
            .served
            .iter()
            .chain(&cx.access.cluster_dns)
            .copied();
        let zone = self.zone.clone();
        let custom = DnsCustomization::new(&cx.env, &cx.informers, &cx.name, zone, own_addresses);
        runner.add(custom, Options::default());

        runner.service("dns", |env, stop| async move {
            // The standby reads the file when it takes over, so the last save comes first.
            let saved = Cancel::new();
            let file = self.file.clone();
            let save = async {
                file.keep_saved(&env, stop).await;
                saved.cancel();
            };
            join(save, self.serve(&env, &node, &saved)).await;
        });
    }

    /// Keeps a server on each gateway, and a standby with their sockets, until `stop`.
    async fn serve(mut self, env: &Env, node: &Opened, stop: &Cancel) {
        let mut gateways = luthier_env::select! {
            () = stop.cancelled() => return,
            gateways = node.engine.next_gateways(&[]) => gateways,
        };
        let mut servers = Vec::new();
        let mut standby = None;

        // A round is never interrupted, or a standby could start after the network's removal.
        while !stop.is_cancelled() {
            let before = self.listening();
            let mut is_complete = self
                .listen(env, &bind_addresses(node, &gateways), &mut servers)
                .await;
            if let Err(error) = node.engine.redirect_dns_to(self.listening()).await {
                warn!("pods cannot reach the DNS server yet: {error}");
            }

            if standby.is_none() || self.listening() != before {
                let started = self.replace_standby(env).await;
                is_complete &= started.is_ok();
                standby = started.unwrap_or_else(|error| {
                    warn!("cluster DNS will stop with this process: {error}");
                    None
                });
            }

            let standby_lost = async {
                match &mut standby {
                    Some(standby) => Standby::exited(standby).await,
                    None => std::future::pending().await,
                }
                warn!("the standby of the cluster DNS has exited; starting another");
                env.sleep(RESTART_DELAY).await;
            };
            luthier_env::select! {
                () = stop.cancelled() => {}
                next = node.engine.next_gateways(&gateways) => gateways = next,
                () = standby_lost => standby = None,
                () = env.sleep(RETRY_INTERVAL), if !is_complete => {}
            }
        }

        // The standby answers new queries while this process finishes those that it has received.
        drop(standby);
        join_all(servers.into_iter().map(Server::drain)).await;
    }

    async fn replace_standby(&mut self, env: &Env) -> io::Result<Option<Standby>> {
        let env = env.clone();
        let config = self.config.clone();
        let sockets = std::mem::take(&mut self.sockets);
        let replace = async move { (Standby::replace(&env, &config, &sockets).await, sockets) };

        let (started, sockets) = self.machine.run(replace).await;
        self.sockets = sockets;
        started
    }

    /// Leaves one server for each of `wanted`, and returns whether none is missing.
    async fn listen(
        &mut self,
        env: &Env,
        wanted: &[SocketAddr],
        servers: &mut Vec<Server>,
    ) -> bool {
        let is_wanted = |bound| wanted.iter().any(|address| satisfies(bound, *address));
        self.sockets.retain(|sockets| is_wanted(sockets.address()));
        servers.retain(|server| is_wanted(server.address()));

        let mut is_complete = true;
        for &address in wanted {
            if servers.iter().any(|s| satisfies(s.address(), address)) {
                continue;
            }
            match self.start_server(env, address).await {
                Ok(server) => servers.push(server),
                Err(error) => {
                    error!("this node has no cluster DNS: {}", error_chain(&error));
                    is_complete = false;
                }
            }
        }
        is_complete
    }

    async fn start_server(
        &mut self,
        env: &Env,
        address: SocketAddr,
    ) -> Result<Server, luthier_net_dns::Error> {
        let inherited = self
            .sockets
            .iter()
            .position(|s| satisfies(s.address(), address));
        let sockets = match inherited {
            Some(index) => self.sockets.remove(index),
            None => Sockets::bind(address)?,
        };

        let env = env.clone();
        let config = self.config.clone();
        let zone = self.zone.clone();
        let serve = async move { (config.serve(&env, &zone, &sockets).await, sockets) };
        let (server, sockets) = self.machine.run(serve).await;
        let server = server?;
        self.sockets.push(sockets);
        Ok(server)
    }
}

/// Returns the address at which the queries for each DNS address arrive.
fn bind_addresses(node: &Opened, gateways: &[IpAddr]) -> Vec<SocketAddr> {
    let bind_address = |dns: &IpAddr| {
        let gateway = gateways.iter().find(|ip| ip.is_ipv6() == dns.is_ipv6())?;
        Some(match node.nft {
            // An ephemeral port leaves port 53 free for a resolver on the host.
            Some(_) => SocketAddr::new(*gateway, 0),
            None => SocketAddr::new(*dns, DNS_PORT),
        })
    };
    node.dns.served.iter().filter_map(bind_address).collect()
}

/// Returns whether binding `wanted` could have given `bound`.
fn satisfies(bound: SocketAddr, wanted: SocketAddr) -> bool {
    bound == wanted || (bound.ip() == wanted.ip() && wanted.port() == 0)
}

/// Kills the standby, and removes the saved records and customization.
pub(super) async fn purge(env: &Env, data: &DataDir) -> luthier_net::Result<()> {
    let purged = async {
        let run_dir = data.run_dir().map_err(io::Error::other)?;
        dns_standby::purge(env, &run_dir).await?;
        ZoneFile::remove(&data.join(DIRECTORY).join(RECORDS_FILE))
    };
    let failed = |error| luthier_net::Error::io("remove", "the cluster DNS", error);
    purged.await.map_err(failed)
}
