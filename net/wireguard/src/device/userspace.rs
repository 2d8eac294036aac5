//! WireGuard in this process: boringtun's protocol between a TUN interface and a UDP socket.
//!
//! One thread encrypts, and another decrypts and runs the timers. Neither has a queue: what it
//! cannot keep up with is dropped by the kernel.
//!
//! Each direction thus uses at most one core. The threads move up to 64 datagrams in a call, with
//! UDP segmentation and coalescing; the TUN device has no offloads. boringtun provides the
//! handshake, the sessions and their timers. This module adds the check of source addresses,
//! padding, a limit for handshakes, and replies from the address to which a peer has sent.

mod peers;
mod session;
mod socket;

use super::{Device, PeerConfig, PeerState};
use crate::{
    events::{Events, Thread},
    key::{KeyPair, PublicKey},
    link,
    options::{ETHERNET_MTU_BYTES, PADDING_BYTES},
    sys,
    udp::MAX_DATAGRAM_BYTES,
};
use boringtun::noise::Tunn;
use luthier_env::{Env, lock};
use luthier_net_linux::netlink::{Netlink, is};
use nix::errno::Errno;
use peers::Peers;
use socket::{Batch, Socket};
use std::{
    collections::BTreeMap,
    fmt,
    fs::File,
    io::{self, Read, Write},
    net::SocketAddr,
    sync::{
        Arc, PoisonError, RwLock, RwLockReadGuard, RwLockWriteGuard,
        atomic::{AtomicUsize, Ordering::Relaxed},
    },
    time::Duration,
};

/// boringtun's timers have whole seconds.
const TICK_INTERVAL: Duration = Duration::from_secs(1);
/// The reads between two chances for a change of the peers.
const MAX_BATCH_READS: usize = 64;

pub(super) struct Userspace {
    threads: [Thread; 2],
    shared: Arc<Shared>,
}

struct Shared {
    env: Env,
    tun: File,
    socket: Socket,
    /// The threads hold the read lock while they handle packets.
    peers: RwLock<Peers>,
    mtu: AtomicUsize,
}

impl Userspace {
    pub(super) fn open(
        env: &Env,
        netlink: &Netlink,
        name: &str,
        port: u16,
        key: &KeyPair,
    ) -> io::Result<Self> {
        let tun = match sys::open_tun(name) {
            // An interface of another type has the name.
            Err(e) if is(&e, Errno::EINVAL) => {
                link::delete(netlink, name)?;
                sys::open_tun(name)
            }
            opened => opened,
        };
        let shared = Arc::new(Shared {
            env: env.clone(),
            tun: tun.map_err(|e| tun_error(name, &e))?,
            socket: Socket::bind(port)?,
            peers: RwLock::new(Peers::new(key, env.fresh_rng("wireguard-indexes"))),
            mtu: AtomicUsize::new(ETHERNET_MTU_BYTES as usize),
        });

        let outgoing = Events::new()?;
        outgoing.add(&shared.tun, 0)?;
        let incoming = Events::new()?;
        incoming.add(&shared.socket, 0)?;

        let sender = shared.clone();
        let receiver = shared.clone();
        let threads = [
            Thread::start("wg-send", outgoing, move |events| sender.send(events))?,
            Thread::start("wg-receive", incoming, move |events| {
                receiver.receive(events);
            })?,
        ];
        Ok(Self { threads, shared })
    }
}

fn tun_error(name: &str, error: &io::Error) -> io::Error {
    let remedy = if is(error, Errno::EBUSY) {
        "another process of this node has it open"
    } else {
        "run `modprobe wireguard` or `modprobe tun`, or give the container that device"
    };
    let message = format!(
        "cannot create {name} with {}: {error}; {remedy}",
        sys::TUN_PATH
    );
    io::Error::new(error.kind(), message)
}

