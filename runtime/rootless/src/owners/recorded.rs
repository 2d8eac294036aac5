//! A read-only view of the record of [`Owners`](super::Owners).

use super::{HEADER, Key, Ownership, child_key, parse_line};
use crate::{Error, error::during};
use std::{
    collections::BTreeMap,
    fs::File,
    io::{self, BufRead, BufReader},
    path::Path,
};

/// The real owners of the files that were [handed back](crate::Owners::hand_back), for a program
/// that copies them meanwhile. It takes 28 bytes of memory for each file.
#[derive(Debug, Default)]
pub struct RecordedOwners {
    /// User, group and mode, ordered by key.
    files: Vec<(Key, [u32; 3])>,
    capabilities: BTreeMap<Key, Vec<u8>>,
}

impl RecordedOwners {
    /// Reads a record. A missing one has no files. Blocks.
    ///
    /// # Errors
    /// The record is unreadable or damaged.
    pub fn read(record: &Path) -> Result<Self, Error> {
        match File::open(record).and_then(Self::parse) {
            Err(error) if error.kind() == io::ErrorKind::NotFound => Ok(Self::default()),
            read => read.map_err(during(format!("read {}", record.display()))),
        }
    }

    /// Returns what [`restore`](crate::Owners::restore) would give to a file that now has this
    /// owner and `st_mode`. `path` begins with the last name of one of the directories.
    pub fn get(&self, path: &Path, user: u32, group: u32, mode: u32) -> Option<Ownership> {
        let found = Ownership {
            user,
            group,
            mode,
            capabilities: Vec::new(),
        };
        let key = path
            .iter()
            .fold(Key::default(), |parent, name| child_key(&parent, name));
        let position = self.files.binary_search_by_key(&key, |file| file.0).ok()?;

        let [user, group, mode] = self.files[position].1;
        let capabilities = self.capabilities.get(&key).cloned().unwrap_or_default();
        let recorded = Ownership {
            user,
            group,
            mode,
            capabilities,
        };
        recorded.fits(&found).then_some(recorded)
    }

    fn parse(file: File) -> io::Result<Self> {
        let damaged = || io::Error::other("it is damaged or of a newer version");
        let mut lines = BufReader::new(file).lines();
        if lines.next().transpose()?.as_deref() != Some(HEADER.trim_end()) {
            return Err(damaged());
        }

        let mut all = Self::default();
        for line in lines {
            let (key, file) = parse_line(&line?).ok_or_else(damaged)?;
            all.files.push((key, [file.user, file.group, file.mode]));
            if !file.capabilities.is_empty() {
                all.capabilities.insert(key, file.capabilities);
            }
        }
        all.files.sort_unstable();
        Ok(all)
    }
}
