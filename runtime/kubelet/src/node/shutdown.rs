//! Graceful node shutdown (Kubernetes: pkg/kubelet/nodeshutdown).

pub(crate) mod logind;

use crate::{
    agent::Agent, lifecycle::record::Termination, locks::lock, node::find_condition,
    settings::options::policies::Periods,
};
use futures::future::join_all;
use std::time::Duration;

const POD_MESSAGE: &str = "Pod was terminated in response to imminent node shutdown.";
/// The time after the last grace period for the final statuses to reach the API.
const REPORT_TIMEOUT: Duration = Duration::from_secs(3);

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
