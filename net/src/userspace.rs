use crate::{
    Error, ErrorKind, Frontend, IpFamily, Protocol, Result, Service, ServiceDataplane,
    ServiceDelta, ServiceState,
};
use async_trait::async_trait;
use ipnet::IpNet;
use luthier_env::{Env, Task};
use std::{
    collections::{BTreeMap, BTreeSet},
    fmt,
    net::{IpAddr, Ipv4Addr, Ipv6Addr, SocketAddr},
    sync::Arc,
};
use target::Target;

mod target;
mod tcp;
mod udp;

/// A [`ServiceDataplane`] in this process: it listens, and carries bytes to and fro.
///
/// It needs no rights and nothing of the kernel, and so it works anywhere; it costs a copy, and endpoints see this machine's address in place of the
/// client's. It serves node ports, and those services' own addresses that this machine has; others need the kernel and are passed over.
///
/// # Guarantees
/// New connections go to the endpoints in turn, or stay with their client's where the service says so; one that does not answer is passed over. A TCP
/// connection lasts until one of its ends closes it, whatever changes; a UDP exchange until its endpoint leaves or both are silent for two minutes.
/// A port without endpoints is closed, so that clients are refused at once.
///
/// The proxy never connects to one of its own listeners. Where an endpoint has the very address and
/// port of its frontend, the port is left to that endpoint. Source ranges are enforced.
///
/// # Bounds
/// 16,384 TCP connections (further ones wait in the kernel's queue), and 4,096 UDP exchanges a port (the longest silent one makes room).
#[derive(Debug)]
pub struct UserspaceProxy {
    env: Env,
    addresses: Vec<IpAddr>,
    local_ranges: Vec<IpNet>,
    /// One change at a time; new connections do not wait for it.
    inner: tokio::sync::Mutex<Inner>,
    connections: Arc<tokio::sync::Semaphore>,
}

#[derive(Debug, Default)]
struct Inner {
    state: ServiceState,
    ports: BTreeMap<(Protocol, SocketAddr), Port>,
}

/// A port that is served. It closes when this is dropped; connections go on.
struct Port {
    target: Arc<Target>,
    task: Task<()>,
}

impl fmt::Debug for Port {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{:?}", self.target)
    }
}

impl Drop for Port {
    fn drop(&mut self) {
        self.task.abort();
    }
}

impl UserspaceProxy {
    /// Serves node ports on `addresses` of this machine: its own, and loopback if programs here shall reach them too.
    pub fn new(env: &Env, addresses: impl IntoIterator<Item = IpAddr>) -> Self {
        Self {
            env: env.clone(),
            addresses: addresses.into_iter().collect(),
            local_ranges: vec![],
            inner: tokio::sync::Mutex::default(),
            connections: Arc::new(tokio::sync::Semaphore::new(16_384)),
        }
    }

    /// Also serves the service addresses in `ranges`, by listening on them.
    ///
    /// The machine must treat the ranges as its own, as after `ip route add local RANGE dev lo`. A
    /// program that listens on every address takes its port away from these services.
    pub fn with_local_ranges(mut self, ranges: impl IntoIterator<Item = IpNet>) -> Self {
        self.local_ranges = ranges.into_iter().collect();
        self
    }

    /// Returns the addresses that a frontend listens on.
    fn listeners(&self, frontend: &Frontend) -> Vec<SocketAddr> {
        let in_range = |address: &IpAddr| self.local_ranges.iter().any(|r| r.contains(address));
        let of_family = |address: &IpAddr| {
            let family = frontend.family;
            family.is_none_or(|family| family == IpFamily::of(*address))
        };
        let addresses = match frontend.address {
            Some(address) if self.addresses.contains(&address) || in_range(&address) => {
                vec![address]
            }
            Some(_) => vec![],
            None => self.addresses.iter().copied().filter(of_family).collect(),
        };
        let with_port = |address| SocketAddr::new(address, frontend.port);
        addresses.into_iter().map(with_port).collect()
    }

