//! The choice of the path to each peer: a state machine without I/O.
//!
//! A lane to a peer is up while its pings are answered. The direct lane is always tried, and used
//! while it is up. While it is down, the node with the smaller name looks for a relay, and the
//! other follows it there. A ping on a lane that is down is returned at once, so both ends change
//! within a round trip of each other.
//!
//! Each peer is pinged every 5 seconds, which also keeps a NAT's mapping alive. A missed ping is
//! repeated every second, and after four the lane is down. Handshakes then go to the last endpoint,
//! and to each published one in turn. The search for a relay asks up to nine direct peers and takes
//! the first offer, but passes over relays whose offers have led nowhere. Both interfaces accept a
//! peer's packets at all times, so none is lost while the ends differ.
//!
//! A peer that runs stock WireGuard gets keepalives every 10 seconds in place of pings, and no
//! relay. Its path counts as direct while its last handshake is at most 195 seconds old.

#[cfg(test)]
mod tests;

use crate::{key::PublicKey, message::Message, options::Lane, status::PeerPath};
use luthier_env::{MonotonicTime, Rng};
use std::{
    collections::{BTreeMap, BTreeSet},
    net::SocketAddr,
    ops::Bound,
    time::Duration,
};

const NEVER: MonotonicTime = MonotonicTime(Duration::MAX);
const RETRIES_PER_INTERVAL: u32 = 5;
const TICKS_PER_RETRY: u32 = 8;
/// The pings in a row without a response after which a lane is down.
const MAX_MISSED_PINGS: u32 = 4;
/// It also spreads the probes of a large cluster over the interval.
const MAX_PEERS_PER_TICK: usize = 256;
const RELAYS_PER_ROUND: usize = 8;
/// The rounds of a search for a relay before it slows down to one in each interval.
const QUICK_ROUNDS: u32 = 16;
/// The attempts after which a peer without a path is reported.
const ATTEMPTS_BEFORE_REPORT: u32 = 6;

/// A peer that answers probes.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) struct Target {
    /// Its address inside the tunnel, with its mesh port.
    pub(crate) address: SocketAddr,
    pub(crate) endpoints: Vec<SocketAddr>,
    /// Whether the peer leaves the choice of their relay to this node.
    pub(crate) is_follower: bool,
}

#[derive(Copy, Clone, Debug, PartialEq, Eq)]
pub(crate) enum Action {
    Send(Lane, Message),
    /// Starts a new session at `endpoint`, or where the last one was.
    Connect {
        lane: Lane,
        endpoint: Option<SocketAddr>,
        is_urgent: bool,
    },
    /// Opens the ports between the peer and this other one, and sends the offer.
    Relay(PublicKey),
    Use(PeerPath),
    ReportUnreachable,
    ReportReachable,
}

#[derive(Debug)]
pub(crate) struct Paths {
    interval: Duration,
    retry: Duration,
    rng: Rng,
    peers: BTreeMap<PublicKey, Peer>,
    /// The peers whose direct lane is up, any of which may be a relay.
    neighbours: BTreeSet<PublicKey>,
    /// The relay that last worked for any peer. It is asked in every round.
    proven_relay: Option<PublicKey>,
    next_tick: MonotonicTime,
    actions: Vec<(PublicKey, Action)>,
}

#[derive(Debug)]
struct Peer {
    target: Target,
    path: PeerPath,
    direct: Probe,
    relayed: Probe,
    /// Whether the first attempt may find a session, such as one of an earlier process.
    is_new: bool,
    is_reported: bool,
    search: Search,
}

#[derive(Copy, Clone, Debug)]
struct Probe {
    is_up: bool,
    due: MonotonicTime,
    /// While up, the pings without a response. While down, the attempts or rounds so far.
    tries: u32,
}

#[derive(Debug, Default)]
struct Search {
    /// The last relay that was asked.
    cursor: Option<PublicKey>,
    is_asking: bool,
    /// The relay whose offer was taken in this round.
    taken: Option<PublicKey>,
    /// The relays whose offers led nowhere. They are left out while others make offers.
    failed: BTreeSet<PublicKey>,
}