impl Shared {
    fn read(&self) -> RwLockReadGuard<'_, Peers> {
        self.peers.read().unwrap_or_else(PoisonError::into_inner)
    }

    fn write(&self) -> RwLockWriteGuard<'_, Peers> {
        self.peers.write().unwrap_or_else(PoisonError::into_inner)
    }

    /// Encrypts the interface's packets, until the device is dropped or the interface deleted.
    fn send(&self, events: &Events) {
        let mut buffer = vec![0; MAX_DATAGRAM_BYTES];
        let mut batch = Batch::new(&self.socket);
        while events.wait(None).is_some() {
            let peers = self.read();
            let mtu = self.mtu.load(Relaxed);
            for _ in 0..MAX_BATCH_READS {
                let length = match (&self.tun).read(&mut buffer) {
                    Ok(length) => length,
                    Err(e) if is(&e, Errno::EAGAIN) || is(&e, Errno::EINTR) => break,
                    Err(e) => return tracing::warn!("cannot read the WireGuard interface: {e}"),
                };
                let destination = Tunn::dst_address(&buffer[..length]);
                let Some(peer) = destination.and_then(|address| peers.owner_of(address)) else {
                    continue;
                };

                // boringtun omits the padding, which hides a packet's exact length.
                let padded = length.next_multiple_of(PADDING_BYTES).min(mtu).max(length);
                buffer[length..padded].fill(0);

                // The lock is released before the system call, for the sake of the replies.
                let packet = &buffer[..padded];
                let sealed = lock(peer).seal(&peers.identity, &self.socket, packet, batch.room());
                if let Some((endpoint, length)) = sealed {
                    batch.push(endpoint, length);
                }
            }
            batch.flush();
        }
    }

    /// Decrypts the socket's datagrams and runs the timers, until the device is dropped.
    fn receive(&self, events: &Events) {
        let mut buffer = vec![0; MAX_DATAGRAM_BYTES];
        let mut plain = vec![0; MAX_DATAGRAM_BYTES];
        let mut next_tick = self.env.now() + TICK_INTERVAL;
        while events.wait(Some(next_tick - self.env.now())).is_some() {
            let peers = self.read();
            if self.env.now() >= next_tick {
                next_tick = self.env.now() + TICK_INTERVAL;
                peers.tick(&self.env, &self.socket);
            }

            for _ in 0..MAX_BATCH_READS {
                let Some((from, datagrams)) = self.socket.receive(&mut buffer) else {
                    break;
                };
                for datagram in datagrams {
                    if let Some(packet) = peers.open(&self.socket, from, datagram, &mut plain) {
                        // As on any link, a packet that the kernel does not take is lost.
                        let _ = (&self.tun).write(packet);
                    }
                }
            }
        }
    }
}

impl Device for Userspace {
    fn set_key(&mut self, key: &KeyPair) -> io::Result<()> {
        self.shared.write().set_key(key);
        Ok(())
    }

    fn set_peer(
        &mut self,
        key: PublicKey,
        config: &PeerConfig,
        endpoint: Option<SocketAddr>,
    ) -> io::Result<()> {
        let mut peers = self.shared.write();
        let peer = peers.set(key, config);
        if let Some(endpoint) = endpoint {
            lock(&peer).set_endpoint(endpoint);
        }
        Ok(())
    }

    fn remove_peer(&mut self, key: PublicKey) -> io::Result<()> {
        self.shared.write().remove(key);
        Ok(())
    }

    /// A handshake is cheap here and keeps the old session, so every call starts one.
    fn connect(
        &mut self,
        key: PublicKey,
        _: &PeerConfig,
        endpoint: SocketAddr,
        _: bool,
    ) -> io::Result<()> {
        let peers = self.shared.read();
        if let Some(peer) = peers.get(key) {
            let mut peer = lock(peer);
            peer.set_endpoint(endpoint);
            peer.initiate(&peers.identity, &self.shared.socket, true);
        }
        Ok(())
    }

    fn peers(&mut self) -> io::Result<BTreeMap<PublicKey, PeerState>> {
        Ok(self.shared.read().states(&self.shared.env))
    }

    fn note_mtu(&mut self, mtu: u32) {
        self.shared.mtu.store(mtu as usize, Relaxed);
    }

    fn has_failed(&self) -> bool {
        self.threads.iter().any(Thread::has_ended)
    }
}

impl fmt::Debug for Userspace {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Userspace").finish_non_exhaustive()
    }
}
