//! The on-disk records from which a restarted agent adopts its pods: `sandbox.json`, and a
//! directory with `record.json` for each container. Fields may be added but never removed.

use crate::{ContainerConfig, ContainerUser, Dns, IdRange, SandboxConfig};
use serde::{Deserialize, Serialize, de::DeserializeOwned};
use std::{
    collections::BTreeMap,
    fs,
    io::{self, ErrorKind},
    os::unix::fs::DirBuilderExt,
    path::{Path, PathBuf},
};

/// The version of a pod's directory: the field `version` of its `sandbox.json`, or 1 without it.
const VERSION: u64 = 1;

/// The persisted configuration of a sandbox.
#[derive(Clone, Debug, Default, Serialize, Deserialize)]
#[serde(default)]
pub(super) struct SandboxRecord {
    pub(super) created: u64,
    /// The pod's cgroup, or empty for none.
    pub(super) group: PathBuf,
    /// Whether the pod's limits are on the parent of `group`, and not on `group` itself.
    owns_parent: bool,
    /// Whether the shim created the pod's namespaces with the sandbox.
    pub(super) isolated: bool,
    /// Whether those include a network namespace.
    pub(super) own_network: bool,
    /// Whether the pod is in a network namespace of the node that is not the agent's.
    pub(super) in_node_network: bool,
    /// The notice about the pod's waived limits, which each of its containers gets.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub(super) notice: Option<String>,
    pod_uid: String,
    attempt: u32,
    namespace: String,
    name: String,
    hostname: String,
    labels: BTreeMap<String, String>,
    annotations: BTreeMap<String, String>,
    host_network: bool,
    machine_network: bool,
    host_pid: bool,
    host_ipc: bool,
    log_directory: PathBuf,
    cgroup_parent: String,
    sysctls: BTreeMap<String, String>,
    dns: Option<(Vec<String>, Vec<String>, Vec<String>)>,
    share_pids: bool,
    user_namespace: Option<(u32, u32)>,
    privileged: bool,
}

impl SandboxRecord {
    pub(super) fn new(c: &SandboxConfig, created: u64, group: PathBuf) -> Self {
        let c = c.clone();
        Self {
            created,
            group,
            owns_parent: Path::new(&c.cgroup_parent).ends_with(format!("pod{}", c.pod_uid)),
            isolated: false,
            own_network: false,
            in_node_network: false,
            notice: None,
            pod_uid: c.pod_uid,
            attempt: c.attempt,
            namespace: c.namespace,
            name: c.name,
            hostname: c.hostname,
            labels: c.labels,
            annotations: c.annotations,
            host_network: c.host_network,
            machine_network: c.machine_network,
            host_pid: c.host_pid,
            host_ipc: c.host_ipc,
            log_directory: c.log_directory,
            cgroup_parent: c.cgroup_parent,
            sysctls: c.sysctls,
            dns: c.dns.map(|d| (d.servers, d.searches, d.options)),
            share_pids: c.share_pids,
            user_namespace: c.user_namespace.map(|r| (r.first_host_id, r.count)),
            privileged: c.privileged,
        }
    }

    /// Returns the cgroup that has the pod's limits and weight, or an empty name for none.
    pub(super) fn limited_group(&self) -> &Path {
        let parent = self.group.parent().filter(|_| self.owns_parent);
        parent.unwrap_or(&self.group)
    }

    pub(super) fn config(&self) -> SandboxConfig {
        let r = self.clone();
        let mut c = SandboxConfig::new(r.pod_uid, r.attempt);
        c.namespace = r.namespace;
        c.name = r.name;
        c.hostname = r.hostname;
        c.labels = r.labels;
        c.annotations = r.annotations;
        c.host_network = r.host_network;
        c.machine_network = r.machine_network;
        c.host_pid = r.host_pid;
        c.host_ipc = r.host_ipc;
        c.log_directory = r.log_directory;
        c.cgroup_parent = r.cgroup_parent;
        c.sysctls = r.sysctls;
        c.dns = r.dns.map(|(servers, searches, options)| Dns {
            servers,
            searches,
            options,
        });
        c.share_pids = r.share_pids;
        c.user_namespace = r.user_namespace.map(|(first, n)| IdRange::new(first, n));
        c.privileged = r.privileged;
        c
    }
}

