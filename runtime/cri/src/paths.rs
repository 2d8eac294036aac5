//! Paths in the form that CRI requests need.

use luthier_runtime::ErrorKind;
use std::path::{self, Path};

/// Returns an absolute path as text, because the daemon has another working directory.
pub(crate) fn absolute(path: &Path) -> Result<String, ErrorKind> {
    text(&path::absolute(path).unwrap_or_else(|_| path.to_owned()))
}

pub(crate) fn text(path: &Path) -> Result<String, ErrorKind> {
    let invalid = || ErrorKind::InvalidConfig(format!("the path {path:?} is not UTF-8"));
    path.to_str().map(str::to_owned).ok_or_else(invalid)
}
