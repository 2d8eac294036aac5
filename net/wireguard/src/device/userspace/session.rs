//! The sessions with one peer, around boringtun's `Tunn`.

use super::socket::{Endpoint, Socket};
use crate::key::{KeyPair, PublicKey};
use boringtun::{
    noise::{Tunn, TunnResult, rate_limiter::RateLimiter},
    x25519,
};
use luthier_env::Env;
use std::{
    collections::VecDeque,
    net::{IpAddr, SocketAddr},
    sync::Arc,
    time::{Duration, Instant, SystemTime},
};

/// The size of a handshake initiation, the largest message without a packet.
const MAX_CONTROL_BYTES: usize = 148;
/// The header and the tag of an encrypted packet.
const DATA_OVERHEAD_BYTES: usize = 32;
/// boringtun's own queue would take 256 packets for each dead peer.
const MAX_STAGED_PACKETS: usize = 16;
const MAX_STAGED_TICKS: u32 = 10;
const MAX_CLOCK_LAG: Duration = Duration::from_secs(1);

/// A reading of the system's clocks.
#[derive(Copy, Clone)]
struct Clocks {
    wall: SystemTime,
    monotonic: Instant,
}

impl Clocks {
    #[expect(
        clippy::disallowed_methods,
        reason = "boringtun reads these, and not those of Env"
    )]
    fn read() -> Self {
        Self {
            wall: SystemTime::now(),
            monotonic: Instant::now(),
        }
    }

    fn is_set_forward_since(self, earlier: Self) -> bool {
        self.wall > earlier.wall + (self.monotonic - earlier.monotonic) + MAX_CLOCK_LAG
    }
}

/// This node's key.
pub(super) struct Identity {
    pub(super) key: KeyPair,
    /// Checks the MACs for each `Tunn`, which cannot know that the handshake has been counted.
    unlimited: Arc<RateLimiter>,
}

impl Identity {
    pub(super) fn new(key: &KeyPair) -> Self {
        Self {
            key: key.clone(),
            unlimited: Arc::new(RateLimiter::new(&key.public.0.into(), u64::MAX)),
        }
    }
}

pub(super) struct Session {
    key: PublicKey,
    /// The upper 24 bits of the receiver index in the peer's packets.
    index: u32,
    /// Made for the first packet, because it has 10 KB and most peers never need a relay.
    tunn: Option<Box<Tunn>>,
    tunn_made_at: Clocks,
    endpoint: Option<Endpoint>,
    pub(super) keepalive_seconds: u16,
    ticks_since_keepalive: u16,
    /// The packets that wait for a handshake.
    staged: VecDeque<Vec<u8>>,
    staged_ticks: u32,
    last_handshake: Option<SystemTime>,
}

impl Session {
    pub(super) fn new(key: PublicKey, index: u32) -> Self {
        Self {
            key,
            index,
            tunn: None,
            tunn_made_at: Clocks::read(),
            endpoint: None,
            keepalive_seconds: 0,
            // The first one is sent at once.
            ticks_since_keepalive: u16::MAX,
            staged: VecDeque::new(),
            staged_ticks: 0,
            last_handshake: None,
        }
    }

    pub(super) fn endpoint(&self) -> Option<SocketAddr> {
        self.endpoint.map(|endpoint| endpoint.remote)
    }

    pub(super) fn set_endpoint(&mut self, remote: SocketAddr) {
        let local = None;
        self.endpoint = Some(Endpoint { remote, local });
    }

    /// Forgets the sessions, which were made with another key of this node.
    pub(super) fn reset(&mut self) {
        self.tunn = None;
    }

    /// Encrypts `packet` into `room`, and returns its destination and length. Without a session it
    /// keeps the packet, and starts a handshake.
    pub(super) fn seal(
        &mut self,
        identity: &Identity,
        socket: &Socket,
        packet: &[u8],
        room: &mut [u8],
    ) -> Option<(Endpoint, usize)> {
        if !self.is_established() {
            if self.staged.len() == MAX_STAGED_PACKETS {
                self.staged.pop_front();
            }
            self.staged.push_back(packet.to_vec());
            self.initiate(identity, socket, false);
            return None;
        }
        match self.tunn(identity).encapsulate(packet, room) {
            TunnResult::WriteToNetwork(datagram) => Some((self.endpoint?, datagram.len())),
            _ => None,
        }
    }

