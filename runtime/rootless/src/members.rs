//! The processes of a user namespace, and of those nested in it.

use crate::{Error, error::during, os};
use luthier_fstree::MountTable;
use nix::{
    sys::signal::{Signal, kill},
    unistd::Pid,
};
use std::{
    ffi::OsStr,
    fs::{self, File},
    iter,
    os::unix::{ffi::OsStrExt, fs::MetadataExt},
    path::PathBuf,
    time::Duration,
};

const POLL_INTERVAL: Duration = Duration::from_millis(10);
const MAX_POLLS: u32 = 1000;

pub(crate) fn processes() -> impl Iterator<Item = u32> {
    let entries = fs::read_dir("/proc").into_iter().flatten().flatten();
    entries.filter_map(|entry| entry.file_name().to_str()?.parse().ok())
}

/// Returns the command line of a process, which is empty once it has exited.
pub(crate) fn arguments(pid: u32) -> Vec<PathBuf> {
    let line = fs::read(format!("/proc/{pid}/cmdline")).unwrap_or_default();
    let words = line
        .split(|byte| *byte == 0)
        .filter(|word| !word.is_empty());
    words.map(|word| OsStr::from_bytes(word).into()).collect()
}

/// Returns the sources of a process's `devpts` mounts. The runtime names a container's after the
/// container's directory.
pub(crate) fn terminal_sources(pid: u32) -> Vec<PathBuf> {
    let table = MountTable::parse(&fs::read(format!("/proc/{pid}/mountinfo")).unwrap_or_default());
    let terminals = table.mounts().iter().filter(|m| m.file_system == "devpts");
    terminals.map(|mount| mount.source.clone()).collect()
}

/// Returns the inode of a process's user namespace, unless the caller may not inspect the process.
pub(crate) fn namespace_of(pid: u32) -> Option<u64> {
    Some(fs::metadata(format!("/proc/{pid}/ns/user")).ok()?.ino())
}

/// Kills all processes but the caller in `namespace` and below it, and waits for their end. Blocks.
#[expect(
    clippy::disallowed_methods,
    reason = "polls real processes, which are not the caller's children"
)]
pub(crate) fn kill_all(namespace: &File) -> Result<(), Error> {
    let inode = namespace.metadata();
    let inode = inode.map_err(during("inspect the user namespace"))?.ino();
    let is_left = |pid: &u32| *pid != std::process::id() && is_in(*pid, inode) && is_running(*pid);

    let mut left = Vec::new();
    for _ in 0..MAX_POLLS {
        left = processes().filter(is_left).collect();
        if left.is_empty() {
            return Ok(());
        }
        for pid in &left {
            // It may have exited meanwhile. One that cannot be killed is reported below.
            let _ = kill(Pid::from_raw(pid.cast_signed()), Signal::SIGKILL);
        }
        std::thread::sleep(POLL_INTERVAL);
    }
    Err(Error::failed(format!(
        "the node's processes {left:?} do not exit after SIGKILL"
    )))
}

fn is_in(pid: u32, namespace: u64) -> bool {
    let own = File::open(format!("/proc/{pid}/ns/user")).ok();
    let mut ancestors = iter::successors(own, |child| os::parent_namespace(child).ok());
    ancestors.any(|one| one.metadata().is_ok_and(|file| file.ino() == namespace))
}

/// Returns whether any thread of a process is left. A zombie keeps only its user namespace.
fn is_running(pid: u32) -> bool {
    let threads = fs::read_dir(format!("/proc/{pid}/task"));
    let mut threads = threads.into_iter().flatten().flatten();
    threads.any(|thread| thread.path().join("ns/mnt").exists())
}
