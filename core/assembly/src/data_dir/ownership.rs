//! The record of the files in a data directory that are Luthier's.
//!
//! A file enters the record when it is found with its proof, and stays there even if it is damaged
//! later. So a crash before the record is saved loses nothing, and a free path stays the user's to
//! take. A part checks its paths before it starts, and a later write checks its own again.
//!
//! Many proofs are weak, and an empty file has them all. So once there is a record, a new file must
//! also name Luthier in its content, or have the private mode with which Luthier creates files.
//!
//! Paths are relative, so the record holds for a moved or copied directory. Without a record, a
//! directory that has been used is adopted by the proofs of the [layout](super::layout).

mod removal;
#[cfg(test)]
mod tests;
mod volumes;

use super::{
    DataDir, explain,
    layout::{KEYS, LAYOUT, OF_ANY_MODE, Part},
    proof::{Proof, beginning, fits, names},
};
use crate::{Error, ErrorKind, terms::DATA_DIR};
use luthier_env::{AtomicFile, lock, message};
use serde::{Deserialize, Serialize};
use std::{
    collections::BTreeSet,
    fs,
    io::{self, Write},
    os::unix::fs::{MetadataExt, fchown},
    path::{Path, PathBuf},
};

const FILE: &str = "luthier-owned.json";
const VERSION: u32 = 1;

#[derive(Clone, Debug, Default, PartialEq, Deserialize, Serialize)]
#[serde(default)]
struct Record {
    version: u32,
    owned: BTreeSet<String>,
    /// The candidates that were there before the first use, and could pass for Luthier's.
    foreign: BTreeSet<String>,
}

/// The record of an open directory. Dropping it records the new files.
#[derive(Debug)]
pub(super) struct Ownership {
    root: PathBuf,
    record: Record,
    saved: Option<Record>,
    /// The parts whose empty directories are Luthier's.
    reserved: Vec<Part>,
    may_write: bool,
}

/// An existing file at a path of the layout.
struct Candidate {
    path: String,
    part: Part,
    proof: Proof,
}

impl Candidate {
    /// Returns whether this is a regular file that is Luthier's neither by its mode nor by a header.
    fn is_look_alike(&self, root: &Path) -> bool {
        let mut exempt = OF_ANY_MODE.iter();
        if self.part == Part::Directory || exempt.any(|pattern| fits(pattern, &self.path)) {
            return false;
        }

        // The lock shows what `chmod -R`, or a file system without modes, makes of a private file.
        let path = root.join(&self.path);
        let shared_bits = |file: &Path| fs::metadata(file).map_or(0, |found| found.mode() & 0o077);
        let added_bits = shared_bits(&path) & !shared_bits(&root.join(super::LOCK_FILE));
        added_bits != 0
            && beginning(&path)
                .is_some_and(|text| !text.contains("luthier") && !text.contains("LUTH"))
    }
}

impl DataDir {
    /// Returns whether the directory at `path` has the entry `name`, and that is not a file of the
    /// user's under one of Luthier's names. A folder counts unless all of its content is the user's.
    ///
    /// Call it before you read a file of a directory that is not open. It changes nothing, and blocks.
    pub fn has_own(path: &Path, name: &str) -> bool {
        let entry = path.join(name);
        if is_vacant(&entry) || entry.symlink_metadata().is_err() {
            return entry.exists();
        }
        let Ok(ownership) = Ownership::load(path) else {
            // Opening the directory reports the fault.
            return true;
        };

        // Before the first use only the content can decide, and there is no ID yet.
        let Record { owned, foreign, .. } = &ownership.record;
        let alike = foreign
            .iter()
            .filter(|_| ownership.saved.is_none() && name != "id");
        ownership.owns(name)
            || owned
                .iter()
                .chain(alike)
                .any(|own| Path::new(own).starts_with(name))
    }

    /// Reserves the paths of a worker's files. A starting worker does so itself: call this to fail
    /// before anything else has started. Blocks.
    ///
    /// # Errors
    /// Fails if a file that Luthier did not create is at one of them.
    pub fn reserve_for_worker(&self) -> Result<(), Error> {
        self.reserve(Part::Worker)
    }

    /// Takes the paths of `part` for Luthier. Fails if a foreign file is at one of them.
    pub(crate) fn reserve(&self, part: Part) -> Result<(), Error> {
        let mut ownership = lock(&self.lock.ownership);
        ownership.reserve(part)?;
        ownership.save();
        Ok(())
    }

    /// Records what has been created, and forgets what has been removed.
    pub(crate) fn settle_reservations(&self) {
        lock(&self.lock.ownership).settle();
    }

