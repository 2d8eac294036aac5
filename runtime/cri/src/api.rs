//! The protobuf messages and fields of CRI v1 that this crate uses.
//!
//! Only numbers and types are on the wire, so one generic message stands for all of its shape.
//! The source is `k8s.io/cri-api/pkg/apis/runtime/v1/api.proto`. A test compares each field with
//! its row in `api/upstream_fields.txt`.

use luthier_plugins::messages;
use std::collections::BTreeMap;

pub(crate) mod containerd;
pub(crate) mod record;
#[cfg(test)]
mod tests;

pub(crate) type Map = BTreeMap<String, String>;

pub(crate) const SANDBOX_READY: i32 = 0;

pub(crate) const CONTAINER_CREATED: i32 = 0;
pub(crate) const CONTAINER_EXITED: i32 = 2;
pub(crate) const CONTAINER_UNKNOWN: i32 = 3;

pub(crate) const NAMESPACE_POD: i32 = 0;
pub(crate) const NAMESPACE_CONTAINER: i32 = 1;
pub(crate) const NAMESPACE_NODE: i32 = 2;
pub(crate) const NAMESPACE_TARGET: i32 = 3;

pub(crate) const PROFILE_DEFAULT: i32 = 0;
pub(crate) const PROFILE_UNCONFINED: i32 = 1;
pub(crate) const PROFILE_LOCALHOST: i32 = 2;

pub(crate) const DRIVER_SYSTEMD: i32 = 0;

/// A message whose first field is another message. prost encodes a bare `String`, `bool` or integer
/// in the same way, as field 1.
#[derive(Clone, PartialEq, prost::Message)]
#[prost(skip_debug)]
pub(crate) struct One<T: prost::Message + Default> {
    #[prost(message, optional, tag = 1)]
    pub(crate) value: Option<T>,
}

pub(crate) fn one<T: prost::Message + Default>(value: T) -> One<T> {
    One { value: Some(value) }
}

/// A message whose first field is a list.
#[derive(Clone, PartialEq, prost::Message)]
#[prost(skip_debug)]
pub(crate) struct List<T: prost::Message + Default> {
    #[prost(message, repeated, tag = 1)]
    pub(crate) items: Vec<T>,
}

/// The response to a verbose request for a status.
#[derive(Clone, PartialEq, prost::Message)]
#[prost(skip_debug)]
pub(crate) struct Verbose<T: prost::Message + Default> {
    #[prost(message, optional, tag = 1)]
    pub(crate) value: Option<T>,
    #[prost(btree_map = "string, string", tag = 2)]
    pub(crate) info: Map,
}

/// Returns an entry of verbose information, which is JSON in a format of the daemon's own, or null.
pub(crate) fn json(info: &Map, key: &str) -> serde_json::Value {
    serde_json::from_str(info.get(key).map_or("", String::as_str)).unwrap_or_default()
}

// The daemon
messages! {
    Version {
        2 name: String [string],
        3 version: String [string],
    }
    DaemonStatus {
        1 conditions: Option<Conditions> [message, optional],
        2 info: Map [btree_map = "string, string"],
        3 handlers: Vec<Handler> [message, repeated],
        4 strict_groups: Option<bool> [message, optional],
    }
    Conditions {
        1 items: Vec<Condition> [message, repeated],
    }
    Condition {
        1 kind: String [string],
        2 holds: bool [bool],
        3 reason: String [string],
        4 message: String [string],
    }
    Handler {
        1 name: String [string],
        2 features: Option<HandlerFeatures> [message, optional],
    }
    HandlerFeatures {
        1 recursive_read_only: bool [bool],
        2 user_namespaces: bool [bool],
    }
}

