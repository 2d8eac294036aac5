//! Turns an unpacked image and a container's configuration into a bundle for the shim.

use crate::{
    anonymous_volumes::{self, AnonymousVolume},
    config::ExecutionConfig,
    devices, flatten,
    hooks::Hooks,
    identity::Identity,
    launcher::{Bundle, is_unified},
    marks,
    merged::Directory,
    owners::mapped_ids,
    paths::{Layers, drop_repeated_volumes, is_dev_of_node},
    spec::{CGROUPS, SpecInputs, spec, volumes, working_dir},
    staged::Staged,
};
use luthier_env::AtomicFile;
use luthier_runtime::{
    ContainerUser, Error, ErrorKind, Feature, Mount, PrepareContext, PreparedContainer,
    Propagation, Result,
    cdi::SpecDirs,
    confine::{CapabilitySet, SeccompFilter},
};
use std::{
    collections::BTreeSet,
    fs::{self, Permissions},
    io::{self, Write},
    os::unix::fs::PermissionsExt,
    path::{Path, PathBuf},
};

/// An unpacked image, as the content store provides it for one container.
pub(crate) struct Source {
    /// The image's id.
    pub id: String,
    pub execution: ExecutionConfig,
    /// The short name and the directory of each layer, topmost first.
    pub layers: Vec<(String, PathBuf)>,
    /// The content store's root, which has the layers by short name in `layers`.
    pub content: PathBuf,
    /// The directory for the container's writable layer.
    pub own: PathBuf,
    /// Whether overlayfs works there. If not, the layers are copied.
    pub overlay: bool,
}

/// What must be copied out of the image before a container can start. It can take minutes.
pub(crate) struct Copies {
    /// The image's root and the container's, if the layers cannot be stacked.
    root: Option<(Directory, PathBuf)>,
    volumes: Vec<AnonymousVolume>,
}

impl Copies {
    /// Makes the copies. Blocks.
    pub(crate) fn make(&self) -> io::Result<()> {
        if let Some((image, root)) = &self.root {
            let copied = flatten::copy_content(image, root);
            copied.map_err(|e| io::Error::new(e.kind(), format!("copy the image: {e}")))?;
        }
        self.volumes.iter().try_for_each(AnonymousVolume::create)
    }
}

/// Returns the features that containers of images can have here.
pub(crate) fn features() -> BTreeSet<Feature> {
    let mut features = BTreeSet::from([
        Feature::ReadOnlyRoot,
        Feature::ReadOnlyMounts,
        Feature::RecursiveReadOnly,
        Feature::BidirectionalMounts,
        Feature::AddCapabilities,
        Feature::DropCapabilities,
        Feature::NoNewPrivileges,
        Feature::Privileged,
        Feature::UnmaskedProc,
        Feature::StrictGroups,
        Feature::Devices,
        Feature::CdiDevices,
        Feature::SharedPids,
        Feature::UserNamespace,
    ]);
    features.extend(SeccompFilter::is_supported().then_some(Feature::Seccomp));
    features
}

