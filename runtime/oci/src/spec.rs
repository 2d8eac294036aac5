//! Builds a container's `config.json` (OCI runtime specification), without I/O.

use crate::{config::ExecutionConfig, identity::Identity};
use libcontainer::oci_spec::runtime::Hook;
use luthier_runtime::{
    ContainerConfig, MappedIds, Mount, PrepareContext, Propagation,
    cdi::DeviceNode,
    confine::{CapabilitySet, MASKED_PATHS, READ_ONLY_PATHS},
};
use serde_json::{Value, json};
use std::{
    collections::BTreeMap,
    path::{Component, Path, PathBuf},
};

/// The mount point of cgroups, on the node and in containers.
pub(crate) const CGROUPS: &str = "/sys/fs/cgroup";
/// The cgroup of a container without one. It is never created, and the launcher removes the name.
/// Shims of earlier releases keep it, and after a failed start kill all processes of that cgroup.
const NO_CGROUP: &str = "/luthier-none";
/// The group of terminals in all distributions.
const TTY_GROUP: u32 = 5;

/// The inputs of the spec in addition to the container's configuration.
#[derive(Clone, Debug, Default)]
pub(crate) struct SpecInputs {
    pub(crate) image: ExecutionConfig,
    pub(crate) identity: Identity,
    /// The directory at which the root file system will be mounted.
    pub(crate) root: PathBuf,
    pub(crate) capabilities: CapabilitySet,
    /// Whether the process installs a seccomp filter before its exec.
    pub(crate) has_seccomp: bool,
    /// The [`volumes`], at their resolved targets.
    pub(crate) volumes: Vec<Mount>,
    /// The nodes that libcontainer creates.
    pub(crate) devices: Vec<DeviceNode>,
    /// The nodes that are among the volumes, and need only a rule.
    pub(crate) staged_devices: Vec<DeviceNode>,
    /// The variables of CDI devices.
    pub(crate) env: Vec<(String, String)>,
    /// The hooks of CDI devices, by stage.
    pub(crate) hooks: BTreeMap<&'static str, Vec<Hook>>,
    /// The names of the cgroup v1 hierarchies in [`CGROUPS`]; none with cgroup v2.
    pub(crate) hierarchies: Vec<String>,
    /// Paths to mask besides the fixed ones.
    pub(crate) masked: Vec<String>,
    /// The IDs of the node, if it is in a user namespace.
    pub(crate) mapped_ids: Option<&'static MappedIds>,
}

/// Returns the executable and its arguments (Kubernetes: "Define a Command and Arguments for a
/// Container").
pub(crate) fn command(c: &ContainerConfig, image: &ExecutionConfig) -> Vec<String> {
    // `ENTRYPOINT [""]` clears the entrypoint of a base image
    let entrypoint = match image.entrypoint.as_slice() {
        [only] if only.is_empty() => Vec::new(),
        words => words.to_vec(),
    };
    let cmd = image.cmd.clone();
    let (program, rest) = match (c.command.is_empty(), c.args.is_empty()) {
        (true, true) => (entrypoint, cmd),
        (true, false) => (entrypoint, c.args.clone()),
        (false, _) => (c.command.clone(), c.args.clone()),
    };
    program.into_iter().chain(rest).collect()
}

