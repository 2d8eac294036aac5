//! The packages that a run checks, and the programs that their system tests need.

use crate::{changes, process::is_root, tools};
use std::path::Path;

/// The name of the test target for all that needs root or other programs.
pub(crate) const SYSTEM_TARGET: &str = "system";

/// The programs of each package's system tests. A package that is not listed gets all programs.
const PROGRAMS: &[(&str, &str)] = &[
    (
        "luthier",
        "/usr/bin/python3 busybox docker-registry etcd-3.5 ip kube-apiserver \
         kube-controller-manager kubectl nft openssl",
    ),
    ("luthier-assembly", ""),
    ("luthier-bench", "busybox ip nft"),
    ("luthier-example-fleet", "busybox docker-registry ip nft"),
    ("luthier-example-node-network", "ip nft"),
    ("luthier-example-own-api", "helm kubectl postgresql-15"),
    (
        "luthier-example-own-cluster",
        "docker-registry ip kubectl nft",
    ),
    ("luthier-example-platform", "busybox etcd-3.5 ip nft pip3"),
    (
        "luthier-example-postgres",
        "/usr/lib/postgresql/15/bin/psql ip postgresql-15 xmllint",
    ),
    ("luthier-example-sites", "nft nginx"),
    ("luthier-fstree", ""),
    ("luthier-kubelet", ""),
    ("luthier-net-cni", "/usr/lib/cni/bridge cni ip iptables"),
    ("luthier-net-dns", "dig"),
    ("luthier-net-kube", "ip nft"),
    ("luthier-net-linux", "ip iptables nft"),
    ("luthier-net-node", "dig ip nft"),
    ("luthier-net-wireguard", "ip nft wireguard-go"),
    ("luthier-pki", "openssl update-ca-certificates"),
    (
        "luthier-program",
        "/usr/lib/postgresql/15/bin/psql chromium curl ip postgresql-15 xmllint",
    ),
    ("luthier-rootless", ""),
    ("luthier-runtime", ""),
    (
        "luthier-runtime-cri",
        "/usr/lib/cni/bridge busybox containerd docker-registry ip runc",
    ),
    (
        "luthier-runtime-docker",
        "busybox containerd dmsetup docker-registry dockerd ip iptables runc",
    ),
    (
        "luthier-runtime-oci",
        "busybox containerd docker-registry ip openssl runc",
    ),
    ("luthier-simulation", ""),
    ("luthier-store-etcd", "busybox etcd-3.4 etcd-3.5 pip3"),
    (
        "luthier-store-postgres",
        "/usr/lib/postgresql/15/bin/psql pgbouncer postgresql-15 xmllint",
    ),
];

/// The packages whose system tests need no root.
const UNPRIVILEGED: &[&str] = &[
    "luthier-net-dns",
    "luthier-pki",
    "luthier-simulation",
    "luthier-store-etcd",
    "luthier-store-postgres",
];

/// The names of the packages for each step.
#[derive(Debug)]
pub(super) struct Selection {
    pub(super) linted: Vec<String>,
    /// The packages whose ordinary tests run by name, apart from a plain `cargo test`.
    pub(super) tested: Vec<String>,
    /// The packages whose system tests run.
    pub(super) system: Vec<String>,
    /// The packages whose system tests this user cannot run.
    pub(super) lacking_root: Vec<String>,
}

impl Selection {
    pub(super) fn workspace(root: &Path) -> Result<Self, String> {
        let members = changes::members(root)?;
        Ok(Self {
            linted: members.into_iter().map(|(name, _)| name).collect(),
            tested: changes::outside_default_members(root)?,
            system: changes::with_test_target(root, SYSTEM_TARGET)?,
            lacking_root: vec![],
        })
    }

    /// Selects what differs from `base`, and its dependents without their system tests. Those of
    /// the binary take most of a whole run, and it depends on every library.
    pub(super) fn since(root: &Path, base: Option<&str>) -> Result<Self, String> {
        let changed = changes::changed(root, base)?;
        let mut system = changes::with_test_target(root, SYSTEM_TARGET)?;
        // The system tests of the commands are with their binary.
        let has_commands = changed.iter().any(|package| package == "luthier-commands");
        system.retain(|name| changed.contains(name) || has_commands && name == "luthier-cli");

        let affected = changes::affected(root, changed)?;
        Ok(Self {
            linted: affected.clone(),
            tested: affected,
            system,
            lacking_root: vec![],
        })
    }

    /// Returns the programs that the selected system tests need.
    pub(super) fn programs(&self, runs_large_tests: bool) -> Vec<&'static str> {
        let mut programs = Vec::from_iter(self.system.iter().flat_map(|name| programs_of(name)));
        if runs_large_tests && self.system.iter().any(|name| name == "luthier-cli") {
            programs.extend(tools::OF_LARGE_TESTS);
        }
        programs
    }

    /// Returns whether a selected system test starts an example, or another package's program.
    pub(super) fn starts_other_packages(&self) -> bool {
        let starters = ["luthier-bench", "luthier-cli", "luthier-program"];
        let mut selected = self.system.iter();
        selected.any(|name| starters.contains(&name.as_str()))
    }

    /// Without root, sets aside the system tests that need it, to run or to install their programs.
    pub(super) fn for_this_user(mut self) -> Self {
        if is_root() {
            return self;
        }
        let removed = self.system.extract_if(.., |package| {
            let has_programs = programs_of(package).into_iter().all(tools::on_path);
            !(UNPRIVILEGED.contains(&package.as_str()) && has_programs)
        });
        self.lacking_root = removed.collect();
        self
    }
}

fn programs_of(package: &str) -> Vec<&'static str> {
    match PROGRAMS.iter().find(|(name, _)| *name == package) {
        Some((_, listed)) => listed.split_whitespace().collect(),
        None => tools::programs(),
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::process::root;

    #[test]
    fn listed_packages_have_system_tests_and_their_programs_can_be_installed() {
        let system = Selection::workspace(&root()).unwrap().system;
        for (package, programs) in PROGRAMS {
            assert!(system.iter().any(|name| name == package), "{package}");
            for program in programs.split_whitespace() {
                assert!(tools::programs().contains(&program), "{program}");
            }
        }
    }

    #[test]
    fn only_the_selected_system_tests_get_their_programs() {
        let mut selection = Selection::workspace(&root()).unwrap();
        assert!(selection.programs(false).contains(&"chromium"));
        assert!(!selection.programs(false).contains(&"traefik"));
        assert!(selection.programs(true).contains(&"traefik"));

        selection.system = vec!["luthier-net-dns".to_owned()];
        assert_eq!(selection.programs(true), ["dig"]);
    }

    #[test]
    fn plain_cargo_test_selects_every_library_and_example() {
        let left_out = changes::outside_default_members(&root()).unwrap();
        for (name, directory) in changes::members(&root()).unwrap() {
            let is_tool = directory.starts_with("xtask");
            assert!(is_tool || !left_out.contains(&name), "{name}");
        }
    }

    #[test]
    fn plain_cargo_test_leaves_out_exactly_the_system_targets() {
        let metadata = changes::metadata(&root()).unwrap();
        let packages = metadata["packages"].as_array().unwrap().iter();
        let targets = packages.flat_map(|package| package["targets"].as_array().unwrap());
        for target in targets.filter(|target| target["kind"][0] == "test") {
            assert_eq!(target["test"], target["name"] != SYSTEM_TARGET, "{target}");
        }
    }
}
