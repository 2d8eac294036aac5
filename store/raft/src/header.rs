//! The header that every data file starts with, and atomic file creation.

use luthier_env::DiskFile;
use luthier_store::{Error, ErrorKind, Result};
use std::io;

/// The unit that disks write atomically.
pub(crate) const SECTOR_BYTES: usize = 512;
/// Bytes written between syncs of a large file, because a commit's sync waits for all earlier
/// writes to the disk.
pub(crate) const SYNC_INTERVAL_BYTES: usize = 256 << 10;
/// The first byte of a header. Non-zero, because an unwritten sector starts with zero.
const TAG: u8 = 0x48;
/// The format version that is written. Every older version since the second-to-last release can be
/// read.
const VERSION: u16 = 1;
/// The bit set of features that a file may require of its reader. None is defined yet.
const FEATURES: u32 = 0;

/// The first sector of every file: tag, file kind, version, features, cluster ID, a number that
/// depends on the kind, length and checksum.
#[derive(Copy, Clone, Debug, PartialEq, Eq)]
pub(crate) struct Header {
    pub(crate) kind: [u8; 8],
    pub(crate) cluster: u64,
    pub(crate) number: u64,
    /// The minimum length of the file, below which it is truncated, or 0 if unknown.
    pub(crate) length: u64,
}

impl Header {
    pub(crate) fn encode(&self) -> [u8; SECTOR_BYTES] {
        let mut sector = [0; SECTOR_BYTES];
        let fields: [&[u8]; 7] = [
            &[TAG],
            &self.kind,
            &VERSION.to_le_bytes(),
            &FEATURES.to_le_bytes(),
            &self.cluster.to_le_bytes(),
            &self.number.to_le_bytes(),
            &self.length.to_le_bytes(),
        ];
        let fields = fields.concat();
        sector[..fields.len()].copy_from_slice(&fields);
        let sum = crc32fast::hash(&sector[..SECTOR_BYTES - 4]);
        sector[SECTOR_BYTES - 4..].copy_from_slice(&sum.to_le_bytes());
        sector
    }

    /// Reads the header of `file`, and checks its kind, its version and, if given, its cluster.
    pub(crate) fn read(
        file: &dyn DiskFile,
        name: &str,
        kind: [u8; 8],
        cluster: Option<u64>,
    ) -> Result<Self> {
        let mut s = [0; SECTOR_BYTES];
        file.read(0, &mut s)
            .map_err(|e| io_error("open", name, e))?;
        let error = |kind, what: &str| {
            Err(Error::new(kind, "open").with_subject(format!("{name}: {what}")))
        };
        if s[0] != TAG || s[1..9] != kind {
            return error(
                ErrorKind::Corrupt,
                "the header does not match the file name",
            );
        }
        // Check this before the checksum, which a newer version may compute differently.
        if u16_at(&s, 9) > VERSION || u32_at(&s, 11) & !FEATURES != 0 {
            return error(ErrorKind::Unsupported, "written by a newer version");
        }
        if u32_at(&s, SECTOR_BYTES - 4) != crc32fast::hash(&s[..SECTOR_BYTES - 4]) {
            return error(ErrorKind::Corrupt, "the header is corrupt");
        }
        let header = Self {
            kind,
            cluster: u64_at(&s, 15),
            number: u64_at(&s, 23),
            length: u64_at(&s, 31),
        };
        if file.len().map_err(|e| io_error("open", name, e))? < header.length {
            return error(
                ErrorKind::Corrupt,
                "the file is shorter than its header specifies",
            );
        }
        if cluster.is_some_and(|c| c != header.cluster) {
            return error(
                ErrorKind::Foreign,
                "copied here from another data directory?",
            );
        }
        Ok(header)
    }
}

pub(crate) fn u16_at(b: &[u8], at: usize) -> u16 {
    b[at..at + 2]
        .iter()
        .rev()
        .fold(0, |n, b| n << 8 | u16::from(*b))
}
pub(crate) fn u32_at(b: &[u8], at: usize) -> u32 {
    b[at..at + 4]
        .iter()
        .rev()
        .fold(0, |n, b| n << 8 | u32::from(*b))
}
pub(crate) fn u64_at(b: &[u8], at: usize) -> u64 {
    b[at..at + 8]
        .iter()
        .rev()
        .fold(0, |n, b| n << 8 | u64::from(*b))
}

/// Converts an I/O error to a store error.
pub(crate) fn io_error(op: &'static str, name: &str, e: io::Error) -> Error {
    let kind = match e.kind() {
        io::ErrorKind::StorageFull | io::ErrorKind::QuotaExceeded => ErrorKind::NoSpace,
        io::ErrorKind::WouldBlock => ErrorKind::InUse,
        io::ErrorKind::UnexpectedEof | io::ErrorKind::InvalidData => ErrorKind::Corrupt,
        _ => ErrorKind::Unavailable,
    };
    Error::new(kind, op).with_subject(name).with_source(e)
}

/// The name suffix of incomplete files, which are removed when the directory is opened.
/// [`luthier_env::replace_disk_file`] uses it too.
pub(crate) const TEMP_SUFFIX: &str = ".new";
