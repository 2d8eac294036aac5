//! The check that Luthier compiles with the lowest versions that its manifests allow.
//!
//! Cargo's `-Z direct-minimal-versions` fails unless each requirement is as high as any crate in
//! the workspace needs, so a user of one trait would inherit the requirements of libcontainer.
//! `-Z minimal-versions` also selects indirect dependencies that no longer compile. So this module
//! writes a project for each kind of dependent, and resolves it twice:
//!
//! 1. `-Z minimal-versions` finds the lowest version of each direct dependency that the project
//!    can have. Other crates may hold it above Luthier's requirement.
//! 2. Those versions are pinned. Every other crate keeps its version from the checkout's lock file
//!    where the pins allow it, so that new releases seldom change the result.
//!
//! A requirement fails if no project has exactly its version, since nothing would test it.

use crate::{
    Outcome, changes,
    process::{capture, root, succeed},
};
use serde_json::Value;
use std::{
    collections::BTreeMap,
    fs,
    path::{Path, PathBuf},
    process::Command,
};

const USAGE: &str = "usage: cargo xtask lowest-versions [--no-build]";
const BINARY_PACKAGE: &str = "luthier-cli";
/// The projects that use a part of Luthier, each with its features of the crate `luthier`.
const PARTS: [(&str, &[&str]); 2] = [
    ("traits", &["contracts", "simulated"]),
    ("testing", &["default", "testing", "v1_36"]),
];

/// Versions by the name of their crate.
type Versions = BTreeMap<String, String>;

/// Checks the libraries and the binary against the lowest versions of their dependencies.
/// `--no-build` stops once the versions are resolved and compared with the requirements.
pub(crate) fn run(args: &[String]) -> Outcome {
    let builds = match args {
        [] => true,
        [flag] if flag == "--no-build" => false,
        _ => return Err(USAGE.to_owned()),
    };
    let mut packages = changes::published(&root())?;
    packages.push(changes::package(&root(), BINARY_PACKAGE)?);

    let projects = projects(&packages)?;
    let resolved = projects.iter().map(Project::resolve);
    let resolved = resolved.collect::<Result<Vec<_>, _>>()?;
    let untested = untested_requirements(&packages, &resolved);
    if !untested.is_empty() {
        return Err(format!(
            "no project resolves to these versions; raise the requirements in Cargo.toml:\n{}",
            untested.join("\n")
        ));
    }

    if builds {
        projects.iter().try_for_each(Project::check)?;
    }
    Ok(())
}

/// Returns the projects of [`PARTS`], and one that has all `packages` with all their features.
fn projects(packages: &[Value]) -> Result<Vec<Project>, String> {
    let luthier = changes::package(&root(), "luthier")?;
    let mut projects = Vec::from(PARTS.map(|(name, features)| Project {
        name,
        dependencies: path_dependency(&luthier, features),
        checked_package: "luthier",
    }));

    let dependencies = packages.iter().map(|package| {
        let features = package["features"].as_object().into_iter().flatten();
        let features = Vec::from_iter(features.map(|(name, _)| name.as_str()));
        path_dependency(package, &features)
    });
    projects.push(Project {
        name: "everything",
        dependencies: dependencies.collect(),
        checked_package: BINARY_PACKAGE,
    });
    Ok(projects)
}

/// Returns the line of a manifest that depends on a member of the workspace.
fn path_dependency(package: &Value, features: &[&str]) -> String {
    let name = &package["name"];
    let manifest = package["manifest_path"].as_str().unwrap_or_default();
    let path = Value::from(manifest.trim_end_matches("Cargo.toml"));
    format!("{name} = {{ path = {path}, default-features = false, features = {features:?} }}\n")
}

/// A dependent of Luthier, with a lock file of its own.
struct Project {
    name: &'static str,
    /// The lines of its `[dependencies]`.
    dependencies: String,
    /// The package to check besides the project. Cargo builds no binary of a mere dependency,
    /// and warns that it ignores one without a library, but still resolves it.
    checked_package: &'static str,
}

impl Project {
    /// Writes the manifest and the lock file, and returns the versions of the direct dependencies.
    fn resolve(&self) -> Result<Versions, String> {
        self.write_manifest(&Versions::new())?;
        let mut minimal = self.cargo(&["generate-lockfile", "-Zminimal-versions"]);
        capture(minimal.env("RUSTC_BOOTSTRAP", "1"))?;
        let lowest = self.versions()?;

        self.write_manifest(&lowest)?;
        let lock = self.directory().join("Cargo.lock");
        fs::copy(root().join("Cargo.lock"), &lock)
            .map_err(|e| format!("{}: {e}", lock.display()))?;
        capture(&mut self.cargo(&["update", "--workspace"]))?;
        self.versions()
    }

    fn check(&self) -> Outcome {
        let mut cargo = self.cargo(&["check", "--locked", "--keep-going"]);
        cargo.args(["--package", self.name, "--package", self.checked_package]);
        succeed(&mut cargo).map_err(|error| {
            let manifest = self.directory().join("Cargo.toml");
            format!("{error}; {} lists the versions", manifest.display())
        })
    }

