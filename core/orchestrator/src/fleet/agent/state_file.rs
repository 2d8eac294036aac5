//! The files in which an agent keeps facts about its runs: JSON objects with a magic and a version.

use luthier_env::{Disk, replace_disk_file};
use serde::{Deserialize, Serialize, de::DeserializeOwned};
use std::io;

pub(super) struct StateFile {
    pub(super) name: &'static str,
    pub(super) magic: &'static str,
    pub(super) version: u32,
    pub(super) max_bytes: u64,
}

#[derive(Serialize, Deserialize)]
struct Envelope<T> {
    magic: String,
    version: u32,
    #[serde(flatten)]
    content: T,
}

impl StateFile {
    pub(super) fn read<T: DeserializeOwned>(&self, disk: &dyn Disk) -> io::Result<T> {
        let file = disk.open(self.name)?;
        let mut json = vec![0; file.len()?.min(self.max_bytes) as usize];
        file.read(0, &mut json)?;

        let saved: Envelope<T> = serde_json::from_slice(&json)?;
        if saved.magic != self.magic || saved.version > self.version {
            return Err(io::Error::other("it has a foreign or newer format"));
        }
        Ok(saved.content)
    }

    /// Replaces the file, and blocks until that is durable.
    pub(super) fn write(&self, disk: &dyn Disk, content: &impl Serialize) -> io::Result<()> {
        let json = serde_json::to_vec(&Envelope {
            magic: self.magic.to_owned(),
            version: self.version,
            content,
        })?;
        replace_disk_file(disk, self.name, |file| file.write(0, &json)).map(drop)
    }
}
