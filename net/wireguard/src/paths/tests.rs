//! Nodes on a simulated network without delay, at the default interval.

use super::*;
use std::{collections::VecDeque, net::IpAddr};

const INTERVAL: Duration = Duration::from_secs(5);
const STEP: Duration = Duration::from_millis(50);

#[derive(Default)]
struct Network {
    now: MonotonicTime,
    nodes: Vec<Paths>,
    /// The pairs, each with the smaller number first, that have no link.
    cut: BTreeSet<(u8, u8)>,
    /// Relays that make offers, and pass nothing on.
    faulty: BTreeSet<u8>,
    /// The relay that the endpoint of each pair's relayed session is at.
    relays: BTreeMap<(u8, u8), u8>,
    log: Vec<(u8, Action)>,
}

fn key(n: u8) -> PublicKey {
    PublicKey([n; 32])
}

fn pair(a: u8, b: u8) -> (u8, u8) {
    (a.min(b), a.max(b))
}

impl Network {
    fn new(count: u8, cut: impl IntoIterator<Item = (u8, u8)>) -> Self {
        let mut network = Self::default();
        network.cut.extend(cut);
        for own in 0..count {
            let mut paths = Paths::new(INTERVAL, Rng::new(own.into()));
            for peer in (0..count).filter(|peer| *peer != own) {
                let target = Target {
                    address: ([10, 42, peer, 0], 1).into(),
                    endpoints: vec![
                        ([192, 168, 0, peer], 1).into(),
                        ([192, 0, 2, peer], 1).into(),
                    ],
                    is_follower: own < peer,
                };
                paths.set(network.now, key(peer), target);
            }
            network.nodes.push(paths);
        }
        network
    }

    fn run(&mut self, seconds: u64) {
        let end = self.now + Duration::from_secs(seconds);
        while self.now < end {
            self.now = self.now + STEP;
            for own in 0..self.nodes.len() as u8 {
                self.nodes[usize::from(own)].tick(self.now);
                self.settle(own);
            }
        }
    }

    /// Carries out the actions of a node, and those that they cause.
    fn settle(&mut self, first: u8) {
        let mut pending = VecDeque::from([first]);
        while let Some(own) = pending.pop_front() {
            for (peer, action) in self.nodes[usize::from(own)].take_actions() {
                let peer = peer.0[0];
                self.log.push((own, action));
                if let Some((lane, message)) = self.carry_out(own, peer, action) {
                    self.nodes[usize::from(peer)].receive(self.now, lane, key(own), message);
                    pending.push_back(peer);
                }
            }
        }
    }

    /// Returns the message that `peer` receives, if any.
    fn carry_out(&mut self, own: u8, peer: u8, action: Action) -> Option<(Lane, Message)> {
        let is_linked = |a, b| !self.cut.contains(&pair(a, b));
        match action {
            Action::Send(Lane::Direct, message) => {
                is_linked(own, peer).then_some((Lane::Direct, message))
            }
            Action::Send(Lane::Relayed, message) => {
                let relay = *self.relays.get(&pair(own, peer))?;
                let is_open = is_linked(own, relay) && is_linked(relay, peer);
                (is_open && !self.faulty.contains(&relay)).then_some((Lane::Relayed, message))
            }
            Action::Relay(other) => {
                let offer = Message::Offer {
                    peer: other,
                    port: 1,
                };
                is_linked(own, peer).then_some((Lane::Direct, offer))
            }
            Action::Connect {
                lane: Lane::Relayed,
                endpoint,
                ..
            } => {
                assert!(own < peer, "only one end chooses the relay");
                let IpAddr::V4(relay) = endpoint?.ip() else {
                    return None;
                };
                self.relays.insert(pair(own, peer), relay.octets()[2]);
                None
            }
            _ => None,
        }
    }

    fn assert_path(&self, a: u8, b: u8, path: PeerPath) {
        let seen = [(a, b), (b, a)].map(|(own, peer)| self.nodes[usize::from(own)].path(key(peer)));
        assert_eq!(seen, [Some(path); 2], "at {:?}", self.now);
    }

    fn count(&self, own: u8, is_counted: impl Fn(&Action) -> bool) -> usize {
        self.log
            .iter()
            .filter(|(node, action)| *node == own && is_counted(action))
            .count()
    }
}

#[test]
fn healthy_pair_exchanges_one_ping_in_each_interval_and_nothing_else() {
    let mut network = Network::new(3, []);
    network.run(1);
    network.assert_path(0, 1, PeerPath::Direct);
    network.log.clear();
    network.run(60);

    let ping = Action::Send(Lane::Direct, Message::Ping);
    let pong = Action::Send(Lane::Direct, Message::Pong);
    assert_eq!(network.count(0, |action| *action == ping), 2 * 12);
    assert_eq!(network.count(0, |action| ![ping, pong].contains(action)), 0);
}

#[test]
fn both_ends_change_to_a_relay_to_another_and_back_within_seconds() {
    let mut network = Network::new(4, []);
    network.run(1);
    network.cut.insert((0, 1));
    network.run(11);
    network.assert_path(0, 1, PeerPath::Relayed);

    let first = network.relays[&(0, 1)];
    network.cut.insert((1, first));
    network.run(15);
    network.assert_path(0, 1, PeerPath::Relayed);
    assert_ne!(network.relays[&(0, 1)], first);

    network.run(600);
    network.cut.clear();
    network.run(7);
    network.assert_path(0, 1, PeerPath::Direct);
    network.run(7);
    network.log.clear();
    network.run(60);
    assert_eq!(
        network.count(0, |action| matches!(action, Action::Send(Lane::Relayed, _))),
        0
    );
}

#[test]
fn short_outage_changes_no_path() {
    let mut network = Network::new(3, []);
    network.run(4);
    network.log.clear();
    network.cut.insert((0, 1));
    network.run(3);
    network.cut.clear();
    network.run(20);
    assert_eq!(
        network.count(0, |a| matches!(a, Action::Use(_) | Action::Connect { .. })),
        0
    );
}

#[test]
fn relays_that_offer_and_do_not_forward_are_passed_over() {
    for working in 2..5 {
        let mut network = Network::new(5, [(0, 1)]);
        network
            .faulty
            .extend((2..5).filter(|relay| *relay != working));
        network.run(8);
        network.assert_path(0, 1, PeerPath::Relayed);
        assert_eq!(network.relays[&(0, 1)], working);
    }
}

#[test]
fn only_relay_is_found_among_many_neighbours() {
    let mut network = Network::new(30, (0..28).map(|n| (n, 28)).filter(|(n, _)| *n != 27));
    network.cut.insert((28, 29));
    network.run(8);
    network.assert_path(0, 28, PeerPath::Relayed);
    assert_eq!(network.relays[&(0, 28)], 27);
}

#[test]
fn silent_peer_is_reported_once_and_tried_slowly_at_each_endpoint() {
    let mut network = Network::new(2, [(0, 1)]);
    network.run(60);
    assert_eq!(
        network.count(0, |action| *action == Action::ReportUnreachable),
        1
    );

    network.log.clear();
    network.run(60);
    network.assert_path(0, 1, PeerPath::None);
    for endpoint in ["192.168.0.1:1", "192.0.2.1:1"] {
        let attempt = Action::Connect {
            lane: Lane::Direct,
            endpoint: endpoint.parse().ok(),
            is_urgent: false,
        };
        assert!((4..=6).contains(&network.count(0, |action| *action == attempt)));
    }

    network.cut.clear();
    network.run(7);
    assert_eq!(
        network.count(0, |action| *action == Action::ReportReachable),
        1
    );
}