/// Writes the container's bundle and creates the directories of its root file system.
pub(crate) fn container(
    p: &PrepareContext<'_>,
    image: Source,
    cdi_spec_dirs: &SpecDirs,
) -> Result<(PreparedContainer, Copies)> {
    let c = p.container;
    let invalid = |why: String| Error::new(ErrorKind::InvalidConfig(why), "create", &c.name);
    let io_error = |e: io::Error| Error::failed("create", &c.name, e);
    if let Some(key) = c.extensions.keys().next() {
        return Err(invalid(format!("unknown extension {key}")));
    }
    if p.group.as_os_str().is_empty() && mapped_ids().is_none() {
        return Err(invalid(
            "OCI containers need cgroups, which this node lacks".into(),
        ));
    }
    let execution = image.execution;
    let unpacked: Vec<_> = image.layers.iter().map(|l| l.1.clone()).collect();
    check_execution(p, &execution).map_err(invalid)?;
    let overlay = image.overlay && unpacked.iter().all(|layer| marks::is_stackable(layer));
    let layers = Layers(unpacked.iter().rev().cloned().collect());
    let passwd = layers.read("/etc/passwd").map_err(invalid)?;
    let group = layers.read("/etc/group").map_err(invalid)?;
    let identity = Identity::find(&c.user, c.strict_groups, &execution.user, &passwd, &group);
    let mut identity = identity.map_err(invalid)?;
    let capabilities = CapabilitySet::container_default()
        .changed_by(c, CapabilitySet::effective())
        .map_err(invalid)?;
    let seccomp = SeccompFilter::of(c, capabilities).map_err(invalid)?;

    let edits = cdi_spec_dirs.edits(c, identity.uid, identity.gid);
    let edits = edits.map_err(|kind| Error::new(kind, "create", &c.name))?;
    identity.add_groups(&edits.groups).map_err(invalid)?;
    let hooks = Hooks::new(&edits.hooks);
    let mut devices = devices::requested(&c.devices, &edits.nodes).map_err(io_error)?;
    if let Some(ids) = mapped_ids() {
        let refused = |kind| Error::new(kind, "create", &c.name);
        (identity.restrict_to(ids, &c.user, &execution.user)).map_err(refused)?;
        if !c.privileged {
            devices::check_without_filter(&devices).map_err(refused)?;
        }
    }
    let mut staged = Staged::new(p, edits.mounts);

    // A staged node is a volume too. It may hide a link of the image, and so move another volume.
    let volumes = loop {
        let mut all = volumes(p, staged.volumes());
        drop_repeated_volumes(&mut all);
        layers.resolve_mount_targets(&mut all).map_err(invalid)?;
        if !staged.take_nodes(p, &mut devices, &all).map_err(io_error)? {
            break all;
        }
    };
    check(p, &identity).map_err(invalid)?;
    let has_dev_of_node = check_dev_of_node(p, &volumes).map_err(invalid)?;

    // None lies in a volume of the pod, so they can all be mounted first
    let volume_dir = image.own.join("volumes");
    let anonymous =
        anonymous_volumes::plan(execution.volumes.keys(), &layers, &volumes, &volume_dir);
    let anonymous = anonymous.map_err(|e| invalid(e.to_string()))?;
    let volumes: Vec<_> = anonymous
        .iter()
        .map(AnonymousVolume::mount)
        .chain(volumes)
        .collect();

    write_shared_files(p).map_err(io_error)?;
    let own = image.own;
    for name in ["root", "upper", "work"] {
        let path = own.join(name);
        fs::create_dir_all(&path).map_err(io_error)?;
        // It becomes the mode of the container's root directory, so the umask must not apply
        fs::set_permissions(path, Permissions::from_mode(0o755)).map_err(io_error)?;
    }
    // Removes duplicate layers, which overlayfs rejects
    let mut names: Vec<String> = Vec::new();
    for (layer, _) in &image.layers {
        if !names.iter().any(|n| n == layer) {
            names.push(layer.clone());
        }
    }
    fs::write(own.join("layers"), names.join("\n")).map_err(io_error)?;
    if !overlay {
        names.clear();
    }
    let copies = Copies {
        root: (!overlay).then(|| (layers.root(), own.join("root"))),
        volumes: anonymous,
    };

    if c.privileged {
        let taken = volumes.iter().map(|volume| volume.container_path.as_path());
        let taken = taken.chain(devices.iter().map(|node| node.path.as_path()));
        let of_node = devices::of_node(taken).map_err(io_error)?;
        devices.extend(of_node);
    }
    let working_dir = working_dir(c, &execution);
    let user = ContainerUser::new(identity.uid, identity.gid, identity.groups.iter().copied());
    let inputs = SpecInputs {
        image: execution.clone(),
        identity,
        root: own.join("root"),
        capabilities,
        has_seccomp: seccomp.is_some(),
        volumes,
        hierarchies: hierarchies(c.resources.hugepage_limits.values().any(|bytes| *bytes > 0)),
        masked: thermal_throttles(),
        devices,
        staged_devices: staged.nodes.clone(),
        env: edits.env,
        hooks: hooks.in_spec,
        mapped_ids: mapped_ids(),
    };
    let json = spec(p, &inputs).to_string();
    fs::write(p.dir.join("config.json"), json).map_err(io_error)?;
    let needs_version_6 = !staged.is_empty() || !edits.hooks.is_empty();
    let needs_version_3 = seccomp.is_some()
        || is_unified() && !c.privileged
        || (c.mounts.iter())
            .any(|m| m.recursive_read_only || m.propagation == Propagation::Bidirectional);
    let writable_layer = overlay.then(|| own.join("upper"));
    let bundle = Bundle {
        content: image.content,
        layers: names,
        own,
        pod: p.pod_dir.to_owned(),
        hostname: if p.sandbox.host_network {
            String::new()
        } else {
            p.sandbox.hostname.clone()
        },
        host_ipc: p.sandbox.host_ipc,
        sysctls: sysctls(p).map_err(invalid)?,
        working_dir: working_dir.into(),
        seccomp,
        staged,
        start_hooks: hooks.start,
        stop_hooks: hooks.stop,
    };
    let bundle = serde_json::to_string(&bundle).expect("a bundle serializes to JSON");
    let mut prepared = PreparedContainer::new("oci", bundle, &image.id);
    prepared.stop_signal = execution.stop_signal;
    prepared.min_shim_version = if needs_version_6 {
        6
    } else if has_dev_of_node {
        5
    } else if needs_version_3 {
        3
    } else {
        1
    };
    prepared.user = Some(user);
    prepared.writable_layer = writable_layer;
    prepared.anonymous_volumes = (!copies.volumes.is_empty()).then_some(volume_dir);
    Ok((prepared, copies))
}

