//! The prerequisites of system tests. A test that lacks one fails, and names it.

use crate::find_program;
use std::path::PathBuf;

/// Requires that the process runs as root.
///
/// # Panics
/// Panics for any other user.
#[track_caller]
pub fn root() {
    assert!(nix::unistd::geteuid().is_root(), "this test needs root");
}

/// Returns the path of a program, as [`find_program`] does. `name` may be an absolute path.
///
/// # Panics
/// Panics if the program is not installed.
#[track_caller]
pub fn program(name: &str) -> PathBuf {
    let Some(path) = find_program(name) else {
        panic!("this test needs {name}, which `cargo xtask test` installs");
    };
    path
}

/// Requires each of the programs.
///
/// # Panics
/// Panics if one is not installed.
#[track_caller]
pub fn programs(names: &[&str]) {
    for name in names {
        program(name);
    }
}
