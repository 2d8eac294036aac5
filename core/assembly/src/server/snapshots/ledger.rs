//! `luthier-snapshot-ledger`: the names of the scheduled snapshots that the store's history includes.
//!
//! A snapshot does not show from which history it was taken. So a server prunes only the files that
//! it has listed here since its store was last created, replaced or restored.

use crate::{
    Error,
    data_dir::{check_replaceable, explain, write_atomically},
};
use luthier_env::lock;
use std::{
    collections::BTreeSet,
    ffi::OsString,
    fs::{self, OpenOptions},
    io,
    os::unix::fs::OpenOptionsExt,
    path::{Path, PathBuf},
    sync::Mutex,
};

const FILE: &str = "luthier-snapshot-ledger";
const HEADER: &str = "luthier-snapshot-ledger 1\n";

pub(crate) struct Ledger {
    file: PathBuf,
    names: Mutex<BTreeSet<String>>,
    /// The unlisted files that have been logged.
    reported: Mutex<BTreeSet<String>>,
}

impl Ledger {
    /// Keeps all existing snapshots from being pruned by the server in `data`.
    pub(crate) fn clear(data: &Path) -> Result<(), Error> {
        let file = data.join(FILE);
        check_replaceable(&file)?;
        write_atomically(&file, HEADER).or_else(|_| {
            // On a full disk, only a running store can free space. An empty file needs none.
            let mut options = OpenOptions::new();
            options.write(true).create(true).truncate(true).mode(0o600);
            let emptied = options.open(&file).and_then(|file| file.sync_all());
            emptied.map_err(|e| explain(&file, &e))
        })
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
        Self {
            file,
            names: Mutex::new(listed),
            reported: Mutex::default(),
        }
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

    /// Returns whether an old file may be removed. One that may not is logged once.
    pub(super) fn releases(&self, name: &str) -> bool {
        let is_listed = lock(&self.names).contains(name);
        if !is_listed && lock(&self.reported).insert(name.to_owned()) {
            warn!(
                "keeping the snapshot {name} beyond the retention, because it may have data that \
                 this store lacks: delete it once you no longer need it"
            );
        }
        is_listed
    }
}

/// An unreadable directory counts as empty. The save that follows reports it.
fn file_names(directory: &Path) -> BTreeSet<String> {
    let all = luthier_fstree::names(directory).unwrap_or_default();
    all.into_iter().flat_map(OsString::into_string).collect()
}
