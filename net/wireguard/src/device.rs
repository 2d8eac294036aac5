//! One WireGuard interface, in the kernel or in this process.

mod kernel;
mod userspace;

use crate::{
    key::{KeyPair, PublicKey},
    options::Implementation,
};
use ipnet::IpNet;
use luthier_env::Env;
use luthier_net_linux::netlink::Netlink;
use std::{
    collections::{BTreeMap, BTreeSet},
    fmt, io,
    net::SocketAddr,
    time::SystemTime,
};

/// The settings of a peer that only this node changes.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub(crate) struct PeerConfig {
    /// The destinations that are sent to the peer, and the only sources that it may send from.
    /// Those of all peers are disjoint.
    pub(crate) allowed: BTreeSet<IpNet>,
    /// The time between keepalives, or 0 for none.
    pub(crate) keepalive_seconds: u16,
}

#[derive(Clone, Debug, Default)]
pub(crate) struct PeerState {
    pub(crate) config: PeerConfig,
    /// It follows the source of the peer's authentic packets.
    pub(crate) endpoint: Option<SocketAddr>,
    pub(crate) last_handshake: Option<SystemTime>,
}

/// The operations of wg(8). The interface stays when the value is dropped.
pub(crate) trait Device: fmt::Debug + Send {
    /// Sets the private key. A different one ends all sessions.
    fn set_key(&mut self, key: &KeyPair) -> io::Result<()>;

    /// Adds or changes a peer, and keeps its session. Without `endpoint` it keeps that too.
    fn set_peer(
        &mut self,
        key: PublicKey,
        config: &PeerConfig,
        endpoint: Option<SocketAddr>,
    ) -> io::Result<()>;

    /// Removes a peer. Once this has returned, no packet of it is accepted.
    fn remove_peer(&mut self, key: PublicKey) -> io::Result<()>;

    /// Sets the endpoint of a peer whose session seems dead. If `is_urgent`, a handshake should
    /// start by the next packet; WireGuard's own timers take up to 15 seconds.
    fn connect(
        &mut self,
        key: PublicKey,
        config: &PeerConfig,
        endpoint: SocketAddr,
        is_urgent: bool,
    ) -> io::Result<()>;

    fn peers(&mut self) -> io::Result<BTreeMap<PublicKey, PeerState>>;

    /// Reports the MTU of the interface, beyond which packets are not padded.
    fn note_mtu(&mut self, _mtu: u32) {}

    /// Returns whether the device has stopped, and must be opened again.
    fn has_failed(&self) -> bool {
        false
    }
}

/// Returns the kernel's implementation if it has one, which may load its module.
pub(crate) fn best_implementation() -> io::Result<Implementation> {
    if kernel::is_available()? {
        Ok(Implementation::Kernel)
    } else {
        Ok(Implementation::Userspace)
    }
}

/// Takes over the interface `name`, or creates it, in place of one of the other implementation.
pub(crate) fn open(
    env: &Env,
    netlink: &Netlink,
    implementation: Implementation,
    name: &str,
    port: u16,
    key: &KeyPair,
) -> io::Result<Box<dyn Device>> {
    Ok(match implementation {
        Implementation::Kernel => Box::new(kernel::Kernel::open(env, netlink, name, port, key)?),
        Implementation::Userspace => {
            Box::new(userspace::Userspace::open(env, netlink, name, port, key)?)
        }
    })
}
