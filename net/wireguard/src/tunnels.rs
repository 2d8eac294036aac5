//! The node's two interfaces with their peers, the sockets of its probes, and its relay.

use crate::{
    device::{self, Device, PeerState},
    events::Events,
    key::{KeyPair, PublicKey},
    link,
    message::Message,
    options::{Implementation, Lane, WireGuardOptions, probe_port},
    plan::Plan,
    relay::Relay,
    udp,
};
use luthier_env::Env;
use luthier_net_linux::netlink::Netlink;
use std::{
    collections::BTreeMap,
    io,
    net::{IpAddr, SocketAddr, UdpSocket},
};

/// Room for any message of this release, and for later fields.
const MAX_MESSAGE_BYTES: usize = 128;

pub(crate) type PeerStates = BTreeMap<PublicKey, PeerState>;

#[derive(Debug)]
pub(crate) struct Tunnels {
    pub(crate) implementation: Implementation,
    interfaces: [Interface; 2],
    /// Started by the first request.
    relay: Option<Relay>,
}

#[derive(Debug)]
struct Interface {
    name: String,
    index: u32,
    port: u16,
    device: Box<dyn Device>,
    probes: UdpSocket,
}

impl Tunnels {
    /// Takes the interfaces over, or creates them, and adds the sockets of the probes to `events`.
    pub(crate) fn open(
        env: &Env,
        netlink: &Netlink,
        options: &WireGuardOptions,
        key: &KeyPair,
        events: &Events,
    ) -> io::Result<Self> {
        let implementation = options
            .implementation
            .map_or_else(device::best_implementation, Ok)?;
        let open = |lane: Lane| -> io::Result<Interface> {
            let name = lane.interface(options.id);
            let port = lane.port(options.port);
            let device = device::open(env, netlink, implementation, &name, port, key)?;
            let probes = udp::bind(probe_port(options.port), Some(&name))?;
            events.add(&probes, lane as u64)?;
            Ok(Interface {
                index: netlink.existing_link(&name)?.index,
                name,
                port,
                device,
                probes,
            })
        };
        Ok(Self {
            implementation,
            interfaces: [open(Lane::Direct)?, open(Lane::Relayed)?],
            relay: None,
        })
    }

    pub(crate) fn links(&self) -> [u32; 2] {
        self.interfaces.each_ref().map(|interface| interface.index)
    }

    pub(crate) fn device(&mut self, lane: Lane) -> &mut dyn Device {
        &mut *self.interfaces[lane as usize].device
    }

    /// Returns whether both interfaces are still the ones that were opened.
    pub(crate) fn are_intact(&self, netlink: &Netlink) -> io::Result<bool> {
        for interface in &self.interfaces {
            let index = netlink.link(&interface.name)?.map(|link| link.index);
            if index != Some(interface.index) || interface.device.has_failed() {
                return Ok(false);
            }
        }
        Ok(true)
    }

    /// Brings both interfaces up with these settings. `None` keeps what an earlier process has set.
    pub(crate) fn configure(
        &mut self,
        netlink: &Netlink,
        key: &KeyPair,
        mtu: u32,
        addresses: Option<&[IpAddr]>,
    ) -> io::Result<()> {
        for interface in &mut self.interfaces {
            interface.device.set_key(key)?;
            interface.device.note_mtu(mtu);
            let link = netlink.existing_link(&interface.name)?;
            link::configure(netlink, &link, mtu)?;

            // The kernel's WireGuard opens its port now.
            if !link.up {
                netlink.set_up(link.index).map_err(|e| match e.kind() {
                    io::ErrorKind::AddrInUse => udp::port_error(interface.port, e),
                    _ => e,
                })?;
            }
            if let Some(addresses) = addresses {
                link::set_addresses(netlink, link.index, addresses)?;
            }
        }
        Ok(())
    }

