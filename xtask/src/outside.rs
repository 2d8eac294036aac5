//! `cargo xtask outside`: runs the README's examples in a new project outside the checkout, with
//! only the dependencies that the README gives, or installs the binary as a user would.

mod registry;

use crate::{
    Outcome,
    process::{root, succeed},
};
use luthier_lab::{Daemon, manual::block};
use std::{fs, path::PathBuf, process::Command};
use tempfile::TempDir;

const USAGE: &str = "usage: cargo xtask outside [path | git | packages] [K8S_OPENAPI_FEATURE]\n       \
                     cargo xtask outside install";
/// The README's way to depend on Luthier, which each source replaces.
const README_SOURCE: &str = r#"path = "../luthier/core/cluster""#;
/// The README's version feature of k8s-openapi.
pub(crate) const README_FEATURE: &str = "v1_36";
const TUTORIALS: &str = "core/cluster/examples/tutorials";
/// The programs there whose projects have the README's dependencies.
const PROGRAMS: [&str; 3] = ["operator.rs", "readme_controller.rs", "readme_embedding.rs"];
const PACKAGE: &str = "[package]\nname = 'outside'\nedition = '2024'\n[workspace]\n\
                       [profile.dev]\ndebug = false\nincremental = false";

pub(crate) fn run(args: &[String]) -> Outcome {
    let args: Vec<&str> = args.iter().map(String::as_str).collect();
    let project = match args[..] {
        [] => Project::create("packages", "latest"),
        ["install"] => return install(),
        [source] => Project::create(source, "latest"),
        [source, feature] => Project::create(source, feature),
        _ => Err(USAGE.to_owned()),
    }?;
    succeed(&mut project.test())
}

/// Installs the binary from the git URL of the checkout's last commit, and starts a cluster with it.
fn install() -> Outcome {
    let project = Project::empty()?;
    let url = format!("file://{}", root().display());
    let mut cargo = project.cargo();
    // A release build takes several times as long, and resolves the same files.
    cargo.args(["install", "--locked", "--debug", "--git", &url]);
    succeed(cargo.arg("--root").arg(&project.0).arg("luthier-cli"))?;

    // It prints its kubeconfig once it is ready.
    let mut server = Command::new(project.0.join("bin/luthier"));
    server.arg("test-server").current_dir(&project.0);
    let started = Daemon::start(server, &project.0.join("log"), "current-context");
    started.map(drop).map_err(|e| e.to_string())
}

/// A project in the temporary directory, so that the checkout's Cargo configuration does not apply.
/// It is removed on drop. Its artifacts stay in `target/outside`.
pub(crate) struct Project(PathBuf);

impl Project {
    /// Creates a project that takes Luthier from `source`, and selects this version feature of
    /// k8s-openapi. The source `git` is the checkout's last commit.
    pub(crate) fn create(source: &str, feature: &str) -> Result<Self, String> {
        let root = root();
        let project = Self::empty()?;
        let mut config = String::new();
        let source = match source {
            "path" => format!("path = '{}'", root.join("core/cluster").display()),
            "git" => format!("git = 'file://{}'", root.display()),
            "packages" => {
                let index = registry::create(&project.0.join("registry"))?;
                config = format!("registries.local.index = '{index}'\n");
                let version = env!("CARGO_PKG_VERSION");
                format!("version = '{version}', registry = 'local'")
            }
            _ => return Err(USAGE.to_owned()),
        };
        let dependencies = block("dependencies").text;
        let readme_feature = format!("features = [\"{README_FEATURE}\"]");
        let expected = [README_SOURCE, &readme_feature];
        if let Some(missing) = expected.iter().find(|text| !dependencies.contains(*text)) {
            return Err(format!("the README's dependencies lack `{missing}`"));
        }
        let dependencies = dependencies
            .replace(README_SOURCE, &source)
            .replace(&readme_feature, &format!("features = ['{feature}']"));
        let write = || {
            let manifest = format!("{PACKAGE}\n{dependencies}");
            fs::write(project.0.join("Cargo.toml"), manifest)?;
            fs::create_dir(project.0.join(".cargo"))?;
            fs::write(project.0.join(".cargo/config.toml"), &config)?;
            fs::copy(root.join("Cargo.lock"), project.0.join("Cargo.lock"))?;
            fs::copy(root.join("README.md"), project.0.join("README.md"))?;
            let programs = project.0.join("src/bin");
            fs::create_dir_all(&programs)?;
            for name in PROGRAMS {
                fs::copy(root.join(TUTORIALS).join(name), programs.join(name))?;
            }
            let lib = "#![doc = include_str!(\"../README.md\")]\n";
            fs::write(project.0.join("src/lib.rs"), lib)
        };
        write().map_err(|e| format!("{}: {e}", project.0.display()))?;
        Ok(project)
    }

    /// Creates a project without code, which enables one feature of the facade.
    pub(crate) fn with_only(feature: &str) -> Result<Self, String> {
        let project = Self::empty()?;
        let manifest = format!(
            "{PACKAGE}\n[lib]\npath = 'lib.rs'\n[dependencies.luthier]\npath = '{}'\n\
             default-features = false\nfeatures = ['{feature}', '{README_FEATURE}']",
            root().join("core/cluster").display()
        );
        let write = || {
            fs::write(project.0.join("Cargo.toml"), &manifest)?;
            fs::copy(root().join("Cargo.lock"), project.0.join("Cargo.lock"))?;
            fs::write(project.0.join("lib.rs"), "")
        };
        write().map_err(|e| format!("{}: {e}", project.0.display()))?;
        Ok(project)
    }

    /// Returns the command that compiles the programs and their tests, without generating code.
    pub(crate) fn check(&self) -> Command {
        let mut cargo = self.cargo();
        cargo.args(["check", "--quiet", "--all-targets"]);
        cargo
    }

    /// Returns the command that builds the project and runs the examples.
    pub(crate) fn test(&self) -> Command {
        let mut cargo = self.cargo();
        cargo.arg("test");
        cargo
    }

    fn empty() -> Result<Self, String> {
        let directory = TempDir::with_prefix("luthier-outside-").map_err(|e| e.to_string())?;
        Ok(Self(directory.keep()))
    }

    /// Returns a cargo command without the checkout's settings.
    fn cargo(&self) -> Command {
        let mut cargo = crate::cargo();
        cargo.current_dir(&self.0);
        cargo.env("CARGO_TARGET_DIR", root().join("target/outside"));
        cargo.env_remove("K8S_OPENAPI_ENABLED_VERSION");
        cargo.env_remove("PROTOC");
        cargo.env_remove("RUSTFLAGS");
        cargo
    }
}

impl Drop for Project {
    fn drop(&mut self) {
        let _ = luthier_fstree::remove(&self.0);
    }
}
