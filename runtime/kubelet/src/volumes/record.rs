//! Small JSON files in a pod's directory that survive a power cut.

use k8s_openapi::serde::de::DeserializeOwned;
use serde_json::Value;
use std::{
    fs,
    io::{self, Write},
    os::unix::fs::OpenOptionsExt,
    path::Path,
};

/// The magic and version that precede the JSON.
const HEADER: &str = "luthier-pod-record 1\n";
/// The name of a file that is still being written.
pub(super) const TEMPORARY_NAME: &str = ".new";

/// Replaces the file at `path` atomically. The caller holds the pod's directory lock.
pub(crate) fn write(path: &Path, value: &Value) -> io::Result<()> {
    let directory = path.parent().unwrap_or(path);
    fs::create_dir_all(directory)?;
    let new = directory.join(TEMPORARY_NAME);
    let mut options = fs::OpenOptions::new();
    let mut file = options
        .write(true)
        .create(true)
        .truncate(true)
        .mode(0o600)
        .open(&new)?;
    file.write_all(format!("{HEADER}{value}").as_bytes())?;
    file.sync_all()?;
    fs::rename(new, path)?;
    fs::File::open(directory)?.sync_all()
}

pub(crate) fn read<T: DeserializeOwned>(path: &Path) -> io::Result<T> {
    let parsed = fs::read_to_string(path).and_then(|text| match text.strip_prefix(HEADER) {
        Some(json) => Ok(serde_json::from_str(json)?),
        None => Err(io::Error::other("it is damaged or of a newer version")),
    });
    parsed.map_err(|e| io::Error::new(e.kind(), format!("{}: {e}", path.display())))
}
