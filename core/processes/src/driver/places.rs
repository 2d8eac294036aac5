//! The directories of kept places.

use crate::run_dir::create_private;
use std::{fs::File, io, path::PathBuf};

/// The folder with a directory for each place, from its first run until its release.
#[derive(Clone, Debug)]
pub(super) struct Places(pub(super) PathBuf);

impl Places {
    /// Returns the directory of `place`, and creates it if it is missing.
    pub(super) fn open(&self, place: &str) -> io::Result<PathBuf> {
        let directory = self.directory(place)?;
        create_private(&directory)?;

        // A run that syncs its files cannot know that the directories above them are new too. They
        // are this folder, the driver's, and the one that has that.
        for parent in self.0.ancestors().take(3) {
            File::open(parent)?.sync_all()?;
        }
        Ok(directory)
    }

    /// Deletes the directory of `place`, if it exists.
    pub(super) fn remove(&self, place: &str) -> io::Result<()> {
        luthier_fstree::remove(self.directory(place)?)?;

        // The fleet forgets a released place, so a power cut must not bring it back.
        match File::open(&self.0) {
            Err(error) if error.kind() == io::ErrorKind::NotFound => Ok(()),
            folder => folder?.sync_all(),
        }
    }

    fn directory(&self, place: &str) -> io::Result<PathBuf> {
        let is_allowed = |c: char| matches!(c, 'a'..='z' | '0'..='9' | '-');
        if place.is_empty() || !place.chars().all(is_allowed) {
            let why = format!("the place {place:?} is not lowercase letters, digits and hyphens");
            return Err(io::Error::new(io::ErrorKind::InvalidInput, why));
        }
        Ok(self.0.join(place))
    }
}
