use luthier_env::{Disk, DiskFile};
use luthier_store::{Error, ErrorKind, Result};
use std::io;

/// Disks write so much at once, whole or not at all.
pub(crate) const SECTOR: usize = 512;
/// Large files are synced after each so many bytes: the sync of a commit waits for all that the disk has been given before.
pub(crate) const BURST: usize = 64 << 10;
/// A sector that was never written begins with zero; none of ours does.
const TAG: u8 = 0x48;
/// The version that is written. Every older one since the second last release is read.
const VERSION: u16 = 1;
/// What a file may need its reader to know, a bit each. There is nothing yet.
const FEATURES: u32 = 0;

/// The first sector of each file: tag, what it is, version, features, whose it is, which of its kind, length, checksum.
#[derive(Copy, Clone, Debug, PartialEq, Eq)]
pub(crate) struct Header {
    pub(crate) kind: [u8; 8],
    pub(crate) cluster: u64,
    pub(crate) number: u64,
    /// A file that is shorter was cut. 0: nothing is known of that.
    pub(crate) length: u64,
}

impl Header {
    pub(crate) fn encode(&self) -> [u8; SECTOR] {
        let mut sector = [0; SECTOR];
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
        let sum = crc32fast::hash(&sector[..SECTOR - 4]);
        sector[SECTOR - 4..].copy_from_slice(&sum.to_le_bytes());
        sector
    }

    /// Reads the header of `file`, which must be of `kind`, from a version that is known, and of `cluster` if one is given.
    pub(crate) fn read(
        file: &dyn DiskFile,
        name: &str,
        kind: [u8; 8],
        cluster: Option<u64>,
    ) -> Result<Self> {
        let mut s = [0; SECTOR];
        file.read(0, &mut s)
            .map_err(|e| io_error("open", name, e))?;
        let error = |kind, what: &str| {
            Err(Error::new(kind, "open").with_subject(format!("{name}: {what}")))
        };
        if s[0] != TAG || s[1..9] != kind {
            return error(ErrorKind::Corrupt, "not what its name says");
        }
        // before the checksum: a newer version may have its own
        if u16_at(&s, 9) > VERSION || u32_at(&s, 11) & !FEATURES != 0 {
            return error(ErrorKind::Unsupported, "written by a newer version");
        }
        if u32_at(&s, SECTOR - 4) != crc32fast::hash(&s[..SECTOR - 4]) {
            return error(ErrorKind::Corrupt, "damaged in its first sector");
        }
        let header = Self {
            kind,
            cluster: u64_at(&s, 15),
            number: u64_at(&s, 23),
            length: u64_at(&s, 31),
        };
        if file.len().map_err(|e| io_error("open", name, e))? < header.length {
            return error(ErrorKind::Corrupt, "shorter than it was made");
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

/// What a failure of the disk means to the store.
pub(crate) fn io_error(op: &'static str, name: &str, e: io::Error) -> Error {
    let kind = match e.kind() {
        io::ErrorKind::StorageFull | io::ErrorKind::QuotaExceeded => ErrorKind::NoSpace,
        io::ErrorKind::WouldBlock => ErrorKind::InUse,
        io::ErrorKind::UnexpectedEof | io::ErrorKind::InvalidData => ErrorKind::Corrupt,
        _ => ErrorKind::Unavailable,
    };
    let subject = match kind {
        ErrorKind::Unavailable => format!("{name}: {e}"), // no permission, say: nothing else here tells it
        _ => name.to_owned(),
    };
    Error::new(kind, op).with_subject(subject).with_source(e)
}

/// Writes a file so that it has its name only when it is whole and lasts.
pub(crate) fn publish(
    disk: &dyn Disk,
    name: &str,
    write: impl FnOnce(&mut dyn DiskFile) -> io::Result<()>,
) -> io::Result<Box<dyn DiskFile>> {
    let half = format!("{name}{HALF}");
    let mut file = disk.create(&half)?;
    let written = write(&mut *file)
        .and_then(|()| file.sync())
        .and_then(|()| disk.rename(&half, name))
        .and_then(|()| disk.sync());
    if let Err(e) = written {
        let _ = disk.remove(&half); // it may be space that is missing
        return Err(e);
    }
    Ok(file)
}

/// The end of the name of a file that is not whole. Whoever opens the directory removes such files.
pub(crate) const HALF: &str = ".new";
