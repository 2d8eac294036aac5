//! Kubernetes' kubelet as a node of a lab cluster, kept from changing the machine.

use crate::Outcome;
use kube::config::Kubeconfig;
use luthier_lab::{Cluster, Daemon, find_program};
use luthier_runtime::cgroup::Cgroup;
use nix::{
    mount::{MsFlags, mount},
    sched::{CloneFlags, unshare},
};
use serde_json::json;
use std::{fs, path::Path};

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
/// plain files stand in for the [`TUNABLES`].
pub(super) fn protect_machine(directory: &Path) -> Outcome {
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

/// The cgroup below which the kubelet creates its own. It is removed when dropped.
pub(super) struct RootCgroup(Cgroup);

impl RootCgroup {
    pub(super) fn create() -> Outcome<Self> {
        let name = format!("kubelet-bench-{}", std::process::id());
        let root = Self(Cgroup::find(&name).ok_or("no cgroup hierarchy is mounted")?);
        // The kubelet wants it in every hierarchy, not only in those that Luthier uses.
        for line in fs::read_to_string("/proc/thread-self/mounts")?.lines() {
            if let [_, point, "cgroup" | "cgroup2", ..] = Vec::from_iter(line.split(' '))[..] {
                fs::create_dir_all(Path::new(point).join(&name))?;
            }
        }
        Ok(root)
    }
}

impl Drop for RootCgroup {
    fn drop(&mut self) {
        if let Err(why) = self.0.remove() {
            eprintln!(
                "cannot remove the cgroup {}: {why}",
                self.0.name().display()
            );
        }
    }
}

/// A kubelet, which is killed when dropped.
pub(super) struct Kubelet(Daemon);

impl Kubelet {
    /// Starts a host's containerd with the reference CNI plugins, and a kubelet for it.
    pub(super) fn start(
        cluster: &mut Cluster,
        host: usize,
        directory: &Path,
        cgroup: &RootCgroup,
    ) -> Outcome<Self> {
        let (node, file) = (format!("node-{host}"), |name: &str| directory.join(name));
        let containerd = cluster.containerd(host);
        containerd.use_reference_plugins("10.88.0.0/16")?;
        containerd.restart()?;
        let config = json!({
            "apiVersion": "kubelet.config.k8s.io/v1beta1",
            "kind": "KubeletConfiguration",
            "containerRuntimeEndpoint": containerd.endpoint(),
            "cgroupRoot": Path::new("/").join(cgroup.0.name()),
            // It then exits rather than set a sysctl that has no stand-in.
            "protectKernelDefaults": true,
            "failSwapOn": false,
            "failCgroupV1": false,
            "podLogsDir": file("kubelet-logs"),
            "volumePluginDir": file("kubelet-plugins"),
            "resolvConf": file("resolv.conf"),
            "clusterDNS": ["10.43.0.10"],
            "clusterDomain": "cluster.local",
            // The default of 50 requests a second would be what limits it with 100 pods.
            "kubeAPIQPS": 5000,
            "kubeAPIBurst": 5000,
            "evictionHard": { "memory.available": "100Mi" },
            "imageGCHighThresholdPercent": 100,
        });
        fs::write(file("kubelet.json"), config.to_string())?;
        // As a node, so that its requests pass the same authorization and admission as an agent's.
        let mut kubeconfig = serde_json::to_value(Kubeconfig::read_from(cluster.kubeconfig())?)?;
        let user = &mut kubeconfig["users"][0]["user"];
        user["as"] = json!(format!("system:node:{node}"));
        user["as-groups"] = json!(["system:nodes"]);
        fs::write(file("kubelet.kubeconfig"), kubeconfig.to_string())?;

        let mut command = cluster.network.command(host);
        command.arg(find_program("kubelet").ok_or("kubelet is not installed")?);
        command.arg("--config").arg(file("kubelet.json"));
        command.arg("--kubeconfig").arg(file("kubelet.kubeconfig"));
        command.arg("--root-dir").arg(file("kubelet"));
        command.arg(format!("--hostname-override={node}"));
        command.arg(format!("--node-ip={}", cluster.network.ipv4(host)));
        command.env("NO_PROXY", "*");
        Daemon::start(
            command,
            &file("kubelet.log"),
            "Starting kubelet main sync loop",
        )
        .map(Self)
    }

    pub(super) fn pid(&self) -> u32 {
        self.0.id()
    }
}
