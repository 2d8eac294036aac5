//! The schedule of the probes, and the path to each peer that follows from their replies. No I/O.
//!
//! A peer starts in the tunnel, and gets a plain route once a probe is answered on the link. That
//! waits while either node has a masqueraded connection to the other's pods, as through a node
//! port, because the kernel would end it. The peer returns to the tunnel when three probes in a row
//! are answered there but not on the link. Silence on both paths changes nothing, since the peer
//! may just be down.
//!
//! Each peer is probed every 5 seconds. With more than 125 pod ranges on its links, a node sends 25
//! probes a second, or 50 with retries, so it takes 40 seconds to notice a change among 1,000
//! ranges.

use super::packet::{Kind, Packet, Stance, Via};
use crate::{annotations::Vtep, host_gateway::NextHop};
use ipnet::IpNet;
use luthier_env::MonotonicTime;
use std::{
    collections::{BTreeMap, BTreeSet},
    net::IpAddr,
    time::Duration,
};

const PROBE_INTERVAL: Duration = Duration::from_secs(5);
const RETRY_INTERVAL: Duration = Duration::from_secs(1);
/// The number of quick retries, and of consecutive rounds in which only the tunnel must work before
/// a plain route is given up.
const MAX_MISSES: u32 = 3;
/// Limits all probes to 50 rounds a second. The neighbour entries that they create then stay well
/// below the kernel's default limit, because it can reclaim each after 5 seconds.
const ROUND_COST: Duration = Duration::from_millis(20);
const MAX_BURST: Duration = Duration::from_millis(400);
/// An offer expires, because it rests on a look at the node's connections.
const OFFER_VALIDITY: Duration = Duration::from_secs(3);
const OFFER_INTERVAL: Duration = Duration::from_secs(15);
/// The due time that goes before all others.
const AT_ONCE: MonotonicTime = MonotonicTime(Duration::ZERO);

/// A pod range of a peer that has a tunnel endpoint and is on a link of this node.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(in crate::vxlan) struct Target {
    pub(in crate::vxlan) node: String,
    pub(in crate::vxlan) hop: NextHop,
    pub(in crate::vxlan) vtep: Vtep,
    /// This node's tunnel endpoint.
    pub(in crate::vxlan) local: Vtep,
    /// The network address of this node's pod range, once it has one.
    pub(in crate::vxlan) source: Option<IpAddr>,
}

/// An effect that the caller must apply, in order.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(super) enum Action {
    Send(Target, Packet),
    /// Sends a packet whose reply does not matter: see [`Peer::greet`].
    Greet(Target, Packet),
    /// Moves the route of a range to another path.
    Route(Target, IpNet, Via),
}

#[derive(Debug, Default)]
pub(super) struct Peers {
    /// Keyed by the network address of the range, to which probes go.
    all: BTreeMap<IpAddr, Peer>,
    queue: BTreeSet<(MonotonicTime, IpAddr)>,
    /// The peer of each round whose replies still count.
    tokens: BTreeMap<u64, IpAddr>,
    /// The peers with a working link that wait for [`settle`](Self::settle).
    unsettled: BTreeSet<IpAddr>,
    /// The time at which the rounds sent so far are paid for.
    paid_at: MonotonicTime,
}

#[derive(Debug)]
struct Peer {
    range: IpNet,
    target: Target,
    is_direct: bool,
    /// The peer's own stance, while the link works.
    stance: Option<Stance>,
    due: MonotonicTime,
    round: Option<Round>,
    /// The consecutive rounds without a reply on the link.
    misses: u32,
    /// The consecutive rounds with a reply to the probe through the tunnel alone.
    tunnel_wins: u32,
    offered_at: Option<MonotonicTime>,
    /// The last time at which this node had masqueraded connections to the range.
    busy_at: Option<MonotonicTime>,
}

#[derive(Copy, Clone, Debug)]
struct Round {
    token: u64,
    started_at: MonotonicTime,
    /// The best path whose probe was answered.
    answered: Option<Via>,
}

impl Peers {
    /// Replaces the targets. A range that is new or has another next hop starts with a plain route
    /// if `starts_direct` holds for it; the others keep their path.
    pub(super) fn set(
        &mut self,
        now: MonotonicTime,
        targets: BTreeMap<IpNet, Target>,
        starts_direct: impl Fn(IpNet) -> bool,
    ) {
        let mut before = std::mem::take(&mut self.all);
        for (range, target) in targets {
            let known = before.remove(&range.network());
            let known = known.filter(|peer| peer.range == range && peer.target.hop == target.hop);
            let peer = match known {
                Some(peer) if peer.target == target => peer,
                Some(peer) => Peer::new(now, range, target, peer.is_direct),
                None => Peer::new(now, range, target, starts_direct(range)),
            };
            self.all.insert(range.network(), peer);
        }

        let all = &self.all;
        self.queue = all.iter().map(|(key, peer)| (peer.due, *key)).collect();
        let has_round = |key: &IpAddr| all.get(key).is_some_and(|peer| peer.round.is_some());
        self.tokens.retain(|_, key| has_round(key));
        self.unsettled.retain(has_round);
    }

