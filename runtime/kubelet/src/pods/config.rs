//! The kubelet's settings for pods, and their methods on the [`Builder`].

use crate::{Builder, volumes::VolumePlugin};
use std::{fmt, path::PathBuf, str::FromStr, sync::Arc};

/// The use of swap by containers (Kubernetes: `memorySwap.swapBehavior`).
#[derive(Copy, Clone, Debug, Default, PartialEq, Eq)]
#[non_exhaustive]
pub enum SwapBehavior {
    /// No container swaps.
    #[default]
    NoSwap,
    /// A container of a Burstable pod gets the fraction of the node's swap that its memory request
    /// is of the node's memory. It gets none if its request equals its limit, if its pod is
    /// critical, or if the runtime lacks [`Feature::Swap`](luthier_runtime::Feature).
    LimitedSwap,
}

impl FromStr for SwapBehavior {
    type Err = String;

    fn from_str(text: &str) -> Result<Self, String> {
        match text {
            "" | "NoSwap" => Ok(Self::NoSwap),
            "LimitedSwap" => Ok(Self::LimitedSwap),
            _ => Err(format!(
                "unknown swap behavior {text:?}: expected NoSwap or LimitedSwap"
            )),
        }
    }
}

impl fmt::Display for SwapBehavior {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        fmt::Debug::fmt(self, f)
    }
}

#[derive(Clone, Debug, Default)]
pub(crate) struct PodConfig {
    pub(crate) static_pod_path: Option<PathBuf>,
    pub(crate) pod_max_pids: Option<u64>,
    pub(crate) swap_behavior: SwapBehavior,
    pub(crate) volume_plugins: Vec<Arc<dyn VolumePlugin>>,
    /// The hard eviction threshold. It is not allocatable, but the cgroup of all pods has it, so
    /// that eviction comes before the OOM killer.
    pub(crate) eviction_memory_bytes: u64,
}

impl Builder {
    /// Runs the Pod manifests in this directory, or this one file, as static pods. They start
    /// before the node has registered, and appear in the API as mirror pods.
    pub fn static_pod_path(mut self, path: impl Into<PathBuf>) -> Self {
        self.pod_config.static_pod_path = Some(path.into());
        self
    }

    /// Limits the processes and threads of each new pod. The default, 0, is no limit.
    ///
    /// A runtime without pod cgroups limits each container instead. Pods are rejected if it can do
    /// neither.
    pub fn pod_max_pids(mut self, count: u64) -> Self {
        self.pod_config.pod_max_pids = Some(count);
        self
    }

    /// Sets the use of swap by new containers.
    pub fn swap_behavior(mut self, behavior: SwapBehavior) -> Self {
        self.pod_config.swap_behavior = behavior;
        self
    }

    /// Adds a volume plugin. The first one that supports a volume sets it up, and the built-in one
    /// comes last. Plugins are called only by an agent with a [root directory](Self::root_dir).
    pub fn volume_plugin(mut self, plugin: Arc<dyn VolumePlugin>) -> Self {
        self.pod_config.volume_plugins.push(plugin);
        self
    }
}
