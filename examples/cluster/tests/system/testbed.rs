//! Clusters with a pod network: each node in its own network namespace, plus an image registry.

use crate::sandbox::Sandbox;
use luthier_lab::{Cluster, Image, Network, Outcome, Topology, require};
use std::{ops::Deref, os::unix::fs::symlink, path::Path};

/// A cluster, and a sandbox whose scripts run on the network that connects its nodes. The registry
/// contains `busybox:latest`.
#[derive(Debug)]
pub(crate) struct Testbed {
    pub(crate) cluster: Cluster,
    sandbox: Sandbox,
}

impl Testbed {
    /// Starts no node. Requires root and `programs`.
    pub(crate) fn new(hosts: usize, programs: &[&str]) -> Self {
        Self::on(|| Network::enter(hosts), programs)
    }

    /// As [`Testbed::new`], with both IP families and a router.
    pub(crate) fn with(hosts: usize, topology: Topology, programs: &[&str]) -> Self {
        Self::on(|| Network::enter_with(hosts, topology), programs)
    }

    fn on(enter: impl FnOnce() -> Outcome<Network>, programs: &[&str]) -> Self {
        require::programs(&["busybox", "docker-registry", "nft"]);
        require::programs(programs);
        let sandbox = Sandbox::new();
        let luthier = Path::new(env!("CARGO_BIN_EXE_luthier"));
        let cluster = Cluster::on(enter().unwrap(), luthier, sandbox.path()).unwrap();
        symlink(cluster.data_dir(0), sandbox.data()).unwrap();
        let testbed = Self { cluster, sandbox };
        testbed.push("busybox:latest", &Image::busybox().unwrap());
        testbed
    }

    /// Makes an image available as `docker.io/library/NAME`.
    pub(crate) fn push(&self, name: &str, image: &Image) {
        let archive = image.archive(&format!("docker.io/library/{name}"));
        self.cluster.registry.push(&archive.unwrap()).unwrap();
    }

    /// Gives a host, before its first start, the files by which a data directory of 0.1.0 is known.
    pub(crate) fn create_data_dir_of_0_1_0(&self, host: usize) {
        let dir = self.cluster.data_dir(host);
        self.sh(&format!(
            "mkdir -p {0}; cd {0}; touch lock; head -c 8 /proc/sys/kernel/random/uuid >id",
            dir.display()
        ));
    }

    /// Asserts that the server's node refuses to start with `flag`. Its API starts before that.
    #[track_caller]
    pub(crate) fn assert_node_refuses(&mut self, flag: &str, cause: &str) {
        let started = self.cluster.start(0, &[flag]);
        crate::wait::eventually(cause, || {
            let log = started
                .as_ref()
                .map_or_else(ToString::to_string, |()| self.cluster.log(0));
            crate::wait::check(log, |log| log.contains(cause))
        });
        self.cluster.kill(0);
    }

    pub(crate) fn apply(&self, manifest: &str) {
        self.file("manifest.yaml", manifest);
        self.sh("kubectl apply -f manifest.yaml");
    }

    /// Kills and uninstalls a host's node, and checks that all its files are recognized without
    /// their record, as those of an earlier release must be. Volumes need the record.
    #[track_caller]
    pub(crate) fn assert_clean_uninstall(&mut self, host: usize, grace_seconds: u32) {
        self.cluster.kill(host);
        let dir = self.cluster.data_dir(host);
        let dir = dir.display();
        let output = self.on_host(host, &format!(
            "rm {dir}/luthier-owned.json
            luthier uninstall --remove-data --unit-dir . -d {dir} --max-grace-period {grace_seconds} 2>&1"
        ));

        let mut kept = output.lines().filter_map(|line| line.strip_prefix("  "));
        let expected = ["images", "registries.yaml", "storage"];
        assert!(
            kept.all(|path| expected.iter().any(|name| path.starts_with(name))),
            "{output}"
        );
        assert!(
            !output.contains("WARN") && !output.contains("killed"),
            "{output}"
        );
    }

    /// Runs a script in a host's network namespace, and in its mount namespace if it has one.
    pub(crate) fn on_host(&self, host: usize, script: &str) -> String {
        self.file("host.sh", script);
        let namespace = self.cluster.network.path(host);
        let mounts = self.cluster.network.mounts_path(host);
        let mounts = mounts.map_or_else(String::new, |path| format!("--mount={path}"));
        self.sh(&format!(
            "PATH=$PATH:/usr/sbin nsenter --net={namespace} {mounts} env -C \"$PWD\" bash -euo pipefail host.sh"
        ))
    }
}

impl Deref for Testbed {
    type Target = Sandbox;

    fn deref(&self) -> &Sandbox {
        &self.sandbox
    }
}