impl Probe {
    fn down(due: MonotonicTime) -> Self {
        Self {
            is_up: false,
            due,
            tries: 0,
        }
    }
}

impl Peer {
    fn probe(&mut self, lane: Lane) -> &mut Probe {
        match lane {
            Lane::Direct => &mut self.direct,
            Lane::Relayed => &mut self.relayed,
        }
    }

    fn due(&self) -> MonotonicTime {
        self.direct.due.min(self.relayed.due)
    }
}

impl Paths {
    pub(crate) fn new(interval: Duration, rng: Rng) -> Self {
        Self {
            interval,
            retry: interval / RETRIES_PER_INTERVAL,
            rng,
            peers: BTreeMap::new(),
            neighbours: BTreeSet::new(),
            proven_relay: None,
            next_tick: NEVER,
            actions: vec![],
        }
    }

    pub(crate) fn path(&self, key: PublicKey) -> Option<PeerPath> {
        self.peers.get(&key).map(|peer| peer.path)
    }

    pub(crate) fn target(&self, key: PublicKey) -> Option<&Target> {
        self.peers.get(&key).map(|peer| &peer.target)
    }

    /// Returns the time at which [`tick`](Self::tick) has work.
    pub(crate) fn next_tick(&self) -> Option<MonotonicTime> {
        (self.next_tick != NEVER).then_some(self.next_tick)
    }

    /// Returns what must be done, in order, each with the peer that it concerns.
    pub(crate) fn take_actions(&mut self) -> Vec<(PublicKey, Action)> {
        std::mem::take(&mut self.actions)
    }

    /// Adds or changes a peer. The device is expected to start with its first endpoint.
    pub(crate) fn set(&mut self, now: MonotonicTime, key: PublicKey, target: Target) {
        self.next_tick = now;
        if let Some(peer) = self.peers.get_mut(&key) {
            peer.target = target;
            peer.direct.due = now;
            peer.direct.tries = 0;
            if !peer.direct.is_up {
                peer.relayed.due = now;
            }
            return;
        }

        let peer = Peer {
            target,
            path: PeerPath::None,
            direct: Probe::down(now),
            // The direct lane has the first chance.
            relayed: Probe::down(now + self.retry),
            is_new: true,
            is_reported: false,
            search: Search::default(),
        };
        self.peers.insert(key, peer);
    }

    pub(crate) fn remove(&mut self, key: PublicKey) {
        self.peers.remove(&key);
        self.neighbours.remove(&key);
    }

    /// Starts anew with every peer, because all sessions have ended.
    pub(crate) fn restart(&mut self, now: MonotonicTime) {
        self.neighbours.clear();
        for (key, peer) in std::mem::take(&mut self.peers) {
            self.set(now, key, peer.target);
        }
    }

    pub(crate) fn tick(&mut self, now: MonotonicTime) {
        if now < self.next_tick {
            return;
        }
        let due = self.peers.iter().filter(|(_, peer)| peer.due() <= now);
        let mut due = Vec::from_iter(due.map(|(key, peer)| (peer.due(), *key)));
        due.sort_unstable();
        for (_, key) in due.into_iter().take(MAX_PEERS_PER_TICK) {
            self.update(key, |paths, peer| {
                if peer.relayed.due <= now {
                    paths.tick_relayed(now, key, peer);
                }
                if peer.direct.due <= now {
                    paths.tick_direct(now, key, peer);
                }
            });
        }

        let earliest = self.peers.values().map(Peer::due).min().unwrap_or(NEVER);
        self.next_tick = earliest.max(now + self.retry / TICKS_PER_RETRY);
    }

    /// Leaves a pause before the next tick, counted from the end of the last one's actions.
    pub(crate) fn rest(&mut self, now: MonotonicTime) {
        self.next_tick = self.next_tick.max(now + self.retry / TICKS_PER_RETRY);
    }

