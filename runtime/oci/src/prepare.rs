//! Turns an unpacked image and a container's configuration into a bundle for the shim.

use crate::{
    config::Execution,
    flatten,
    identity::{self, Identity},
    launcher::Bundle,
    spec::{Known, Node, spec, working_dir},
};
use luthier_runtime::{Error, ErrorKind, Prepared, Preparing, Result, Seccomp};
use std::{
    fs, io,
    os::unix::fs::{FileTypeExt, MetadataExt},
    path::PathBuf,
};

/// An unpacked image, as the content store provides it for one container.
pub(crate) struct Source {
    /// The image's id.
    pub id: String,
    pub execution: Execution,
    /// The short name and the directory of each layer, topmost first.
    pub layers: Vec<(String, PathBuf)>,
    /// The content store's root, which has the layers by short name in `layers`.
    pub content: PathBuf,
    /// The directory for the container's writable layer.
    pub own: PathBuf,
    /// Whether overlayfs works there. If not, the layers are copied.
    pub overlay: bool,
}

/// Writes the container's bundle and creates the directories of its root file system.
pub(crate) fn container(p: &Preparing<'_>, image: Source) -> Result<Prepared> {
    let c = p.container;
    let invalid = |why: String| Error::new(ErrorKind::InvalidConfig(why), "create", &c.name);
    let broken = |e: io::Error| Error::failed("create", &c.name, e);
    if let Some(key) = c.extensions.keys().next() {
        return Err(invalid(format!("unknown extension {key}")));
    }
    if p.group.as_os_str().is_empty() {
        return Err(invalid("containers of images need control groups".into()));
    }
    let execution = image.execution;
    let unpacked: Vec<_> = image.layers.iter().map(|l| l.1.clone()).collect();
    let user = execution.user.clone().unwrap_or_default();
    let passwd = identity::read(&unpacked, "etc/passwd");
    let group = identity::read(&unpacked, "etc/group");
    let identity = Identity::find(&c.user, &user, &passwd, &group).map_err(invalid)?;
    share(p).map_err(broken)?;
    let own = image.own;
    for folder in ["root", "upper", "work"] {
        fs::create_dir_all(own.join(folder)).map_err(broken)?;
    }
    // One that has the same layer twice needs it once: overlayfs refuses it otherwise
    let mut names: Vec<String> = Vec::new();
    for (layer, _) in &image.layers {
        if !names.iter().any(|n| n == layer) {
            names.push(layer.clone());
        }
    }
    fs::write(own.join("layers"), names.join("\n")).map_err(broken)?;
    if !image.overlay {
        for layer in unpacked.iter().rev() {
            flatten::apply(layer, &own.join("root")).map_err(broken)?;
        }
        names.clear();
    }
    let devices = devices(c).map_err(broken)?;
    let working_dir = working_dir(c, &execution);
    let known = Known {
        image: execution.clone(),
        identity,
        root: own.join("root"),
        ours: capabilities(),
        devices,
    };
    let json = spec(p, &known).to_string();
    fs::write(p.dir.join("config.json"), json).map_err(broken)?;
    let bundle = Bundle {
        content: image.content,
        layers: names,
        own,
        pod: p.pod_dir.to_owned(),
        hostname: match p.sandbox.host_network {
            true => String::new(),
            false => p.sandbox.hostname.clone(),
        },
        host_ipc: p.sandbox.host_ipc,
        sysctls: sysctls(p).map_err(invalid)?,
        working_dir: working_dir.into(),
    };
    let bundle = serde_json::to_string(&bundle).expect("a bundle is plain data");
    let mut prepared = Prepared::new("oci", bundle, &image.id);
    prepared.stop_signal = execution.stop_signal.unwrap_or_default();
    if c.seccomp != Seccomp::Unconfined && !c.privileged {
        let notice = "no seccomp profile is applied: this runtime has none yet";
        prepared.notices.push(notice.into());
    }
    Ok(prepared)
}

/// Writes the files that the pod's containers share, once.
fn share(p: &Preparing<'_>) -> io::Result<()> {
    let s = p.sandbox;
    let hosts = fs::read_to_string("/etc/hosts").unwrap_or_default();
    let (hosts, hostname) = match s.hostname.is_empty() || s.host_network {
        true => (
            hosts,
            fs::read_to_string("/etc/hostname").unwrap_or_default(),
        ),
        false => (
            format!("{}\n127.0.0.1\t{}\n", hosts.trim_end(), s.hostname),
            format!("{}\n", s.hostname),
        ),
    };
    let resolv = match &s.dns {
        Some(dns) => dns.render(),
        None => fs::read_to_string("/etc/resolv.conf").unwrap_or_default(),
    };
    for (name, text) in [
        ("hosts", hosts),
        ("hostname", hostname),
        ("resolv.conf", resolv),
    ] {
        let path = p.pod_dir.join(name);
        if !path.exists() {
            fs::write(path, text)?;
        }
    }
    Ok(())
}

/// Kernel parameters of the pod's own namespaces. Those of others would change the node.
fn sysctls(p: &Preparing<'_>) -> std::result::Result<Vec<(String, String)>, String> {
    let ipc = ["kernel.shm", "kernel.msg", "kernel.sem", "fs.mqueue."];
    let all = p.sandbox.sysctls.iter();
    all.map(|(name, value)| {
        let own = ipc.iter().any(|begin| name.starts_with(begin)) && !name.contains('/');
        match own && !p.sandbox.host_ipc {
            true => Ok((name.clone(), value.clone())),
            false => Err(format!("the sysctl {name} would change the node")),
        }
    })
    .collect()
}

/// The devices that a container is given: all if it is privileged.
fn devices(c: &luthier_runtime::ContainerConfig) -> io::Result<Vec<Node>> {
    let mut wanted: Vec<(PathBuf, PathBuf, String)> = c
        .devices
        .iter()
        .map(|d| {
            (
                d.host_path.clone(),
                d.container_path.clone(),
                d.permissions.clone(),
            )
        })
        .collect();
    if c.privileged {
        // Those that each container has of its own are not taken from the host
        let own = [
            "console", "ptmx", "tty", "null", "zero", "full", "random", "urandom",
        ];
        for entry in fs::read_dir("/dev")? {
            let path = entry?.path();
            if !own.iter().any(|name| path.ends_with(name)) {
                wanted.push((path.clone(), path, "rwm".into()));
            }
        }
    }
    let mut nodes = Vec::new();
    for (host, path, access) in wanted {
        let is = fs::metadata(&host)?;
        let kind = match is.file_type() {
            t if t.is_char_device() => 'c',
            t if t.is_block_device() => 'b',
            _ if c.privileged => continue,
            _ => {
                let why = format!("{} is no device", host.display());
                return Err(io::Error::new(io::ErrorKind::InvalidInput, why));
            }
        };
        nodes.push(Node {
            path,
            kind,
            major: nix::sys::stat::major(is.rdev()),
            minor: nix::sys::stat::minor(is.rdev()),
            access,
        });
    }
    Ok(nodes)
}

/// What this process may do, a bit for each capability (proc(5), `CapEff`).
fn capabilities() -> u64 {
    let status = fs::read_to_string("/proc/self/status").unwrap_or_default();
    let line = status.lines().find_map(|l| l.strip_prefix("CapEff:"));
    line.and_then(|l| u64::from_str_radix(l.trim(), 16).ok())
        .unwrap_or(0)
}
