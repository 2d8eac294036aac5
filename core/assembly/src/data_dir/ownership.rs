//! The record of the files in a data directory that are Luthier's.
//!
//! A part reserves its free paths before it starts, so that a crash leaves nothing unrecorded.
//! Those that it has not used are given up once it runs, because the user may take them later.
//!
//! Paths are relative, so the record holds for a moved or copied directory. Without a record, a
//! directory that has been used is adopted by the proofs of the [layout](super::layout).

mod removal;
#[cfg(test)]
mod tests;

use super::{
    DataDir, explain,
    layout::{self, LAYOUT, Part, Proof},
};
use crate::{Error, ErrorKind};
use luthier_env::{AtomicFile, lock};
use serde::{Deserialize, Serialize};
use std::{
    collections::BTreeSet,
    fs::{self, File},
    io::{self, Read, Write},
    os::unix::fs::{FileTypeExt, MetadataExt, fchown},
    path::{Path, PathBuf},
};

const FILE: &str = "luthier-owned.json";
const VERSION: u32 = 1;
const MAX_PROOF_BYTES: u64 = 32 << 10;

#[derive(Clone, Debug, Default, PartialEq, Deserialize, Serialize)]
#[serde(default)]
struct Record {
    version: u32,
    owned: BTreeSet<String>,
    /// The candidates that were there before the first use, whatever they look like.
    foreign: BTreeSet<String>,
}

/// The record of an open directory. Dropping it gives up the unused reservations.
#[derive(Debug)]
pub(super) struct Ownership {
    root: PathBuf,
    record: Record,
    saved: Option<Record>,
    may_write: bool,
}

/// An existing file at a path of the layout.
struct Candidate {
    path: String,
    part: Part,
    proof: Proof,
}

impl DataDir {
    /// Reserves the paths of a worker's files. A starting worker does so itself: call this to fail
    /// before anything else has started. Blocks.
    ///
    /// # Errors
    /// Fails if a file that Luthier did not create is at one of them.
    pub fn reserve_for_worker(&self) -> Result<(), Error> {
        self.reserve(Part::Worker)
    }

    /// Records the free paths of `part` as Luthier's. Fails if a foreign file is at another.
    pub(crate) fn reserve(&self, part: Part) -> Result<(), Error> {
        let mut ownership = lock(&self.lock.ownership);
        ownership.reserve(part)?;
        ownership.save();
        Ok(())
    }

    /// Records what has been created, and gives up the other reservations.
    pub(crate) fn settle_reservations(&self) {
        lock(&self.lock.ownership).settle();
    }

    /// Returns a function that records a path which Luthier has created, if it is in the directory.
    /// The function does not keep the directory locked.
    #[cfg(feature = "worker")]
    pub(crate) fn recorder(&self) -> impl Fn(&Path) + Send + Sync + use<> {
        let held = std::sync::Arc::downgrade(&self.lock);
        move |path: &Path| {
            let Some(held) = held.upgrade() else { return };
            let mut ownership = lock(&held.ownership);
            if let Ok(inside) = path.strip_prefix(&ownership.root) {
                ownership
                    .record
                    .owned
                    .insert(inside.to_string_lossy().into_owned());
                ownership.save();
            }
        }
    }

    /// Returns whether there is something at `path`, and nothing of it is Luthier's.
    #[cfg(feature = "worker")]
    pub(crate) fn is_foreign(&self, path: &str) -> bool {
        let mut ownership = lock(&self.lock.ownership);
        ownership.adopt();
        let mut owned = ownership.record.owned.iter();
        !is_vacant(&self.join(path)) && !owned.any(|own| Path::new(own).starts_with(path))
    }
}

impl Ownership {
    /// Reads or derives the record, and writes nothing. Fails if opening the directory would
    /// overwrite a foreign file.
    pub(super) fn read(root: &Path) -> Result<Self, Error> {
        let saved = read_record(&root.join(FILE))?;
        let mut ownership = Self {
            root: root.to_owned(),
            record: saved.clone().unwrap_or_else(|| first_record(root)),
            saved,
            may_write: false,
        };
        ownership.settle();
        ownership.reserve(Part::Directory)?;
        Ok(ownership)
    }

    pub(super) fn owns(&self, path: &str) -> bool {
        self.record.owned.contains(path)
    }

    /// Saves the record. Call it once the directory is locked.
    pub(super) fn locked(mut self) -> Self {
        self.may_write = true;
        self.adopt();
        self.save();
        self
    }

