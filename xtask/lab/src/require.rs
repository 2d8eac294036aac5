//! The prerequisites of system tests. A test that lacks one fails, and names it.

use crate::{Runtime, containerd::Containerd, dockerd::Dockerd, find_program};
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

/// Requires what the daemon of a container runtime needs, if it has one.
///
/// # Panics
/// Panics if the daemon cannot start for lack of root or a program.
#[track_caller]
pub fn runtime(runtime: Runtime) {
    let missing = match runtime {
        Runtime::Containerd => Containerd::missing(),
        Runtime::Docker => Dockerd::missing(),
        Runtime::Oci => None,
    };
    if let Some(why) = missing {
        panic!("this test needs the runtime {runtime:?}: {why}");
    }
}