    /// Gives the interfaces the peers of `plan`. Unless `is_repair`, it trusts that they have those
    /// of `before`. It tries every change, and returns the first error.
    pub(crate) fn set_peers(
        &mut self,
        before: &Plan,
        plan: &Plan,
        is_repair: bool,
    ) -> io::Result<()> {
        let [direct, relayed] = Lane::ALL.map(|lane| {
            let change = PeerChange { lane, before, plan };
            change.apply(self.device(lane), is_repair)
        });

        if let Some(relay) = &self.relay {
            relay.retain(|address| {
                let peer = plan
                    .probed_at(address.ip())
                    .and_then(|key| plan.by_key(key));
                let target = peer.and_then(|(_, peer)| peer.target.as_ref());
                target.is_some_and(|target| relayed_address(target.address) == *address)
            });
        }
        direct.and(relayed)
    }

    /// Sends a message to the peer with the tunnel address and mesh port `to`.
    pub(crate) fn send(&self, lane: Lane, to: SocketAddr, message: Message) {
        // A failure is a missed probe.
        let to = SocketAddr::new(to.ip(), probe_port(to.port()));
        let _ = self.interfaces[lane as usize]
            .probes
            .send_to(&message.encode(), to);
    }

    /// Returns the source of the next datagram and its message, or `None` if none is waiting.
    pub(crate) fn receive(&self, lane: Lane) -> Option<(IpAddr, Option<Message>)> {
        let mut buffer = [0; MAX_MESSAGE_BYTES];
        let (length, from) = self.interfaces[lane as usize]
            .probes
            .recv_from(&mut buffer)
            .ok()?;
        Some((from.ip().to_canonical(), Message::decode(&buffer[..length])))
    }

    /// Relays between the peers with these tunnel addresses and mesh ports, and returns the port
    /// that leads to the second.
    pub(crate) fn relay(&mut self, from: SocketAddr, to: SocketAddr) -> io::Result<u16> {
        let relay = match &mut self.relay {
            Some(relay) => relay,
            none => none.insert(Relay::start(
                self.interfaces[Lane::Direct as usize].name.clone(),
            )?),
        };
        relay.port_of(relayed_address(from))?;
        relay.port_of(relayed_address(to))
    }
}

fn relayed_address(peer: SocketAddr) -> SocketAddr {
    SocketAddr::new(peer.ip(), Lane::Relayed.port(peer.port()))
}

/// The change of one interface's peers from one plan to the next.
struct PeerChange<'a> {
    lane: Lane,
    before: &'a Plan,
    plan: &'a Plan,
}