/// The persisted metadata and stop signal of a container. The shim reads the start parameters from
/// `launch.json`.
#[derive(Clone, Debug, Default, Serialize, Deserialize)]
#[serde(default)]
pub(super) struct ContainerRecord {
    pub(super) created: u64,
    pub(super) name: String,
    pub(super) attempt: u32,
    pub(super) image: String,
    pub(super) image_id: String,
    pub(super) kind: String,
    pub(super) stop_signal: i32,
    pub(super) notices: Vec<String>,
    pub(super) writable_layer: Option<PathBuf>,
    pub(super) anonymous_volumes: Option<PathBuf>,
    pub(super) user: Option<ContainerUser>,
    pub(super) labels: BTreeMap<String, String>,
    pub(super) annotations: BTreeMap<String, String>,
}

impl ContainerRecord {
    pub(super) fn new(c: &ContainerConfig, created: u64) -> Self {
        Self {
            created,
            name: c.name.clone(),
            attempt: c.attempt,
            image: c.image.clone(),
            labels: c.labels.clone(),
            annotations: c.annotations.clone(),
            ..Self::default()
        }
    }
}

/// Creates a directory and its parents with mode 0700.
pub(super) fn private_dir(path: &Path) -> io::Result<()> {
    fs::DirBuilder::new()
        .recursive(true)
        .mode(0o700)
        .create(path)
}

/// Atomically writes `value` as JSON to a file with mode 0600.
pub(super) fn store(path: &Path, value: &impl Serialize) -> io::Result<()> {
    luthier_env::replace_file_unsynced(path, &serde_json::to_vec(value)?)
}

/// Reads a file written by [`store`]. Returns `None` if it does not exist.
pub(super) fn load<T: DeserializeOwned>(path: &Path) -> io::Result<Option<T>> {
    match fs::read(path) {
        Ok(bytes) => Ok(Some(serde_json::from_slice(&bytes)?)),
        Err(e) if e.kind() == ErrorKind::NotFound => Ok(None),
        Err(e) => Err(e),
    }
}

/// Fails if a pod's directory has a newer version. Adoption would take the records that it cannot
/// decode for an interrupted creation, and kill the pod.
pub(super) fn check_versions(run_dir: &Path) -> io::Result<()> {
    #[derive(Deserialize)]
    struct Header {
        version: u64,
    }

    for (_, dir) in subdirectories(run_dir) {
        let path = dir.join("sandbox.json");
        if let Ok(Some(Header { version })) = load(&path)
            && version > VERSION
        {
            return Err(io::Error::other(format!(
                "{} has version {version}, and this release reads up to {VERSION}: run the newer \
                 release that wrote it",
                path.display()
            )));
        }
    }
    Ok(())
}

/// Returns the names and paths of the subdirectories of `path`, sorted by name.
pub(super) fn subdirectories(path: &Path) -> Vec<(String, PathBuf)> {
    let all = fs::read_dir(path).into_iter().flatten().flatten();
    let subdirectories = all.filter(|e| e.file_type().is_ok_and(|t| t.is_dir()));
    let mut named: Vec<_> = subdirectories
        .filter_map(|e| Some((e.file_name().into_string().ok()?, e.path())))
        .collect();
    named.sort();
    named
}