    /// Handles a message that the peer `from` has sent on `lane`.
    pub(crate) fn receive(
        &mut self,
        now: MonotonicTime,
        lane: Lane,
        from: PublicKey,
        message: Message,
    ) {
        let changed = match (message, lane) {
            (Message::Ping, _) => {
                self.update(from, |paths, peer| paths.ping(now, lane, from, peer))
            }
            (Message::Pong, _) => {
                self.update(from, |paths, peer| paths.pong(now, lane, from, peer))
            }
            (Message::Ask { peer }, Lane::Direct) => {
                if peer != from && self.neighbours.contains(&peer) {
                    self.actions.push((from, Action::Relay(peer)));
                }
                None
            }
            (Message::Offer { peer: key, port }, Lane::Direct) => {
                self.update(key, |paths, peer| paths.offer(now, key, peer, from, port))
            }
            (Message::Ask { .. } | Message::Offer { .. }, Lane::Relayed) => None,
        };
        if let Some(due) = changed {
            let due = due.max(now + self.retry / TICKS_PER_RETRY);
            self.next_tick = self.next_tick.min(due);
        }
    }

    /// Changes a peer and derives its path. Returns the time at which it is due.
    fn update(
        &mut self,
        key: PublicKey,
        change: impl FnOnce(&mut Self, &mut Peer),
    ) -> Option<MonotonicTime> {
        let mut peer = self.peers.remove(&key)?;
        change(self, &mut peer);

        let path = if peer.direct.is_up {
            PeerPath::Direct
        } else if peer.relayed.is_up {
            PeerPath::Relayed
        } else {
            PeerPath::None
        };
        if std::mem::replace(&mut peer.path, path) != path {
            self.actions.push((key, Action::Use(path)));
        }

        if path != PeerPath::None && std::mem::take(&mut peer.is_reported) {
            self.actions.push((key, Action::ReportReachable));
        } else if path == PeerPath::None
            && peer.direct.tries >= ATTEMPTS_BEFORE_REPORT
            && !std::mem::replace(&mut peer.is_reported, true)
        {
            self.actions.push((key, Action::ReportUnreachable));
        }

        let due = peer.due();
        self.peers.insert(key, peer);
        Some(due)
    }

    fn send(&mut self, to: PublicKey, lane: Lane, message: Message) {
        self.actions.push((to, Action::Send(lane, message)));
    }

    /// Pings on a lane that is up, or returns `false` if it has missed too many.
    fn check(&mut self, now: MonotonicTime, lane: Lane, key: PublicKey, peer: &mut Peer) -> bool {
        let probe = peer.probe(lane);
        if probe.tries >= MAX_MISSED_PINGS {
            *probe = Probe::down(now);
            return false;
        }
        probe.tries += 1;
        probe.due = now + self.retry;
        self.send(key, lane, Message::Ping);
        true
    }

    fn tick_direct(&mut self, now: MonotonicTime, key: PublicKey, peer: &mut Peer) {
        if peer.direct.is_up {
            if self.check(now, Lane::Direct, key, peer) {
                return;
            }
            self.neighbours.remove(&key);
            peer.relayed.due = now;
        }

        // The first attempt is where the peer was, then its endpoints take turns: twice quickly,
        // and then each for longer than the kernel takes to repeat a handshake.
        let attempt = peer.direct.tries as usize;
        let endpoints = &peer.target.endpoints;
        let is_urgent = attempt <= 2 * endpoints.len().max(1);
        let turn = attempt.checked_rem(endpoints.len()).filter(|_| attempt > 0);
        if !std::mem::take(&mut peer.is_new) {
            let connect = Action::Connect {
                lane: Lane::Direct,
                endpoint: turn.map(|turn| endpoints[turn]),
                is_urgent,
            };
            self.actions.push((key, connect));
        }
        self.send(key, Lane::Direct, Message::Ping);

        // Handshakes that cross cancel each other, so the two ends must not keep in step.
        let pause = if is_urgent {
            self.retry
        } else {
            self.interval + self.retry / 2
        };
        peer.direct.due = now + pause + (self.retry / 2).mul_f64(self.rng.unit());
        peer.direct.tries = peer.direct.tries.saturating_add(1);
    }

