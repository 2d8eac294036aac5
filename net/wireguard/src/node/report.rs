//! The node's status, and the log of its peers' problems.

use super::Node;
use crate::{
    options::Lane,
    plan::Plan,
    status::{MeshStatus, PeerPath, PeerStatus},
};
use std::{
    io,
    time::{Duration, SystemTime},
};

/// WireGuard's `REJECT_AFTER_TIME`, and the time that a keepalive may take to renew the session.
const MAX_SESSION_AGE: Duration = Duration::from_secs(180 + 15);

/// Logs the problems that `before` did not have.
pub(super) fn log_problems(before: &Plan, plan: &Plan) {
    for (name, peer) in &plan.peers {
        let known = before
            .peers
            .get(name)
            .and_then(|peer| peer.problem.as_ref());
        if let Some(problem) = peer
            .problem
            .as_ref()
            .filter(|problem| Some(*problem) != known)
        {
            tracing::warn!("node {name} is not fully part of the mesh: {problem}");
        }
    }
}

impl Node {
    pub(crate) fn status(&mut self) -> io::Result<MeshStatus> {
        let closed = || io::Error::other("the interfaces are not open");
        let tunnels = self.tunnels.as_mut().ok_or_else(closed)?;
        let direct = tunnels.device(Lane::Direct).peers()?;
        let relayed = tunnels.device(Lane::Relayed).peers()?;
        let now = SystemTime::UNIX_EPOCH + Duration::from_nanos(self.env.wall().0);

        let none = Plan::default();
        let plan = self.plan.as_ref().unwrap_or(&none);
        let mut peers = vec![];
        for (name, peer) in &plan.peers {
            let states = [&direct, &relayed].map(|states| states.get(&peer.key?));
            let times = states
                .iter()
                .flatten()
                .filter_map(|state| state.last_handshake);
            let last_handshake = times.chain(self.handshakes.get(name).copied()).max();
            self.handshakes
                .extend(last_handshake.map(|at| (name.clone(), at)));

            // Without probes, a live session is all that shows a path.
            let [on_direct, on_relayed] = states;
            let handshake = on_direct.and_then(|state| state.last_handshake);
            let is_live = handshake.is_some_and(|at| now < at + MAX_SESSION_AGE);
            let unprobed = if is_live {
                PeerPath::Direct
            } else {
                PeerPath::None
            };
            let path = peer
                .key
                .and_then(|key| self.paths.path(key))
                .unwrap_or(unprobed);

            let mut status = PeerStatus {
                node: name.clone(),
                path,
                relay: None,
                endpoint: on_direct.and_then(|state| state.endpoint),
                last_handshake,
                mtu: self.mtu,
                problem: peer.problem.clone(),
            };
            if path == PeerPath::Relayed {
                let port = on_relayed.and_then(|state| state.endpoint);
                let relay = port.and_then(|port| plan.probed_at(port.ip()));
                status.relay = relay.and_then(|key| Some(plan.by_key(key)?.0.clone()));
                status.endpoint = relay.and_then(|key| direct.get(&key)?.endpoint);
                status.mtu = self.options.relayed_mtu(self.mtu);
            }
            peers.push(status);
        }

        Ok(MeshStatus {
            implementation: tunnels.implementation,
            public_key: self.keys.current().public,
            key_created: self.keys.created(),
            port: self.options.port,
            mtu: self.mtu,
            peers,
        })
    }
}