/// Removes a pod's directory, with the mount of its network namespace.
pub(super) fn remove_pod(dir: &Path) -> io::Result<()> {
    super::netns::unpin(dir);
    luthier_fstree::remove(dir)
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::shim::wire::{Launch, Statuses};

    const SANDBOX_V1: &str = r#"{"created":1,"group":"luthier-run/0123","pod_uid":"p","attempt":2,
        "namespace":"default","name":"web","hostname":"web","labels":{},"annotations":{},
        "host_network":false,"host_pid":false,"host_ipc":false,"log_directory":"/logs",
        "cgroup_parent":"","sysctls":{"kernel.shmmni":"9"},"dns":[["10.0.0.1"],[],[]]}"#;
    const LAUNCH_V1: &str = r#"{"version":1,"kind":"oci","spec":"{}","stdin":false,
        "stdin_once":false,"tty":false,"log":"/logs/0.log","group":"","limits":{"cpu_shares":2,
        "cpu_quota":null,"cpu_period":null,"memory":null,"pids":null,"oom_score_adj":1000}}"#;
    const STATUSES_V1: &str = r#"{"version":1,"generation":2,"finished":false,
        "containers":{"c":{"pid":7,"started":1,"ended":null,"notices":[]}}}"#;
    const RECORD_V4: &str = r#"{"created":1,"name":"web","attempt":0,"image":"box:1",
        "image_id":"box@sha256:1c","kind":"oci","stop_signal":15,"notices":[],
        "writable_layer":"/data/upper","labels":{},"annotations":{}}"#;
    const LAUNCH_V4: &str = r#"{"version":4,"kind":"oci","spec":"{}","stdin":false,
        "stdin_once":false,"tty":false,"log":"/logs/0.log","group":"","limits":{"cpu_shares":2,
        "cpu_quota":null,"cpu_period":null,"memory":null,"pids":null,"oom_score_adj":1000,"swap":0,
        "hugepages":{"2097152":0},"oom_group":true},"pid_target":null}"#;
    const STATUSES_V4: &str = r#"{"version":4,"generation":2,"finished":false,
        "containers":{"c":{"pid":85,"started":1,"ended":null,"notices":[]}}}"#;
    const RECORD_V5: &str = r#"{"created":1,"name":"web","attempt":0,"image":"box:1",
        "image_id":"box@sha256:1c","kind":"oci","stop_signal":15,"notices":[],
        "writable_layer":"/data/upper","anonymous_volumes":"/data/volumes",
        "user":{"uid":33,"gid":34,"supplemental_groups":[34,50]},"labels":{},"annotations":{}}"#;
    const LAUNCH_V5: &str = r#"{"version":5,"kind":"oci","spec":"{}","stdin":false,
        "stdin_once":false,"tty":false,"log":"/logs/0.log","group":"","limits":{"cpu_shares":2,
        "cpu_quota":null,"cpu_period":null,"memory":null,"pids":null,"oom_score_adj":1000,"swap":0,
        "hugepages":{},"oom_group":true},"pid_target":null}"#;
    const STATUSES_V5: &str = r#"{"version":5,"generation":2,"finished":false,
        "containers":{"c":{"pid":85,"started":1,"ended":null,"notices":[]}}}"#;

    #[test]
    fn files_of_protocol_version_5_describe_a_running_container_with_its_user() {
        let record: ContainerRecord = serde_json::from_str(RECORD_V5).unwrap();
        assert_eq!(record.anonymous_volumes, Some("/data/volumes".into()));
        assert_eq!(record.user, Some(ContainerUser::new(33, 34, [34, 50])));

        let launch: Launch = serde_json::from_str(LAUNCH_V5).unwrap();
        assert_eq!(launch.limits.cpu_shares, Some(2));
        let statuses: Statuses = serde_json::from_str(STATUSES_V5).unwrap();
        assert_eq!(statuses.version, 5);
        assert!(statuses.containers["c"].state().is_running());
    }

    #[test]
    fn files_of_protocol_version_4_describe_a_running_container_without_image_volumes() {
        let record: ContainerRecord = serde_json::from_str(RECORD_V4).unwrap();
        assert_eq!(record.writable_layer, Some("/data/upper".into()));
        assert_eq!(record.anonymous_volumes, None);
        assert_eq!(record.user, None);

        let launch: Launch = serde_json::from_str(LAUNCH_V4).unwrap();
        assert_eq!(launch.limits.cpu_shares, Some(2));
        let statuses: Statuses = serde_json::from_str(STATUSES_V4).unwrap();
        assert!(statuses.containers["c"].state().is_running());
    }

    #[test]
    fn files_of_protocol_version_1_describe_a_pod_on_the_nodes_network() {
        let record: SandboxRecord = serde_json::from_str(SANDBOX_V1).unwrap();
        assert!(!record.isolated && !record.own_network);
        let config = record.config();
        assert_eq!((config.attempt, &*config.hostname), (2, "web"));
        assert_eq!((config.share_pids, config.user_namespace), (false, None));
        let launch: Launch = serde_json::from_str(LAUNCH_V1).unwrap();
        assert_eq!(
            (launch.limits.cpu_shares, launch.pid_target),
            (Some(2), None)
        );
        let statuses: Statuses = serde_json::from_str(STATUSES_V1).unwrap();
        assert!(statuses.containers["c"].state().is_running());
    }

    #[test]
    fn namespace_options_survive_the_record() {
        let config = SandboxConfig::new("p", 0u32)
            .with_share_pids(true)
            .with_privileged(true)
            .with_user_namespace(IdRange::new(65536, 1000));
        let text = serde_json::to_string(&SandboxRecord::new(&config, 0, PathBuf::new())).unwrap();
        let record: SandboxRecord = serde_json::from_str(&text).unwrap();
        assert_eq!(record.config(), config);
    }

    #[test]
    fn sandbox_without_a_version_is_accepted_and_a_newer_one_refused() {
        let run_dir = tempfile::tempdir().unwrap();
        fs::create_dir(run_dir.path().join("a")).unwrap();
        let file = run_dir.path().join("a/sandbox.json");
        fs::write(&file, SANDBOX_V1).unwrap();
        check_versions(run_dir.path()).unwrap();

        fs::write(&file, r#"{"version":2,"created":"noon"}"#).unwrap();
        let error = check_versions(run_dir.path()).unwrap_err();
        assert!(error.to_string().contains("has version 2"), "{error}");
    }
}
