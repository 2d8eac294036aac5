//! Small JSON files in a pod's directory that survive a power cut.

use k8s_openapi::serde::de::DeserializeOwned;
use serde_json::Value;
use std::{fs, io, path::Path};

/// The magic and version that precede the JSON.
const HEADER: &str = "luthier-pod-record 1\n";

/// Returns whether an interrupted [`write()`] has left this file. Volume names have no dots.
pub(super) fn is_temporary(path: &Path) -> bool {
    path.as_os_str().as_encoded_bytes().ends_with(b".new")
}

/// Replaces the file at `path` atomically. The caller holds the pod's directory lock.
pub(crate) fn write(path: &Path, value: &Value) -> io::Result<()> {
    let directory = path.parent().unwrap_or(path);
    fs::create_dir_all(directory)?;
    luthier_env::replace_file(path, format!("{HEADER}{value}").as_bytes())
}

pub(crate) fn read<T: DeserializeOwned>(path: &Path) -> io::Result<T> {
    let parsed = fs::read_to_string(path).and_then(|text| match text.strip_prefix(HEADER) {
        Some(json) => Ok(serde_json::from_str(json)?),
        None => Err(io::Error::other("it is damaged or of a newer version")),
    });
    parsed.map_err(|e| {
        let remedy = match e.raw_os_error() {
            None => "; remove the file and recreate its pod",
            Some(_) => "",
        };
        io::Error::new(e.kind(), format!("{}: {e}{remedy}", path.display()))
    })
}

/// Reads a file that may be missing. Any other failure is an error.
pub(super) fn read_optional<T: DeserializeOwned>(path: &Path) -> io::Result<Option<T>> {
    match read(path) {
        Err(e) if e.kind() == io::ErrorKind::NotFound => Ok(None),
        other => other.map(Some),
    }
}
