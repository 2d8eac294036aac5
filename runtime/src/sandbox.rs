use crate::{Resources, options::options};
use std::{collections::BTreeMap, net::IpAddr, path::PathBuf};

/// A sandbox's name, chosen by the runtime; unique on the node and never used twice.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct SandboxId(pub String);

impl std::fmt::Display for SandboxId {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.write_str(&self.0)
    }
}

options! {
    /// The place that a pod's containers share. `(pod_uid, attempt)` names it.
    SandboxConfig(
        /// The pod's UID.
        pod_uid: String,
        /// Counts the sandboxes of one pod, from 0.
        attempt: u32,
    ) {
        /// The pod's namespace.
        namespace / with_namespace: String,
        /// The pod's name.
        name / with_name: String,
        /// What `hostname` says inside; the node's own when empty or with the host's network.
        hostname / with_hostname: String,
        /// Kept and given back in views.
        labels / with_labels: BTreeMap<String, String>,
        /// Kept and given back in views.
        annotations / with_annotations: BTreeMap<String, String>,
        /// Uses the node's network.
        host_network / with_host_network: bool,
        /// Sees the node's processes.
        host_pid / with_host_pid: bool,
        /// Shares the node's System V IPC and message queues.
        host_ipc / with_host_ipc: bool,
        /// The folder in which containers' logs lie; made when missing. No logs when empty.
        log_directory / with_log_directory: PathBuf,
        /// The control group below which the pod's own is made, relative to the runtime's own, such as `burstable/pod1234`.
        cgroup_parent / with_cgroup_parent: String,
        /// Kernel parameters of the pod's own namespaces.
        sysctls / with_sysctls: BTreeMap<String, String>,
        /// What `/etc/resolv.conf` says inside; the node's own when `None`.
        dns / with_dns: Option<Dns>,
        /// Whether the containers share one PID namespace (`shareProcessNamespace`). Needs
        /// [`Capabilities::shared_pids`](crate::Capabilities), and excludes `host_pid`.
        share_pids / with_share_pids: bool,
        /// The ID range of the pod's user namespace (`hostUsers: false`). Needs
        /// [`Capabilities::user_namespaces`](crate::Capabilities), and excludes `host_pid` and
        /// `host_ipc`. The caller allocates and persists the ranges.
        user_namespace / with_user_namespace: Option<IdRange>,
        /// Whether any container of the pod is privileged.
        privileged / with_privileged: bool,
        /// Limits for all containers together, and the pod's CPU weight among pods. Limits need
        /// [`Feature::PodLimits`](crate::Feature). `oom_score_adj` is not used.
        resources / with_resources: Resources,
    }
}

/// A range of host IDs. User and group IDs `0..count` in the pod are `first_host_id..` on the host.
#[derive(Copy, Clone, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub struct IdRange {
    /// The host ID of the pod's root user and group.
    pub first_host_id: u32,
    /// The number of IDs.
    pub count: u32,
}

impl IdRange {
    /// Creates the range of `count` IDs that starts at `first_host_id`.
    pub fn new(first_host_id: u32, count: u32) -> Self {
        Self {
            first_host_id,
            count,
        }
    }
}

/// The content of a `resolv.conf`.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Dns {
    /// Name servers.
    pub servers: Vec<String>,
    /// Search domains.
    pub searches: Vec<String>,
    /// Options, such as `ndots:5`.
    pub options: Vec<String>,
}

impl Dns {
    /// As a `resolv.conf`.
    pub fn render(&self) -> String {
        let mut text = String::new();
        for server in &self.servers {
            text += &format!("nameserver {server}\n");
        }
        for (word, list) in [("search", &self.searches), ("options", &self.options)] {
            if !list.is_empty() {
                text += &format!("{word} {}\n", list.join(" "));
            }
        }
        text
    }
}

/// What came into being, and what is owed before the first container may start.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Sandbox {
    /// Its name.
    pub id: SandboxId,
    /// Where its network comes from.
    pub network: SandboxNetwork,
}

/// Where a sandbox's network comes from.
#[derive(Clone, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub enum SandboxNetwork {
    /// The node's own.
    Host,
    /// The runtime saw to it; the first address is the pod's main one.
    Done(Vec<IpAddr>),
    /// An empty network namespace at this path, which the caller has to fill.
    AttachTo(PathBuf),
    /// A simulated place of this name, which the caller has to fill.
    Simulated(String),
}
