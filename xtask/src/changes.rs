//! The members of the workspace, and those that a change affects.

use luthier_lab::output;
use serde_json::Value;
use std::{
    collections::BTreeSet,
    path::{Path, PathBuf},
    process::Command,
};

/// Files that affect the build of every crate.
const WORKSPACE_FILES: &[&str] = &[
    "Cargo.toml",
    "Cargo.lock",
    "clippy.toml",
    ".cargo",
    ".config",
];

/// A workspace member: its name, and its directory relative to the root.
pub(crate) type Member = (String, PathBuf);

/// A member's dependency on another package.
struct Edge {
    dependent: String,
    dependency: String,
    /// Whether only the dependent's tests and examples use it.
    is_dev: bool,
}

/// Returns the members with a file that differs from `base`, committed or not. The default is the
/// commit where the branch left its upstream, or `HEAD` without one.
pub(crate) fn changed(root: &Path, base: Option<&str>) -> Result<Vec<String>, String> {
    let git = |args: &[&str]| {
        output(Command::new("git").args(args).current_dir(root)).map_err(|e| e.to_string())
    };
    let base = match base {
        Some(base) => base.to_owned(),
        None => git(&["merge-base", "HEAD", "@{upstream}"]).unwrap_or_else(|_| "HEAD".to_owned()),
    };
    let files = git(&[
        "diff",
        "-z",
        "--name-only",
        "--no-renames",
        base.trim(),
        "--",
    ])? + &git(&["ls-files", "-z", "--others", "--exclude-standard"])?;

    Ok(owners(&members(root)?, files.split_terminator('\0')))
}

/// Returns the `changed` members, and those that depend on them.
pub(crate) fn affected(root: &Path, changed: Vec<String>) -> Result<Vec<String>, String> {
    Ok(with_dependents(changed, &edges(&metadata(root)?)))
}

fn edges(metadata: &Value) -> Vec<Edge> {
    let name = |package: &Value| package["name"].as_str().unwrap_or_default().to_owned();
    let mut edges = vec![];
    for package in metadata["packages"].as_array().into_iter().flatten() {
        for dependency in package["dependencies"].as_array().into_iter().flatten() {
            edges.push(Edge {
                dependent: name(package),
                dependency: name(dependency),
                is_dev: dependency["kind"] == "dev",
            });
        }
    }
    edges
}

/// Returns `changed`, and the members whose code or tests are built from one of them.
fn with_dependents(changed: Vec<String>, edges: &[Edge]) -> Vec<String> {
    let mut affected = BTreeSet::from_iter(changed.clone());
    // The members whose library is built anew. A change does not pass through a dev-dependency.
    let mut rebuilt = affected.clone();

    let mut pending = changed;
    while let Some(member) = pending.pop() {
        for edge in edges.iter().filter(|edge| edge.dependency == member) {
            affected.insert(edge.dependent.clone());
            if !edge.is_dev && rebuilt.insert(edge.dependent.clone()) {
                pending.push(edge.dependent.clone());
            }
        }
    }
    affected.into_iter().collect()
}

pub(crate) fn metadata(root: &Path) -> Result<Value, String> {
    let mut cargo = crate::cargo();
    cargo.args(["metadata", "--no-deps", "--format-version", "1"]);
    let json = output(cargo.current_dir(root)).map_err(|e| e.to_string())?;
    serde_json::from_str(&json).map_err(|e| e.to_string())
}

/// Returns what `cargo metadata` reports for a member.
pub(crate) fn package(root: &Path, name: &str) -> Result<Value, String> {
    let metadata = metadata(root)?;
    let mut packages = metadata["packages"].as_array().into_iter().flatten();
    let found = packages.find(|package| package["name"] == name).cloned();
    found.ok_or_else(|| format!("the workspace has no package {name}"))
}

/// Returns what `cargo metadata` reports for the members that can be published.
pub(crate) fn published(root: &Path) -> Result<Vec<Value>, String> {
    let metadata = metadata(root)?;
    let packages = metadata["packages"].as_array().into_iter().flatten();
    let published = packages.filter(|package| package["publish"].is_null());
    Ok(published.cloned().collect())
}

