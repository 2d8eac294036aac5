//! The checks that the trait crates stay small, and that tests of the API alone build no node.

use crate::Outcome;
use std::path::Path;

/// Crates that must be usable alone, with few dependencies and no Kubernetes types: the trait
/// crates, luthier-env, and one example that uses them.
const LIGHTWEIGHT_CRATES: &[&str] = &[
    "luthier-env",
    "luthier-core",
    "luthier-store",
    "luthier-sched",
    "luthier-runtime",
    "luthier-net",
    "luthier-example-own-loop",
];
/// Crates that may be larger, but have no Kubernetes types either.
const CRATES_WITHOUT_KUBERNETES: &[&str] = &[
    "luthier-directory",
    "luthier-membership",
    "luthier-store-recovery",
    "luthier-net-node",
    "luthier-containers",
    "luthier-orchestrator",
    "luthier-processes",
    "luthier-program",
    "luthier-example-fleet",
    "luthier-example-job-pool",
    "luthier-example-node-network",
    "luthier-example-orchestrator-parts",
    "luthier-example-platform",
    "luthier-example-postgres",
];
const PACKAGE_COUNT_LIMIT: usize = 40;

/// Checks that the `LIGHTWEIGHT_CRATES` have few dependencies, and that neither they nor the
/// `CRATES_WITHOUT_KUBERNETES` depend on a Kubernetes crate.
pub(super) fn check(root: &Path) -> Outcome {
    let mut violations = vec![];
    for name in LIGHTWEIGHT_CRATES.iter().chain(CRATES_WITHOUT_KUBERNETES) {
        let args = [
            "tree",
            "--edges",
            "normal",
            "--prefix",
            "none",
            "--package",
            name,
        ];
        let out = crate::cargo()
            .args(args)
            .current_dir(root)
            .output()
            .map_err(|e| e.to_string())?;
        let tree = String::from_utf8_lossy(&out.stdout);
        let mut packages: Vec<&str> = tree.lines().map(|l| l.trim_end_matches(" (*)")).collect();
        packages.sort_unstable();
        packages.dedup();
        println!("{name}: {} packages", packages.len());
        if !out.status.success() {
            violations.push(format!("cargo tree fails for {name}"));
        }
        if LIGHTWEIGHT_CRATES.contains(name) && packages.len() >= PACKAGE_COUNT_LIMIT {
            violations.push(format!(
                "{name} has {} packages; it must have fewer than {PACKAGE_COUNT_LIMIT}",
                packages.len()
            ));
        }
        violations.extend(
            packages
                .iter()
                .filter(|p| p.starts_with("k8s-") || p.starts_with("kube"))
                .map(|p| format!("{name} pulls in {p}")),
        );
    }
    if violations.is_empty() {
        Ok(())
    } else {
        Err(violations.join("; "))
    }
}

#[cfg(test)]
mod tests {
    use luthier_lab::output;

    /// The starts of the names of the crates that an `api_only` test cluster does not run.
    const BEYOND_THE_API: [&str; 6] = [
        "luthier-controllers",
        "luthier-kubelet",
        "luthier-net",
        "luthier-runtime",
        "luthier-sched",
        "luthier-streams",
    ];

    /// Returns those of the `crates` that a feature of the facade builds.
    fn built_by(feature: &str, crates: &[&'static str]) -> Vec<&'static str> {
        let mut cargo = crate::cargo();
        cargo.args([
            "tree",
            "--edges=normal",
            "--prefix=none",
            "--package=luthier",
        ]);
        cargo.args(["--no-default-features", "--features", feature]);
        let tree = output(cargo.current_dir(crate::process::root())).unwrap();

        let is_built = |name: &&str| tree.lines().any(|package| package.starts_with(name));
        crates.iter().copied().filter(is_built).collect()
    }

    #[test]
    fn feature_testing_api_builds_no_kubelet_controllers_or_scheduler() {
        assert_eq!(built_by("testing", &BEYOND_THE_API), BEYOND_THE_API);
        assert_eq!(built_by("testing-api", &BEYOND_THE_API), [""; 0]);
    }

    #[test]
    fn features_of_a_server_without_workloads_build_no_kubelet_or_scheduler() {
        let crates = ["luthier-kubelet", "luthier-runtime", "luthier-sched-kube"];
        assert_eq!(built_by("cluster", &crates), crates);
        assert_eq!(built_by("server,controllers", &crates), [""; 0]);
    }

    #[test]
    fn feature_testing_builds_nothing_for_real_containers() {
        let crates = [
            "luthier-net-linux",
            "luthier-rootless",
            "luthier-runtime-oci",
        ];
        assert_eq!(built_by("testing-containers", &crates), crates);
        assert_eq!(built_by("testing", &crates), [""; 0]);
    }
}