/// Returns the content of `config.json`.
pub(crate) fn spec(p: &PrepareContext<'_>, inputs: &SpecInputs) -> Value {
    let c = p.container;
    // Non-root users hold them too. The exec clears them, but with no_new_privs a file's
    // capabilities are granted only if they were permitted before.
    let mut held = inputs.capabilities;
    if inputs.has_seccomp && !c.no_new_privileges {
        // Needed to install the filter. The exec drops it, as it is not in the bounding set.
        held = held.with("SYS_ADMIN");
    }
    let names =
        |set: CapabilitySet| -> Vec<_> { set.names().map(|n| format!("CAP_{n}")).collect() };
    let device = |n: &DeviceNode| json!({ "path": n.path, "type": n.kind, "major": n.major, "minor": n.minor, "fileMode": n.mode, "uid": n.uid, "gid": n.gid });
    let rule = |n: &DeviceNode| json!({ "allow": true, "type": n.kind, "major": n.major, "minor": n.minor, "access": n.access });
    let mut rules = vec![json!({ "allow": c.privileged, "access": "rwm" })];
    if !c.privileged {
        let all = inputs.devices.iter().chain(&inputs.staged_devices);
        rules.extend(all.filter(|node| !node.access.is_empty()).map(rule));
    }
    let mut namespaces = vec![json!({ "type": "mount" })];
    if !p.sandbox.host_pid {
        namespaces.push(json!({ "type": "pid" }));
    }
    // The root of a user namespace can mount cgroups only in a cgroup namespace that it has made
    if !c.privileged || inputs.mapped_ids.is_some() {
        namespaces.push(json!({ "type": "cgroup" }));
    }
    let (mut masked, mut read_only) = (Vec::new(), Vec::new());
    if !c.privileged && !c.unmasked_proc {
        masked.extend_from_slice(MASKED_PATHS);
        masked.extend(inputs.masked.iter().map(String::as_str));
        read_only.extend_from_slice(READ_ONLY_PATHS);
    }
    if !c.privileged && !inputs.hierarchies.is_empty() {
        // The tmpfs that holds the hierarchies has to be writable while they are mounted
        read_only.push(CGROUPS);
    }
    let mut spec = json!({
        "ociVersion": "1.0.2",
        "root": { "path": inputs.root, "readonly": c.read_only_root },
        "mounts": mounts(p, inputs),
        "process": {
            "terminal": c.tty,
            "user": {
                "uid": inputs.identity.uid,
                "gid": inputs.identity.gid,
                "additionalGids": inputs.identity.groups,
                "umask": 0o022,
            },
            "args": command(c, &inputs.image),
            "env": environment(p, inputs),
            "cwd": working_dir(c, &inputs.image),
            "noNewPrivileges": c.no_new_privileges,
            "capabilities": {
                "bounding": names(inputs.capabilities),
                "effective": names(held),
                "permitted": names(held),
                "inheritable": [],
                "ambient": [],
            },
        },
        "linux": {
            "cgroupsPath": Path::new("/").join(p.group),
            "namespaces": namespaces,
            "devices": inputs.devices.iter().map(device).collect::<Vec<_>>(),
            "resources": { "devices": rules },
            "maskedPaths": masked,
            "readonlyPaths": read_only,
        },
    });
    if !inputs.hooks.is_empty() {
        spec["hooks"] = json!(inputs.hooks);
    }
    if let Some(ids) = inputs.mapped_ids {
        spec["linux"]["resources"] = Value::Null;
        if p.group.as_os_str().is_empty() {
            spec["linux"]["cgroupsPath"] = json!(NO_CGROUP);
        }
        if !ids.can_set_groups() {
            spec["process"]["user"]["additionalGids"] = json!([]);
        }
    }
    spec
}

/// Returns the container's working directory, or else the image's, or else `/`.
pub(crate) fn working_dir(c: &ContainerConfig, image: &ExecutionConfig) -> String {
    let all = [&c.working_dir, &image.working_dir];
    let first = all.into_iter().find(|dir| !dir.is_empty());
    first.map_or("/", |dir| dir).to_owned()
}

fn environment(p: &PrepareContext<'_>, inputs: &SpecInputs) -> Vec<String> {
    let mut env =
        vec!["PATH=/usr/local/sbin:/usr/local/bin:/usr/sbin:/usr/bin:/sbin:/bin".to_owned()];
    if !p.sandbox.hostname.is_empty() {
        env.push(format!("HOSTNAME={}", p.sandbox.hostname));
    }
    if p.container.tty {
        env.push("TERM=xterm".into());
    }
    // containerd drops an entry without a value
    let of_image = inputs.image.env.iter().filter(|entry| entry.contains('='));
    env.extend(of_image.cloned());
    let own = p.container.env.iter().chain(&inputs.env);
    env.extend(own.map(|(name, value)| format!("{name}={value}")));
    // For an empty HOME libcontainer calls getpwuid, which would load the image's NSS libraries
    // into a process that still has descriptors of the node and no seccomp filter
    env.retain(|variable| variable != "HOME=");
    // runc appends the default. Kubernetes' DRA tests rely on a line after the variables of devices
    if !env.iter().any(|variable| variable.starts_with("HOME=")) {
        env.push(format!("HOME={}", inputs.identity.home));
    }
    // For a duplicate name the last value wins
    let mut seen = std::collections::BTreeSet::new();
    env.reverse();
    env.retain(|variable| {
        let name = variable
            .split_once('=')
            .map_or(&**variable, |(name, _)| name);
        seen.insert(name.to_owned())
    });
    env.reverse();
    env
}

/// The files in the pod's directory that its containers share, and their mount targets.
pub(crate) const SHARED_FILES: [(&str, &str); 4] = [
    ("hosts", "/etc/hosts"),
    ("hostname", "/etc/hostname"),
    ("resolv.conf", "/etc/resolv.conf"),
    ("shm", "/dev/shm"),
];

