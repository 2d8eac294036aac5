//! `cargo xtask semver`: compares the public API with that of a release.
//!
//! By itself, cargo-semver-checks would build the dependencies of each crate in a folder of their
//! own. So each side is documented once here, and the program only compares rustdoc's JSON.

mod reexports;

use crate::{
    Outcome, changes,
    process::{LINTS_DIR, capture, root, succeed},
    tools,
};
use reexports::Crates;
use serde_json::Value;
use std::{
    fs, io,
    path::{Path, PathBuf},
    process::Command,
};

pub(crate) const PROGRAM: &str = "cargo-semver-checks";
/// The commit of the last release that has no tag.
const UNTAGGED_RELEASE: &str = "c3edec1";

/// A published library on one side of the comparison.
struct Library {
    package: String,
    /// The name of its crate.
    name: String,
    features: Vec<String>,
}

pub(crate) fn run(args: &[String]) -> Outcome {
    let baseline = match args {
        [] => last_release(),
        [commit] => commit.clone(),
        _ => return Err("usage: cargo xtask semver [COMMIT]".to_owned()),
    };
    if !tools::on_path(PROGRAM) {
        return Err(format!("run `cargo install --locked {PROGRAM}` first"));
    }

    let work = root().join("target/semver");
    luthier_fstree::remove(&work).map_err(|e| format!("{}: {e}", work.display()))?;
    let [released_json, current_json] = ["released.json", "current.json"].map(|f| work.join(f));
    let released = document(&check_out(&baseline, &work)?, &released_json)?;
    let current = document(&root(), &current_json)?;

    let breaks = released.iter().filter_map(|old| {
        let why = compare_features(old, &current).err()?;
        Some(format!("{}: {why}", old.package))
    });
    let mut breaks = Vec::from_iter(breaks);
    breaks.extend(compare_items(&released_json, &current_json).err());
    if !breaks.is_empty() {
        return Err(breaks.join("\n"));
    }
    println!("{} libraries keep the API of {baseline}", released.len());
    Ok(())
}

fn last_release() -> String {
    // The search starts at the parent, so that a release is not compared with itself.
    let tag = capture(git().args(["describe", "--tags", "--abbrev=0", "--match=v*", "HEAD^"]));
    tag.map_or_else(|_| UNTAGGED_RELEASE.to_owned(), |tag| tag.trim().to_owned())
}

/// Unpacks a commit below `work`, and returns its directory.
fn check_out(commit: &str, work: &Path) -> Result<PathBuf, String> {
    let source = work.join("source");
    let archive = work.join("source.tar");
    create_dir(&source)?;
    succeed(git().args(["archive", commit, "--output"]).arg(&archive))?;

    // With the commit's time, the files would seem older than the artifacts of another baseline.
    let mut tar = Command::new("tar");
    succeed(tar.arg("-xmf").arg(archive).current_dir(&source))?;
    Ok(source)
}

/// Describes the published libraries of a workspace, with all features, in the file `output`.
fn document(workspace: &Path, output: &Path) -> Result<Vec<Library>, String> {
    let packages = changes::published(workspace)?;
    let libraries = Vec::from_iter(packages.iter().filter_map(Library::of));

    // The lints have checked the same dependencies there.
    let target = root().join(LINTS_DIR);
    let mut cargo = crate::cargo();
    cargo.args(["doc", "--lib", "--no-deps", "--all-features"]);
    if workspace.join("xtask/features").exists() {
        cargo.arg("--package=luthier-features");
    }
    for library in &libraries {
        cargo.args(["--package", &library.package]);
    }
    if workspace != root() {
        // Any wrapper gives the members other artifacts than those of the checkout.
        cargo.env("RUSTC_WORKSPACE_WRAPPER", "env");
    }
    cargo.env("RUSTDOC", root().join(".cargo/rustdoc-json"));
    succeed(
        cargo
            .arg("--target-dir")
            .arg(&target)
            .current_dir(workspace),
    )?;

    // Cargo sees no HTML, and so writes these files anew for each side.
    let mut crates = Crates::default();
    for Library { name, .. } in &libraries {
        let written = target.join(format!("doc/{name}.json"));
        let description = take_json(&written).map_err(|e| format!("{}: {e}", written.display()))?;
        crates.add(name, description)?;
    }

    let description = crates.join()?.to_string();
    fs::write(output, description).map_err(|e| format!("{}: {e}", output.display()))?;
    Ok(libraries)
}

/// Reads and removes a file.
fn take_json(path: &Path) -> io::Result<Value> {
    let bytes = fs::read(path)?;
    fs::remove_file(path)?;
    Ok(serde_json::from_slice(&bytes)?)
}

/// Compares what rustdoc's JSON does not list.
fn compare_features(old: &Library, current: &[Library]) -> Outcome {
    let new = current.iter().find(|new| new.package == old.package);
    let new = new.ok_or("the library is gone")?;
    if let Some(feature) = old.features.iter().find(|f| !new.features.contains(f)) {
        return Err(format!("the feature `{feature}` is gone"));
    }
    Ok(())
}

fn compare_items(released_json: &Path, current_json: &Path) -> Outcome {
    let mut check = Command::new(PROGRAM);
    // Whatever the version numbers say, nothing may break.
    check.args(["semver-checks", "--release-type=minor"]);
    check.arg("--baseline-rustdoc").arg(released_json);
    succeed(check.arg("--current-rustdoc").arg(current_json))
}

impl Library {
    /// Returns `None` for a package of `cargo metadata` that has only programs or macros.
    fn of(package: &Value) -> Option<Self> {
        let mut targets = package["targets"].as_array()?.iter();
        let library = targets.find(|target| target["kind"][0] == "lib")?;
        let name = library["name"].as_str()?;
        Some(Self {
            name: name.to_owned(),
            package: package["name"].as_str()?.to_owned(),
            features: package["features"].as_object()?.keys().cloned().collect(),
        })
    }
}

fn git() -> Command {
    let mut git = Command::new("git");
    git.current_dir(root());
    git
}

fn create_dir(path: &Path) -> Outcome {
    fs::create_dir_all(path).map_err(|e| format!("{}: {e}", path.display()))
}
