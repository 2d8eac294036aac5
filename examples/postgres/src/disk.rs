//! The files in a member's kept place. A crash at any moment leaves them consistent.

use crate::failover::Term;
use luthier::{env::replace_file, fleet::files};
use serde::de::DeserializeOwned;
use std::{
    fs::{self, File},
    io::{ErrorKind, Result},
    path::{Path, PathBuf},
};

const HIGHEST_TERM: &str = "highest-term";
const DATA: &str = "data";
/// It is in the data directory, so that a base backup has that of its source.
const FOLLOWED_TERM: &str = "data/followed-term.json";
const NEW_DATA: &str = "data.new";
const OLD_DATA: &str = "data.old";

pub(crate) struct Disk(PathBuf);

impl Disk {
    pub(crate) fn new(place: impl Into<PathBuf>) -> Self {
        Self(place.into())
    }

    /// Returns PostgreSQL's data directory, which is whole if it exists.
    pub(crate) fn data(&self) -> PathBuf {
        self.0.join(DATA)
    }

    pub(crate) fn has_data(&self) -> Result<bool> {
        self.data().try_exists()
    }

    /// Records that the member has been in a term, and returns the highest that it has been in.
    pub(crate) fn enter_term(&self, number: u64) -> Result<u64> {
        let path = self.0.join(HIGHEST_TERM);
        let highest = number.max(read_or_default(&path)?);
        replace_file(&path, highest.to_string().as_bytes())?;
        Ok(highest)
    }

    /// Returns the term of the last primary whose WAL begins with all of this disk's.
    pub(crate) fn followed_term(&self) -> Result<Term> {
        read_or_default(&self.0.join(FOLLOWED_TERM))
    }

    pub(crate) fn set_followed_term(&self, term: &Term) -> Result<()> {
        replace_file(&self.0.join(FOLLOWED_TERM), &serde_json::to_vec(term)?)
    }

    /// Returns a free path for a new data directory.
    pub(crate) fn prepare_copy(&self) -> Result<PathBuf> {
        let path = self.0.join(NEW_DATA);
        files::remove(&path)?;
        Ok(path)
    }

    /// Replaces the data with the new directory, which must be complete and synced.
    #[expect(clippy::disallowed_methods, reason = "moves directories")]
    pub(crate) fn adopt_copy(&self) -> Result<()> {
        let old = self.0.join(OLD_DATA);
        if self.has_data()? {
            files::remove(&old)?;
            fs::rename(self.data(), &old)?;
        }
        fs::rename(self.0.join(NEW_DATA), self.data())?;
        File::open(&self.0)?.sync_all()?;
        files::remove(&old)
    }
}

fn read_or_default<T: DeserializeOwned + Default>(path: &Path) -> Result<T> {
    match fs::read(path) {
        Err(error) if error.kind() == ErrorKind::NotFound => Ok(T::default()),
        json => Ok(serde_json::from_slice(&json?)?),
    }
}