/// Returns the names of the members that a cargo command does not select by default.
pub(crate) fn outside_default_members(root: &Path) -> Result<Vec<String>, String> {
    let metadata = metadata(root)?;
    let defaults = metadata["workspace_default_members"].as_array();
    let defaults = defaults.ok_or("cargo metadata lists no default members")?;
    Ok(names(&metadata, |package| {
        !defaults.contains(&package["id"])
    }))
}

/// Returns the names of the members that have this integration test.
pub(crate) fn with_test_target(root: &Path, name: &str) -> Result<Vec<String>, String> {
    Ok(names(&metadata(root)?, |package| {
        let mut targets = package["targets"].as_array().into_iter().flatten();
        targets.any(|target| target["kind"][0] == "test" && target["name"] == name)
    }))
}

fn names(metadata: &Value, is_wanted: impl Fn(&Value) -> bool) -> Vec<String> {
    let packages = metadata["packages"].as_array().into_iter().flatten();
    let wanted = packages.filter(|package| is_wanted(package));
    let names = wanted.filter_map(|package| package["name"].as_str());
    names.map(str::to_owned).collect()
}

pub(crate) fn members(root: &Path) -> Result<Vec<Member>, String> {
    let metadata = metadata(root)?;
    let member = |package: &Value| {
        let directory = Path::new(package["manifest_path"].as_str()?).parent()?;
        let directory = directory.strip_prefix(metadata["workspace_root"].as_str()?);
        Some((package["name"].as_str()?.to_owned(), directory.ok()?.into()))
    };
    let packages = metadata["packages"].as_array().into_iter().flatten();
    let members = packages.map(member).collect::<Option<_>>();
    members.ok_or_else(|| "cargo metadata lists a package outside the workspace".to_owned())
}

/// Returns the members that contain `files`. Crates are nested, so a file belongs to the deepest
/// directory that contains it.
fn owners<'a>(members: &[Member], files: impl IntoIterator<Item = &'a str>) -> Vec<String> {
    let mut owners = BTreeSet::new();
    for file in files.into_iter().map(Path::new) {
        if WORKSPACE_FILES
            .iter()
            .any(|global| file.starts_with(global))
        {
            owners.extend(members);
        }
        let holders = members.iter().filter(|(_, dir)| file.starts_with(dir));
        owners.extend(holders.max_by_key(|(_, dir)| dir.components().count()));
    }
    owners.into_iter().map(|(name, _)| name.clone()).collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    fn owners_of(file: &str) -> Vec<String> {
        let members = [("net", "net"), ("net-dns", "net/dns")];
        owners(&members.map(|(n, d)| (n.to_owned(), d.into())), [file])
    }

    #[test]
    fn file_belongs_to_the_innermost_crate() {
        assert_eq!(owners_of("net/dns/src/lib.rs"), ["net-dns"]);
        assert_eq!(owners_of("net/Cargo.toml"), ["net"]);
        assert!(owners_of("docs/features/networking.md").is_empty());
    }

    #[test]
    fn change_affects_dependents_and_stops_after_a_dev_dependency() {
        let edges = edges(&metadata(&crate::process::root()).unwrap());
        let affected = |member: &str| with_dependents(vec![member.to_owned()], &edges);

        let by_dns = affected("luthier-net-dns");
        for member in ["luthier-net-dns", "luthier-net-kube", "luthier-cli"] {
            assert!(by_dns.contains(&member.to_owned()), "{by_dns:?}");
        }
        assert!(!by_dns.contains(&"luthier-store".to_owned()), "{by_dns:?}");

        let edge = |dependent: &str, dependency: &str, is_dev| Edge {
            dependent: dependent.to_owned(),
            dependency: dependency.to_owned(),
            is_dev,
        };
        let chain = [edge("b", "a", true), edge("c", "b", false)];
        assert_eq!(with_dependents(vec!["a".to_owned()], &chain), ["a", "b"]);
    }

    #[test]
    fn workspace_manifest_changes_every_crate() {
        assert_eq!(owners_of("Cargo.toml"), ["net", "net-dns"]);
    }
}
