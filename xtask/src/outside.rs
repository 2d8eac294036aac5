//! `cargo xtask outside`: runs the README's examples and the tutorials in new projects outside the
//! checkout, each with only the dependencies that its page gives, or installs the binary as a user
//! would.

mod registry;
mod tutorials;

use crate::{
    Outcome,
    process::{root, succeed},
};
use luthier_lab::{Daemon, manual::block};
use std::{fs, path::PathBuf, process::Command};
use tempfile::TempDir;

const USAGE: &str = "usage: cargo xtask outside [path | git | packages] [K8S_OPENAPI_FEATURE]\n       \
                     cargo xtask outside doors [path | git | packages]\n       \
                     cargo xtask outside install";
/// The manual's way to depend on Luthier, which each source replaces.
const README_SOURCE: &str = r#"path = "../luthier/core/cluster""#;
/// The README's version feature of k8s-openapi.
pub(crate) const README_FEATURE: &str = "v1_36";
const TUTORIALS: &str = "core/cluster/examples/tutorials";
/// The programs there whose projects have the README's dependencies.
const PROGRAMS: [&str; 3] = ["operator.rs", "readme_controller.rs", "readme_embedding.rs"];
const TARGET_DIR: &str = "target/outside";
const SETTINGS: &str = "[workspace]\n[profile.dev]\ndebug = false\nincremental = false";

pub(crate) fn run(args: &[String]) -> Outcome {
    let args: Vec<&str> = args.iter().map(String::as_str).collect();
    let (source, feature) = match args[..] {
        ["install"] => return install(),
        ["doors"] => return tutorials::run(&Source::new("path")?, README_FEATURE),
        ["doors", source] => return tutorials::run(&Source::new(source)?, README_FEATURE),
        [] => ("packages", "latest"),
        [source] => (source, "latest"),
        [source, feature] => (source, feature),
        _ => return Err(USAGE.to_owned()),
    };
    run_all(source, feature)
}

/// Runs the README's examples and the tutorials, with this version feature of k8s-openapi.
pub(crate) fn run_all(source: &str, feature: &str) -> Outcome {
    let source = Source::new(source)?;
    succeed(&mut Project::of_readme(&source, feature)?.test())?;
    tutorials::run(&source, feature)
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

/// The place from which projects take Luthier. It must outlive their builds.
pub(crate) struct Source {
    /// The keys of the dependency that name it.
    keys: String,
    /// The Cargo configuration that it needs.
    config: String,
    _registry: Option<Project>,
}

impl Source {
    /// Prepares `path`, `packages` in a local registry, or `git` at the checkout's last commit.
    pub(crate) fn new(name: &str) -> Result<Self, String> {
        let keys = match name {
            "path" => format!("path = '{}'", root().join("core/cluster").display()),
            "git" => format!("git = 'file://{}'", root().display()),
            "packages" => return Self::packages(),
            _ => return Err(USAGE.to_owned()),
        };
        Ok(Self {
            keys,
            config: String::new(),
            _registry: None,
        })
    }

    fn packages() -> Result<Self, String> {
        let directory = Project::empty()?;
        let index = registry::create(&directory.0.join("registry"))?;
        let version = env!("CARGO_PKG_VERSION");
        Ok(Self {
            keys: format!("version = '{version}', registry = 'local'"),
            config: format!("registries.local.index = '{index}'\n"),
            _registry: Some(directory),
        })
    }
}

/// A project in the temporary directory, so that the checkout's Cargo configuration does not apply.
/// It is removed on drop. Its artifacts stay in `target/outside`.
pub(crate) struct Project(PathBuf);

impl Project {
    /// Creates a project with the README's dependencies and examples, which selects this version
    /// feature of k8s-openapi.
    pub(crate) fn of_readme(source: &Source, feature: &str) -> Result<Self, String> {
        let dependencies = block("dependencies").text;
        let selection = version_selection(README_FEATURE);
        if !dependencies.contains(&selection) {
            return Err(format!("the README's dependencies lack `{selection}`"));
        }

        let project = Self::create("outside", &dependencies, source, feature)?;
        project.copy("README.md", "README.md")?;
        project.write("src/lib.rs", "#![doc = include_str!(\"../README.md\")]\n")?;
        for name in PROGRAMS {
            project.copy(&format!("{TUTORIALS}/{name}"), &format!("src/bin/{name}"))?;
        }
        Ok(project)
    }

    /// Creates the package `name` without code, from the dependencies that a page gives.
    fn create(
        name: &str,
        dependencies: &str,
        source: &Source,
        feature: &str,
    ) -> Result<Self, String> {
        if !dependencies.contains(README_SOURCE) {
            return Err(format!("the dependencies of {name} lack `{README_SOURCE}`"));
        }
        let dependencies = dependencies.replace(README_SOURCE, &source.keys).replace(
            &version_selection(README_FEATURE),
            &version_selection(feature),
        );
        let package = format!("[package]\nname = '{name}'\nedition = '2024'");

        let project = Self::empty()?;
        project.write(
            "Cargo.toml",
            &format!("{package}\n{SETTINGS}\n{dependencies}"),
        )?;
        project.write(".cargo/config.toml", &source.config)?;
        project.copy("Cargo.lock", "Cargo.lock")?;
        Ok(project)
    }

    /// Creates a project without code, which enables one feature of the facade.
    pub(crate) fn with_only(feature: &str) -> Result<Self, String> {
        let dependencies = format!(
            "[dependencies.luthier]\n{README_SOURCE}\n\
             default-features = false\nfeatures = ['{feature}', '{README_FEATURE}']"
        );
        let project = Self::create(
            "outside",
            &dependencies,
            &Source::new("path")?,
            README_FEATURE,
        )?;
        project.write("src/lib.rs", "")?;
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

    fn write(&self, path: &str, text: &str) -> Outcome {
        let file = self.0.join(path);
        fs::create_dir_all(file.parent().unwrap_or(&self.0))
            .and_then(|()| fs::write(&file, text))
            .map_err(|e| format!("{}: {e}", file.display()))
    }

    /// Copies a file of the checkout into the project.
    fn copy(&self, from: &str, to: &str) -> Outcome {
        let text = fs::read_to_string(root().join(from)).map_err(|e| format!("{from}: {e}"))?;
        self.write(to, &text)
    }

    /// Returns a cargo command without the checkout's settings.
    fn cargo(&self) -> Command {
        let mut cargo = crate::cargo();
        cargo.current_dir(&self.0);
        cargo.env("CARGO_TARGET_DIR", root().join(TARGET_DIR));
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

/// Returns the key with which a manifest selects a version feature of k8s-openapi.
fn version_selection(feature: &str) -> String {
    format!("features = [\"{feature}\"]")
}