/// Rejects the defaults of an image that runc rejects.
fn check_execution(
    p: &PrepareContext<'_>,
    image: &ExecutionConfig,
) -> std::result::Result<(), String> {
    let dir = &image.working_dir;
    if p.container.working_dir.is_empty() && !dir.is_empty() && !dir.starts_with('/') {
        return Err(format!(
            "the image's WorkingDir {dir:.200} is not an absolute path"
        ));
    }

    let is_invalid =
        |entry: &&String| entry.starts_with('=') || entry.contains('=') && entry.contains('\0');
    match image.env.iter().find(is_invalid) {
        Some(entry) => Err(format!(
            "the image's Env entry \"{:.60}\" has no name, or a NUL byte",
            entry.replace('\0', "\\0")
        )),
        None => Ok(()),
    }
}

/// Returns whether one of the resolved `volumes` is the node's `/dev` at `/dev`, and rejects it
/// where it cannot work.
fn check_dev_of_node(
    p: &PrepareContext<'_>,
    volumes: &[Mount],
) -> std::result::Result<bool, String> {
    let mut found = volumes
        .iter()
        .filter(|v| is_dev_of_node(&v.host_path, &v.container_path));
    if found.next().is_none() {
        return Ok(false);
    }

    let why = if found.next().is_some() {
        "it is mounted twice"
    } else if p.sandbox.user_namespace.is_some() {
        "it needs the node's user namespace"
    } else {
        return Ok(true);
    };
    Err(format!("mount /dev at /dev: {why}"))
}

/// Rejects a configuration that cannot be carried out.
fn check(p: &PrepareContext<'_>, identity: &Identity) -> std::result::Result<(), String> {
    let c = p.container;
    for mount in &c.mounts {
        let (source, target) = (mount.host_path.display(), mount.container_path.display());
        if let Err(e) = fs::metadata(&mount.host_path) {
            return Err(format!("mount {source} at {target}: {e}"));
        }
        let may_propagate = c.privileged && p.sandbox.user_namespace.is_none();
        if mount.propagation == Propagation::Bidirectional && !may_propagate {
            return Err(format!(
                "mountPropagation of {target}: Bidirectional needs a privileged container in the \
                 node's user namespace"
            ));
        }
    }
    let Some(ids) = p.sandbox.user_namespace else {
        return Ok(());
    };
    let mut used = identity.groups.iter().chain([&identity.uid]);
    if let Some(id) = used.find(|id| **id >= ids.count) {
        let last = ids.count - 1;
        return Err(format!(
            "the user or group {id} is outside the pod's user namespace, which has 0 to {last}"
        ));
    }
    Ok(())
}

