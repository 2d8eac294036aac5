//! Passes encrypted packets between two peers that both have a direct path to this node.
//!
//! Each such peer has a port here. A datagram from A to the port of B goes on to B from the port of
//! A. So it needs no header, and WireGuard's roaming sends B's packets back the same way.

use crate::{
    events::{Events, Thread},
    udp::{self, MAX_DATAGRAM_BYTES},
};
use luthier_env::lock;
use std::{
    collections::BTreeMap,
    io,
    net::{SocketAddr, UdpSocket},
    sync::{Arc, Mutex},
};

const MAX_PORTS: usize = 4096;
/// The datagrams from one port before the others have their turn.
const MAX_BATCH_READS: usize = 64;

#[derive(Debug)]
pub(crate) struct Relay {
    _thread: Thread,
    events: Arc<Events>,
    interface: String,
    ports: Arc<Mutex<Ports>>,
}

/// A peer is known by the address and port of its relayed interface, inside the tunnel.
#[derive(Debug, Default)]
struct Ports {
    sockets: BTreeMap<SocketAddr, Arc<UdpSocket>>,
    peers: BTreeMap<u16, SocketAddr>,
}

impl Relay {
    /// Starts a relay whose ports are open only on `interface`.
    pub(crate) fn start(interface: String) -> io::Result<Self> {
        let events = Events::new()?;
        let ports = Arc::<Mutex<Ports>>::default();
        let shared = ports.clone();
        let thread = Thread::start("wg-relay", events.clone(), move |events| {
            let mut buffer = vec![0; MAX_DATAGRAM_BYTES];
            while let Some(tokens) = events.wait(None) {
                for token in tokens {
                    forward(&shared, token as u16, &mut buffer);
                }
            }
        })?;
        Ok(Self {
            _thread: thread,
            events,
            interface,
            ports,
        })
    }

    /// Returns the port that leads to `peer`, and opens it if there is none.
    pub(crate) fn port_of(&self, peer: SocketAddr) -> io::Result<u16> {
        let mut ports = lock(&self.ports);
        if let Some(socket) = ports.sockets.get(&peer) {
            return Ok(socket.local_addr()?.port());
        }
        if ports.sockets.len() >= MAX_PORTS {
            return Err(io::Error::other(format!(
                "it relays for {MAX_PORTS} nodes already"
            )));
        }

        let socket = udp::bind(0, Some(&self.interface))?;
        let port = socket.local_addr()?.port();
        self.events.add(&socket, port.into())?;
        ports.sockets.insert(peer, Arc::new(socket));
        ports.peers.insert(port, peer);
        Ok(port)
    }

    /// Closes the ports of the peers for which `is_kept` returns `false`.
    pub(crate) fn retain(&self, is_kept: impl Fn(&SocketAddr) -> bool) {
        let mut ports = lock(&self.ports);
        ports.sockets.retain(|peer, _| is_kept(peer));
        ports.peers.retain(|_, peer| is_kept(peer));
    }
}

fn forward(ports: &Mutex<Ports>, port: u16, buffer: &mut [u8]) {
    let socket_of = |peer: SocketAddr| lock(ports).sockets.get(&peer).cloned();
    let destination = lock(ports).peers.get(&port).copied();
    let Some((destination, incoming)) = destination.zip(destination.and_then(socket_of)) else {
        return;
    };

    for _ in 0..MAX_BATCH_READS {
        let Ok((length, source)) = incoming.recv_from(buffer) else {
            return;
        };
        if let Some(outgoing) = socket_of(udp::unmapped(source)) {
            // A failure is a lost packet, which the probes of both ends notice if it lasts.
            let _ = outgoing.send_to(&buffer[..length], destination);
        }
    }
}
