//! The peers of a device, by key, session index and address: WireGuard's cryptokey routing.

use super::{
    session::{Identity, Session},
    socket::{Endpoint, Socket},
};
use crate::{
    device::{PeerConfig, PeerState},
    key::{KeyPair, PublicKey},
    ranges::RangeMap,
};
use boringtun::noise::{
    Packet, Tunn, TunnResult, handshake::parse_handshake_anon, rate_limiter::RateLimiter,
};
use luthier_env::{Env, Rng, lock};
use std::{
    collections::BTreeMap,
    net::IpAddr,
    sync::{
        Arc, Mutex,
        atomic::{AtomicU64, Ordering::Relaxed},
    },
};
use tracing::Dispatch;

/// Above this rate a handshake needs a cookie, which proves that its source address is real.
const MAX_HANDSHAKES_WITHOUT_COOKIE_PER_SECOND: u64 = 1000;
/// boringtun has no limit for those with a cookie, and they share a thread with the packets.
const MAX_HANDSHAKES_PER_SECOND: u64 = 2000;
/// boringtun counts a peer's sessions in the lower bits of an index.
const SESSION_BITS: u32 = 8;
const COOKIE_REPLY_BYTES: usize = 64;

type Peer = Arc<Mutex<Session>>;

pub(super) struct Peers {
    pub(super) identity: Identity,
    limiter: RateLimiter,
    /// The handshakes since the last tick.
    handshakes: AtomicU64,
    rng: Rng,
    by_key: BTreeMap<PublicKey, Entry>,
    by_index: BTreeMap<u32, Peer>,
    by_address: RangeMap<Peer>,
}

struct Entry {
    peer: Peer,
    index: u32,
    config: PeerConfig,
}

fn limiter(key: &KeyPair) -> RateLimiter {
    RateLimiter::new(
        &key.public.0.into(),
        MAX_HANDSHAKES_WITHOUT_COOKIE_PER_SECOND,
    )
}

impl Peers {
    pub(super) fn new(key: &KeyPair, rng: Rng) -> Self {
        Self {
            identity: Identity::new(key),
            limiter: limiter(key),
            handshakes: AtomicU64::new(0),
            rng,
            by_key: BTreeMap::new(),
            by_index: BTreeMap::new(),
            by_address: RangeMap::default(),
        }
    }

    pub(super) fn set_key(&mut self, key: &KeyPair) {
        if key.public != self.identity.key.public {
            self.identity = Identity::new(key);
            self.limiter = limiter(key);
            self.by_index.values().for_each(|peer| lock(peer).reset());
        }
    }

    /// Adds or changes a peer.
    pub(super) fn set(&mut self, key: PublicKey, config: &PeerConfig) -> Peer {
        let (peer, index) = self.remove(key).unwrap_or_else(|| {
            let index = self.free_index();
            (Arc::new(Mutex::new(Session::new(key, index))), index)
        });
        lock(&peer).keepalive_seconds = config.keepalive_seconds;

        for range in &config.allowed {
            self.by_address.insert(*range, peer.clone());
        }
        self.by_index.insert(index, peer.clone());
        let entry = Entry {
            peer: peer.clone(),
            index,
            config: config.clone(),
        };
        self.by_key.insert(key, entry);
        peer
    }

    /// Removes a peer, and returns it with its index.
    pub(super) fn remove(&mut self, key: PublicKey) -> Option<(Peer, u32)> {
        let entry = self.by_key.remove(&key)?;
        self.by_index.remove(&entry.index);

        // Another peer may have taken a range over already.
        for range in &entry.config.allowed {
            self.by_address
                .remove_if(*range, |owner| Arc::ptr_eq(owner, &entry.peer));
        }
        Some((entry.peer, entry.index))
    }

    /// The index is random, so that it does not reveal the number or the order of the peers.
    fn free_index(&mut self) -> u32 {
        loop {
            let index = self.rng.next_u64() as u32 >> SESSION_BITS;
            if !self.by_index.contains_key(&index) {
                return index;
            }
        }
    }

    pub(super) fn get(&self, key: PublicKey) -> Option<&Peer> {
        self.by_key.get(&key).map(|entry| &entry.peer)
    }

    pub(super) fn owner_of(&self, address: IpAddr) -> Option<&Peer> {
        self.by_address.overlapping(address.into())
    }

    pub(super) fn states(&self, env: &Env) -> BTreeMap<PublicKey, PeerState> {
        let state = |entry: &Entry| {
            let mut session = lock(&entry.peer);
            PeerState {
                config: entry.config.clone(),
                endpoint: session.endpoint(),
                last_handshake: session.last_handshake(env),
            }
        };
        self.by_key
            .iter()
            .map(|(key, entry)| (*key, state(entry)))
            .collect()
    }

    /// Runs the timers. Call it once a second.
    pub(super) fn tick(&self, env: &Env, socket: &Socket) {
        self.limiter.reset_count();
        self.handshakes.store(0, Relaxed);

        // boringtun logs each retry for each silent peer as a warning, without naming the peer.
        tracing::dispatcher::with_default(&Dispatch::none(), || {
            for peer in self.by_index.values() {
                lock(peer).tick(env, &self.identity, socket);
            }
        });
    }

    /// Handles a datagram, and returns the packet in it, if its peer may send from that source.
    pub(super) fn open<'a>(
        &self,
        socket: &Socket,
        from: Endpoint,
        datagram: &[u8],
        room: &'a mut [u8],
    ) -> Option<&'a [u8]> {
        let message = self.admit(socket, from, datagram)?;
        let by_index = |index: u32| self.by_index.get(&(index >> SESSION_BITS));
        let peer = match &message {
            Packet::HandshakeInit(initiation) => {
                let key = &self.identity.key;
                let sender = parse_handshake_anon(&key.private, &key.public.0.into(), initiation);
                self.get(PublicKey(sender.ok()?.peer_static_public))
            }
            Packet::HandshakeResponse(response) => by_index(response.receiver_idx),
            Packet::PacketCookieReply(reply) => by_index(reply.receiver_idx),
            Packet::PacketData(data) => by_index(data.receiver_idx),
        }?;

        // Anyone who has seen a handshake can make a cookie reply.
        let may_roam = !matches!(message, Packet::PacketCookieReply(_));
        let opened = lock(peer).open(&self.identity, socket, from, may_roam, datagram, room);
        let (packet, source) = opened?;
        Arc::ptr_eq(self.owner_of(source)?, peer).then_some(packet)
    }

    /// Parses a datagram. A handshake must also be for this node's key, and within the limits.
    fn admit<'a>(&self, socket: &Socket, from: Endpoint, datagram: &'a [u8]) -> Option<Packet<'a>> {
        let message = Tunn::parse_incoming_packet(datagram).ok()?;
        if matches!(
            message,
            Packet::PacketData(_) | Packet::PacketCookieReply(_)
        ) {
            return Some(message);
        }

        let mut room = [0; COOKIE_REPLY_BYTES];
        match self
            .limiter
            .verify_packet(Some(from.remote.ip()), datagram, &mut room)
        {
            Ok(_) => {
                let earlier = self.handshakes.fetch_add(1, Relaxed);
                (earlier < MAX_HANDSHAKES_PER_SECOND).then_some(message)
            }
            Err(TunnResult::WriteToNetwork(cookie)) => {
                socket.send(from, cookie);
                None
            }
            Err(_) => None,
        }
    }
}