    /// Handles a datagram, and returns the packet in it with its source address. If it is authentic
    /// and `may_roam`, the peer's packets go to `from` from now on.
    pub(super) fn open<'a>(
        &mut self,
        identity: &Identity,
        socket: &Socket,
        from: Endpoint,
        may_roam: bool,
        datagram: &[u8],
        room: &'a mut [u8],
    ) -> Option<(&'a [u8], IpAddr)> {
        let source = Some(from.remote.ip());
        let packet = match self.tunn(identity).decapsulate(source, datagram, room) {
            TunnResult::Err(_) => return None,
            TunnResult::Done => None,
            TunnResult::WriteToNetwork(reply) => {
                socket.send(from, reply);
                None
            }
            TunnResult::WriteToTunnelV4(packet, source) => Some((&*packet, source.into())),
            TunnResult::WriteToTunnelV6(packet, source) => Some((&*packet, source.into())),
        };
        if may_roam {
            self.endpoint = Some(from);
        }

        if !self.staged.is_empty() && self.is_established() {
            for packet in std::mem::take(&mut self.staged) {
                self.send(identity, socket, &packet);
            }
        }
        packet
    }

    /// Starts a handshake. Unless `is_forced`, one that is under way goes on instead.
    pub(super) fn initiate(&mut self, identity: &Identity, socket: &Socket, is_forced: bool) {
        let Some(endpoint) = self.endpoint else {
            return;
        };
        let mut room = [0; MAX_CONTROL_BYTES];
        let tunn = self.tunn(identity);
        if let TunnResult::WriteToNetwork(datagram) =
            tunn.format_handshake_initiation(&mut room, is_forced)
        {
            socket.send(endpoint, datagram);
        }
    }

    /// Runs the timers. Call it once a second.
    pub(super) fn tick(&mut self, env: &Env, identity: &Identity, socket: &Socket) {
        // Before the timers end the session, and with it the record of its handshake.
        self.last_handshake(env);

        // A `Tunn` dates its handshakes from one reading of the wall clock, and the peer drops those
        // that are older than the last it has seen. For that reason one that is ahead is kept.
        if self.tunn.is_some() && Clocks::read().is_set_forward_since(self.tunn_made_at) {
            self.tunn = None;
            self.initiate(identity, socket, true);
        }

        // An error means that the handshakes have ceased, until there is a packet to send.
        let mut room = [0; MAX_CONTROL_BYTES];
        if let Some(tunn) = &mut self.tunn
            && let TunnResult::WriteToNetwork(datagram) = tunn.update_timers(&mut room)
            && let Some(endpoint) = self.endpoint
        {
            socket.send(endpoint, datagram);
        }

        self.staged_ticks += 1;
        if self.staged.is_empty() || self.staged_ticks > MAX_STAGED_TICKS {
            self.staged = VecDeque::new();
            self.staged_ticks = 0;
        }

        // boringtun's own keepalives cease with the handshakes, for good.
        self.ticks_since_keepalive = self.ticks_since_keepalive.saturating_add(1);
        if (1..=self.ticks_since_keepalive).contains(&self.keepalive_seconds) {
            self.ticks_since_keepalive = 0;
            self.send(identity, socket, &[]);
        }
    }

    pub(super) fn last_handshake(&mut self, env: &Env) -> Option<SystemTime> {
        if let Some(age) = self.handshake_age() {
            let since_epoch = Duration::from_nanos(env.wall().0).saturating_sub(age);
            self.last_handshake = Some(SystemTime::UNIX_EPOCH + since_epoch);
        }
        self.last_handshake
    }

    fn send(&mut self, identity: &Identity, socket: &Socket, packet: &[u8]) {
        let mut room = vec![0; MAX_CONTROL_BYTES.max(packet.len() + DATA_OVERHEAD_BYTES)];
        if let Some((endpoint, length)) = self.seal(identity, socket, packet, &mut room) {
            socket.send(endpoint, &room[..length]);
        }
    }

    fn handshake_age(&self) -> Option<Duration> {
        self.tunn.as_ref()?.time_since_last_handshake()
    }

    fn is_established(&self) -> bool {
        self.handshake_age().is_some()
    }

    fn tunn(&mut self, identity: &Identity) -> &mut Tunn {
        self.tunn.get_or_insert_with(|| {
            self.tunn_made_at = Clocks::read();
            let private = identity.key.private.clone();
            let peer = x25519::PublicKey::from(self.key.0);
            let limiter = Some(identity.unlimited.clone());
            Box::new(Tunn::new(private, peer, None, None, self.index, limiter))
        })
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_a_step_forward_of_the_wall_clock_outdates_a_session() {
        let start = Clocks::read();
        for (wall_seconds, expected) in [(0, false), (60, false), (3660, true)] {
            let later = Clocks {
                wall: start.wall + Duration::from_secs(wall_seconds),
                monotonic: start.monotonic + Duration::from_secs(60),
            };
            assert_eq!(later.is_set_forward_since(start), expected);
        }
    }
}
