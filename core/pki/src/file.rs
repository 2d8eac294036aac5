//! Reading and atomic writing of PEM files.

use crate::{Error, ErrorKind, Result};
use std::{fs, io, path::Path};

pub(crate) fn io_error(op: &'static str, path: &Path, source: io::Error) -> Error {
    Error::new(ErrorKind::Io, op, path.display().to_string()).with_source(source)
}

pub(crate) fn read(path: &Path) -> Result<Option<String>> {
    match fs::read_to_string(path) {
        Ok(text) => Ok(Some(text)),
        Err(e) if e.kind() == io::ErrorKind::NotFound => Ok(None),
        Err(e) => Err(io_error("read", path, e)),
    }
}

/// Replaces the file atomically: after a power loss it has either the old or the new content.
pub(crate) fn write(path: &Path, text: &str) -> Result<()> {
    luthier_env::replace_file(path, text.as_bytes()).map_err(|e| io_error("write", path, e))
}