impl PeerChange<'_> {
    fn apply(&self, device: &mut dyn Device, is_repair: bool) -> io::Result<()> {
        // A node with a new key stays at its endpoint, which behind NAT only the device knows.
        let is_rotation = self.plan.peers.iter().any(|(name, peer)| {
            let old_key = self.before.peers.get(name).and_then(|before| before.key);
            old_key.is_some() && peer.key.is_some() && old_key != peer.key
        });
        let present = if is_repair || is_rotation {
            device.peers()?
        } else {
            self.expected()
        };

        // First, because these lose access, and others may get their ranges.
        let mut result = Ok(());
        for key in present.keys() {
            let peer = self.plan.by_key(*key);
            if peer.and_then(|(_, peer)| peer.config(self.lane)).is_none() {
                result = result.and(device.remove_peer(*key));
            }
        }

        for (name, peer) in &self.plan.peers {
            let Some((key, config)) = peer.config(self.lane) else {
                continue;
            };
            let before = self.before.peers.get(name);
            let state = present.get(&key);
            let first = peer
                .endpoints
                .first()
                .copied()
                .filter(|_| self.lane == Lane::Direct);

            // The endpoint of a peer that answers probes is changed by the search for a path.
            let is_moved = before.is_some_and(|before| before.endpoints != peer.endpoints);
            let endpoint = match state {
                Some(_) => first.filter(|_| is_moved && peer.target.is_none()),
                None => {
                    let old = before.and_then(|before| present.get(&before.key?));
                    old.and_then(|old| old.endpoint)
                        .filter(|_| !is_moved)
                        .or(first)
                }
            };
            if endpoint.is_some() || state.is_none_or(|state| state.config != config) {
                result = result.and(device.set_peer(key, &config, endpoint));
            }
        }
        result
    }

    /// Returns the peers that the device has if nothing else has changed it.
    fn expected(&self) -> PeerStates {
        let configs = self
            .before
            .peers
            .values()
            .filter_map(|peer| peer.config(self.lane));
        let state = |config| PeerState {
            config,
            ..PeerState::default()
        };
        configs.map(|(key, config)| (key, state(config))).collect()
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::{Announcement, device::PeerConfig};
    use luthier_net::NodeRoute;
    use luthier_net_linux::NodeId;

    /// A device that records its changes.
    #[derive(Debug, Default)]
    struct Recorder {
        peers: PeerStates,
        changes: usize,
    }

    impl Device for Recorder {
        fn set_key(&mut self, _: &KeyPair) -> io::Result<()> {
            unreachable!("a change of peers sets no key")
        }

        fn set_peer(
            &mut self,
            key: PublicKey,
            config: &PeerConfig,
            at: Option<SocketAddr>,
        ) -> io::Result<()> {
            let state = self.peers.entry(key).or_default();
            state.config = config.clone();
            state.endpoint = at.or(state.endpoint);
            self.changes += 1;
            Ok(())
        }

        fn remove_peer(&mut self, key: PublicKey) -> io::Result<()> {
            self.peers.remove(&key);
            self.changes += 1;
            Ok(())
        }

        fn connect(
            &mut self,
            _: PublicKey,
            _: &PeerConfig,
            _: SocketAddr,
            _: bool,
        ) -> io::Result<()> {
            unreachable!("a change of peers ends no session")
        }

        fn peers(&mut self) -> io::Result<PeerStates> {
            Ok(self.peers.clone())
        }
    }

    fn key(n: u16) -> PublicKey {
        PublicKey(std::array::from_fn(|at| n.to_be_bytes()[at % 2]))
    }

    fn node(n: u16, key: PublicKey) -> NodeRoute {
        let [high, low] = n.to_be_bytes();
        let pods = format!("10.{high}.{low}.0/24").parse().unwrap();
        let endpoints = vec![([198, 18, high, low], 51820).into()];
        let annotations = Announcement::new(key, endpoints).annotations().into_iter();
        NodeRoute::new(format!("n{n}"), vec![pods], vec![])
            .with_annotations(annotations.filter_map(|(name, value)| Some((name, value?))))
    }

    #[test]
    fn change_of_one_peer_in_a_thousand_touches_only_that_peer() {
        let options =
            WireGuardOptions::new(NodeId::new(1), "", vec!["10.0.0.0/8".parse().unwrap()]);
        let mut device = Recorder::default();
        let mut before = Plan::default();
        let mut changes = |device: &mut Recorder, nodes: &[NodeRoute], is_repair| {
            let plan = Plan::new(&options, None, key(0), nodes, &before);
            let change = PeerChange {
                lane: Lane::Direct,
                before: &before,
                plan: &plan,
            };
            change.apply(device, is_repair).unwrap();
            before = plan;
            std::mem::take(&mut device.changes)
        };

        let mut nodes = Vec::from_iter((1..=1000).map(|n| node(n, key(n))));
        assert_eq!(changes(&mut device, &nodes, true), 1000);
        assert_eq!(changes(&mut device, &nodes, true), 0);
        nodes.pop();
        assert_eq!(changes(&mut device, &nodes, false), 1);

        // A new key takes over the endpoint to which the old one has roamed.
        let roamed = "203.0.113.1:40000".parse().ok();
        device.peers.get_mut(&key(1)).unwrap().endpoint = roamed;
        nodes[0] = node(1, key(2000));
        assert_eq!(changes(&mut device, &nodes, false), 2);
        assert_eq!(device.peers[&key(2000)].endpoint, roamed);

        // A repair undoes what another program has done.
        device.peers.remove(&key(2));
        device.peers.insert(key(3000), PeerState::default());
        assert_eq!(changes(&mut device, &nodes, true), 2);
        assert_eq!(device.peers.len(), 999);
    }
}
