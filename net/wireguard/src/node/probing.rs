//! The thread that passes messages and time to [`Paths`](crate::paths::Paths), and acts for it.

use super::Node;
use crate::{
    events::Events, key::PublicKey, message::Message, options::Lane, paths::Action, routes,
    status::PeerPath, tunnels::PeerStates,
};
use luthier_env::lock;
use std::{collections::BTreeSet, io, sync::Mutex, time::Duration};

/// The messages from one socket before the timers and other calls have their turn.
const MAX_BATCH_READS: usize = 256;

/// Probes the node's paths until the thread is stopped.
pub(crate) fn run_probes(node: &Mutex<Node>, events: &Events) {
    let mut timeout = None;
    while events.wait(timeout).is_some() {
        timeout = lock(node).probe();
    }
}

impl Node {
    /// Handles the waiting messages and the timers, and returns the time until the next timer.
    fn probe(&mut self) -> Option<Duration> {
        let tunnels = self.tunnels.as_ref()?;
        let now = self.env.now();
        for lane in Lane::ALL {
            let waiting = std::iter::from_fn(|| tunnels.receive(lane));
            for (address, message) in waiting.take(MAX_BATCH_READS) {
                let from = self.plan.as_ref().and_then(|plan| plan.probed_at(address));
                if let Some((from, message)) = from.zip(message) {
                    self.paths.receive(now, lane, from, message);
                }
            }
        }
        let is_due = self.paths.next_tick().is_some_and(|at| at <= now);
        self.paths.tick(now);

        // The kernel lists only all peers at once, so one listing serves all actions.
        let mut listing = None;
        for (key, action) in self.paths.take_actions() {
            if let Err(error) = self.act(key, action, &mut listing) {
                self.repaired = None;
                self.warn(format!("cannot change a path of the mesh: {error}"));
            }
        }

        // Otherwise the handshakes with many silent peers could keep other calls from the lock.
        if is_due {
            self.paths.rest(self.env.now());
        }
        Some(self.paths.next_tick()? - self.env.now())
    }

    /// `listing` has the peers of the direct interface, once they have been needed.
    fn act(
        &mut self,
        key: PublicKey,
        action: Action,
        listing: &mut Option<PeerStates>,
    ) -> io::Result<()> {
        let numbers = self.numbers();
        let (Some(tunnels), Some(plan)) = (&mut self.tunnels, &self.plan) else {
            return Ok(());
        };
        let (Some((name, peer)), Some(target)) = (plan.by_key(key), self.paths.target(key)) else {
            return Ok(());
        };

        match action {
            Action::Send(lane, message) => tunnels.send(lane, target.address, message),
            Action::Connect {
                lane,
                mut endpoint,
                is_urgent,
            } => {
                let device = tunnels.device(lane);
                if endpoint.is_none() && is_urgent {
                    let listing = match listing {
                        Some(listing) => listing,
                        none => none.insert(device.peers()?),
                    };
                    let state = listing.get(&key).cloned().unwrap_or_default();
                    self.handshakes
                        .extend(state.last_handshake.map(|at| (name.clone(), at)));
                    endpoint = state.endpoint;
                }
                if let Some((endpoint, (_, config))) = endpoint.zip(peer.config(lane)) {
                    device.connect(key, &config, endpoint, is_urgent)?;
                }
            }
            Action::Relay(other) => {
                if let Some(to) = self
                    .paths
                    .target(other)
                    .filter(|_| self.options.is_relaying)
                {
                    let port = tunnels.relay(target.address, to.address)?;
                    let offer = Message::Offer { peer: other, port };
                    tunnels.send(Lane::Direct, target.address, offer);
                }
            }
            // Until another path works, the last one is the best guess.
            Action::Use(PeerPath::None) => tracing::debug!("lost the path to node {name}"),
            Action::Use(path) => {
                let none = BTreeSet::new();
                let relayed = numbers.relayed(&peer.pods, &peer.addresses);
                if path == PeerPath::Relayed && self.relayed.insert(name.clone()) {
                    tracing::info!("the path to node {name} is relayed");
                    self.routes.extend(&relayed);
                    routes::replace(&self.netlink, &none, &relayed)?;
                } else if path == PeerPath::Direct && self.relayed.remove(name) {
                    tracing::info!("the path to node {name} is direct again");
                    for route in &relayed {
                        self.routes.remove(route);
                    }
                    routes::replace(&self.netlink, &relayed, &none)?;
                }
            }
            Action::ReportUnreachable => tracing::warn!(
                "no path to node {name}: it does not respond at {:?} or through a relay; check \
                 that it runs, and that one node is open to the UDP packets of both",
                peer.endpoints
            ),
            Action::ReportReachable => tracing::info!("node {name} responds again"),
        }
        Ok(())
    }
}
