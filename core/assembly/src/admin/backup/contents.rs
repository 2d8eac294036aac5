//! The verified contents of a backup of either version.

use super::{
    Backup, SERVER_ENTRIES, SNAPSHOT_FILE, VOLUMES,
    index::{self, Item, Line, Role, Summary, at},
    invalid,
    progress::Meter,
    tree,
};
use crate::{Error, admin::Snapshot, server::keys};
use std::{
    fs::{self, File},
    io::{self, Read},
    path::Path,
};

/// The first line of an index of version 1. The second has the names in the backup's directory.
const HEADER_1: &str = "luthier-backup 1\n";
const MAX_INDEX_1_BYTES: u64 = 4096;

#[derive(Default)]
pub(super) struct Contents {
    pub(super) summary: Summary,
    pub(super) items: Vec<Item>,
    pub(super) snapshot: Option<Snapshot>,
    /// Whether the index lists each file. In version 1, the files carry their own metadata.
    pub(super) has_entries: bool,
}

impl Contents {
    pub(super) fn verify(backup: &Backup, meter: &mut Meter) -> Result<Self, Error> {
        let mut contents = Self::read(&backup.path, meter).map_err(|error| {
            let path = backup.path.display();
            invalid(match error.kind() {
                io::ErrorKind::PermissionDenied => {
                    format!("cannot read the backup {path}: {error}. Run as its owner")
                }
                _ => format!("{path} is not a complete backup: {error}. Use another one"),
            })
        })?;
        if contents.items.iter().any(|item| item.role == Role::Store) {
            contents.snapshot = Some(Snapshot::read(backup.path.join(SNAPSHOT_FILE))?);
        }
        Ok(contents)
    }

    fn read(backup: &Path, meter: &mut Meter) -> io::Result<Self> {
        let mut start = Vec::new();
        let file = File::open(backup.join(index::FILE)).map_err(at(Path::new(index::FILE)))?;
        file.take(MAX_INDEX_1_BYTES).read_to_end(&mut start)?;
        if let Some(names) = String::from_utf8_lossy(&start).strip_prefix(HEADER_1) {
            return Self::read_version_1(backup, names);
        }

        let mut contents = Self {
            has_entries: true,
            ..Self::default()
        };
        index::read(backup, |line| {
            match line {
                Line::Item(item) => contents.items.push(item),
                Line::Summary(summary) => contents.summary = summary,
                Line::Entry(_) => {}
            }
            Ok(())
        })?;
        tree::verify(backup, meter)?;
        Ok(contents)
    }

    fn read_version_1(backup: &Path, names: &str) -> io::Result<Self> {
        let mut items = Vec::new();
        for name in names
            .strip_suffix('\n')
            .ok_or_else(index::damaged)?
            .split(' ')
        {
            match name {
                SNAPSHOT_FILE => items.push(Item::new(name, Role::Store)),
                VOLUMES => {
                    for entry in fs::read_dir(backup.join(name)).map_err(at(Path::new(name)))? {
                        items.push(Item::new(
                            Path::new(name).join(entry?.file_name()),
                            Role::Volume,
                        ));
                    }
                }
                _ if SERVER_ENTRIES.contains(&name) => items.push(Item::new(name, Role::Server)),
                _ => return Err(index::damaged()),
            }
            fs::metadata(backup.join(name)).map_err(at(Path::new(name)))?;
        }
        if let Some(key) = keys::missing(&backup.join("pki")).first() {
            return Err(io::Error::other(format!("{key} is missing")));
        }

        let mut contents = Self {
            items,
            ..Self::default()
        };
        contents.summary.omitted.push(
            "digests and imported images: the index is of version 1, so only the snapshot's \
             content is verified"
                .to_owned(),
        );
        Ok(contents)
    }
}