/// Returns the shared files, the container's own mounts and those of its devices, parents first.
/// A device's mount replaces the container's at the same path.
pub(crate) fn volumes(p: &PrepareContext<'_>, of_devices: Vec<Mount>) -> Vec<Mount> {
    let mut own = p.container.mounts.clone();
    own.retain(|m| {
        !of_devices
            .iter()
            .any(|d| d.container_path == m.container_path)
    });
    own.extend(of_devices);

    let is_given = |at: &str| own.iter().any(|m| m.container_path == Path::new(at));
    let shared = SHARED_FILES.iter().filter(|(_, at)| !is_given(at));
    let shared = shared.map(|(name, at)| {
        let read_only = p.container.read_only_root && *name != "shm";
        Mount::new(p.pod_dir.join(name), at).with_read_only(read_only)
    });
    let mut volumes: Vec<_> = shared.chain(own.iter().cloned()).collect();
    volumes.sort_by_key(|m| {
        let parts = m.container_path.components();
        parts.filter(|p| matches!(p, Component::Normal(_))).count()
    });
    volumes
}

fn mounts(p: &PrepareContext<'_>, inputs: &SpecInputs) -> Vec<Value> {
    let mut mounts = system_mounts(p, inputs);
    mounts.extend(inputs.volumes.iter().map(|m| {
        let propagation = match m.propagation {
            Propagation::Private => "rprivate",
            Propagation::HostToContainer => "rslave",
            Propagation::Bidirectional => "rshared",
        };
        let options: &[_] = match (m.recursive_read_only, m.read_only) {
            (true, _) => &[propagation, "ro", "rro"],
            (_, true) => &[propagation, "ro"],
            _ => &[propagation, "rw"],
        };
        bind(&m.host_path, &m.container_path, options)
    }));
    mounts
}

fn system_mounts(p: &PrepareContext<'_>, inputs: &SpecInputs) -> Vec<Value> {
    let system = |at: &str, kind: &str, options: &[&str]| json!({ "destination": at, "type": kind, "source": kind, "options": options });
    let access = if p.container.privileged { "rw" } else { "ro" };
    let plain = ["nosuid", "noexec", "nodev"];
    let guarded = ["nosuid", "noexec", "nodev", access];
    let mut mounts = vec![
        system("/proc", "proc", &plain),
        system(
            "/dev",
            "tmpfs",
            &["nosuid", "strictatime", "mode=755", "size=65536k"],
        ),
        terminals(p, inputs),
        system("/dev/mqueue", "mqueue", &plain),
        // Only the owner of the network namespace may mount a sysfs
        if p.sandbox.user_namespace.is_some() && !p.own_network {
            bind(Path::new("/sys"), Path::new("/sys"), &["rro"])
        } else {
            system("/sys", "sysfs", &guarded)
        },
    ];
    if inputs.hierarchies.is_empty() {
        mounts.push(system(CGROUPS, "cgroup", &guarded));
        return mounts;
    }
    // libcontainer's own mounts of cgroup v1 are always writable, and it finds them by a PID that
    // is wrong in a shared PID namespace
    mounts.push(system(
        CGROUPS,
        "tmpfs",
        &["nosuid", "noexec", "nodev", "mode=755"],
    ));
    mounts.extend(inputs.hierarchies.iter().map(|name| {
        let hierarchy = Path::new(CGROUPS).join(name);
        bind(&hierarchy.join(p.group), &hierarchy, &guarded)
    }));
    mounts
}

fn terminals(p: &PrepareContext<'_>, inputs: &SpecInputs) -> Value {
    let group = format!("gid={TTY_GROUP}");
    let mut options = vec![
        "nosuid",
        "noexec",
        "newinstance",
        "ptmxmode=0666",
        "mode=0620",
    ];
    if inputs.mapped_ids.is_none_or(|ids| ids.has_group(TTY_GROUP)) {
        options.push(&group);
    }
    // Where cgroups may be missing, the runtime finds the container's processes by this name
    let source = inputs.mapped_ids.map_or(Path::new("devpts"), |_| p.dir);
    json!({ "destination": "/dev/pts", "type": "devpts", "source": source, "options": options })
}

fn bind(source: &Path, at: &Path, options: &[&str]) -> Value {
    let options = [&["rbind"], options].concat();
    json!({ "destination": at, "type": "bind", "source": source, "options": options })
}
