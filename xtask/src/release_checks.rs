//! The checks of what a release promises: its dependencies and its oldest Rust.

use crate::{
    Outcome,
    process::{capture, root, succeed},
    tools,
};
use std::process::Command;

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
