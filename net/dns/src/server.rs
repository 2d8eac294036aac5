//! The server: its sockets, its tasks and its upstreams.

mod quota;
mod responses;
mod sockets;
mod tcp;
#[cfg(test)]
mod tests;
mod udp;

pub use sockets::Sockets;

use crate::{
    Error, ErrorKind, Zone,
    forward::{Forwarder, resolv_conf::ResolvConf},
    resolver::Resolver,
};
use luthier_env::{Cancel, Env, Task};
use luthier_macros::compiled_once;
use std::{
    io,
    net::{IpAddr, SocketAddr},
    path::PathBuf,
    sync::Arc,
    time::Duration,
};
use tokio::net::{TcpListener, UdpSocket};

const RELOAD_INTERVAL: Duration = Duration::from_secs(5);
/// The time for which a server that drains finishes its queries: that of a lookup, and a margin.
const DRAIN_TIMEOUT: Duration = Duration::from_millis(4500);

/// The settings of a [`Server`]. By default there is no upstream, and other names give SERVFAIL.
#[derive(Clone, Debug)]
pub struct Options {
    address: SocketAddr,
    resolv_conf: Option<PathBuf>,
    upstreams: Vec<SocketAddr>,
    aliases: Vec<IpAddr>,
}

impl Options {
    /// Listens on `address` for UDP and TCP. With port 0 the kernel chooses one port for both.
    ///
    /// No interface needs to have the address yet. Prefer it to an unspecified address, with which
    /// the kernel chooses the source of each UDP response by route.
    pub fn new(address: SocketAddr) -> Self {
        Self {
            address,
            resolv_conf: None,
            upstreams: vec![],
            aliases: vec![],
        }
    }

    /// Forwards to the name servers of this file, which is read again every five seconds. A file
    /// that is missing or names none is logged and gives no upstream.
    pub fn with_resolv_conf(mut self, path: impl Into<PathBuf>) -> Self {
        self.resolv_conf = Some(path.into());
        self
    }

    /// Forwards to these name servers, ahead of those of a resolv.conf.
    pub fn with_upstreams(mut self, upstreams: impl IntoIterator<Item = SocketAddr>) -> Self {
        self.upstreams = upstreams.into_iter().collect();
        self
    }

    /// Names other addresses that lead to this server, such as the cluster DNS address. They are
    /// never used as upstreams.
    pub fn with_aliases(mut self, aliases: impl IntoIterator<Item = IpAddr>) -> Self {
        self.aliases = aliases.into_iter().collect();
        self
    }

    /// Returns whether a query to `upstream` would arrive at this server.
    fn is_own(&self, upstream: SocketAddr) -> bool {
        let ip = upstream.ip();
        let own = self.address.ip();
        // Linux delivers what is sent to the unspecified address to loopback.
        let same_host = ip == own
            || (ip.is_unspecified() && own.is_loopback())
            || (own.is_unspecified() && std::net::UdpSocket::bind((ip, 0)).is_ok());
        self.aliases.contains(&ip) || (upstream.port() == self.address.port() && same_host)
    }

    /// Reads the resolv.conf and returns the upstreams to use. Blocks.
    fn load(&self) -> ResolvConf {
        let file = self.resolv_conf.as_deref().map(ResolvConf::read);
        let ResolvConf {
            name_servers,
            mut problems,
        } = file.unwrap_or_default();
        let all = self.upstreams.iter().copied().chain(name_servers);
        let (own, name_servers): (Vec<_>, Vec<_>) = all.partition(|u| self.is_own(*u));
        problems.extend(own.iter().map(|u| format!("{u} is this server itself")));
        if name_servers.is_empty() && self.resolv_conf.is_some() {
            problems.push("no name server, so names outside the cluster do not resolve".into());
        }
        ResolvConf {
            name_servers,
            problems,
        }
    }
}

/// A running DNS server. Dropping it stops it.
#[derive(Debug)]
pub struct Server {
    address: SocketAddr,
    env: Env,
    draining: Cancel,
    tasks: Vec<Task<()>>,
}

impl Server {
    /// Binds the address and serves `zone` on tasks of `env`.
    ///
    /// # Errors
    /// [`ErrorKind::Bind`] if the port is taken or needs privileges.
    #[compiled_once(Self)]
    pub async fn start(env: &Env, zone: Zone, options: Options) -> Result<Self, Error> {
        let sockets = Sockets::bind(options.address)?;
        Self::start_on(env, zone, options, &sockets).await
    }

