//! Container logs in the CRI format: lines of `<RFC 3339 time> <stdout|stderr> <P|F> <text>`, in
//! `<container>/<attempt>.log`.
//!
//! A full file is rotated to `<attempt>.log.<YYYYMMDD-hhmmss>`, and the runtime opens a new one.
//! Readers read the files in order and follow rotations. Earlier releases counted from
//! `<attempt>.log.1`.
//!
//! Sources: `k8s.io/cri-client/pkg/logs/logs.go` and `pkg/kubelet/logs/container_log_manager.go`.

mod filter;
mod links;
mod read;
mod rotate;
mod tail;
mod threads;

pub(crate) use filter::LogOptions;
pub(crate) use links::Link;
pub(crate) use read::{read, read_memory};
pub(crate) use rotate::rotate_logs;
pub(crate) use threads::LogThreads;

use luthier_fstree::Usage;
use std::{
    fs, io,
    path::{Path, PathBuf},
};

/// Returns the path of a container attempt's log on a runtime's memory disk.
pub(crate) fn in_memory(uid: &str, container: &str, attempt: u32) -> PathBuf {
    let directory = crate::volumes::simulated::log_dir(uid).join(container);
    directory.join(format!("{attempt}.log"))
}

/// Returns the log files of one container attempt, oldest first. The current file is last.
///
/// Only regular files count: a pod with the log directory as a volume can put anything there.
fn files(directory: &Path, attempt: u32) -> Vec<PathBuf> {
    let current = format!("{attempt}.log");
    let entries = fs::read_dir(directory).into_iter().flatten().flatten();
    let mut rotated: Vec<(u64, PathBuf)> = entries
        .filter_map(|e| {
            let name = e.file_name().into_string().ok()?;
            let suffix = name.strip_prefix(&current)?.strip_prefix('.')?;
            Some((suffix.replacen('-', "", 1).parse().ok()?, e.path()))
        })
        .collect();
    rotated.sort();
    let mut all: Vec<_> = rotated.into_iter().map(|(_, path)| path).collect();
    all.push(directory.join(current));
    all.retain(|path| fs::symlink_metadata(path).is_ok_and(|found| found.is_file()));
    all
}

/// Returns the size of one container's logs.
pub(crate) fn usage(directory: &Path, attempt: u32) -> Usage {
    let all = files(directory, attempt).into_iter().flat_map(fs::metadata);
    all.fold(Usage::default(), |sum, file| sum + Usage::of_file(&file))
}

/// Removes the logs of one container.
pub(crate) fn remove(directory: &Path, attempt: u32) {
    for file in files(directory, attempt) {
        match fs::remove_file(&file) {
            Err(e) if e.kind() != io::ErrorKind::NotFound => {
                tracing::warn!(file = %file.display(), "cannot remove the log file: {e}");
            }
            _ => {}
        }
    }
}
