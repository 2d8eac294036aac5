//! Bytes and inodes.

use std::{fs, ops::Add};

/// An amount of storage.
#[derive(Copy, Clone, Debug, Default, PartialEq, Eq)]
pub struct Usage {
    /// The space in bytes.
    pub bytes: u64,
    /// The number of files of any type.
    pub inodes: u64,
}

impl Usage {
    /// Returns the usage of one file, by its length.
    pub fn of_file(file: &fs::Metadata) -> Self {
        Self {
            bytes: file.len(),
            inodes: 1,
        }
    }
}

impl Add for Usage {
    type Output = Self;

    fn add(self, other: Self) -> Self {
        Self {
            bytes: self.bytes.saturating_add(other.bytes),
            inodes: self.inodes.saturating_add(other.inodes),
        }
    }
}
