//! Finds out whether the link to a peer carries pod addresses, and moves the peer's route.
//!
//! A probe is an echo request from the network address of this node's pod range to that of the
//! peer's, which the peer's tunnel interface holds. A reply on the link shows that the link carries
//! pod addresses as source and destination in both directions. It comes from the peer's process, or
//! from its kernel if the peer routes directly, which covers flannel, earlier releases and a
//! process that is down.
//!
//! A strict `rp_filter` needs both ends on one path. So one node offers to leave the tunnel, the
//! other switches, and the first follows a round trip later.

mod packet;
mod peers;
mod sockets;
#[cfg(test)]
mod tests;

pub(super) use peers::Target;

use super::{State, device::tunnel_route};
use crate::{NodeId, conntrack, family::Family, netlink::with_netlink, nfnetlink};
use ipnet::IpNet;
use luthier_env::{Env, MonotonicTime, Task, error_chain};
use packet::{Packet, Via};
use peers::{Action, Peers};
use std::{
    collections::{BTreeMap, btree_map::Entry},
    io,
    sync::{Arc, Weak},
    time::Duration,
};
use tokio::{
    net::UdpSocket,
    sync::{Mutex, Notify, OwnedMutexGuard},
};

const RECEIVE_ERROR_PAUSE: Duration = Duration::from_millis(100);
/// The pause after reading the conntrack table, as a multiple of the time that it took.
const CONNTRACK_PAUSE_FACTOR: u32 = 10;

/// The probes of one node. Dropping it ends them, and leaves the routes as they are.
#[derive(Debug, Default)]
pub(super) struct Prober {
    peers: Peers,
    /// The tunnel of each family, while there is one.
    pub(super) tunnels: BTreeMap<Family, Tunnel>,
    /// Keyed by the index of the interface.
    listeners: BTreeMap<(u32, Family, Via), Running>,
    sender: Option<Running>,
    /// Wakes the sender when the schedule has changed.
    rescheduled: Arc<Notify>,
    next_conntrack_read: MonotonicTime,
}

/// A VXLAN interface.
#[derive(Copy, Clone, Debug)]
pub(super) struct Tunnel {
    pub(super) link: u32,
    /// Whether it is this node's. Otherwise another node in the namespace routes through it.
    pub(super) is_own: bool,
}

#[derive(Debug)]
struct Running(Task<()>);

impl Drop for Running {
    fn drop(&mut self) {
        self.0.abort();
    }
}

/// The handle of the tasks on the overlay.
#[derive(Clone, Debug)]
pub(super) struct Context {
    pub(super) env: Env,
    pub(super) id: NodeId,
    /// Weak, because the state owns the tasks.
    pub(super) state: Weak<Mutex<State>>,
    pub(super) paths_changed: Arc<Notify>,
}

impl Prober {
    /// Replaces the targets. A new one starts with a plain route if `starts_direct` holds for it.
    pub(super) fn set_targets(
        &mut self,
        now: MonotonicTime,
        targets: BTreeMap<IpNet, Target>,
        starts_direct: impl Fn(IpNet) -> bool,
    ) {
        self.peers.set(now, targets, starts_direct);
    }

    pub(super) fn is_direct(&self, range: IpNet) -> bool {
        self.peers.is_direct(range)
    }

    /// Starts the tasks that the targets need, and ends the others.
    pub(super) fn run(&mut self, cx: &Context) -> io::Result<()> {
        let mut wanted = vec![];
        for target in self.peers.targets() {
            let family = Family::of(target.hop.address);
            let tunnel = self.tunnels.get(&family);
            wanted.push((target.hop.link, family, Via::Link));
            wanted.extend(tunnel.map(|tunnel| (tunnel.link, family, Via::Tunnel)));
        }
        self.listeners.retain(|key, _| wanted.contains(key));
        if wanted.is_empty() {
            self.sender = None;
            return Ok(());
        }

        for (link, family, via) in wanted {
            if let Entry::Vacant(entry) = self.listeners.entry((link, family, via)) {
                let receive = cx
                    .clone()
                    .receive(sockets::listen(link, family)?, family, via);
                entry.insert(Running(cx.env.spawn("receive link probes", receive)));
            }
        }
        if self.sender.is_none() {
            let send = cx.clone().send(self.rescheduled.clone());
            self.sender = Some(Running(cx.env.spawn("send link probes", send)));
        }
        self.rescheduled.notify_one();
        Ok(())
    }

    fn next_wake(&self) -> Option<MonotonicTime> {
        let settle = self.peers.has_unsettled();
        let settle = settle.then_some(self.next_conntrack_read);
        self.peers.next_due().into_iter().chain(settle).min()
    }
}

