//! Runs the node's DNS servers on its gateway addresses and redirects the cluster DNS to them.

pub(crate) mod standby;

use crate::{namespace::Machine, options::NetworkOptions};
use futures::future::{join, join_all};
use luthier_env::{Cancel, Env, error_chain};
use luthier_net::{Error, ErrorKind};
use luthier_net_dns::{Server, Sockets, Zone, ZoneFile};
use luthier_net_linux::PodNetwork;
use standby::{Config, Standby};
use std::{
    io,
    net::{IpAddr, SocketAddr},
    path::Path,
    time::Duration,
};

const DNS_PORT: u16 = 53;
const RETRY_INTERVAL: Duration = Duration::from_secs(10);
/// The time between the exit of a standby and the start of the next.
const RESTART_DELAY: Duration = Duration::from_secs(1);
/// The file in the network's directory that holds the last records.
const RECORDS_FILE: &str = "dns-records";

/// The records and the sockets of a node's DNS.
#[derive(Debug)]
pub(super) struct NodeDns {
    config: Config,
    pub(super) zone: Zone,
    /// Whether nftables redirects the DNS addresses to the sockets.
    is_redirected: bool,
    file: ZoneFile,
    sockets: Vec<Sockets>,
    /// The sockets are in the node's network. The servers and the standby run on the machine's,
    /// where the upstream servers are.
    machine: Machine,
}

impl NodeDns {
    /// Takes over the records and the sockets that an earlier process has left.
    pub(super) async fn open(
        env: &Env,
        options: &NetworkOptions,
        is_redirected: bool,
    ) -> Result<Self, Error> {
        let zone = Zone::new(&options.domain).map_err(|error| {
            Error::new(ErrorKind::Unsupported(error_chain(&error)), "serve", "DNS")
        })?;
        let absolute = |path: &Path| {
            std::path::absolute(path).map_err(|e| Error::io("use", path.display().to_string(), e))
        };
        let config = Config {
            run_dir: absolute(&options.run_dir)?,
            records: absolute(&options.directory.join(RECORDS_FILE))?.into(),
            pods_dir: absolute(&options.pods_dir)?.into(),
            resolv_conf: absolute(&options.resolv_conf)?.into(),
            domain: options.domain.clone(),
            aliases: options.dns.clone(),
        };

        let machine = options.machine.clone().unwrap_or_else(Machine::current);
        let own_env = env.clone();
        let run_dir = config.run_dir.clone();
        let inherit = async move { standby::inherit(&own_env, &run_dir).await };
        let inherited = machine.run(inherit).await;
        let sockets = inherited.unwrap_or_else(|error| {
            tracing::warn!("cannot take over the DNS sockets, so lookups may be lost: {error}");
            Vec::new()
        });
        let file = ZoneFile::restore(env, config.records.clone(), zone.clone()).await;
        Ok(Self {
            config,
            zone,
            file,
            sockets,
            is_redirected,
            machine,
        })
    }

    /// Returns the addresses of the sockets.
    pub(super) fn listening(&self) -> Vec<SocketAddr> {
        self.sockets.iter().map(Sockets::address).collect()
    }

    /// Answers queries and saves the records until `stop`.
    pub(super) async fn run(self, env: Env, engine: PodNetwork, stop: Cancel) {
        // The standby reads the file when it takes over, so the last save comes first.
        let saved = Cancel::new();
        let file = self.file.clone();
        let save = async {
            file.keep_saved(&env, stop).await;
            saved.cancel();
        };
        join(save, self.serve(&env, &engine, &saved)).await;
    }

    /// Keeps a server on each gateway, and a standby with their sockets, until `stop`.
    async fn serve(mut self, env: &Env, engine: &PodNetwork, stop: &Cancel) {
        let mut gateways = luthier_env::select! {
            () = stop.cancelled() => return,
            gateways = engine.next_gateways(&[]) => gateways,
        };
        let mut servers = Vec::new();
        let mut standby = None;

        // A round is never interrupted, or a standby could start after the network's removal.
        while !stop.is_cancelled() {
            let before = self.listening();
            let mut is_complete = self
                .listen(env, &bind_addresses(&self, &gateways), &mut servers)
                .await;
            if let Err(error) = engine.redirect_dns_to(self.listening()).await {
                tracing::warn!("pods cannot reach the DNS server yet: {error}");
            }

            if standby.is_none() || self.listening() != before {
                let started = self.replace_standby(env).await;
                is_complete &= started.is_ok();
                standby = started.unwrap_or_else(|error| {
                    tracing::warn!("cluster DNS will stop with this process: {error}");
                    None
                });
            }

            let standby_lost = async {
                match &mut standby {
                    Some(standby) => Standby::exited(standby).await,
                    None => std::future::pending().await,
                }
                tracing::warn!("the standby of the cluster DNS has exited; starting another");
                env.sleep(RESTART_DELAY).await;
            };
            luthier_env::select! {
                () = stop.cancelled() => {}
                next = engine.next_gateways(&gateways) => gateways = next,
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
                    tracing::error!("this node has no cluster DNS: {}", error_chain(&error));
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
fn bind_addresses(node: &NodeDns, gateways: &[IpAddr]) -> Vec<SocketAddr> {
    let bind_address = |dns: &IpAddr| {
        let gateway = gateways.iter().find(|ip| ip.is_ipv6() == dns.is_ipv6())?;
        Some(if node.is_redirected {
            // An ephemeral port leaves port 53 free for a resolver on the host.
            SocketAddr::new(*gateway, 0)
        } else {
            SocketAddr::new(*dns, DNS_PORT)
        })
    };
    node.config
        .aliases
        .iter()
        .filter_map(bind_address)
        .collect()
}

/// Returns whether binding `wanted` could have given `bound`.
fn satisfies(bound: SocketAddr, wanted: SocketAddr) -> bool {
    bound == wanted || (bound.ip() == wanted.ip() && wanted.port() == 0)
}

/// Kills the standby, and removes the saved records and customization.
pub(super) async fn purge(env: &Env, options: &NetworkOptions) -> luthier_net::Result<()> {
    let purged = async {
        standby::purge(env, &std::path::absolute(&options.run_dir)?).await?;
        ZoneFile::remove(&options.directory.join(RECORDS_FILE))
    };
    let failed = |error| Error::io("remove", "the cluster DNS", error);
    purged.await.map_err(failed)
}
