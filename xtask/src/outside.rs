//! `cargo xtask outside`: runs the README's examples in a new project outside the checkout, with
//! only the dependencies that the README gives.

use crate::{
    Outcome, changes,
    process::{root, succeed},
};
use luthier_lab::{manual::block, output};
use std::{
    fs,
    path::{Path, PathBuf},
    process::Command,
};

const USAGE: &str = "usage: cargo xtask outside [path | git | packages] [K8S_OPENAPI_FEATURE]";
/// The README's way to depend on Luthier, which each source replaces.
const README_SOURCE: &str = r#"path = "../luthier/core/cluster""#;
const README_VERSION_FEATURE: &str = r#"features = ["latest"]"#;
/// The tutorial whose project has the README's dependencies.
const TUTORIAL: &str = "docs/start/operator.md";
const PACKAGE: &str = "[package]\nname = 'outside'\nedition = '2024'\n[workspace]\n\
                       [profile.dev]\ndebug = false\nincremental = false";

pub(crate) fn run(args: &[String]) -> Outcome {
    let args: Vec<&str> = args.iter().map(String::as_str).collect();
    let project = match args[..] {
        [] => Project::create("packages", "latest"),
        [source] => Project::create(source, "latest"),
        [source, feature] => Project::create(source, feature),
        _ => Err(USAGE.to_owned()),
    }?;
    succeed(&mut project.test())
}

/// A project in the temporary directory, so that the checkout's Cargo configuration does not apply.
/// It is removed on drop. Its artifacts stay in `target/outside`.
pub(crate) struct Project(PathBuf);

impl Project {
    /// Creates a project that takes Luthier from `source`, and selects this version feature of
    /// k8s-openapi. The source `git` is the checkout's last commit.
    pub(crate) fn create(source: &str, feature: &str) -> Result<Self, String> {
        let root = root();
        let name = format!("luthier-outside-{}", std::process::id());
        let project = Self(std::env::temp_dir().join(name));
        fs::create_dir(&project.0).map_err(|e| format!("{}: {e}", project.0.display()))?;
        let (source, patches) = match source {
            "path" => {
                let facade = root.join("core/cluster");
                (format!("path = '{}'", facade.display()), String::new())
            }
            "git" => (format!("git = 'file://{}'", root.display()), String::new()),
            "packages" => {
                let version = format!("version = '{}'", env!("CARGO_PKG_VERSION"));
                (version, project.unpack_packages(&root)?)
            }
            _ => return Err(USAGE.to_owned()),
        };
        let dependencies = block("dependencies").text;
        let expected = [README_SOURCE, README_VERSION_FEATURE];
        if let Some(missing) = expected.iter().find(|text| !dependencies.contains(*text)) {
            return Err(format!("the README's dependencies lack `{missing}`"));
        }
        let dependencies = dependencies
            .replace(README_SOURCE, &source)
            .replace(README_VERSION_FEATURE, &format!("features = ['{feature}']"));
        let write = || {
            let manifest = format!("{PACKAGE}\n{dependencies}\n{patches}");
            fs::write(project.0.join("Cargo.toml"), manifest)?;
            fs::copy(root.join("Cargo.lock"), project.0.join("Cargo.lock"))?;
            fs::copy(root.join("README.md"), project.0.join("README.md"))?;
            fs::copy(root.join(TUTORIAL), project.0.join("tutorial.md"))?;
            fs::create_dir(project.0.join("src"))?;
            let lib = "#![doc = include_str!(\"../README.md\")]\n\
                       #![doc = include_str!(\"../tutorial.md\")]\n";
            fs::write(project.0.join("src/lib.rs"), lib)
        };
        write().map_err(|e| format!("{}: {e}", project.0.display()))?;
        Ok(project)
    }

    /// Returns the command that builds the project and runs the examples.
    pub(crate) fn test(&self) -> Command {
        let mut cargo = crate::cargo();
        cargo.args(["test", "--doc"]).current_dir(&self.0);
        cargo.env("CARGO_TARGET_DIR", root().join("target/outside"));
        cargo.env_remove("K8S_OPENAPI_ENABLED_VERSION");
        cargo.env_remove("RUSTFLAGS");
        cargo
    }

    /// Packages and unpacks every crate that can be published. Returns the manifest section that
    /// puts them in the place of a registry's.
    fn unpack_packages(&self, root: &Path) -> Result<String, String> {
        let names = changes::published(root)?;
        let mut cargo = crate::cargo();
        cargo.args([
            "package",
            "--no-verify",
            "--allow-dirty",
            "--exclude-lockfile",
        ]);
        cargo.args(names.iter().flat_map(|name| ["--package", name]));
        cargo.arg("--target-dir").arg(&self.0).current_dir(root);
        output(&mut cargo).map_err(|e| e.to_string())?;

        let mut patches = "[patch.crates-io]\n".to_owned();
        for name in names {
            let folder = format!("{name}-{}", env!("CARGO_PKG_VERSION"));
            let mut tar = Command::new("tar");
            tar.arg("-xzmf").arg(format!("package/{folder}.crate"));
            succeed(tar.current_dir(&self.0))?;
            for file in ["LICENSE", "README.md"] {
                if !self.0.join(&folder).join(file).is_file() {
                    return Err(format!("the package {name} lacks {file}"));
                }
            }
            patches += &format!("{name} = {{ path = '{folder}' }}\n");
        }
        Ok(patches)
    }
}

impl Drop for Project {
    fn drop(&mut self) {
        let _ = luthier_fstree::remove(&self.0);
    }
}