impl Context {
    async fn lock(&self) -> Option<OwnedMutexGuard<State>> {
        Some(self.state.upgrade()?.lock_owned().await)
    }

    async fn receive(self, socket: UdpSocket, family: Family, on: Via) {
        let mut buffer = [0; sockets::MAX_PACKET_BYTES];
        loop {
            let Ok(length) = socket.recv(&mut buffer).await else {
                // The interface went down. The socket receives again when it is back.
                self.env.sleep(RECEIVE_ERROR_PAUSE).await;
                continue;
            };
            let Some(packet) = Packet::decode(family, &buffer[..length]) else {
                continue;
            };
            let Some(mut state) = self.lock().await else {
                return;
            };

            let actions = state.prober.peers.receive(self.env.now(), packet, on);
            state.prober.rescheduled.notify_one();
            self.apply(state, actions).await;
        }
    }

    async fn send(self, rescheduled: Arc<Notify>) {
        while let Some(mut state) = self.lock().await {
            let now = self.env.now();
            let prober = &mut state.prober;
            let Some(wake) = prober.next_wake() else {
                drop(state);
                rescheduled.notified().await;
                continue;
            };
            if wake > now {
                drop(state);
                luthier_env::select! {
                    () = rescheduled.notified() => {}
                    () = self.env.sleep_until(wake) => {}
                }
                continue;
            }

            let actions = if prober.peers.has_unsettled() && prober.next_conntrack_read <= now {
                self.settle(prober).await
            } else {
                let mut token = [0; 8];
                self.env.secret("link probe", &mut token);
                prober.peers.start_round(now, u64::from_ne_bytes(token))
            };
            self.apply(state, actions).await;
        }
    }

    async fn settle(&self, prober: &mut Prober) -> Vec<Action> {
        let started = self.env.now();
        let read = || conntrack::masqueraded_destinations(&mut nfnetlink::Socket::open()?);
        let masqueraded = self.env.blocking(read).await;
        let masqueraded = masqueraded.unwrap_or_else(|e| Err(io::Error::other(e)));
        // A kernel without conntrack masquerades nothing.
        let masqueraded =
            masqueraded.inspect_err(|e| tracing::debug!("cannot read conntrack: {e}"));

        let now = self.env.now();
        prober.next_conntrack_read = now + (now - started) * CONNTRACK_PAUSE_FACTOR;
        prober.peers.settle(now, &masqueraded.unwrap_or_default())
    }

    async fn apply(&self, mut state: OwnedMutexGuard<State>, actions: Vec<Action>) {
        for action in actions {
            match action {
                Action::Send(target, packet) | Action::Greet(target, packet) => {
                    // A probe that cannot be sent counts as lost.
                    if let Err(error) = sockets::send(&target, &packet) {
                        tracing::debug!("cannot probe node {}: {error}", target.node);
                    }
                }
                Action::Route(target, range, via) => {
                    let Some(returned) = self.route(state, target, range, via).await else {
                        return;
                    };
                    state = returned;
                }
            }
        }
    }

    /// Moves one route. The next reconciliation makes up for a failure.
    async fn route(
        &self,
        state: OwnedMutexGuard<State>,
        target: Target,
        range: IpNet,
        via: Via,
    ) -> Option<OwnedMutexGuard<State>> {
        let (node, id) = (target.node, self.id);
        match via {
            Via::Link => tracing::info!("the pods {range} of node {node} have a plain route"),
            Via::Tunnel => tracing::warn!(
                "the link to node {node} drops pod addresses; its pods {range} are reached by VXLAN"
            ),
        }

        let direct = target.hop.route(id, range);
        let tunnel = state.prober.tunnels.get(&Family::of(range.addr())).copied();
        let moved = with_netlink(&self.env, "move", "a route", move |netlink| {
            match (via, tunnel.filter(|tunnel| tunnel.is_own)) {
                (Via::Link, _) => netlink.replace_route(&direct),
                (Via::Tunnel, Some(own)) => {
                    // Some kernels reject an IPv6 gateway that another interface has a route to.
                    if range.addr().is_ipv6() {
                        netlink.delete_route(&direct)?;
                    }
                    netlink.replace_route(&tunnel_route(id, range, own.link))
                }
                (Via::Tunnel, None) => netlink.delete_route(&direct),
            }?;
            Ok(state)
        });
        let moved = moved.await;
        self.paths_changed.notify_one();
        if let Err(error) = &moved {
            tracing::warn!("{}", error_chain(error));
        }
        moved.ok()
    }
}
