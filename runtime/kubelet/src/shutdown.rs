//! Graceful node shutdown (Kubernetes: pkg/kubelet/nodeshutdown).

pub(crate) mod logind;

use crate::{agent::Agent, locks::lock, node::find_condition, pods::Termination};
use futures::future::join_all;
use std::{collections::BTreeMap, time::Duration};

pub(crate) const NOT_READY_MESSAGE: &str = "node is shutting down";
const POD_MESSAGE: &str = "Pod was terminated in response to imminent node shutdown.";
/// The priority of the class `system-cluster-critical`.
const CRITICAL_PRIORITY: i32 = 2_000_000_000;
/// The time after the last grace period for the final statuses to reach the API.
const REPORT_TIMEOUT: Duration = Duration::from_secs(3);

/// Grace periods by the lowest pod priority that each applies to. The first also applies below.
type Periods = BTreeMap<i32, Duration>;

/// The values of the `shutdown-*` flags.
#[derive(Clone, Debug, Default, PartialEq)]
pub(crate) struct ShutdownPolicy {
    pub(crate) total: Duration,
    pub(crate) critical: Duration,
    pub(crate) by_priority: Periods,
}

impl ShutdownPolicy {
    pub(crate) fn is_set(&self) -> bool {
        *self != Self::default()
    }

    /// Returns the configured periods, or else 20 s for regular and 10 s for critical pods.
    pub(crate) fn periods(&self) -> Periods {
        if !self.by_priority.is_empty() {
            return self.by_priority.clone();
        }
        let (regular, critical) = match self.is_set() {
            true => (self.total.saturating_sub(self.critical), self.critical),
            false => (Duration::from_secs(20), Duration::from_secs(10)),
        };
        [(0, regular), (CRITICAL_PRIORITY, critical)].into()
    }
}

/// Marks the node as shutting down, and terminates its pods from the lowest priority upwards.
pub(crate) async fn shut_down(agent: &Agent, periods: &Periods) {
    tracing::info!(
        node = agent.name,
        "the node is shutting down: terminating its pods"
    );
    agent.record_node_event(
        false,
        "Shutdown",
        "Shutdown manager detected shutdown event",
    );
    agent.node_state.set_shutting_down(true);
    let mut terminated = Vec::new();
    for (index, period) in periods.values().enumerate() {
        let next_priority = periods.keys().nth(index + 1);
        let mut endings = Vec::new();
        for pod in agent.pods.active() {
            let priority = pod.spec.as_ref().and_then(|s| s.priority).unwrap_or(0);
            let uid = pod.metadata.uid.clone().unwrap_or_default();
            if next_priority.is_some_and(|next| priority >= *next) || terminated.contains(&uid) {
                continue;
            }
            let termination = Termination {
                reason: "Terminated".to_owned(),
                message: POD_MESSAGE.to_owned(),
                disruption: Some(POD_MESSAGE.to_owned()),
                grace: Some(*period),
            };
            endings.push(agent.pods.terminate(&uid, termination));
            terminated.push(uid);
        }
        // Pods that use their whole period are killed while the next group stops.
        let _ = agent.env.timeout(*period, join_all(endings)).await;
    }
    let reported = async {
        for uid in &terminated {
            agent.pods.settled(uid).await;
        }
        until_not_ready(agent).await;
    };
    if agent.env.timeout(REPORT_TIMEOUT, reported).await.is_err() {
        tracing::warn!(
            node = agent.name,
            "not all statuses were written before the shutdown"
        );
    }
}

async fn until_not_ready(agent: &Agent) {
    loop {
        let written = agent.node_state.written.notified();
        let node = lock(&agent.last_node).clone();
        if find_condition(node.status.as_ref(), "Ready").is_some_and(|c| c.status == "False") {
            return;
        }
        written.await;
    }
}