    pub(super) fn is_direct(&self, range: IpNet) -> bool {
        let peer = self.all.get(&range.network());
        peer.is_some_and(|peer| peer.range == range && peer.is_direct)
    }

    pub(super) fn targets(&self) -> impl Iterator<Item = &Target> {
        self.all.values().map(|peer| &peer.target)
    }

    /// Returns the time of the next round.
    pub(super) fn next_due(&self) -> Option<MonotonicTime> {
        let allowed = MonotonicTime(self.paid_at.0.saturating_sub(MAX_BURST));
        self.queue.first().map(|(due, _)| allowed.max(*due))
    }

    /// Starts the next round, if one is due. `token` must be unpredictable.
    pub(super) fn start_round(&mut self, now: MonotonicTime, token: u64) -> Vec<Action> {
        let interval = self.interval();
        let is_due = self.next_due().is_some_and(|due| due <= now);
        let next = self.queue.first().filter(|_| is_due);
        let Some((key, peer)) = next.and_then(|(_, key)| Some((*key, self.all.get_mut(key)?)))
        else {
            return vec![];
        };

        let mut actions = vec![];
        if let Some(round) = peer.round {
            self.tokens.remove(&round.token);
            actions.extend(peer.end_round(round));
        }
        if peer.round.is_none() || peer.misses > 0 {
            actions.extend(peer.greet(token));
        }
        self.tokens.insert(token, key);
        peer.round = Some(Round {
            token,
            started_at: now,
            answered: None,
        });
        actions.extend(peer.send(now, Kind::Request, token, Via::Link));
        if peer.is_direct && peer.misses > 0 {
            actions.extend(peer.send(now, Kind::Request, token, Via::Tunnel));
        }

        let is_retried = peer.misses < MAX_MISSES;
        let delay = if is_retried { RETRY_INTERVAL } else { interval };
        self.schedule(key, now + delay);
        self.paid_at = self.paid_at.max(now) + ROUND_COST;
        actions
    }

    /// Handles a packet that has arrived on a link or through the tunnel.
    pub(super) fn receive(&mut self, now: MonotonicTime, packet: Packet, on: Via) -> Vec<Action> {
        let action = match packet.kind {
            Kind::Request => self.receive_request(now, packet, on),
            Kind::Reply | Kind::KernelReply => self.receive_reply(now, packet, on),
        };
        Vec::from_iter(action)
    }

    /// Anyone on the link can send a request, so it only brings a probe forward.
    fn receive_request(&mut self, now: MonotonicTime, request: Packet, on: Via) -> Option<Action> {
        let peer = self.all.get(&request.source)?;
        if peer.target.source != Some(request.destination) || request.via != on {
            return None;
        }

        let reply = peer.send(now, Kind::Reply, request.token, on);
        let is_news = if peer.is_direct {
            on == Via::Tunnel && peer.misses == 0
        } else {
            on == Via::Link
                && request.stance != Stance::Tunnel
                && peer.stance != Some(request.stance)
        };
        if is_news {
            self.schedule(request.source, AT_ONCE);
        }
        reply
    }

    fn receive_reply(&mut self, now: MonotonicTime, reply: Packet, on: Via) -> Option<Action> {
        let interval = self.interval();
        let key = *self.tokens.get(&reply.token)?;
        let peer = self.all.get_mut(&key)?;
        let round = peer.round.as_mut()?;
        // Another destination means that something has translated the probe's source.
        if peer.target.source != Some(reply.destination) {
            return None;
        }

        if reply.via == Via::Tunnel {
            round.answered.get_or_insert(Via::Tunnel);
            let due = peer.due.min(round.started_at + RETRY_INTERVAL);
            self.schedule(key, due);
            return None;
        }
        // A reply through the tunnel proves only one direction of the link.
        if on == Via::Tunnel {
            return None;
        }

        round.answered = Some(Via::Link);
        peer.misses = 0;
        let stance = match reply.kind {
            Kind::KernelReply => Stance::Direct,
            _ => reply.stance,
        };
        peer.stance = Some(stance);

        let mut action = None;
        if !peer.is_direct && stance == Stance::Direct {
            // Even if it ends connections: until then a strict `rp_filter` drops all of the peer's.
            action = Some(peer.switch(Via::Link));
        } else if peer.may_leave_tunnel(now) {
            self.unsettled.insert(key);
        }
        if peer.due != AT_ONCE {
            self.schedule(key, now + interval);
        }
        action
    }

