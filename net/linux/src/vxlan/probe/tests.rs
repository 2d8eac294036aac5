//! The protocol between two nodes on a simulated link, in simulated time.

use super::{
    packet::{Kind, Packet, Stance, Via},
    peers::{Action, Peers, Target},
};
use crate::{annotations::Vtep, family::Family, host_gateway::NextHop};
use ipnet::IpNet;
use luthier_env::MonotonicTime;
use std::{
    collections::{BTreeSet, VecDeque},
    net::{IpAddr, Ipv4Addr},
    time::Duration,
};

const STEP: Duration = Duration::from_millis(10);

fn range(node: usize) -> IpNet {
    let network = Ipv4Addr::from_bits(0x0a00_0000 + ((node as u32) << 8));
    IpNet::new(network.into(), 24).unwrap()
}

fn target(own: usize, peer: usize) -> (IpNet, Target) {
    let address = |node| IpAddr::from(Ipv4Addr::from_bits(0xac10_0001 + node as u32));
    let target = Target {
        node: format!("n{peer}"),
        hop: NextHop {
            address: address(peer),
            link: 2,
        },
        vtep: Vtep::at(address(peer)),
        local: Vtep::at(address(own)),
        source: Some(range(own).network()),
    };
    (range(peer), target)
}

#[derive(Default)]
struct Node {
    /// `None` while the process is down, and for a release that does not probe.
    process: Option<Peers>,
    is_off: bool,
    is_direct: bool,
    switches: u32,
    masqueraded: BTreeSet<IpAddr>,
    /// Whether the link drops the packets with pod addresses that it sends.
    is_checked: bool,
}

/// Two nodes with a strict `rp_filter`.
#[derive(Default)]
struct Pair {
    nodes: [Node; 2],
    now: MonotonicTime,
    token: u64,
}

impl Pair {
    fn started(is_direct: bool) -> Self {
        let mut pair = Self::default();
        for index in 0..2 {
            pair.nodes[index].is_direct = is_direct;
            pair.start(index);
        }
        pair
    }

    fn start(&mut self, index: usize) {
        let node = &mut self.nodes[index];
        let mut peers = Peers::default();
        peers.set(self.now, [target(index, 1 - index)].into(), |_| {
            node.is_direct
        });
        node.process = Some(peers);
        node.is_off = false;
    }

    fn direct(&self) -> [bool; 2] {
        self.nodes.each_ref().map(|node| node.is_direct)
    }

    fn switches(&self) -> [u32; 2] {
        self.nodes.each_ref().map(|node| node.switches)
    }

    /// Returns the time for which the two were on different paths.
    fn run(&mut self, seconds: u64) -> Duration {
        let end = self.now + Duration::from_secs(seconds);
        let mut apart = Duration::ZERO;
        while self.now < end {
            self.now = self.now + STEP;
            (0..2).for_each(|index| self.step(index));
            if self.nodes[0].is_direct != self.nodes[1].is_direct {
                apart += STEP;
            }
        }
        apart
    }

    fn step(&mut self, index: usize) {
        self.token += 1;
        let node = &mut self.nodes[index];
        let Some(peers) = &mut node.process else {
            return;
        };
        let actions = if peers.has_unsettled() {
            peers.settle(self.now, &node.masqueraded)
        } else {
            peers.start_round(self.now, self.token)
        };

        let mut queue = VecDeque::from_iter(actions.into_iter().map(|action| (index, action)));
        while let Some((from, action)) = queue.pop_front() {
            match action {
                Action::Route(_, _, via) => {
                    self.nodes[from].is_direct = via == Via::Link;
                    self.nodes[from].switches += 1;
                }
                Action::Send(_, packet) | Action::Greet(_, packet) => {
                    queue.extend(self.deliver(from, packet, packet.via));
                }
            }
        }
    }

    fn deliver(&mut self, from: usize, packet: Packet, on: Via) -> Vec<(usize, Action)> {
        let to = 1 - from;
        if self.nodes[to].is_off || (on == Via::Link && self.nodes[from].is_checked) {
            return vec![];
        }
        let node = &mut self.nodes[to];
        let process = node.process.iter_mut();
        let actions = process.flat_map(|peers| peers.receive(self.now, packet, on));
        let mut actions = Vec::from_iter(actions.map(|action| (to, action)));

        if packet.kind == Kind::Request && (node.is_direct || on == Via::Tunnel) {
            let route = if node.is_direct {
                Via::Link
            } else {
                Via::Tunnel
            };
            let reply = Packet {
                source: packet.destination,
                destination: packet.source,
                kind: Kind::KernelReply,
                ..packet
            };
            actions.extend(self.deliver(to, reply, route));
        }
        actions
    }
}

#[test]
fn both_ends_of_an_open_link_leave_the_tunnel_once_and_together() {
    let mut pair = Pair::started(false);

    assert!(pair.run(1) <= 2 * STEP);
    assert_eq!(pair.direct(), [true, true]);

    pair.run(120);
    assert_eq!(pair.switches(), [1, 1]);
}

