//! Runs rustdoc on the published crates of a workspace, and reads its JSON.

use crate::{
    changes,
    process::{capture, root},
};
use rustdoc_types::Crate;
use serde_json::Value;
use std::{collections::BTreeMap, fs, path::Path, process::Command};

/// The form in which `cargo clippy -- -D warnings` passes those two arguments to its driver.
const CLIPPY_ARGS: &str = "-D__CLIPPY_HACKERY__warnings__CLIPPY_HACKERY__";

/// The reason that there is no listing.
#[derive(Debug)]
pub(super) enum Failure {
    /// The workspace could not be documented.
    Build(String),
    /// This toolchain or platform cannot give the listing of any workspace.
    Unsupported(String),
}

impl Failure {
    pub(super) fn unreadable(why: &str) -> Self {
        Self::Unsupported(format!(
            "the JSON of this toolchain's rustdoc cannot be read ({why}); use Rust {}",
            env!("CARGO_PKG_RUST_VERSION")
        ))
    }
}

/// A published library or crate of macros.
pub(super) struct Library {
    pub(super) package: String,
    /// Each feature, with the other features of the package that it enables.
    pub(super) features: BTreeMap<String, Vec<String>>,
    pub(super) description: Crate,
}

/// Returns the command that documents libraries as JSON.
pub(super) fn cargo() -> Command {
    let mut cargo = crate::cargo();
    cargo.args(["doc", "--quiet", "--lib", "--no-deps", "--all-features"]);
    cargo.env("RUSTDOC", root().join(".cargo/rustdoc-json"));
    cargo
}

/// Returns [`cargo`] with the settings of the lints, so that each reuses the crates that the other
/// has checked. Should clippy change its settings, the command only takes longer.
pub(super) fn cargo_with_lints() -> Command {
    let mut cargo = cargo();
    let driver = Path::new(env!("CARGO")).with_file_name("clippy-driver");
    if driver.exists() {
        cargo.env("RUSTC_WORKSPACE_WRAPPER", driver);
        cargo.env("CLIPPY_ARGS", CLIPPY_ARGS);
    }
    cargo
}

/// Runs `cargo` for the published crates of `workspace`, with the target directory `target`.
pub(super) fn document(
    mut cargo: Command,
    workspace: &Path,
    target: &Path,
) -> Result<Vec<Library>, Failure> {
    let packages = changes::published(workspace).map_err(Failure::Build)?;
    let libraries = Vec::from_iter(packages.iter().filter_map(|package| {
        let name = package["name"].as_str()?;
        Some((name, crate_name(package)?, features(package)))
    }));

    // Without this, a file of an earlier run could be taken for the current one.
    let output = target.join("doc");
    let in_output = |e| Failure::Build(format!("{}: {e}", output.display()));
    luthier_fstree::remove(&output).map_err(in_output)?;

    cargo.args(libraries.iter().flat_map(|(name, ..)| ["--package", name]));
    cargo.arg("--target-dir").arg(target).current_dir(workspace);
    capture(&mut cargo).map_err(Failure::Build)?;

    let read = libraries.into_iter().map(|(package, name, features)| {
        let file = output.join(format!("{name}.json"));
        let json = fs::read_to_string(&file);
        let json = json.map_err(|e| Failure::Build(format!("{}: {e}", file.display())))?;

        // Unknown fields are ignored, so a later format is read if it only adds some.
        let description = serde_json::from_str(&json);
        Ok(Library {
            package: package.to_owned(),
            features,
            description: description.map_err(|e| Failure::unreadable(&format!("{name}: {e}")))?,
        })
    });
    read.collect()
}

/// Returns `None` for a package of `cargo metadata` that has only programs.
fn crate_name(package: &Value) -> Option<&str> {
    let mut targets = package["targets"].as_array()?.iter();
    let is_library = |kind: &Value| {
        let kind = kind.as_str().unwrap_or_default();
        kind.ends_with("lib") || kind == "proc-macro"
    };
    targets.find(|target| is_library(&target["kind"][0]))?["name"].as_str()
}

fn features(package: &Value) -> BTreeMap<String, Vec<String>> {
    let features = package["features"].as_object().into_iter().flatten();
    let with_enabled = features.map(|(name, entries)| {
        let entries = entries.as_array().into_iter().flatten();
        // Which dependencies a feature needs is private. But users see the items that it enables in
        // Luthier's other crates.
        let is_public = |entry: &&str| entry.starts_with("luthier-") || !entry.contains([':', '/']);
        let own = entries.filter_map(Value::as_str).filter(is_public);
        let mut own = Vec::from_iter(own.map(str::to_owned));
        own.sort();
        (name.clone(), own)
    });
    with_enabled.collect()
}