    pub(super) fn has_unsettled(&self) -> bool {
        !self.unsettled.is_empty()
    }

    /// Offers a plain route to the peers with a working link, or accepts their offer.
    ///
    /// `masqueraded` has the destinations of this node's masqueraded connections. The kernel ends
    /// such a connection when its route changes interface, so their ranges stay in the tunnel.
    pub(super) fn settle(
        &mut self,
        now: MonotonicTime,
        masqueraded: &BTreeSet<IpAddr>,
    ) -> Vec<Action> {
        for peer in self.all.values_mut() {
            let mut in_range = masqueraded.range(peer.range.network()..=peer.range.broadcast());
            // The network address is the destination of the probes themselves.
            if in_range.any(|address| *address != peer.range.network()) {
                peer.busy_at = Some(now);
                peer.offered_at = None;
            }
        }

        let mut actions = vec![];
        for key in std::mem::take(&mut self.unsettled) {
            let peer = self.all.get_mut(&key);
            let Some(peer) = peer.filter(|peer| peer.may_leave_tunnel(now)) else {
                continue;
            };
            if peer.stance == Some(Stance::Ready) {
                actions.push(peer.switch(Via::Link));
            } else {
                peer.offered_at = Some(now);
            }
            self.schedule(key, AT_ONCE);
        }
        actions
    }

    /// Returns the time between the probes of a peer. They take at most half of the allowed rate.
    fn interval(&self) -> Duration {
        PROBE_INTERVAL.max(ROUND_COST * 2 * self.all.len() as u32)
    }

    fn schedule(&mut self, key: IpAddr, due: MonotonicTime) {
        if let Some(peer) = self.all.get_mut(&key) {
            self.queue.remove(&(peer.due, key));
            self.queue.insert((due, key));
            peer.due = due;
        }
    }
}

impl Peer {
    fn new(now: MonotonicTime, range: IpNet, target: Target, is_direct: bool) -> Self {
        Self {
            range,
            target,
            is_direct,
            stance: None,
            due: now,
            round: None,
            misses: 0,
            tunnel_wins: 0,
            offered_at: None,
            busy_at: None,
        }
    }

    /// Gives up a plain route only for a tunnel that works. Silence on both paths is a peer that is
    /// down or a firewall that drops ICMP, and neither is helped by a change.
    fn end_round(&mut self, round: Round) -> Option<Action> {
        if round.answered != Some(Via::Link) {
            self.misses = self.misses.saturating_add(1);
            self.stance = None;
        }
        self.tunnel_wins = match round.answered {
            Some(Via::Tunnel) => self.tunnel_wins + 1,
            _ => 0,
        };
        (self.is_direct && self.tunnel_wins >= MAX_MISSES).then(|| self.switch(Via::Tunnel))
    }

    fn may_leave_tunnel(&self, now: MonotonicTime) -> bool {
        let is_long_ago =
            |at: Option<MonotonicTime>| at.is_none_or(|at| now - at >= OFFER_INTERVAL);
        let has_occasion = match self.stance {
            Some(Stance::Ready) => true,
            Some(_) => is_long_ago(self.offered_at),
            None => false,
        };
        !self.is_direct && has_occasion && is_long_ago(self.busy_at)
    }

    fn switch(&mut self, via: Via) -> Action {
        self.is_direct = via == Via::Link;
        self.offered_at = None;
        Action::Route(self.target.clone(), self.range, via)
    }

    /// Returns an echo request between the nodes' own IPv4 addresses, which makes each resolve the
    /// other. An ARP request takes its sender from the packet that waits for it, and a strict
    /// `rp_filter` drops one from a pod address that is routed through the tunnel.
    fn greet(&self, token: u64) -> Option<Action> {
        let packet = Packet {
            source: self.target.local.address,
            destination: self.target.hop.address,
            kind: Kind::Request,
            token,
            via: Via::Link,
            stance: Stance::Tunnel,
        };
        let uses_arp = packet.source.is_ipv4() && packet.destination.is_ipv4();
        uses_arp.then(|| Action::Greet(self.target.clone(), packet))
    }

    fn send(&self, now: MonotonicTime, kind: Kind, token: u64, via: Via) -> Option<Action> {
        let stance = if self.is_direct {
            Stance::Direct
        } else if self.offered_at.is_some_and(|at| now - at < OFFER_VALIDITY) {
            Stance::Ready
        } else {
            Stance::Tunnel
        };
        let packet = Packet {
            source: self.target.source?,
            destination: self.range.network(),
            kind,
            token,
            via,
            stance,
        };
        Some(Action::Send(self.target.clone(), packet))
    }
}