    fn versions(&self) -> Result<Versions, String> {
        let mut tree = self.cargo(&["tree", "--locked", "--color=never"]);
        tree.args(["--prefix=depth", "--format= {p}"]);
        Ok(direct_versions(&capture(&mut tree)?))
    }

    fn write_manifest(&self, pins: &Versions) -> Outcome {
        // No target matches `cfg(any())`, so the pins select versions and add nothing to the build.
        let mut manifest = format!(
            "[workspace]\n\
             [package]\nname = '{}'\nedition = '2024'\n\
             [profile.dev]\ndebug = false\nincremental = false\n\
             [dependencies]\n{}\
             [target.'cfg(any())'.dependencies]\n",
            self.name, self.dependencies
        );
        for (name, version) in pins {
            manifest +=
                &format!("{name} = {{ version = '={version}', default-features = false }}\n");
        }

        let write = |directory: &Path| {
            fs::create_dir_all(directory.join("src"))?;
            fs::write(directory.join("src/lib.rs"), "")?;
            fs::write(directory.join("Cargo.toml"), manifest)
        };
        let directory = self.directory();
        write(&directory).map_err(|e| format!("{}: {e}", directory.display()))
    }

    fn cargo(&self, args: &[&str]) -> Command {
        let directory = self.directory();
        let mut cargo = crate::cargo();
        cargo.env("CARGO_TARGET_DIR", directory.with_file_name("target"));
        cargo.args(args).current_dir(directory);
        cargo
    }

    fn directory(&self) -> PathBuf {
        root().join("target/lowest-versions").join(self.name)
    }
}

/// Returns the crates that Luthier's own depend on, from lines such as `2 bytes v1.11.1`, whose
/// first word is the depth in the tree.
fn direct_versions(tree: &str) -> Versions {
    let is_member = |name: &str| name.starts_with("luthier");
    let mut versions = Versions::new();
    let mut ancestors = Vec::new();
    for line in tree.lines() {
        // A version may end in build metadata, which a requirement cannot have.
        let [depth, name, version, ..] = Vec::from_iter(line.split([' ', '+']))[..] else {
            continue;
        };
        ancestors.truncate(depth.parse().unwrap_or_default());
        if ancestors.last().copied().is_some_and(is_member) && !is_member(name) {
            versions.insert(name.to_owned(), version.trim_start_matches('v').to_owned());
        }
        ancestors.push(name);
    }
    versions
}

/// Returns a line for each requirement of `packages` whose lowest version no project has.
fn untested_requirements(packages: &[Value], resolved: &[Versions]) -> Vec<String> {
    let lists = packages.iter().filter_map(|p| p["dependencies"].as_array());
    let mut lines = Vec::new();
    for dependency in lists.flatten() {
        if dependency["source"].is_null() || dependency["kind"] == "dev" {
            continue;
        }
        let name = dependency["name"].as_str().unwrap_or_default();
        let lowest = lowest_allowed(dependency["req"].as_str().unwrap_or_default());
        let found = Vec::from_iter(resolved.iter().filter_map(|versions| versions.get(name)));
        if !found.contains(&&lowest) {
            lines.push(format!("{name} {lowest}: the projects have {found:?}"));
        }
    }
    lines.sort();
    lines.dedup();
    lines
}

/// Returns the lowest version that a requirement such as `^1.2` allows.
fn lowest_allowed(requirement: &str) -> String {
    let numbers = requirement.trim_start_matches(['^', '~', '=']).split('.');
    Vec::from_iter(numbers.chain(["0", "0"]).take(3)).join(".")
}

#[cfg(test)]
mod tests {
    use super::*;
    use serde_json::json;

    fn versions<const N: usize>(pairs: [(&str, &str); N]) -> Versions {
        Versions::from(pairs.map(|(name, version)| (name.to_owned(), version.to_owned())))
    }

    #[test]
    fn direct_versions_omit_members_and_indirect_dependencies() {
        let tree = "0 testing v0.0.0 (/project)\n\
                    1 luthier v0.1.1 (/luthier)\n\
                    2 luthier-pki v0.1.1 (/luthier/pki)\n\
                    3 base64 v0.22.0 (*)\n\
                    2 kube v5.0.0+build\n\
                    3 base64 v0.23.1\n";
        let expected = versions([("base64", "0.22.0"), ("kube", "5.0.0")]);
        assert_eq!(direct_versions(tree), expected);
    }

    #[test]
    fn requirement_is_untested_unless_one_project_has_its_lowest_version() {
        let package = json!({ "dependencies": [
            { "name": "http", "req": "^1", "source": "registry" },
            { "name": "ipnet", "req": "^2.9", "source": "registry" },
            { "name": "proptest", "req": "^1", "source": "registry", "kind": "dev" },
            { "name": "luthier-env", "req": "^0.1.1" },
        ] });
        let resolved = [
            versions([("ipnet", "2.9.0")]),
            versions([("http", "1.1.0"), ("ipnet", "2.12.2")]),
        ];
        assert_eq!(
            untested_requirements(&[package], &resolved),
            [r#"http 1.0.0: the projects have ["1.1.0"]"#]
        );
    }
}
