//! Keeps pods from the machine's loopback, apart from the ports of the node and of its pods.
//!
//! While the node's address is on loopback, the ports that a pod or a Service names are there too.
//! Naming a port does not make it the pod's: any program of the machine may be listening on it.

use super::Forwards;
use luthier_env::{Env, lock};
use luthier_net::Protocol;
use luthier_rootless::{PodSockets, Transport};
use std::{
    collections::{BTreeMap, BTreeSet},
    io,
    net::{IpAddr, SocketAddr},
    path::Path,
    sync::{Arc, Mutex},
};

/// The guard of the machine's loopback. Its calls must run on the machine's network.
#[derive(Debug)]
pub(super) struct Loopback {
    env: Env,
    /// The TCP addresses of the API and the kubelet.
    own: Mutex<BTreeSet<SocketAddr>>,
    /// Locked before a thread is taken, so that a flood of connections takes only one.
    sockets: Arc<tokio::sync::Mutex<PodSockets>>,
}

impl Loopback {
    pub(super) fn new(env: &Env, run_dir: &Path) -> Self {
        Self {
            env: env.clone(),
            own: Mutex::default(),
            sockets: Arc::new(PodSockets::new(run_dir).into()),
        }
    }

    /// Sets the TCP addresses of the node's own servers, which pods always reach.
    pub(super) fn set_own(&self, addresses: BTreeSet<SocketAddr>) {
        *lock(&self.own) = addresses;
    }

    /// Removes the relays that would lead to another program. After an error, none to a pod's port
    /// on loopback is left.
    pub(super) async fn restrict(&self, forwards: &mut Forwards) -> io::Result<()> {
        let is_guarded = |(protocol, _): &(Protocol, SocketAddr), target: &mut SocketAddr| {
            self.is_guarded(*protocol, *target)
        };
        let guarded = Vec::from_iter(forwards.extract_if(.., is_guarded));

        let mut wanted = BTreeMap::<_, BTreeSet<u16>>::new();
        for ((protocol, _), target) in &guarded {
            let ports = wanted.entry((*protocol, target.ip())).or_default();
            ports.insert(target.port());
        }
        for ((protocol, ip), ports) in &mut wanted {
            *ports = self.served(*protocol, *ip, ports.clone()).await?;
        }

        forwards.extend(guarded.into_iter().filter(|((protocol, _), target)| {
            wanted[&(*protocol, target.ip())].contains(&target.port())
        }));
        Ok(())
    }

    /// Fails unless a new connection may go to `target`. Since its relay was opened, the pod may
    /// have exited, and another program may have taken the port.
    pub(super) async fn admit(&self, protocol: Protocol, target: SocketAddr) -> io::Result<()> {
        if !self.is_guarded(protocol, target) {
            return Ok(());
        }
        let served = self.served(protocol, target.ip(), [target.port()].into());
        if served.await?.is_empty() {
            return Err(io::ErrorKind::ConnectionRefused.into());
        }
        Ok(())
    }

    fn is_guarded(&self, protocol: Protocol, target: SocketAddr) -> bool {
        let is_own = protocol == Protocol::Tcp && lock(&self.own).contains(&target);
        target.ip().to_canonical().is_loopback() && !is_own
    }

    async fn served(
        &self,
        protocol: Protocol,
        ip: IpAddr,
        ports: BTreeSet<u16>,
    ) -> io::Result<BTreeSet<u16>> {
        let transport = match protocol {
            Protocol::Tcp => Transport::Tcp,
            Protocol::Udp => Transport::Udp,
            _ => return Ok(BTreeSet::new()),
        };
        let mut sockets = self.sockets.clone().lock_owned().await;
        let search = move || sockets.served_ports(transport, ip.to_canonical(), &ports);
        self.env.blocking(search).await.map_err(io::Error::other)?
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use std::net::TcpListener;

    /// Returns a guard, with the listeners of the node's API and of another program.
    fn guard() -> (Loopback, [TcpListener; 2]) {
        let listeners = [(); 2].map(|()| TcpListener::bind("127.0.0.1:0").unwrap());
        let loopback = Loopback::new(&Env::real(), Path::new("/run/without-pods"));
        loopback.set_own([listeners[0].local_addr().unwrap()].into());
        (loopback, listeners)
    }

    #[tokio::test]
    async fn relay_to_another_program_on_loopback_is_removed() {
        let (loopback, listeners) = guard();
        let [api, private] = listeners.each_ref().map(|one| one.local_addr().unwrap());
        let public = SocketAddr::from(([192, 0, 2, 1], private.port()));
        let relay = |at| ((Protocol::Tcp, at), at);
        let mut forwards = Forwards::from([api, private, public].map(relay));

        loopback.restrict(&mut forwards).await.unwrap();

        assert_eq!(forwards, Forwards::from([api, public].map(relay)));
    }

    #[tokio::test]
    async fn connection_to_another_program_on_loopback_is_refused() {
        let (loopback, listeners) = guard();
        let [api, private] = listeners.each_ref().map(|one| one.local_addr().unwrap());

        loopback.admit(Protocol::Tcp, api).await.unwrap();
        for (protocol, target) in [(Protocol::Tcp, private), (Protocol::Udp, api)] {
            let error = loopback.admit(protocol, target).await.unwrap_err();
            assert_eq!(error.kind(), io::ErrorKind::ConnectionRefused);
        }
    }
}