    /// Returns whether there is something at `path`, and nothing of it is Luthier's.
    #[cfg(feature = "worker")]
    pub(crate) fn is_foreign(&self, path: &str) -> bool {
        let mut ownership = lock(&self.lock.ownership);
        ownership.adopt();

        // A purge leaves a listed folder behind if the user has files in it.
        let has_own_content = |own: &&String| {
            let listed = LAYOUT.iter().find(|(pattern, ..)| pattern == own);
            match listed {
                Some((.., proof @ Proof::Holds(_))) => {
                    proof.holds(&self.join(own.as_str()), &|_| true)
                }
                _ => true,
            }
        };
        let mut owned = ownership.record.owned.iter().filter(has_own_content);
        !is_vacant(&self.join(path)) && !owned.any(|own| Path::new(own).starts_with(path))
    }
}

/// Fails if `path` is a foreign file in a data directory. It needs no lock.
pub(crate) fn check_replaceable(path: &Path) -> Result<(), Error> {
    let mut parents = path.ancestors().skip(1).take(2);
    let Some(root) = parents.find(|dir| dir.join(FILE).exists()) else {
        return Ok(());
    };
    let inside = path.strip_prefix(root).unwrap_or(path).to_string_lossy();
    let is_candidate = LAYOUT.iter().any(|(pattern, ..)| fits(pattern, &inside));
    if !is_candidate || is_vacant(path) || Ownership::read(root)?.owns(&inside) {
        return Ok(());
    }
    Err(refusal(path))
}

/// Fails if the image store of the data directory `root` would take foreign files for its own.
#[cfg(all(feature = "oci", feature = "server"))]
pub(crate) fn check_image_store(root: &Path) -> Result<(), Error> {
    Ownership::read(root)?.reserve(Part::Images)
}

impl Ownership {
    /// Reads or derives the record, and writes nothing. Fails if opening the directory would
    /// overwrite a foreign file.
    pub(super) fn read(root: &Path) -> Result<Self, Error> {
        let mut ownership = Self::load(root)?;
        ownership.reserve(Part::Directory)?;
        Ok(ownership)
    }

    fn load(root: &Path) -> Result<Self, Error> {
        let saved = read_record(&root.join(FILE))?;
        let mut ownership = Self {
            root: root.to_owned(),
            record: saved.clone().unwrap_or_else(|| first_record(root)),
            saved,
            reserved: Vec::new(),
            may_write: false,
        };
        ownership.settle();
        Ok(ownership)
    }

    /// Returns whether `path` is Luthier's, or in a directory that is.
    pub(super) fn owns(&self, path: &str) -> bool {
        let mut above = Path::new(path).ancestors().filter_map(Path::to_str);
        above.any(|path| self.record.owned.contains(path))
    }

    /// Saves the record. Call it once the directory is locked.
    pub(super) fn locked(mut self) -> Result<Self, Error> {
        // The previous holder of the lock may have changed it.
        if read_record(&self.root.join(FILE))? != self.saved {
            self = Self::read(&self.root)?;
        }
        self.may_write = true;
        self.settle();
        Ok(self)
    }

    fn reserve(&mut self, part: Part) -> Result<(), Error> {
        // Listed first, because a part that runs may create more files.
        let mut taken = candidates(&self.root);
        taken.retain(|c| part.includes(c.part) && !is_vacant(&self.root.join(&c.path)));
        self.adopt();
        taken.retain(|c| !self.owns(&c.path) && !is_vacant(&self.root.join(&c.path)));
        if let Some(found) = taken.first() {
            return Err(refusal(&self.root.join(&found.path)));
        }

        if !self.reserved.contains(&part) {
            self.reserved.push(part);
        }
        Ok(())
    }

    /// Adds the candidates that have their proof.
    fn adopt(&mut self) {
        let Record { owned, foreign, .. } = &mut self.record;
        for found in candidates(&self.root) {
            if owned.contains(&found.path) || foreign.contains(&found.path) {
                continue;
            }
            if self.saved.is_some() && found.is_look_alike(&self.root) {
                continue;
            }
            let path = self.root.join(&found.path);
            let is_reserved = self.reserved.iter().any(|part| part.includes(found.part));
            let is_unfilled = is_reserved && found.proof.is_of_directory() && is_vacant(&path);
            if is_unfilled
                || found
                    .proof
                    .holds(&path, &|other| owned.iter().any(|own| fits(other, own)))
            {
                owned.insert(found.path);
            }
        }
    }

    fn settle(&mut self) {
        let may_exist = |path: &String| {
            let error = self
                .root
                .join(path)
                .symlink_metadata()
                .err()
                .map(|e| e.kind());
            !matches!(
                error,
                Some(io::ErrorKind::NotFound | io::ErrorKind::NotADirectory)
            )
        };
        self.record.owned.retain(may_exist);
        self.record
            .foreign
            .retain(|path| !is_vacant(&self.root.join(path)));
        self.adopt();
        self.save();
    }