    /// Serves `zone` on `sockets`, in place of the address in `options`. If several servers share
    /// them, one receives each query.
    ///
    /// # Errors
    /// [`ErrorKind::Bind`] if this process has too many open files.
    #[compiled_once(Self)]
    pub async fn start_on(
        env: &Env,
        zone: Zone,
        mut options: Options,
        sockets: &Sockets,
    ) -> Result<Self, Error> {
        let address = sockets.address();
        let failed = |error: io::Error| Error::new(ErrorKind::Bind, address, error);
        let [udp, tcp] = sockets.to_descriptors().map_err(failed)?;
        let udp = UdpSocket::from_std(udp.into()).map_err(failed)?;
        let tcp = TcpListener::from_std(tcp.into()).map_err(failed)?;
        options.address = address;

        let forwarder = Arc::new(Forwarder::new(env.clone()));
        let mut upstreams = Upstreams {
            env: env.clone(),
            options: Arc::new(options),
            forwarder: forwarder.clone(),
            loaded: ResolvConf::default(),
        };
        upstreams.reload().await;
        let resolver = Arc::new(Resolver { zone, forwarder });

        let draining = Cancel::new();
        let udp = udp::serve(env.clone(), udp, resolver.clone(), draining.clone());
        let tcp = tcp::serve(env.clone(), tcp, resolver, draining.clone());
        let mut tasks = vec![env.spawn("dns udp", udp), env.spawn("dns tcp", tcp)];
        if upstreams.options.resolv_conf.is_some() {
            tasks.push(env.spawn("dns resolv.conf", upstreams.follow(draining.clone())));
        }
        Ok(Self {
            address,
            env: env.clone(),
            draining,
            tasks,
        })
    }

    /// Returns the address that the server listens on, with the port that was bound.
    pub fn address(&self) -> SocketAddr {
        self.address
    }

    /// Returns the port, which is the same for UDP and TCP.
    pub fn port(&self) -> u16 {
        self.address.port()
    }

    /// Stops receiving, and responds to the queries in progress. A TCP connection that is still
    /// open after 4.5 seconds is closed.
    pub async fn drain(mut self) {
        self.draining.cancel();
        let finished = futures::future::join_all(self.tasks.iter_mut());
        if self.env.timeout(DRAIN_TIMEOUT, finished).await.is_err() {
            tracing::debug!("cluster DNS closes its remaining connections");
        }
    }

    /// Stops the server and waits for its tasks. Queries in progress get no response.
    pub async fn stop(mut self) {
        self.tasks.iter().for_each(Task::abort);
        for task in std::mem::take(&mut self.tasks) {
            let _aborted = task.await;
        }
    }
}

impl Drop for Server {
    fn drop(&mut self) {
        self.tasks.iter().for_each(Task::abort);
    }
}

/// Keeps a forwarder's upstreams equal to the configured ones.
struct Upstreams {
    env: Env,
    options: Arc<Options>,
    forwarder: Arc<Forwarder>,
    loaded: ResolvConf,
}

impl Upstreams {
    async fn follow(mut self, draining: Cancel) {
        loop {
            luthier_env::select! {
                () = draining.cancelled() => return,
                () = self.env.sleep(RELOAD_INTERVAL) => {}
            }
            self.reload().await;
        }
    }

    async fn reload(&mut self) {
        let options = self.options.clone();
        let Ok(loaded) = self.env.blocking(move || options.load()).await else {
            return;
        };
        if loaded.problems != self.loaded.problems {
            let path = self.options.resolv_conf.as_deref();
            let source = path.map_or("upstreams".into(), |path| path.to_string_lossy());
            for problem in &loaded.problems {
                tracing::warn!("cluster DNS: {source}: {problem}");
            }
        }
        // The first load is no change, and an empty list is among the problems.
        let old = &self.loaded.name_servers;
        let is_first = self.loaded == ResolvConf::default();
        if !is_first && !loaded.name_servers.is_empty() && loaded.name_servers != *old {
            let from = old;
            let to = &loaded.name_servers;
            tracing::warn!("cluster DNS: the name servers have changed from {from:?} to {to:?}");
        }
        self.forwarder.set_upstreams(loaded.name_servers.clone());
        self.loaded = loaded;
    }
}
