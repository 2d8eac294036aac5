//! The settings for pods that the builder gives to the agent.

use crate::{
    agent::{devices::DeviceManagers, volume_plugin::VolumePlugin, write_limit::WriteLimit},
    settings::options::{KubeletOptions, policies::SwapBehavior},
    spec::sysctls,
};
use luthier_core::MetricRecorder;
use std::{net::IpAddr, path::PathBuf, sync::Arc};

#[derive(Clone, Debug, Default)]
pub(crate) struct PodConfig {
    pub(crate) static_pod_path: Option<PathBuf>,
    pub(crate) pod_max_pids: Option<u64>,
    pub(crate) swap_behavior: SwapBehavior,
    pub(crate) devices: DeviceManagers,
    pub(crate) volume_plugins: Vec<Arc<dyn VolumePlugin>>,
    pub(crate) write_limit: Option<WriteLimit>,
    /// Records the durations of operations on volumes.
    pub(crate) metrics: MetricRecorder,
    /// The hard eviction threshold. It is not allocatable, but the cgroup of all pods has it, so
    /// that eviction comes before the OOM killer.
    pub(crate) eviction_memory_bytes: u64,
}

/// The settings of a node that admission depends on.
#[derive(Clone, Debug)]
pub(crate) struct Policy {
    /// The node's operating system, as in `spec.os.name`.
    pub(crate) os: String,
    pub(crate) sysctls: sysctls::AllowList,
    /// Whether the host has SELinux. Without it, `seLinuxOptions` have no effect.
    pub(crate) selinux: bool,
}

/// The cluster's DNS servers and domain.
#[derive(Clone, Debug, Default)]
pub(crate) struct ClusterDns {
    pub(crate) servers: Vec<IpAddr>,
    pub(crate) domain: String,
}

/// The source of the node's resolver configuration.
#[derive(Clone, Debug, Default)]
pub(crate) enum ResolvConf {
    /// No file: a simulated node.
    #[default]
    Empty,
    /// The machine's own.
    System,
    /// A file that the operator chose. It must exist, and is used unchanged.
    File(PathBuf),
}

impl KubeletOptions {
    /// Copies the settings for pods that differ from their defaults.
    pub(crate) fn configure_pods(&self, config: &mut PodConfig) {
        if self.static_pod_path.is_some() {
            config.static_pod_path.clone_from(&self.static_pod_path);
        }
        config.pod_max_pids = self.pod_max_pids.or(config.pod_max_pids);
        if self.swap_behavior != SwapBehavior::default() {
            config.swap_behavior = self.swap_behavior;
        }
    }
}
