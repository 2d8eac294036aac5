//! Checks that `cargo test -p CRATE` builds each dependency with the features of the whole
//! workspace, and so reuses its artifacts.

use crate::{Outcome, changes};
use luthier_lab::output;
use std::{collections::BTreeSet, path::Path};

/// Members that are built without luthier-features, to start quickly or because they have no tests.
const EXEMPT: &[&str] = &["xtask", "luthier-features", "luthier-fuzz", "luthier-lab"];

pub(crate) fn check(root: &Path) -> Outcome {
    let workspace = resolved(root, &["--workspace"])?;
    let mut differences = vec![];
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
         and those of a member to the dev-dependencies of the crate named:\n  {}",
        differences.join("\n  ")
    ))
}

/// Returns each package of a test build with its features.
fn resolved(root: &Path, scope: &[&str]) -> Result<BTreeSet<String>, String> {
    let mut cargo = crate::cargo();
    cargo.args(["tree", "--prefix", "none", "--format", "{p} [{f}]"]);
    let tree = output(cargo.args(scope).current_dir(root)).map_err(|e| e.to_string())?;
    let packages = tree.lines().map(|line| line.trim_end_matches(" (*)"));
    Ok(packages.map(str::to_owned).collect())
}