    /// A failure is not fatal: on a full disk, only a running server can free space.
    fn save(&mut self) {
        if !self.may_write || self.saved.as_ref() == Some(&self.record) {
            return;
        }
        let path = self.root.join(FILE);
        let written = AtomicFile::create(&path).and_then(|mut file| {
            file.write_all(&serde_json::to_vec_pretty(&self.record)?)?;
            // The directory's user must be able to read it after a command under sudo.
            let user = fs::metadata(self.root.join(super::LOCK_FILE))?.uid();
            if file.as_file().metadata()?.uid() != user {
                fchown(file.as_file(), Some(user), None)?;
            }
            file.commit()
        });
        match written {
            Ok(()) => self.saved = Some(self.record.clone()),
            Err(error) => warn!("cannot update {}: {error}", path.display()),
        }
    }
}

impl Drop for Ownership {
    fn drop(&mut self) {
        // The directory may have been moved, deleted or replaced meanwhile.
        let current = read_record(&self.root.join(FILE)).ok().flatten();
        if self.may_write && current.is_some() && current == self.saved {
            self.settle();
        }
    }
}

fn refusal(path: &Path) -> Error {
    let message = message!(
        "{} is not known to be Luthier's, and Luthier needs that path: move it away, or choose \
         another directory with {DATA_DIR}",
        path.display()
    );
    Error::message(ErrorKind::DataDir, message)
}

/// Returns `None` if the record is missing or damaged.
fn read_record(path: &Path) -> Result<Option<Record>, Error> {
    let bytes = match fs::read(path) {
        Err(e) if e.kind() == io::ErrorKind::NotFound => return Ok(None),
        read => read.map_err(|e| explain(path, &e))?,
    };
    match serde_json::from_slice::<Record>(&bytes) {
        Ok(record) if record.version == VERSION => Ok(Some(record)),
        Ok(record) if record.version > VERSION => {
            let message = format!(
                "{} is of a newer version: use the release that wrote it",
                path.display()
            );
            Err(Error::message(ErrorKind::DataDir, message))
        }
        _ if Proof::Json("\"owned\"").holds(path, &|_| false) => Ok(None),
        _ => Err(refusal(path)),
    }
}

/// Returns the record for a directory that has none.
fn first_record(root: &Path) -> Record {
    let mut record = Record {
        version: VERSION,
        ..Record::default()
    };
    let mut alike = candidates(root);
    alike.retain(|c| {
        matches!(c.proof, Proof::Stored) || c.proof.holds(&root.join(&c.path), &|_| true)
    });
    let has = |path: &str| alike.iter().any(|c| c.path == path);
    let has_digits = |file: &str, count: usize| {
        has(file) && beginning(&root.join(file)).is_some_and(|id| id.trim().len() == count)
    };

    if has_digits("id", 8) || has_digits("id-copy", 8) || has_digits("agent/agent-id", 36) {
        // It has been used. A damaged ID has an error of its own, and users edit kubeconfigs.
        record.owned.insert("id".to_owned());
        if has("pki/admin.pem") && has("admin/peers.sock") {
            record.owned.insert("kubeconfig".to_owned());
        }
        record.foreign.extend(provided_keys(root));
        return record;
    }

    // Files were restored by hand, or another first start has begun.
    let is_prepared = has("store/identity") || has("pki/authority.pem") || has("lock-gate");
    // Images can be imported, and a takeover requested, before the first start.
    let has_images = root.join("containers/ingest").is_dir();
    for Candidate { path, part, .. } in &alike {
        let may_be_own = match part {
            Part::Images => has_images,
            Part::Docker => false,
            _ => path == "node-takeover" || (is_prepared && !KEYS.contains(&path.as_str())),
        };
        if !may_be_own {
            record.foreign.insert(path.clone());
        }
    }
    record
}

/// Returns the keys that are older than the ID, which the first use writes before any key.
fn provided_keys(root: &Path) -> Vec<String> {
    let modified = |path: &str| fs::metadata(root.join(path)).ok()?.modified().ok();
    let Some(first_use) = ["id", "id-copy"].into_iter().filter_map(modified).min() else {
        return Vec::new();
    };
    KEYS.into_iter()
        .filter(|key| modified(key).is_some_and(|time| time < first_use))
        .map(str::to_owned)
        .collect()
}

fn candidates(root: &Path) -> Vec<Candidate> {
    let mut found = Vec::new();
    for &(pattern, part, proof) in LAYOUT {
        let paths = matching(root, pattern).into_iter();
        found.extend(paths.map(|path| Candidate { path, part, proof }));
    }
    found
}

/// Returns the existing paths that fit a pattern.
fn matching(root: &Path, pattern: &str) -> Vec<String> {
    if !pattern.contains(['*', '#']) {
        let exists = root.join(pattern).symlink_metadata().is_ok();
        return Vec::from_iter(exists.then(|| pattern.to_owned()));
    }
    let (directory, last) = pattern.split_at(pattern.find('/').map_or(0, |at| at + 1));
    names(&root.join(directory))
        .filter(|name| fits(last, name))
        .map(|name| format!("{directory}{name}"))
        .collect()
}

/// Returns whether `path` is known to be vacant.
fn is_vacant(path: &Path) -> bool {
    luthier_fstree::is_vacant(path).unwrap_or(false)
}
