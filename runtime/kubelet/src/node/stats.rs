//! The resource usage of the node and its pods, measured on demand.
//!
//! The usage of a node without a [`Host`] is the sum of its containers'.
//!
//! A CPU rate is the mean since the previous request. Without one in the last 90 s, the response
//! waits half a second for a second sample.

pub(crate) mod cadvisor;
mod file_systems;
pub(crate) mod metrics;
mod pod_files;
pub(crate) mod probes;
mod snapshot;
pub(crate) mod summary;

pub(crate) use file_systems::FileSystems;

use crate::{
    agent::{
        directories::Directories, local_node::LocalNode, node_state::NodeState,
        pod_manager::PodManager, runtime_calls, stats_cache::StatsCache,
    },
    settings::{
        machine::{Host, Machine},
        options::KubeletOptions,
    },
};
use luthier_env::{Env, WallTime};
use luthier_runtime::{ContainerRuntime, PodStats};
use std::{sync::Arc, time::Duration};

/// The timeout of a request for the runtime's stats.
pub(crate) const RUNTIME_TIMEOUT: Duration = Duration::from_secs(15);

/// The wait for each source of a scrape. It is short, so that a scrape of a hung node succeeds.
const SCRAPE_TIMEOUT: Duration = Duration::from_secs(2);

/// The sources of the node's statistics and metrics.
#[derive(Clone)]
pub(crate) struct StatsCollector {
    pub(crate) env: Env,
    pub(crate) runtime: Arc<dyn ContainerRuntime>,
    pub(crate) node: LocalNode,
    pub(crate) directories: Directories,
    pub(crate) machine: Arc<Machine>,
    pub(crate) options: Arc<KubeletOptions>,
    pub(crate) pods: Arc<PodManager>,
    pub(crate) node_state: Arc<NodeState>,
    pub(crate) stats: Arc<StatsCache>,
    pub(crate) started: WallTime,
    pub(crate) host: Option<Host>,
}

/// Returns the usage of all running containers.
pub(crate) async fn containers(
    env: &Env,
    runtime: &dyn ContainerRuntime,
) -> Result<Vec<PodStats>, String> {
    let stats = runtime_calls::within(env, RUNTIME_TIMEOUT, runtime.stats(None)).await;
    stats.map_err(|e| format!("cannot get the containers' stats: {e}"))
}

/// Returns the limit of all pods together: allocatable memory plus the hard eviction threshold.
pub(crate) fn pods_memory_limit(machine: &Machine, options: &KubeletOptions) -> u64 {
    machine
        .memory_without_hugepages()
        .saturating_sub(options.reserved("memory"))
}