#[test]
fn link_that_checks_either_direction_gets_the_tunnel_until_it_opens() {
    for checked in [[true, true], [true, false], [false, true]] {
        for was_direct in [false, true] {
            let mut pair = Pair::started(was_direct);
            for (node, is_checked) in pair.nodes.iter_mut().zip(checked) {
                node.is_checked = is_checked;
            }
            pair.run(10);
            assert_eq!(pair.direct(), [false, false], "{checked:?}");
            pair.run(60);
            assert_eq!(pair.switches(), [u32::from(was_direct); 2], "{checked:?}");

            for node in &mut pair.nodes {
                node.is_checked = false;
            }
            assert!(pair.run(10) <= 2 * STEP);
            assert_eq!(pair.direct(), [true, true], "{checked:?}");
        }
    }
}

#[test]
fn plain_route_outlasts_a_peer_that_is_down_and_is_taken_up_after_its_reboot() {
    let mut pair = Pair::started(true);
    pair.nodes[1].process = None;
    pair.run(60);
    pair.nodes[1].is_off = true;
    pair.run(60);

    pair.nodes[1].is_direct = false;
    pair.start(1);

    assert!(pair.run(30) <= 2 * STEP);
    assert_eq!(pair.direct(), [true, true]);
    assert_eq!(pair.switches(), [0, 1]);
}

#[test]
fn peer_that_starts_late_gets_its_plain_route_at_once() {
    let mut pair = Pair::default();
    pair.nodes[1].is_off = true;
    pair.start(0);
    pair.run(60);
    assert_eq!(pair.direct(), [false, false]);

    pair.start(1);
    pair.run(1);

    assert_eq!(pair.direct(), [true, true]);
}

#[test]
fn node_takes_the_path_of_a_peer_that_does_not_probe() {
    let mut pair = Pair::default();
    pair.start(0);
    for is_direct in [false, true, false] {
        pair.nodes[1].is_direct = is_direct;
        pair.run(15);
        assert_eq!(pair.direct(), [is_direct; 2]);
    }
}

#[test]
fn masqueraded_connection_of_either_end_keeps_both_in_the_tunnel_until_it_ends() {
    for busy in 0..2 {
        let mut pair = Pair::started(false);
        let pod = range(1 - busy).hosts().nth(5).unwrap();
        pair.nodes[busy].masqueraded.insert(pod);
        pair.run(120);
        assert_eq!(pair.switches(), [0, 0]);

        pair.nodes[busy].masqueraded.clear();

        assert!(pair.run(30) <= 2 * STEP);
        assert_eq!(pair.direct(), [true, true]);
    }
}

#[test]
fn five_thousand_silent_peers_are_all_probed_within_the_rate() {
    const SECONDS: usize = 500;
    let mut peers = Peers::default();
    let mut now = MonotonicTime::default();
    peers.set(now, (1..=5000).map(|n| target(0, n)).collect(), |_| true);

    let mut probed = vec![];
    while let Some(due) = (peers.next_due()).filter(|due| due.0.as_secs() < SECONDS as u64) {
        now = now.max(due);
        for action in peers.start_round(now, probed.len() as u64) {
            match action {
                Action::Send(_, packet) if packet.via == Via::Link => {
                    probed.push(packet.destination);
                }
                Action::Send(..) | Action::Greet(..) => {}
                Action::Route(..) => panic!("silence has moved a route: {action:?}"),
            }
        }
    }

    assert!(probed.len() <= 50 * (SECONDS + 1), "{}", probed.len());
    assert_eq!(BTreeSet::from_iter(probed).len(), 5000);
}

#[test]
fn unanswered_peer_gets_a_packet_from_the_nodes_own_address_before_each_probe() {
    let mut peers = Peers::default();
    peers.set(MonotonicTime::default(), [target(0, 1)].into(), |_| false);

    for token in 0..2 {
        let actions = peers.start_round(peers.next_due().unwrap(), token);
        let [Action::Greet(target, greeting), Action::Send(..)] = &actions[..] else {
            panic!("{actions:?}");
        };
        assert_eq!(greeting.source, target.local.address);
    }
}

#[test]
fn packet_without_the_token_of_a_probe_moves_no_route() {
    let mut peers = Peers::default();
    let now = MonotonicTime::default();
    peers.set(now, [target(0, 1)].into(), |_| false);
    peers.start_round(now, 7);
    let packet = |kind, token| Packet {
        source: range(1).network(),
        destination: range(0).network(),
        kind,
        token,
        via: Via::Link,
        stance: Stance::Direct,
    };

    for kind in [Kind::Request, Kind::Reply, Kind::KernelReply] {
        peers.receive(now, packet(kind, 8), Via::Link);
        assert!(!peers.is_direct(range(1)), "{kind:?}");
    }

    peers.receive(now, packet(Kind::Reply, 7), Via::Link);
    assert!(peers.is_direct(range(1)));
}

#[test]
fn packet_is_decoded_whole_and_rejected_when_cut_short() {
    for (source, destination) in [("10.42.0.0", "10.42.1.0"), ("fd42::", "fd42:1::")] {
        let packet = Packet {
            source: source.parse().unwrap(),
            destination: destination.parse().unwrap(),
            kind: Kind::Reply,
            token: 0x0102_0304_0506_0708,
            via: Via::Tunnel,
            stance: Stance::Ready,
        };
        let family = Family::of(packet.source);
        let bytes = packet.encode();

        assert_eq!(Packet::decode(family, &bytes), Some(packet));
        // The last byte is padding.
        for length in 0..bytes.len() - 1 {
            assert_eq!(Packet::decode(family, &bytes[..length]), None);
        }
    }
}