// Sandboxes
messages! {
    RunSandbox {
        1 config: Option<SandboxConfig> [message, optional],
        2 handler: String [string],
    }
    SandboxConfig {
        1 metadata: Option<SandboxMetadata> [message, optional],
        2 hostname: String [string],
        3 log_directory: String [string],
        4 dns: Option<Dns> [message, optional],
        5 ports: Vec<Port> [message, repeated],
        6 labels: Map [btree_map = "string, string"],
        7 annotations: Map [btree_map = "string, string"],
        8 linux: Option<LinuxSandbox> [message, optional],
    }
    SandboxMetadata {
        1 name: String [string],
        2 uid: String [string],
        3 namespace: String [string],
        4 attempt: u32 [uint32],
    }
    Dns {
        1 servers: Vec<String> [string, repeated],
        2 searches: Vec<String> [string, repeated],
        3 options: Vec<String> [string, repeated],
    }
    Port {
        1 protocol: i32 [int32],
        2 container_port: i32 [int32],
        3 host_port: i32 [int32],
        4 host_ip: String [string],
    }
    LinuxSandbox {
        1 cgroup_parent: String [string],
        2 security: Option<SandboxSecurity> [message, optional],
        3 sysctls: Map [btree_map = "string, string"],
        5 resources: Option<Resources> [message, optional],
    }
    SandboxSecurity {
        1 namespaces: Option<Namespaces> [message, optional],
        6 privileged: bool [bool],
        9 seccomp: Option<Profile> [message, optional],
    }
    Namespaces {
        1 network: i32 [int32],
        2 pid: i32 [int32],
        3 ipc: i32 [int32],
        4 target: String [string],
        5 user: Option<UserNamespace> [message, optional],
    }
    UserNamespace {
        1 mode: i32 [int32],
        2 uids: Vec<IdMapping> [message, repeated],
        3 gids: Vec<IdMapping> [message, repeated],
    }
    /// A range that starts at 0 inside the pod.
    IdMapping {
        1 host_id: u32 [uint32],
        3 length: u32 [uint32],
    }
    /// The filter of sandboxes, and of container stats.
    LabelFilter {
        3 labels: Map [btree_map = "string, string"],
    }
    Sandbox {
        1 id: String [string],
        2 metadata: Option<SandboxMetadata> [message, optional],
        3 state: i32 [int32],
        4 created: i64 [int64],
        5 labels: Map [btree_map = "string, string"],
        6 annotations: Map [btree_map = "string, string"],
    }
    InspectSandbox {
        1 id: String [string],
        2 verbose: bool [bool],
    }
    SandboxStatus {
        5 addresses: Option<Addresses> [message, optional],
    }
    Addresses {
        1 primary: String [string],
        2 others: Vec<String> [message, repeated],
    }
}

// Containers
messages! {
    CreateContainer {
        1 sandbox_id: String [string],
        2 config: Option<ContainerConfig> [message, optional],
        3 sandbox: Option<SandboxConfig> [message, optional],
    }
    ContainerConfig {
        1 metadata: Option<ContainerMetadata> [message, optional],
        2 image: Option<ImageName> [message, optional],
        3 command: Vec<String> [string, repeated],
        4 args: Vec<String> [string, repeated],
        5 working_dir: String [string],
        6 env: Vec<Variable> [message, repeated],
        7 mounts: Vec<Mount> [message, repeated],
        8 devices: Vec<Device> [message, repeated],
        9 labels: Map [btree_map = "string, string"],
        10 annotations: Map [btree_map = "string, string"],
        11 log_path: String [string],
        12 stdin: bool [bool],
        13 stdin_once: bool [bool],
        14 tty: bool [bool],
        15 linux: Option<LinuxContainer> [message, optional],
        17 cdi_devices: Vec<CdiDevice> [message, repeated],
        18 stop_signal: i32 [int32],
    }
    CdiDevice {
        1 name: String [string],
    }
    ContainerMetadata {
        1 name: String [string],
        2 attempt: u32 [uint32],
    }
    Variable {
        1 name: String [string],
        2 value: String [string],
    }
    Mount {
        1 container_path: String [string],
        2 host_path: String [string],
        3 read_only: bool [bool],
        4 relabel: bool [bool],
        5 propagation: i32 [int32],
        6 uids: Vec<IdMapping> [message, repeated],
        7 gids: Vec<IdMapping> [message, repeated],
        8 recursive_read_only: bool [bool],
    }
    Device {
        1 container_path: String [string],
        2 host_path: String [string],
        3 permissions: String [string],
    }
    LinuxContainer {
        1 resources: Option<Resources> [message, optional],
        2 security: Option<ContainerSecurity> [message, optional],
    }
    /// A field that is 0 is left as it is.
    Resources {
        1 cpu_period: i64 [int64],
        2 cpu_quota: i64 [int64],
        3 cpu_shares: i64 [int64],
        4 memory_limit: i64 [int64],
        5 oom_score_adj: i64 [int64],
        8 hugepages: Vec<HugepageLimit> [message, repeated],
        // Files of cgroup v2.
        9 unified: Map [btree_map = "string, string"],
    }
    HugepageLimit {
        1 page_size: String [string],
        2 bytes: u64 [uint64],
    }
    ContainerSecurity {
        1 capabilities: Option<Capabilities> [message, optional],
        2 privileged: bool [bool],
        3 namespaces: Option<Namespaces> [message, optional],
        4 se_linux: Option<SeLinux> [message, optional],
        5 uid: Option<i64> [message, optional],
        6 user_name: String [string],
        7 read_only_root: bool [bool],
        8 groups: Vec<i64> [int64, repeated],
        // The older form of `app_armor`, for daemons that read no other.
        9 app_armor_name: String [string],
        11 no_new_privileges: bool [bool],
        12 gid: Option<i64> [message, optional],
        13 masked_paths: Vec<String> [string, repeated],
        14 read_only_paths: Vec<String> [string, repeated],
        15 seccomp: Option<Profile> [message, optional],
        16 app_armor: Option<Profile> [message, optional],
        // An enum whose values are Merge and Strict.
        17 strict_groups: bool [bool],
    }
    Capabilities {
        1 add: Vec<String> [string, repeated],
        2 drop: Vec<String> [string, repeated],
    }
    SeLinux {
        1 user: String [string],
        2 role: String [string],
        3 kind: String [string],
        4 level: String [string],
    }
    Profile {
        1 kind: i32 [int32],
        2 name: String [string],
    }
    StopContainer {
        1 id: String [string],
        2 grace_seconds: i64 [int64],
    }
    CheckpointContainer {
        1 id: String [string],
        2 location: String [string],
        3 timeout_seconds: i64 [int64],
    }
    UpdateContainer {
        1 id: String [string],
        2 resources: Option<Resources> [message, optional],
    }
    ContainerFilter {
        4 labels: Map [btree_map = "string, string"],
    }
    Container {
        1 id: String [string],
        2 sandbox_id: String [string],
        3 metadata: Option<ContainerMetadata> [message, optional],
        6 state: i32 [int32],
        7 created: i64 [int64],
        8 labels: Map [btree_map = "string, string"],
        9 annotations: Map [btree_map = "string, string"],
    }
    ContainerStatus {
        3 state: i32 [int32],
        5 started: i64 [int64],
        6 finished: i64 [int64],
        7 exit_code: i32 [int32],
        10 reason: String [string],
        11 message: String [string],
        18 user: Option<ContainerUser> [message, optional],
    }
    ContainerUser {
        1 linux: Option<LinuxContainerUser> [message, optional],
    }
    LinuxContainerUser {
        1 uid: i64 [int64],
        2 gid: i64 [int64],
        3 supplemental_groups: Vec<i64> [int64, repeated],
    }
}

