//! The prerequisites of system tests. A test that lacks one fails, and names it.

use crate::{Runtime, containerd::Containerd, dockerd::Dockerd, find_program, is_root};
use nix::sys::statvfs::statvfs;
use std::path::{Path, PathBuf};

/// The free share of a disk below which a node with default settings runs no pods.
const EVICTION_THRESHOLD_PERCENT: u64 = 5;

/// Requires that the process runs as root.
///
/// # Panics
/// Panics for any other user.
#[track_caller]
pub fn root() {
    assert!(is_root(), "this test needs root");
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

/// Requires that a node with its data below `dir` is not under disk pressure from its start.
///
/// # Panics
/// Panics if the disk is too full. Each wait for a pod would otherwise run into its time limit.
#[track_caller]
pub fn free_disk(dir: &Path) {
    if let Err(why) = check_free_disk(dir) {
        panic!("{why}");
    }
}

/// Checks what [`free_disk`] requires.
///
/// # Errors
/// Fails if the disk is too full, or cannot be measured.
pub fn check_free_disk(dir: &Path) -> Result<(), String> {
    let disk = statvfs(dir).map_err(|e| format!("{}: {e}", dir.display()))?;
    if disk.blocks_available() * 100 >= disk.blocks() * EVICTION_THRESHOLD_PERCENT {
        return Ok(());
    }
    Err(format!(
        "the tests need {EVICTION_THRESHOLD_PERCENT} % of the disk of {} free, or their nodes \
         evict all pods: free some space, or set TMPDIR",
        dir.display()
    ))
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
