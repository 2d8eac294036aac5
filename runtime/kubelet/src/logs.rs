//! Containers' logs: lines of `<RFC 3339 time> <stdout|stderr> <P|F> <text>`, in `<container>/<attempt>.log`.
//!
//! A file of 10 MiB is put aside as `<attempt>.log.<number>`, and the runtime begins another; five are kept in all.
//! Readers go through them in order and follow into the next one.

mod read;
mod rotate;

pub(crate) use read::{LogOptions, read};
pub(crate) use rotate::{LIMIT, keep_small};

use std::{
    fs, io,
    path::{Path, PathBuf},
};

/// The files of one container, oldest first, the one that is written to last.
fn files(folder: &Path, attempt: u32) -> Vec<PathBuf> {
    let current = format!("{attempt}.log");
    let entries = fs::read_dir(folder).into_iter().flatten().flatten();
    let mut aside: Vec<(u64, PathBuf)> = entries
        .filter_map(|e| {
            let name = e.file_name().into_string().ok()?;
            let number = name.strip_prefix(&current)?.strip_prefix('.')?;
            Some((number.parse().ok()?, e.path()))
        })
        .collect();
    aside.sort();
    let mut all: Vec<_> = aside.into_iter().map(|(_, path)| path).collect();
    let current = folder.join(current);
    if current.exists() {
        all.push(current);
    }
    all
}

/// Returns the size of one container's logs in bytes.
pub(crate) fn size(folder: &Path, attempt: u32) -> u64 {
    let sizes = files(folder, attempt).into_iter().map(fs::metadata);
    sizes.flatten().map(|file| file.len()).sum()
}

/// Removes the logs of one container.
pub(crate) fn remove(folder: &Path, attempt: u32) {
    for file in files(folder, attempt) {
        match fs::remove_file(&file) {
            Err(e) if e.kind() != io::ErrorKind::NotFound => {
                tracing::warn!(file = %file.display(), "not removed: {e}");
            }
            _ => {}
        }
    }
}
