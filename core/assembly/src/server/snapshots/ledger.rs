//! `luthier-snapshots`: the names of the scheduled snapshots that the store's history includes.
//!
//! A snapshot does not show from which history it was taken. So a server prunes only the files that
//! it has listed here since its store was last created, replaced or restored.

use crate::{Error, data_dir::write_atomically};
use luthier_env::lock;
use std::{
    collections::BTreeSet,
    ffi::OsString,
    fs, io,
    path::{Path, PathBuf},
    sync::Mutex,
};

const FILE: &str = "luthier-snapshots";
const HEADER: &str = "luthier-snapshots 1\n";

pub(crate) struct Ledger {
    file: PathBuf,
    names: Mutex<BTreeSet<String>>,
}

impl Ledger {
    /// Keeps all existing snapshots from being pruned by the server in `data`.
    pub(crate) fn clear(data: &Path) -> Result<(), Error> {
        write_atomically(&data.join(FILE), HEADER)
    }

    /// Reads the ledger of the server in `data`, which saves to `snapshots`. One that is damaged or
    /// of a newer version lists nothing.
    pub(super) fn load(data: &Path, snapshots: &Path) -> Self {
        let file = data.join(FILE);
        let listed = match fs::read_to_string(&file) {
            // The store has continued since a release that kept no ledger.
            Err(error) if error.kind() == io::ErrorKind::NotFound => file_names(snapshots),
            read => {
                let text = read.unwrap_or_default();
                let lines = text.strip_prefix(HEADER).unwrap_or_default().lines();
                lines.map(str::to_owned).collect()
            }
        };
        let names = Mutex::new(listed);
        Self { file, names }
    }

    /// Lists a file that is about to be saved, and forgets those that `snapshots` no longer has.
    pub(super) fn add(&self, snapshots: &Path, name: &str) {
        let present = file_names(snapshots);
        let mut listed = lock(&self.names);
        listed.retain(|old| present.contains(old));
        listed.insert(name.to_owned());

        let lines = String::from_iter(listed.iter().flat_map(|name| [name, "\n"]));
        if let Err(error) = write_atomically(&self.file, &format!("{HEADER}{lines}")) {
            // Not fatal: a server whose own disk is full needs its snapshot the most.
            warn!("{name} will not be pruned after a restart: {error}");
        }
    }

    pub(super) fn has(&self, name: &str) -> bool {
        lock(&self.names).contains(name)
    }
}

/// An unreadable directory counts as empty. The save that follows reports it.
fn file_names(directory: &Path) -> BTreeSet<String> {
    let all = luthier_fstree::names(directory).unwrap_or_default();
    all.into_iter().flat_map(OsString::into_string).collect()
}