// Streams and stats
messages! {
    ExecSync {
        1 id: String [string],
        2 command: Vec<String> [string, repeated],
        3 timeout_seconds: i64 [int64],
    }
    ExecOutput {
        1 stdout: Vec<u8> [bytes = "vec"],
        2 stderr: Vec<u8> [bytes = "vec"],
        3 code: i32 [int32],
    }
    Exec {
        1 id: String [string],
        2 command: Vec<String> [string, repeated],
        3 tty: bool [bool],
        4 stdin: bool [bool],
        5 stdout: bool [bool],
        6 stderr: bool [bool],
    }
    Attach {
        1 id: String [string],
        2 stdin: bool [bool],
        3 tty: bool [bool],
        4 stdout: bool [bool],
        5 stderr: bool [bool],
    }
    Stats {
        1 id: Option<String> [message, optional],
        2 cpu: Option<CpuStats> [message, optional],
        3 memory: Option<MemoryStats> [message, optional],
        4 writable_layer: Option<FsStats> [message, optional],
        5 swap: Option<SwapStats> [message, optional],
    }
    CpuStats {
        1 at: i64 [int64],
        2 nanoseconds: Option<u64> [message, optional],
    }
    MemoryStats {
        2 working_set: Option<u64> [message, optional],
        4 usage: Option<u64> [message, optional],
        5 rss: Option<u64> [message, optional],
    }
    SwapStats {
        3 usage: Option<u64> [message, optional],
    }
    FsStats {
        2 path: Option<String> [message, optional],
        3 bytes: Option<u64> [message, optional],
        4 inodes: Option<u64> [message, optional],
    }
}

// Images
messages! {
    ImageName {
        1 image: String [string],
        18 as_written: String [string],
    }
    InspectImage {
        1 image: Option<String> [message, optional],
        2 verbose: bool [bool],
    }
    PullImage {
        1 image: Option<ImageName> [message, optional],
        2 auth: Option<Auth> [message, optional],
    }
    Auth {
        1 user: String [string],
        2 password: String [string],
        5 identity_token: String [string],
        6 registry_token: String [string],
    }
    Image {
        1 id: String [string],
        2 tags: Vec<String> [string, repeated],
        3 digests: Vec<String> [string, repeated],
        4 size: u64 [uint64],
        5 uid: Option<i64> [message, optional],
        6 user_name: String [string],
        8 pinned: bool [bool],
    }
}
