//! The flags that earlier releases recorded in files of their own.

use super::{Record, text_of};
use crate::Outcome;
use luthier_assembly::{DataDir, admin::Snapshot};
use std::path::Path;

/// Reads the flags of image pulls, which 0.1.1 saved as `NAME=VALUE` lines.
pub(super) fn pull_flags(data_dir: &Path) -> Outcome<Record> {
    let mut record = Record::default();
    for line in text_of(data_dir, "pull-flags")?.lines() {
        match line.split_once('=') {
            Some((switch, "true")) => record.flags.insert(switch.to_owned(), Vec::new()),
            Some((name, path)) => record.flags.insert(name.to_owned(), vec![path.to_owned()]),
            None => None,
        };
    }
    Ok(record)
}

/// Returns `--etcd-snapshot-dir` with its value, from the library's record of that directory.
pub(super) fn snapshot_dir(data_dir: &Path) -> Outcome<Option<(String, Vec<String>)>> {
    if !DataDir::has_own(data_dir, "snapshot-dir") {
        return Ok(None);
    }
    let dir = std::path::absolute(Snapshot::directory_of(data_dir)?)?;
    let values = vec![dir.display().to_string()];
    Ok(Some(("etcd-snapshot-dir".to_owned(), values)))
}
