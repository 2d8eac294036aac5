//! The resource usage of the node and its pods, measured on demand.
//!
//! A simulated node reads nothing from the machine: its usage is the sum of its containers'.

mod file_systems;
pub(crate) mod metrics;
mod snapshot;
pub(crate) mod summary;

pub(crate) use file_systems::FileSystems;

use crate::agent::Agent;
use luthier_runtime::PodStats;
use std::time::Duration;

/// The timeout of a request for the runtime's stats.
pub(crate) const RUNTIME_TIMEOUT: Duration = Duration::from_secs(15);

/// Returns the usage of all running containers.
pub(crate) async fn containers(agent: &Agent) -> Result<Vec<PodStats>, String> {
    let stats = agent
        .call_runtime(RUNTIME_TIMEOUT, agent.runtime.stats(None))
        .await;
    stats.map_err(|e| format!("cannot get the containers' stats: {e}"))
}

/// Returns the limit of all pods together: allocatable memory plus the hard eviction threshold.
pub(crate) fn pods_memory_limit(agent: &Agent) -> u64 {
    agent
        .machine
        .memory_without_hugepages()
        .saturating_sub(agent.options.reserved("memory"))
}
