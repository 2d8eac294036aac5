//! Graceful node shutdown (Kubernetes: pkg/kubelet/nodeshutdown).

pub(crate) mod logind;

use crate::{
    agent::{
        events::Events, local_node::LocalNode, node_state::NodeState, pod_manager::PodManager,
    },
    lifecycle::record::Termination,
    node::find_condition,
    settings::options::{KubeletOptions, policies::Periods},
};
use futures::future::join_all;
use luthier_env::Env;
use std::time::Duration;

const POD_MESSAGE: &str = "Pod was terminated in response to imminent node shutdown.";
/// The time after the last grace period for the final statuses to reach the API.
const REPORT_TIMEOUT: Duration = Duration::from_secs(3);

/// The services that terminate the node's pods before a shutdown.
#[derive(Copy, Clone)]
pub(crate) struct NodeShutdown<'a> {
    pub(crate) env: &'a Env,
    pub(crate) events: &'a Events,
    pub(crate) node: &'a LocalNode,
    pub(crate) options: &'a KubeletOptions,
    pub(crate) pods: &'a PodManager,
    pub(crate) node_state: &'a NodeState,
}

/// Marks the node as shutting down, and terminates its pods from the lowest priority upwards.
pub(crate) async fn shut_down(shutdown: NodeShutdown<'_>, periods: &Periods) {
    tracing::info!(
        node = shutdown.node.name,
        "the node is shutting down: terminating its pods"
    );
    shutdown.events.about_node(
        false,
        "Shutdown",
        "Shutdown manager detected shutdown event",
    );
    shutdown.node_state.set_shutting_down(true);
    let mut terminated = Vec::new();
    for (index, period) in periods.values().enumerate() {
        let next_priority = periods.keys().nth(index + 1);
        let mut endings = Vec::new();
        for pod in shutdown.pods.active() {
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
            endings.push(shutdown.pods.terminate(&uid, termination));
            terminated.push(uid);
        }
        // Pods that use their whole period are killed while the next group stops.
        let _ = shutdown.env.timeout(*period, join_all(endings)).await;
    }
    let reported = async {
        for uid in &terminated {
            shutdown.pods.settled(uid).await;
        }
        until_not_ready(shutdown.node, shutdown.node_state).await;
    };
    if shutdown
        .env
        .timeout(REPORT_TIMEOUT, reported)
        .await
        .is_err()
    {
        tracing::warn!(
            node = shutdown.node.name,
            "not all statuses were written before the shutdown"
        );
    }
}

async fn until_not_ready(node: &LocalNode, node_state: &NodeState) {
    loop {
        let written = node_state.written.notified();
        let last = node.last_read();
        if find_condition(last.status.as_ref(), "Ready").is_some_and(|c| c.status == "False") {
            return;
        }
        written.await;
    }
}
