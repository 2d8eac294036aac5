//! The verified contents of a backup of either version.

use super::{
    Backup, KEYS, SERVER_ENTRIES, SNAPSHOT_FILE, VOLUMES, invalid,
    volumes::{self, Place, Stored},
};
use crate::{Error, admin::Snapshot, machine::node_name, server::keys};
use luthier_directory::backup::{INDEX_FILE, Index, Item, Role, Summary, error_at, is_vacant};
use luthier_env::Env;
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
    /// Absent in version 1, whose files carry their own metadata.
    pub(super) index: Option<Index>,
}

impl Contents {
    pub(super) fn verify(backup: &Backup, env: &Env) -> Result<Self, Error> {
        check_path(&backup.path)?;
        let mut contents = Self::read(backup, env).map_err(|error| {
            let path = backup.path.display();
            invalid(match error.kind() {
                io::ErrorKind::PermissionDenied => {
                    format!("cannot read the backup {path}: {error}. Run as its owner")
                }
                _ => format!("{path} is not a complete backup: {error}. Use another one"),
            })
        })?;
        if contents.items.iter().any(|item| item.role == Role::Store) {
            let snapshot = Snapshot::read(backup.path.join(SNAPSHOT_FILE))?;
            if contents.index.is_none() {
                let missing = volumes_missing_in_version_1(&backup.path, &snapshot)?;
                contents.summary.omitted.extend(missing);
            }
            contents.snapshot = Some(snapshot);
        }
        Ok(contents)
    }

    fn read(backup: &Backup, env: &Env) -> io::Result<Self> {
        let mut start = Vec::new();
        let file =
            File::open(backup.path.join(INDEX_FILE)).map_err(error_at(Path::new(INDEX_FILE)))?;
        file.take(MAX_INDEX_1_BYTES).read_to_end(&mut start)?;
        if let Some(names) = String::from_utf8_lossy(&start).strip_prefix(HEADER_1)
            && let Some(names) = names.strip_suffix('\n')
            && let Some(contents) = Self::read_version_1(&backup.path, names)?
        {
            return Ok(contents);
        }

        // This also reports a damaged index of version 1.
        let index = backup.files.verify(env)?;
        Ok(Self {
            summary: index.summary.clone(),
            items: index.items.clone(),
            snapshot: None,
            index: Some(index),
        })
    }

    /// Returns `None` if one of the names is unknown.
    fn read_version_1(backup: &Path, names: &str) -> io::Result<Option<Self>> {
        let mut items = Vec::new();
        for name in names.split(' ') {
            match name {
                SNAPSHOT_FILE => items.push(Item::new(name, Role::Store)),
                VOLUMES => {
                    for entry in
                        fs::read_dir(backup.join(name)).map_err(error_at(Path::new(name)))?
                    {
                        items.push(Item::new(
                            Path::new(name).join(entry?.file_name()),
                            Role::Volume,
                        ));
                    }
                }
                _ if SERVER_ENTRIES.contains(&name) => items.push(Item::new(name, Role::Server)),
                _ => return Ok(None),
            }
            fs::metadata(backup.join(name)).map_err(error_at(Path::new(name)))?;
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
        contents.summary.omitted.push(
            "volumes outside storage, and disks mounted in it: version 1 has none".to_owned(),
        );
        Ok(Some(contents))
    }
}

/// Rejects a path that is not a backup's directory, which is no sign of damage.
fn check_path(path: &Path) -> Result<(), Error> {
    let shown = path.display();
    if path.is_file() {
        return Err(invalid(format!(
            "{shown} is a file, and a backup is a directory: if it is an archive, unpack it first"
        )));
    }
    if matches!(path.try_exists(), Ok(false)) {
        return Err(invalid(format!(
            "{shown} does not exist: expected the directory of a backup"
        )));
    }
    if path.join(INDEX_FILE).exists() {
        return Ok(());
    }

    // Reading the index reports a directory that cannot be read.
    let entries = fs::read_dir(path).into_iter().flatten().flatten();
    let backups = entries
        .map(|entry| entry.path())
        .filter(|dir| dir.join(INDEX_FILE).is_file() && dir.join(KEYS).is_dir());
    match backups.max() {
        Some(inner) => Err(invalid(format!(
            "{shown} is not a backup itself: name one inside it, such as {}",
            inner.display()
        ))),
        None => Ok(()),
    }
}

/// Names the snapshot's volumes whose files a backup of version 1 lacks, each with the reason.
fn volumes_missing_in_version_1(backup: &Path, snapshot: &Snapshot) -> Result<Vec<String>, Error> {
    let node = node_name::remembered(backup);
    let storage = backup.join(VOLUMES);

    let mut missing = Vec::new();
    for volume in volumes::list(&Stored::in_state(&snapshot.state)?, node.as_deref())? {
        let name = &volume.name;
        let (path, root) = match &volume.place {
            Place::Provisioned(path) => (path, path.parent()),
            // The index lacks the data directory's path, so its `storage` is known only by name.
            Place::Fixed(path) => (
                path,
                path.ancestors().skip(1).find(|dir| dir.ends_with(VOLUMES)),
            ),
            Place::Elsewhere(why) => {
                missing.push(format!("volume {name}: {why}"));
                continue;
            }
        };

        let inside = root.and_then(|root| path.strip_prefix(root).ok());
        let why = match inside.map(|inside| storage.join(inside)) {
            Some(copy) if copy.is_symlink() => "was saved only as a link",
            Some(copy) if copy.is_dir() && matches!(is_vacant(&copy), Ok(true)) => {
                "was empty, or a mounted disk"
            }
            Some(copy) if copy.exists() => continue,
            _ => "was not saved",
        };
        missing.push(format!("volume {name}: {} {why}", path.display()));
    }
    Ok(missing)
}
