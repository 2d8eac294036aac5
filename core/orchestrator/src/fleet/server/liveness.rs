//! The rule by which a silent agent counts as lost. It does no I/O.
//!
//! - While most agents are silent, the fault is more likely the servers', so none is lost. When that
//!   ends, the rest get a whole timeout. Source: `ComputeZoneState` and `handleDisruption` in
//!   Kubernetes' `pkg/controller/nodelifecycle/node_lifecycle_controller.go`, which needs all nodes
//!   silent, or at least three and 55%.
//! - A new leader gives them a whole timeout too. Source: `markNodesUnknown` in SwarmKit's
//!   dispatcher.

use luthier_env::MonotonicTime;
use std::{
    collections::{BTreeMap, BTreeSet},
    time::Duration,
};

/// The wait after the end of a lease. Agents that were cut off together lose theirs up to a
/// heartbeat apart, and the first must not look like the only one. A shorter lease cannot make up
/// for it, because a leader of an earlier release moves work as soon as that ends.
const CONFIRMATION_DELAY: Duration = Duration::from_secs(5);
/// The time for which an agent without work counts as silent. It may be turned off for good.
const MAX_IDLE_SILENCE: Duration = Duration::from_secs(300);

/// The state of an agent in the store.
#[derive(Copy, Clone, Debug, PartialEq)]
pub(super) enum Presence {
    Live,
    /// It sends heartbeats, but can start nothing.
    Failing,
    Silent {
        has_work: bool,
    },
    Removed,
}

pub(super) struct Liveness {
    timeout: Duration,
    live: BTreeSet<String>,
    /// The time at which each lease was found missing. An agent leaves once its work has moved.
    silent: BTreeMap<String, MonotonicTime>,
    /// The earliest time at which any agent is lost.
    held_until: MonotonicTime,
}

impl Liveness {
    pub(super) fn new(now: MonotonicTime, timeout: Duration) -> Self {
        Self {
            timeout,
            live: BTreeSet::new(),
            silent: BTreeMap::new(),
            held_until: now + timeout,
        }
    }

    pub(super) fn observe(&mut self, now: MonotonicTime, agent: &str, presence: Presence) {
        if self.is_disrupted() {
            self.held_until = now + self.timeout;
        }

        let was_live = self.live.remove(agent);
        let counts_as_silent = match presence {
            Presence::Live | Presence::Failing => {
                self.live.insert(agent.to_owned());
                false
            }
            Presence::Silent { has_work } => {
                let is_recent = self
                    .silent
                    .get(agent)
                    .is_some_and(|since| now - *since < MAX_IDLE_SILENCE);
                has_work || was_live || (is_recent && self.patience(now, agent).is_some())
            }
            Presence::Removed => false,
        };
        if counts_as_silent {
            self.silent.entry(agent.to_owned()).or_insert(now);
        } else {
            self.silent.remove(agent);
        }
    }

    /// Returns the least time for which a silent agent keeps its runs, or `None` if it is lost.
    pub(super) fn patience(&self, now: MonotonicTime, agent: &str) -> Option<Duration> {
        let since = *self.silent.get(agent)?;
        if self.is_disrupted() {
            return Some(self.timeout);
        }
        let due = self.held_until.max(since + CONFIRMATION_DELAY);
        (now < due).then(|| due - now)
    }

    pub(super) fn is_disrupted(&self) -> bool {
        self.silent.len() > self.live.len()
    }
}

#[cfg(test)]
mod tests {
    use super::{Presence::*, *};

    const TIMEOUT: Duration = Duration::from_secs(15);

    fn at(seconds: u64) -> MonotonicTime {
        MonotonicTime(Duration::from_secs(seconds))
    }

    fn three_agents() -> Liveness {
        let mut liveness = Liveness::new(at(0), TIMEOUT);
        for agent in ["a", "b", "c"] {
            liveness.observe(at(0), agent, Live);
        }
        liveness
    }

    #[test]
    fn new_leader_waits_a_whole_timeout() {
        let mut liveness = three_agents();
        liveness.observe(at(0), "d", Silent { has_work: true });
        assert_eq!(liveness.patience(at(0), "d"), Some(TIMEOUT));
        assert_eq!(liveness.patience(at(15), "d"), None);
    }

    #[test]
    fn agent_is_lost_a_timeout_after_most_have_ceased_to_be_silent() {
        for end in [Live, Removed, Silent { has_work: false }] {
            let mut liveness = three_agents();
            liveness.observe(at(100), "a", Silent { has_work: true });
            assert_eq!(liveness.patience(at(100), "a"), Some(CONFIRMATION_DELAY));
            liveness.observe(at(102), "b", Silent { has_work: false });
            assert!(liveness.patience(at(499), "a").is_some());

            liveness.observe(at(500), "b", end);
            assert!(liveness.patience(at(514), "a").is_some());
            assert_eq!(liveness.patience(at(515), "a"), None);
        }
    }
}
