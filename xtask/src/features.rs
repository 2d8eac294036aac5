//! Checks of Cargo features.

use crate::{Outcome, changes};
use luthier_lab::output;
use std::{collections::BTreeSet, path::Path, process::Command};

/// Members that are built without luthier-features, to start quickly or because they have no tests.
const EXEMPT: &[&str] = &[
    "xtask",
    "luthier-features",
    "luthier-fuzz",
    "luthier-lab",
    "luthier-macros",
];

/// The features that the workspace enables in the facade's dependencies.
const MEMBER_FEATURES: &[(&str, &[&str])] = &[
    ("luthier-apimachinery", &["version-check"]),
    ("luthier-apiserver", &["default"]),
    ("luthier-core", &["default", "testing"]),
    ("luthier-net", &["default", "testing", "userspace"]),
    ("luthier-net-node", &["linux", "rootless", "wireguard"]),
    ("luthier-orchestrator", &["fleet", "network", "simulated"]),
    ("luthier-runtime", &["process", "simulated", "testing"]),
    ("luthier-sched", &["default", "testing"]),
    ("luthier-sched-kube", &["default", "golden"]),
    ("luthier-sim", &["default"]),
    ("luthier-store", &["journal", "testing"]),
    ("luthier-store-raft", &["tcp", "testing"]),
];

/// Checks that `cargo run`, `cargo test` and `cargo test -p CRATE` build each dependency with the
/// features of the whole workspace, and so share their artifacts.
pub(crate) fn check(root: &Path) -> Outcome {
    let workspace = resolved(root, &["--workspace"])?;
    let mut differences = vec![];
    for (command, edges) in [
        ("run", "--edges=no-dev"),
        ("test", "--edges=normal,build,dev"),
    ] {
        let plain = resolved(root, &[edges])?;
        let differing = plain.difference(&workspace);
        differences.extend(differing.map(|package| format!("cargo {command} builds {package}")));
    }
    for (name, _) in changes::members(root)? {
        if !EXEMPT.contains(&name.as_str()) {
            let alone = resolved(root, &["--package", &name])?;
            let differing = alone.difference(&workspace);
            differences.extend(differing.map(|package| format!("{name} builds {package}")));
        }
    }
    if differences.is_empty() {
        return Ok(());
    }
    Err(format!(
        "the workspace enables more features. Add those of a library to xtask/features/Cargo.toml, \
         and those of a member to xtask/entry-points/Cargo.toml or the dev-dependencies of the crate \
         named:\n  {}",
        differences.join("\n  ")
    ))
}

/// Returns each package of a build with its features.
fn resolved(root: &Path, scope: &[&str]) -> Result<BTreeSet<String>, String> {
    let mut cargo = crate::cargo();
    cargo.args(["tree", "--prefix", "none", "--format", "{p} [{f}]"]);
    let tree = output(cargo.args(scope).current_dir(root)).map_err(|e| e.to_string())?;
    let packages = tree.lines().map(|line| line.trim_end_matches(" (*)"));
    Ok(packages.map(str::to_owned).collect())
}

/// Returns the commands that lint the facade with each of its features alone.
///
/// The other crates keep the features of the workspace, so that only the facade is checked again.
pub(crate) fn facade_checks(root: &Path) -> Result<Vec<Command>, String> {
    let facade = changes::package(root, "luthier")?;
    let features = facade["features"].as_object().into_iter().flatten();
    // `luthier/NAME` would select the dev-dependency on itself, which has every feature.
    let features = features.map(|(name, _)| name.clone());
    let checks = [String::new()].into_iter().chain(features).map(|feature| {
        let mut clippy = crate::cargo();
        clippy.args(["clippy", "--quiet", "--no-default-features"]);
        clippy.args(["--package=luthier", "--package=luthier-features"]);
        for (package, features) in MEMBER_FEATURES {
            clippy.args(["--package", package]);
            clippy.args(features.iter().map(|f| format!("--features={package}/{f}")));
        }
        clippy.args(["--features", &feature, "--", "-D", "warnings"]);
        clippy.current_dir(root);
        clippy
    });
    Ok(checks.collect())
}
