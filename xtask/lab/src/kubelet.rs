//! The surroundings of Kubernetes' kubelet, which keep it from changing the machine.

use crate::{Outcome, containerd::Containerd, machine::unmount_below};
use nix::{
    mount::{MsFlags, mount},
    sched::{CloneFlags, unshare},
};
use serde_json::{Value, json};
use std::{
    fs, io,
    path::{Path, PathBuf},
};

/// The machine-wide sysctls that the kubelet sets, with the values that it wants.
const TUNABLES: [(&str, u32); 6] = [
    ("vm/overcommit_memory", 1),
    ("vm/panic_on_oom", 0),
    ("kernel/panic", 10),
    ("kernel/panic_on_oops", 1),
    ("kernel/keys/root_maxkeys", 1_000_000),
    ("kernel/keys/root_maxbytes", 25_000_000),
];
/// The directories in which the kubelet, containerd and CNI use fixed paths.
const SYSTEM_DIRECTORIES: [&str; 3] = ["/run", "/var/lib", "/var/log"];

/// Moves the calling thread to a mount namespace in which the system's directories are empty, and
/// plain files stand in for the sysctls that the kubelet sets.
///
/// # Errors
/// Fails without root.
pub fn protect_machine(directory: &Path) -> Outcome {
    let none = None::<&str>;
    unshare(CloneFlags::CLONE_NEWNS)?;
    // First cut off from the machine's mounts, then shared as on a machine with systemd.
    for propagation in [MsFlags::MS_PRIVATE, MsFlags::MS_SHARED] {
        mount(none, "/", none, MsFlags::MS_REC | propagation, none)?;
    }
    for path in SYSTEM_DIRECTORIES {
        mount(
            Some("none"),
            path,
            Some("tmpfs"),
            MsFlags::empty(),
            Some("mode=755"),
        )?;
    }
    for (name, value) in TUNABLES {
        let (file, sysctl) = (
            directory.join(name.replace('/', ".")),
            format!("/proc/sys/{name}"),
        );
        fs::write(&file, value.to_string())?;
        mount(Some(&file), &*sysctl, none, MsFlags::MS_BIND, none)
            .map_err(|e| format!("{sysctl}: {e}"))?;
    }
    Ok(())
}

/// Returns a `KubeletConfiguration` that keeps the kubelet within `directory` and `cgroup`.
pub fn config(containerd: &Containerd, directory: &Path, cgroup: &str) -> Value {
    json!({
        "apiVersion": "kubelet.config.k8s.io/v1beta1",
        "kind": "KubeletConfiguration",
        "containerRuntimeEndpoint": containerd.endpoint(),
        "cgroupRoot": format!("/{cgroup}"),
        // It then exits rather than set a sysctl that has no stand-in.
        "protectKernelDefaults": true,
        "failSwapOn": false,
        "failCgroupV1": false,
        "podLogsDir": directory.join("kubelet-logs"),
        "volumePluginDir": directory.join("kubelet-plugins"),
        "resolvConf": directory.join("resolv.conf"),
        "clusterDNS": ["10.43.0.10"],
        "clusterDomain": "cluster.local",
        // The default of 50 requests a second would be what limits it with 100 pods.
        "kubeAPIQPS": 5000,
        "kubeAPIBurst": 5000,
        "evictionHard": { "memory.available": "100Mi" },
        "imageGCHighThresholdPercent": 100,
    })
}

/// The kubelet's `--root-dir`. A kubelet that is killed leaves its pods' volumes mounted there, so
/// that the directory cannot be removed. Dropping this unmounts them.
#[derive(Debug)]
pub struct RootDir(pub PathBuf);

impl Drop for RootDir {
    fn drop(&mut self) {
        if let Err(why) = unmount_below(&self.0) {
            eprintln!("cannot unmount the kubelet's volumes: {why}");
        }
    }
}

/// The cgroup below which the kubelet creates its own. It is removed when dropped, by which time
/// its processes must have ended.
#[derive(Debug)]
pub struct RootCgroup {
    name: String,
    directories: Vec<PathBuf>,
}

impl RootCgroup {
    /// Creates the cgroup in every hierarchy, as the kubelet expects.
    ///
    /// # Errors
    /// Fails without root, or if no hierarchy is mounted.
    pub fn create() -> Outcome<Self> {
        let mut root = Self {
            name: format!("kubelet-lab-{}", std::process::id()),
            directories: Vec::new(),
        };
        for line in fs::read_to_string("/proc/thread-self/mounts")?.lines() {
            if let [_, point, "cgroup" | "cgroup2", ..] = Vec::from_iter(line.split(' '))[..] {
                let directory = Path::new(point).join(&root.name);
                fs::create_dir_all(&directory)
                    .map_err(|e| format!("{}: {e}", directory.display()))?;
                root.directories.push(directory);
            }
        }

        if root.directories.is_empty() {
            return Err("no cgroup hierarchy is mounted".into());
        }
        Ok(root)
    }

    /// Returns its name, without a slash.
    pub fn name(&self) -> &str {
        &self.name
    }
}

impl Drop for RootCgroup {
    fn drop(&mut self) {
        for directory in self.directories.iter().filter(|d| d.exists()) {
            if let Err(why) = remove_cgroup(directory) {
                eprintln!("cannot remove the cgroup {}: {why}", directory.display());
            }
        }
    }
}

/// Removes a cgroup and its descendants. Their files cannot be unlinked, and need not be.
fn remove_cgroup(directory: &Path) -> io::Result<()> {
    for entry in fs::read_dir(directory)? {
        let entry = entry?;
        if entry.file_type()?.is_dir() {
            remove_cgroup(&entry.path())?;
        }
    }
    fs::remove_dir(directory)
}