    /// Returns the sockets that `state` needs, each with the endpoints that it may connect to.
    fn wanted(&self, state: &ServiceState) -> BTreeMap<(Protocol, SocketAddr), Service> {
        let mut wanted = BTreeMap::new();
        for (frontend, service) in &state.services {
            let listeners = self.listeners(frontend);
            // Forwarding to the other endpoints instead could loop between two nodes' proxies.
            let mut endpoints = service.endpoints.iter();
            let self_served = endpoints.any(|e| listeners.contains(&dialed(e.address)));
            if !self_served && !service.endpoints.is_empty() {
                let entry = |address| ((frontend.protocol, address), service.clone());
                wanted.extend(listeners.into_iter().map(entry));
            }
        }
        let own: BTreeSet<_> = wanted.keys().copied().collect();
        wanted.retain(|(protocol, _), service| {
            let endpoints = &mut service.endpoints;
            endpoints.retain(|e| !own.contains(&(*protocol, dialed(e.address))));
            !endpoints.is_empty()
        });
        wanted
    }

    /// Opens and closes ports until they are what `inner.state` says, and tells what could not be had.
    async fn settle(&self, inner: &mut Inner, op: &'static str) -> Result<()> {
        let wanted = self.wanted(&inner.state);
        let closing = inner
            .ports
            .extract_if(.., |place, _| !wanted.contains_key(place));
        for (_, mut port) in closing.collect::<Vec<_>>() {
            port.task.abort();
            let _ = (&mut port.task).await; // its socket is closed then, and can be had by others
        }
        let mut refused = vec![];
        for ((protocol, address), service) in wanted {
            if let Some(port) = inner.ports.get(&(protocol, address)) {
                port.target.set(&service);
                continue;
            }
            let target = Arc::new(Target::new(&self.env, &service));
            match self.open(protocol, address, &target) {
                Ok(task) => {
                    let port = Port { target, task };
                    inner.ports.insert((protocol, address), port);
                }
                Err(e) => refused.push((format!("{} at {address}", service.name), e)),
            }
        }
        match refused.len() {
            0 => Ok(()),
            1 => {
                let (what, why) = refused.remove(0);
                Err(Error::io(op, what, why))
            }
            n => {
                let (what, why) = refused.remove(0);
                let text = format!("{n} ports could not be had, the first of them {what}: {why}");
                Err(Error::new(ErrorKind::Failed(text), op, "services"))
            }
        }
    }

    fn open(
        &self,
        protocol: Protocol,
        address: SocketAddr,
        target: &Arc<Target>,
    ) -> std::io::Result<Task<()>> {
        let name = format!("{protocol:?} {address}");
        let (env, target) = (self.env.clone(), target.clone());
        Ok(match protocol {
            Protocol::Tcp => {
                let (listener, most) = (tcp::listen(address)?, self.connections.clone());
                self.env
                    .spawn(name, tcp::serve(env, listener, target, most))
            }
            Protocol::Udp => {
                let socket = udp::bind(address)?;
                self.env.spawn(name, udp::serve(env, socket, target))
            }
            Protocol::Sctp => return Err(std::io::ErrorKind::Unsupported.into()),
        })
    }
}

/// Returns the address that a connection to `endpoint` arrives at.
fn dialed(endpoint: SocketAddr) -> SocketAddr {
    let address = match endpoint.ip().to_canonical() {
        IpAddr::V4(Ipv4Addr::UNSPECIFIED) => Ipv4Addr::LOCALHOST.into(),
        IpAddr::V6(Ipv6Addr::UNSPECIFIED) => Ipv6Addr::LOCALHOST.into(),
        address => address,
    };
    SocketAddr::new(address, endpoint.port())
}

#[async_trait]
impl ServiceDataplane for UserspaceProxy {
    async fn apply(&self, delta: &ServiceDelta) -> Result<()> {
        let mut inner = self.inner.lock().await;
        let applied = inner.state.apply(delta);
        applied.map_err(|kind| Error::new(kind, "apply", "services"))?;
        self.settle(&mut inner, "apply").await
    }

    async fn resync(&self, full: &ServiceState) -> Result<()> {
        let mut inner = self.inner.lock().await;
        inner.state = full.clone();
        self.settle(&mut inner, "resync").await
    }

    /// Nothing outside this process can take its listeners away.
    async fn verify(&self) -> Result<()> {
        Ok(())
    }
}

#[cfg(test)]
mod tests;
