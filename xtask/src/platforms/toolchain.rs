//! A Rust toolchain with the standard libraries of macOS and Windows.

use super::table::{MACOS_TARGET, WINDOWS_TARGET};
use crate::{
    process::{capture, root},
    tools,
};
use std::{
    env,
    path::{self, Path, PathBuf},
    process::Command,
};

const VARIABLE: &str = "LUTHIER_CROSS_TOOLCHAIN";
const TARGETS: [&str; 2] = [MACOS_TARGET, WINDOWS_TARGET];
/// conda-forge has no standard library for macOS in the workspace's oldest version.
const CONDA_VERSION: &str = "1.96.0";

/// The directory that has a toolchain's `bin` and `lib`.
pub(super) struct Toolchain(PathBuf);

impl Toolchain {
    /// Returns the one that [`VARIABLE`] names, or else this build's, or else one from conda-forge.
    pub(super) fn find() -> Result<Self, String> {
        if let Some(given) = env::var_os(VARIABLE) {
            let given = path::absolute(given).map_err(|e| e.to_string());
            let toolchain = given.and_then(Self::open);
            return toolchain.map_err(|why| format!("{VARIABLE}: {why}"));
        }

        let sysroot = capture(Command::new("rustc").arg("--print=sysroot"))?;
        let own = Self::open(sysroot.trim_end().into());
        own.or_else(|_| Self::download()).map_err(|why| {
            format!(
                "no toolchain has both targets, and none could be downloaded ({why}); run \
                 `rustup target add {}`, or set {VARIABLE} to the directory of one",
                TARGETS.join(" ")
            )
        })
    }

    /// Returns a cargo command that builds for `target`.
    pub(super) fn cargo(&self, subcommand: &str, target: &str) -> Command {
        let mut cargo = crate::without_package_variables(self.0.join("bin/cargo"));
        cargo.args([subcommand, "--quiet", "--target", target]);
        cargo.env("RUSTC", self.rustc());
        // Two compilers would replace each other's artifacts.
        cargo.env("CARGO_TARGET_DIR", root().join("target/cross"));
        cargo.current_dir(root());
        cargo
    }

    /// Returns the path of `rust-lld`.
    pub(super) fn linker(&self) -> Result<PathBuf, String> {
        let libraries = capture(Command::new(self.rustc()).arg("--print=target-libdir"))?;
        Ok(Path::new(libraries.trim_end()).with_file_name("bin/rust-lld"))
    }

    fn rustc(&self) -> PathBuf {
        self.0.join("bin/rustc")
    }

    fn open(directory: PathBuf) -> Result<Self, String> {
        for target in TARGETS {
            let libraries = directory.join("lib/rustlib").join(target);
            if !libraries.is_dir() {
                return Err(format!(
                    "the target {target} is not installed in {}",
                    libraries.display()
                ));
            }
        }
        Ok(Self(directory))
    }

    fn download() -> Result<Self, String> {
        let name = format!("conda/rust-cross-{CONDA_VERSION}");
        let directory = luthier_lab::tools_dir().join(name);
        if let Ok(earlier) = Self::open(directory.clone()) {
            return Ok(earlier);
        }

        let mut packages = vec![format!("rust={CONDA_VERSION}")];
        packages.extend(TARGETS.map(|target| format!("rust-std-{target}={CONDA_VERSION}")));
        tools::announce_download(&packages.join(", "), &directory);
        tools::conda_environment(&packages, &directory)?;
        Self::open(directory)
    }
}
