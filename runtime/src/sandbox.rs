//! The configuration and network of a pod sandbox.

use crate::{Resources, options::options};
use std::{collections::BTreeMap, net::IpAddr, path::PathBuf};

/// A sandbox ID. The runtime chooses it; it is unique on the node and never reused.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct SandboxId(pub String);

impl std::fmt::Display for SandboxId {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.write_str(&self.0)
    }
}

options! {
    /// The configuration of a pod sandbox, the environment that a pod's containers share.
    /// `(pod_uid, attempt)` identifies it.
    ///
    /// ```
    /// use luthier_runtime::{Feature, SandboxConfig};
    ///
    /// let config = SandboxConfig::new("pod-uid", 0u32).with_name("web").with_share_pids(true);
    /// assert!(config.features().contains(&Feature::SharedPids));
    /// ```
    SandboxConfig(
        /// The pod's UID.
        pod_uid: String,
        /// The attempt number among this pod's sandboxes, starting at 0.
        attempt: u32,
    ) {
        /// The pod's namespace.
        namespace / with_namespace: String,
        /// The pod's name.
        name / with_name: String,
        /// The pod's hostname. The node's is used if this is empty or `host_network` is set.
        hostname / with_hostname: String,
        /// Labels, which are stored and returned in the sandbox's status.
        labels / with_labels: BTreeMap<String, String>,
        /// The pod's annotations, which are stored and returned in the sandbox's status.
        annotations / with_annotations: BTreeMap<String, String>,
        /// Whether the pod uses the node's network namespace.
        host_network / with_host_network: bool,
        /// Whether a pod with `host_network` uses the machine's network namespace, where the node
        /// has [another](crate::Capabilities::node_network).
        machine_network / with_machine_network: bool,
        /// Whether the pod uses the node's PID namespace.
        host_pid / with_host_pid: bool,
        /// Whether the pod uses the node's IPC namespace.
        host_ipc / with_host_ipc: bool,
        /// The directory for container logs, created if missing. If empty, no logs are written.
        log_directory / with_log_directory: PathBuf,
        /// The parent of the pod's cgroup, relative to the runtime's root cgroup, such as
        /// `burstable/pod1234`. One that is named `pod<uid>` is the pod's own, and gets its
        /// [`resources`](Self::resources).
        cgroup_parent / with_cgroup_parent: String,
        /// The sysctls to set in the pod's namespaces.
        sysctls / with_sysctls: BTreeMap<String, String>,
        /// The content of the pod's `/etc/resolv.conf`, or `None` for the node's.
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
        /// The handler of the pod's RuntimeClass, or empty for the default. See
        /// [`handler`](crate::ContainerRuntime::handler).
        runtime_handler / with_runtime_handler: String,
        /// The ports to publish on the node, for a runtime that sets up the network itself.
        port_mappings / with_port_mappings: Vec<PortMapping>,
    }
}

options! {
    /// A pod's port that is published on the node (`hostPort`).
    PortMapping(
        /// `TCP`, `UDP` or `SCTP`.
        protocol: String,
        /// The port on the node.
        host_port: u16,
        /// The port in the pod.
        container_port: u16,
    ) {
        /// The node's address to listen on, or `None` for all.
        host_ip / with_host_ip: Option<IpAddr>,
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
///
/// ```
/// let dns = luthier_runtime::Dns { servers: vec!["10.43.0.10".into()], ..Default::default() };
/// assert_eq!(dns.render(), "nameserver 10.43.0.10\n");
/// ```
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Dns {
    /// The addresses of the name servers.
    pub servers: Vec<String>,
    /// The search domains.
    pub searches: Vec<String>,
    /// The resolver options, such as `ndots:5`.
    pub options: Vec<String>,
}

impl Dns {
    /// Returns the text of the `resolv.conf` file.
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

/// A created sandbox.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Sandbox {
    /// The sandbox's ID.
    pub id: SandboxId,
    /// The state of its network. The caller may have to attach it before starting a container.
    pub network: SandboxNetwork,
}

/// The network of a sandbox.
#[derive(Clone, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub enum SandboxNetwork {
    /// The sandbox uses the node's network.
    Host,
    /// The runtime has set up the network. The first address is the pod's primary IP.
    Done(Vec<IpAddr>),
    /// The path of an empty network namespace, which the caller must attach.
    AttachTo(PathBuf),
    /// The name of a simulated network namespace, which the caller must attach.
    Simulated(String),
}