/// Writes the files that the pod's containers share, once.
fn write_shared_files(p: &PrepareContext<'_>) -> io::Result<()> {
    let s = p.sandbox;
    let of_node = |path| fs::read_to_string(path).unwrap_or_default();
    let hosts = if p.own_network {
        "127.0.0.1\tlocalhost\n::1\tlocalhost ip6-localhost ip6-loopback\n".into()
    } else {
        of_node("/etc/hosts")
    };
    let (hosts, hostname) = if s.hostname.is_empty() || s.host_network {
        (hosts, of_node("/etc/hostname"))
    } else {
        (
            format!("{}\n127.0.0.1\t{}\n", hosts.trim_end(), s.hostname),
            format!("{}\n", s.hostname),
        )
    };
    let resolv = match &s.dns {
        Some(dns) => dns.render(),
        None => of_node("/etc/resolv.conf"),
    };
    for (name, text) in [
        ("hosts", hosts),
        ("hostname", hostname),
        ("resolv.conf", resolv),
    ] {
        let path = p.pod_dir.join(name);
        if !path.exists() {
            // A file that a killed agent left incomplete would stay for the life of the sandbox
            let mut file = AtomicFile::create(&path)?;
            file.write_all(text.as_bytes())?;
            file.as_file()
                .set_permissions(Permissions::from_mode(0o644))?;
            file.commit_unsynced()?;
        }
    }
    Ok(())
}

/// Returns the sysctls that a shim of protocol version 1 sets at the first start. Its pods have
/// an IPC namespace only.
fn sysctls(p: &PrepareContext<'_>) -> std::result::Result<Vec<(String, String)>, String> {
    if p.isolated {
        return Ok(Vec::new());
    }
    let ipc = ["kernel.shm", "kernel.msg", "kernel.sem", "fs.mqueue."];
    let all = p.sandbox.sysctls.iter();
    all.map(|(name, value)| {
        let own = ipc.iter().any(|prefix| name.starts_with(prefix)) && !name.contains('/');
        if own && !p.sandbox.host_ipc {
            Ok((name.clone(), value.clone()))
        } else {
            Err(format!("the sysctl {name} would change the node"))
        }
    })
    .collect()
}

/// Lists the hierarchies in which each container has a cgroup, on a node with cgroup v1.
///
/// Programs take a cgroup2 mount to mean that their limits are there. So a hybrid node's is left
/// out, unless the container has huge pages, whose controller may be only in it.
fn hierarchies(has_huge_pages: bool) -> Vec<String> {
    const CONTROLLERS: [&str; 12] = [
        "blkio",
        "cpu",
        "cpuacct",
        "cpuset",
        "devices",
        "freezer",
        "hugetlb",
        "memory",
        "net_cls",
        "net_prio",
        "perf_event",
        "pids",
    ];
    // There the launcher mounts cgroup v2 alone
    if mapped_ids().is_some() {
        return Vec::new();
    }
    let all = fs::read_dir(CGROUPS).into_iter().flatten().flatten();
    let names = all.filter_map(|entry| entry.file_name().into_string().ok());
    let has = |name: &str, file| Path::new(CGROUPS).join(name).join(file).exists();
    names
        .filter(|name| match name.as_str() {
            "unified" => has_huge_pages && !is_unified() && has(name, "cgroup.procs"),
            _ => name.split(',').any(|part| CONTROLLERS.contains(&part)) && has(name, "tasks"),
        })
        .collect()
}

/// Lists the directories with the processors' thermal throttling counters, a side channel.
fn thermal_throttles() -> Vec<String> {
    let cpus = fs::read_dir("/sys/devices/system/cpu");
    let cpus = cpus.into_iter().flatten().flatten();
    let paths = cpus.map(|cpu| cpu.path().join("thermal_throttle"));
    let present = paths.filter(|path| path.exists());
    present.map(|path| path.display().to_string()).collect()
}