    fn tick_relayed(&mut self, now: MonotonicTime, key: PublicKey, peer: &mut Peer) {
        let is_direct_healthy = peer.direct.is_up && peer.direct.tries == 0;
        if !is_direct_healthy && peer.relayed.is_up && self.check(now, Lane::Relayed, key, peer) {
            return;
        }

        if peer.direct.is_up || !peer.target.is_follower {
            peer.relayed = Probe::down(NEVER);
            peer.search = Search::default();
        } else {
            self.ask(now, key, peer);
        }
    }

    /// Starts a round of the search for a relay.
    fn ask(&mut self, now: MonotonicTime, key: PublicKey, peer: &mut Peer) {
        let search = &mut peer.search;
        match search.taken.take() {
            Some(relay) => {
                search.failed.insert(relay);
            }
            None => search.failed.clear(),
        }

        // Starting at the peer's key spreads the pairs over the relays.
        let cursor = search.cursor.unwrap_or(key);
        let after = self
            .neighbours
            .range((Bound::Excluded(cursor), Bound::Unbounded));
        let in_turn = after.chain(self.neighbours.range(..=cursor)).copied();
        let in_turn = in_turn.filter(|relay| !search.failed.contains(relay));
        let mut relays = Vec::from_iter(in_turn.take(RELAYS_PER_ROUND));
        search.cursor = relays.last().copied();
        let proven = self.proven_relay.filter(|relay| {
            let is_usable = self.neighbours.contains(relay) && !search.failed.contains(relay);
            is_usable && !relays.contains(relay)
        });
        relays.extend(proven);

        search.is_asking = true;
        for relay in relays {
            self.send(relay, Lane::Direct, Message::Ask { peer: key });
        }
        peer.relayed.tries = peer.relayed.tries.saturating_add(1);
        peer.relayed.due = now + self.round_time(peer);
    }

    fn round_time(&self, peer: &Peer) -> Duration {
        if peer.relayed.tries <= QUICK_ROUNDS {
            self.retry
        } else {
            self.interval
        }
    }

    /// Takes the first offer of a round, which is that of the nearest relay.
    fn offer(
        &mut self,
        now: MonotonicTime,
        key: PublicKey,
        peer: &mut Peer,
        relay: PublicKey,
        port: u16,
    ) {
        let is_wanted = peer.search.is_asking && !peer.search.failed.contains(&relay);
        let Some(target) = self.target(relay).filter(|_| is_wanted) else {
            return;
        };
        let connect = Action::Connect {
            lane: Lane::Relayed,
            endpoint: Some(SocketAddr::new(target.address.ip(), port)),
            is_urgent: true,
        };
        self.actions.push((key, connect));
        self.send(key, Lane::Relayed, Message::Ping);

        // A handshake and a ping are two round trips, each over two links.
        peer.search.is_asking = false;
        peer.search.taken = Some(relay);
        peer.relayed.due = now + self.retry + self.round_time(peer);
    }

    fn ping(&mut self, now: MonotonicTime, lane: Lane, key: PublicKey, peer: &mut Peer) {
        self.send(key, lane, Message::Pong);

        // There is a session, which the next attempt must not end before the response is in.
        let probe = peer.probe(lane);
        if !probe.is_up {
            probe.due = probe.due.max(now + self.retry);
            self.send(key, lane, Message::Ping);
        }

        // The peer has given the direct lane up.
        if lane == Lane::Relayed && peer.direct.is_up && peer.direct.tries == 0 {
            peer.direct.due = now;
        }
    }

    fn pong(&mut self, now: MonotonicTime, lane: Lane, key: PublicKey, peer: &mut Peer) {
        let probe = peer.probe(lane);
        let was_up = probe.is_up;
        *probe = Probe {
            is_up: true,
            due: now + self.interval,
            tries: 0,
        };
        if was_up {
            return;
        }

        let search = std::mem::take(&mut peer.search);
        match lane {
            Lane::Direct => {
                self.neighbours.insert(key);
                peer.is_new = false;
                peer.relayed = Probe::down(NEVER);
            }
            Lane::Relayed => self.proven_relay = search.taken.or(self.proven_relay),
        }
    }
}
