//! The checks of what a release promises: its dependencies, its oldest Rust and its public API.

use crate::{
    Outcome, changes,
    process::{capture, root, succeed},
    tools,
};
use std::process::Command;

/// The commit of the last release that has no tag.
const UNTAGGED_RELEASE: &str = "818664f";
pub(crate) const SEMVER_CHECKS: &str = "cargo-semver-checks";

/// Checks advisories, licences and sources by `deny.toml`. `args` go to `cargo deny check`.
pub(crate) fn deny(args: &[String]) -> Outcome {
    let mut deny = Command::new(tools::cargo_deny()?);
    deny.args(["--workspace", "--locked", "check"]).args(args);
    succeed(deny.current_dir(root()))
}

/// Checks the workspace with the `rust-version` of its manifest.
pub(crate) fn msrv(args: &[String]) -> Outcome {
    if !args.is_empty() {
        return Err("usage: cargo xtask msrv".to_owned());
    }

    let mut cargo = Command::new("rustup");
    cargo.args(["run", "--install", &oldest_rust(), "cargo", "check"]);
    cargo.args(["--locked", "--workspace", "--features=luthier/full"]);
    // Two compilers would replace each other's artifacts.
    cargo.env("CARGO_TARGET_DIR", root().join("target/msrv"));
    succeed(cargo.current_dir(root()))
}

/// Returns whether this build's toolchain is the oldest, so that [`msrv`] would add nothing.
pub(crate) fn runs_oldest_rust() -> bool {
    let prefix = format!("cargo {} ", oldest_rust());
    capture(crate::cargo().arg("--version")).is_ok_and(|version| version.starts_with(&prefix))
}

/// Returns the first release of the manifest's version. To rustup, `1.95` is the last one.
fn oldest_rust() -> String {
    let version = env!("CARGO_PKG_RUST_VERSION").split('.').chain(["0"]);
    Vec::from_iter(version.take(3)).join(".")
}

/// Compares the public API with that of a commit, by default the last release.
pub(crate) fn semver(args: &[String]) -> Outcome {
    let git = |args: &[&str]| capture(Command::new("git").args(args).current_dir(root()));
    let baseline = match args {
        // The search starts at the parent, so that a release is not compared with itself.
        [] => git(&["describe", "--tags", "--abbrev=0", "--match=v*", "HEAD^"])
            .map_or_else(|_| UNTAGGED_RELEASE.to_owned(), |tag| tag.trim().to_owned()),
        [commit] => commit.clone(),
        _ => return Err("usage: cargo xtask semver [COMMIT]".to_owned()),
    };
    if !tools::on_path(SEMVER_CHECKS) {
        return Err(format!(
            "run `cargo install --locked {SEMVER_CHECKS}` first"
        ));
    }

    let mut cargo = crate::cargo();
    // Whatever the version numbers say, nothing may break.
    cargo.args(["semver-checks", "--release-type=minor"]);
    cargo.args(["--baseline-rev", &baseline]);

    // A crate that is newer than the baseline has nothing to be compared with.
    let earlier = git(&["grep", "-h", "^name = ", &baseline, "--", "*Cargo.toml"])?;
    for package in changes::published(&root())? {
        let name = package["name"].as_str().unwrap_or_default();
        if earlier.contains(&format!("name = \"{name}\"")) {
            cargo.args(["--package", name]);
        }
    }
    succeed(cargo.current_dir(root()))
}