    fn reserve(&mut self, part: Part) -> Result<(), Error> {
        let is_in_the_way = |c: &Candidate| c.part == part && !is_vacant(&self.root.join(&c.path));
        let taken = Vec::from_iter(candidates(&self.root).into_iter().filter(is_in_the_way));
        self.adopt();
        if let Some(found) = taken.iter().find(|c| !self.record.owned.contains(&c.path)) {
            let message = format!(
                "{} is not known to be Luthier's, and Luthier needs that path: move it away, or \
                 choose another directory with `data_dir`",
                self.root.join(&found.path).display()
            );
            return Err(Error::message(ErrorKind::DataDir, message));
        }

        for (path, ..) in LAYOUT.iter().filter(|(_, user, _)| *user == part) {
            self.record.foreign.remove(*path);
            self.record.owned.insert((*path).to_owned());
        }
        Ok(())
    }

    /// Adds the candidates that have their proof.
    fn adopt(&mut self) {
        let Record { owned, foreign, .. } = &mut self.record;
        for found in candidates(&self.root) {
            let is_known = owned.contains(&found.path) || foreign.contains(&found.path);
            if !is_known && found.is_proven(&self.root) {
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
        self.record.foreign.retain(may_exist);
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

impl Candidate {
    fn is_proven(&self, root: &Path) -> bool {
        let path = root.join(&self.path);
        match self.proof {
            Proof::Content(test) => beginning(&path).is_some_and(|text| test(&text)),
            Proof::With(other) => root.join(other).exists(),
            Proof::Socket => path
                .metadata()
                .is_ok_and(|found| found.file_type().is_socket()),
            Proof::Stored => false,
        }
    }
}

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
        _ => {
            let path = path.display();
            let message = format!(
                "{path} is damaged. To recover, remove {path} and Luthier \
                 recognizes its files by their content"
            );
            Err(Error::message(ErrorKind::DataDir, message))
        }
    }
}

/// Returns the record for a directory that has none.
fn first_record(root: &Path) -> Record {
    let mut record = Record {
        version: VERSION,
        ..Record::default()
    };
    let found = candidates(root);
    let has = |path: &str| found.iter().any(|c| c.path == path && c.is_proven(root));
    let has_id = |file: &str| {
        has(file) && beginning(&root.join(file)).is_some_and(|id| id.trim().len() == 8)
    };

    if has_id("id") || has_id("id-copy") || has("agent/agent-id") {
        // An earlier release has used it. A damaged ID has an error of its own.
        record.owned.insert("id".to_owned());
        return record;
    }

    // Files were restored by hand, or another first start has just begun.
    let is_prepared = has("store/identity") || has("pki/authority.pem") || has("lock-gate");
    for candidate in &found {
        // Images can be imported, and a takeover requested, before the first start.
        let may_be_own = matches!(candidate.proof, Proof::With(_))
            || candidate.path == "node-takeover"
            || (is_prepared && !candidate.path.starts_with("pki/"));
        if !(may_be_own && candidate.is_proven(root)) {
            record.foreign.insert(candidate.path.clone());
        }
    }
    record
}

fn candidates(root: &Path) -> Vec<Candidate> {
    let mut found = Vec::new();
    for &(pattern, part, proof) in LAYOUT {
        let paths = matching(root, pattern).into_iter();
        found.extend(paths.map(|path| Candidate { path, part, proof }));
    }
    found
}

/// Returns the existing paths that fit a pattern. What cannot be listed is not Luthier's to touch.
fn matching(root: &Path, pattern: &str) -> Vec<String> {
    if !pattern.contains(['*', '#']) {
        return Vec::from_iter(root.join(pattern).exists().then(|| pattern.to_owned()));
    }
    let (directory, last) = pattern.split_at(pattern.find('/').map_or(0, |at| at + 1));
    let entries = fs::read_dir(root.join(directory))
        .into_iter()
        .flatten()
        .flatten();
    entries
        .filter_map(|entry| entry.file_name().into_string().ok())
        .filter(|name| layout::fits(last.as_bytes(), name.as_bytes()))
        .map(|name| format!("{directory}{name}"))
        .collect()
}

/// Returns the beginning of a regular file. A FIFO is not opened.
fn beginning(path: &Path) -> Option<String> {
    let file = path.is_file().then(|| File::open(path))?.ok()?;
    let mut bytes = Vec::new();
    file.take(MAX_PROOF_BYTES).read_to_end(&mut bytes).ok()?;
    Some(String::from_utf8_lossy(&bytes).into_owned())
}

/// Returns whether `path` is missing, an empty directory, or the root of an empty disk.
fn is_vacant(path: &Path) -> bool {
    match fs::read_dir(path) {
        Ok(mut entries) => entries.all(|entry| entry.is_ok_and(|e| e.file_name() == "lost+found")),
        Err(error) => error.kind() == io::ErrorKind::NotFound,
    }
}
