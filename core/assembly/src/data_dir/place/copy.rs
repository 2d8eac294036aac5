//! The separation of a copied data directory from its original.

use super::{
    has_id, is_same_file,
    record::{Original, Record},
    users::{Users, entries},
};
use crate::{
    Error,
    ErrorKind::DataDir as Kind,
    data_dir::{explain, ownership::Ownership, random_id, remove_file, write_atomically},
};
use std::path::{Path, PathBuf};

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

/// Makes `dir` forget the original's pods, and returns its new ID. The ID changes last, so the next
/// call completes an interrupted one.
pub(super) fn separate(
    dir: &Path,
    mut record: Record,
    original: Original,
) -> Result<String, Error> {
    check_nothing_shared(dir, &original.path)?;
    forget_machine(dir)?;
    info!(
        "{} is a copy of {}, so it gets an ID and pods of its own",
        dir.display(),
        original.path.display()
    );

    record.copy_of = Some(original);
    record.is_derived = true;
    record.storage_paths.retain(|path| path.is_relative());
    record.write_as_home(dir)?;

    let id = random_id(dir)?;
    for name in ["id-copy", "id"] {
        write_atomically(&dir.join(name), &id)?;
    }
    Ok(id)
}

/// Fails while the original of the cluster member in `dir` could run too.
pub(super) fn check_replaces(dir: &Path, original: &Original) -> Result<(), Error> {
    let in_place = has_id(&original.path, &original.id).then(|| original.path.clone());
    let Some(other) = in_place.or_else(|| Users::survey().other_with_id(dir, &original.id)) else {
        return Ok(());
    };
    let text = format!(
        "{} is a copy of {}, and their cluster would take both for one member. To add a member, \
         join with an empty directory. {}",
        dir.display(),
        other.display(),
        replacement_remedy(&other)
    );
    Err(Error::message(Kind, text))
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
    let text = format!(
        "{} is a copy of {}, but {} leads to the original's files: replace that link or mount with \
         a copy of the files. {}",
        dir.display(),
        original.display(),
        dir.join(name).display(),
        replacement_remedy(original)
    );
    Err(Error::message(Kind, text))
}

fn replacement_remedy(original: &Path) -> String {
    format!(
        "If the copy replaces {}, and that has not run since it was copied, use `Worker::purge` on \
         it, rename it, and do not start it again",
        original.display()
    )
}

fn forget_machine(dir: &Path) -> Result<(), Error> {
    let ownership = Ownership::read(dir)?;

    // Without the first file of each pair, the folder is not Luthier's.
    if ownership.owns("docker/runtime.json") {
        let containers = entries(&dir.join("docker/containers"));
        for container in containers.filter(|path| path.join("record.json").is_file()) {
            luthier_fstree::remove(&container).map_err(|e| explain(&container, &e))?;
        }
    }
    if ownership.owns("cni/options") {
        let files = entries(&dir.join("cni"));
        for attachment in files.filter(|path| is_attachment(path)) {
            remove_file(&attachment)?;
        }
    }

    let records = MACHINE_RECORDS
        .iter()
        .filter(|name| ownership.owns(name))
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
