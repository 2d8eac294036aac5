//! The separation of a copied data directory from its original.

use super::{
    RETIREMENT, authority, has_id, is_same_file,
    record::{Original, Record, write_for_user},
    renamed::renamed_from,
    users::{Users, entries},
};
use crate::{
    DataDir, Error,
    ErrorKind::DataDir as Kind,
    data_dir::{LOCK_FILE, explain, random_id, remove_file},
    terms::PURGE,
};
use luthier_env::{Message, message};
use std::{
    fs,
    os::unix::fs::MetadataExt,
    path::{Path, PathBuf},
};

/// The files that name processes, namespaces, containers or rules of the original.
const MACHINE_RECORDS: [&str; 7] = [
    "namespaces",
    "cri.json",
    "docker/runtime.json",
    "network/state",
    "network/firewalld",
    "network/policy/sandboxes.json",
    "network-policy/sandboxes.json",
];
/// The subdirectories that a server or a node changes, and that may be links to another disk.
const WRITTEN_DIRS: [&str; 10] = [
    "agent",
    "agent/logs",
    "agent/pods",
    "cni",
    "containers",
    "network",
    "pki",
    "snapshots",
    "storage",
    "store",
];

/// Makes `data` forget the original's pods, and returns its new ID. The ID changes last, so the next
/// call completes an interrupted one.
pub(super) fn separate(
    data: &DataDir,
    mut record: Record,
    original: Original,
) -> Result<String, Error> {
    let dir = data.path();
    check_nothing_shared(dir, &original.path)?;
    for renamed in renamed_from(&original.path, dir) {
        check_nothing_shared(dir, &renamed)?;
    }
    forget_machine(data)?;
    info!(
        "{} is a copy of {}, so it gets an ID and pods of its own",
        dir.display(),
        original.path.display()
    );

    record.former_paths.insert(original.path.clone());
    record.copy_of = Some(original);
    record.derive(dir)?;
    record.disks.retain(|root, _| root.is_absolute());
    record.storage_paths.retain(|path| path.is_relative());
    record.write_as_home(dir)?;

    let id = random_id(dir)?;
    for name in ["id-copy", "id"] {
        write_for_user(dir, name, &id)?;
    }
    Ok(id)
}

/// Returns the place of the original of `dir`, if that is still on the machine.
pub(super) fn find_original(dir: &Path, original: &Original) -> Option<PathBuf> {
    let mut places = vec![original.path.clone()];
    places.extend(renamed_from(&original.path, dir));
    let idle = places.into_iter().find(|place| has_id(place, &original.id));
    let other = idle.or_else(|| Users::survey_all().other_with_id(dir, &original.id));
    // The path in a backup may be that of another cluster on this machine.
    other.filter(|other| authority(other) == authority(dir))
}

/// Fails while the original of the cluster member in `dir` could run too.
pub(super) fn check_replaces(dir: &Path, original: &Original) -> Result<(), Error> {
    let Some(other) = find_original(dir, original) else {
        return Ok(());
    };
    let text = message!(
        "{} is a copy of {}, and their cluster would take both for one member. To add a member, \
         join with an empty directory. {}",
        dir.display(),
        other.display(),
        replacement_remedy(&other)
    );
    Err(Error::message(Kind, text))
}

/// Fails if a change to `dir`, which need not be locked, would change the original of which it is a
/// copy.
pub(crate) fn check_unshared(dir: &Path) -> Result<(), Error> {
    if is_hard_linked_copy(dir) {
        let dir = dir.display();
        let text = format!(
            "{dir} is a copy made of hard links, so its store and its volumes are also another \
             directory's: copy it with `cp -a`, and use that copy"
        );
        return Err(Error::message(Kind, text));
    }

    // A record that cannot be read is reported when the directory is opened.
    match Record::read(dir) {
        Ok(Some(record))
            if !record.place.has_inode_of(dir) && !is_same_file(record.place.path(), dir) =>
        {
            check_nothing_shared(dir, record.place.path())
        }
        _ => Ok(()),
    }
}

/// Returns whether the lock of `dir` is really its original's, as after `cp -al`.
pub(crate) fn is_hard_linked_copy(dir: &Path) -> bool {
    let lock = dir.join(LOCK_FILE);
    if !fs::metadata(&lock).is_ok_and(|found| found.is_file() && found.nlink() > 1) {
        return false;
    }
    if let Ok(Some(record)) = Record::read(dir) {
        return !record.place.has_inode_of(dir);
    }
    let others = Users::survey().others(dir);
    others
        .iter()
        .any(|other| is_same_file(&other.join(LOCK_FILE), &lock))
}

/// Fails if a link was copied in place of the files to which it leads.
fn check_nothing_shared(dir: &Path, original: &Path) -> Result<(), Error> {
    let volumes = entries(&dir.join("storage"));
    let volumes = volumes.filter_map(|path| Some(path.strip_prefix(dir).ok()?.to_owned()));
    let volumes = volumes.filter(|name| name.to_string_lossy().starts_with("storage/pvc-"));
    let docker = dir.join("docker/runtime.json").exists().then_some("docker");

    let written = WRITTEN_DIRS.into_iter().chain(docker).map(PathBuf::from);
    let mut names = written.chain(volumes);
    let Some(name) = names.find(|name| is_same_file(&dir.join(name), &original.join(name))) else {
        return Ok(());
    };
    let text = message!(
        "{} is a copy of {}, but {} leads to the original's files: replace that link or mount with \
         a copy of the files. {}",
        dir.display(),
        original.display(),
        dir.join(name).display(),
        replacement_remedy(original)
    );
    Err(Error::message(Kind, text))
}

fn replacement_remedy(original: &Path) -> Message {
    message!(
        "If the copy replaces {}, and that has not run since it was copied, use {PURGE} on it, \
         {RETIREMENT}, and do not start it again",
        original.display()
    )
}

fn forget_machine(data: &DataDir) -> Result<(), Error> {
    let dir = data.path();

    // Without the first file of each pair, the folder is not Luthier's.
    if data.files().owns("docker/runtime.json") {
        let containers = entries(&dir.join("docker/containers"));
        for container in containers.filter(|path| path.join("record.json").is_file()) {
            luthier_fstree::remove(&container).map_err(|e| explain(&container, &e))?;
        }
    }
    if data.files().owns("cni/options") {
        let files = entries(&dir.join("cni"));
        for attachment in files.filter(|path| is_attachment(path)) {
            remove_file(&attachment)?;
        }
    }

    let records = MACHINE_RECORDS
        .iter()
        .filter(|name| data.files().owns(name))
        .map(|name| dir.join(name));
    records
        .filter(|file| file.is_file())
        .try_for_each(|file| remove_file(&file))
}

/// Returns whether a file is named `<network>:<sandbox>:<interface>.json`.
fn is_attachment(file: &Path) -> bool {
    let name = file.file_name().unwrap_or_default().to_string_lossy();
    let stem = name.strip_suffix(".json");
    stem.is_some_and(|stem| stem.split(':').count() == 3)
}
