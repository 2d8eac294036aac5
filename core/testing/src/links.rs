//! Partitions. The simulated network holds the only record of them, so changes that a test makes to
//! its links directly take effect too.

use super::shared::{STORE, Shared};
use luthier_sim::Network;
use std::time::Duration;

impl Shared {
    /// Adds a client of the API to the network. Returns the number of those that it has.
    pub(super) fn add_actor(&self, actor: &str) -> usize {
        let mut state = self.state();
        let is_new = !self.is_master(actor) && state.actors.insert(actor.to_owned());
        self.network.add_node(actor);
        if is_new && !self.env.is_simulated() {
            // A real timer would round the default latency up to a millisecond or more.
            let none = (Duration::ZERO, Duration::ZERO);
            for master in &self.plan.masters {
                self.network.set(actor, master, |link| link.latency = none);
                self.network.set(master, actor, |link| link.latency = none);
            }
        }
        state.actors.len()
    }

    /// Cuts `name` off from everything else, or ends that.
    ///
    /// # Panics
    /// Panics if no master, node or client has that name, or a host that shares its caches is to be
    /// cut off.
    #[track_caller]
    pub(super) fn set_isolated(&self, name: &str, isolated: bool) {
        let is_host = self.is_master(name) || self.plan.nodes.iter().any(|node| node.name == name);
        if self.plan.shared_caches && is_host {
            assert!(
                !isolated,
                "cannot partition {name} in a cluster with_shared_caches(); build it without"
            );
            return;
        }

        let actors = Vec::from_iter(self.state().actors.iter().cloned());
        assert!(
            self.is_master(name) || actors.iter().any(|actor| actor == name),
            "the cluster has no master, node, process or client named {name:?}; it has {}",
            [&self.plan.masters[..], &actors].concat().join(", ")
        );
        if isolated {
            self.network.isolate(name);
        } else {
            self.network.rejoin(name);
        }
        let action = if isolated { "partitioned" } else { "healed" };
        self.note(format!("the test {action} {name}"));
    }

    /// Returns whether a master is cut off from the store, which makes it useless to clients.
    pub(super) fn is_isolated(&self, master: &str) -> bool {
        is_cut(&self.network, master, STORE)
    }
}

/// Returns whether either direction between `a` and `b` is partitioned.
pub(super) fn is_cut(network: &Network, a: &str, b: &str) -> bool {
    network.link(a, b).cut || network.link(b, a).cut
}

/// Waits until [`is_cut`] returns `cut`.
pub(super) async fn until_cut_is(network: &Network, a: &str, b: &str, cut: bool) {
    loop {
        let changed = network.changed();
        if is_cut(network, a, b) == cut {
            return;
        }
        changed.await;
    }
}
