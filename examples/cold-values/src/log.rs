//! The write-ahead log: numbered segments of records. A record is a length, a CRC-32 and one command.

use bytes::{Buf, BufMut, Bytes};
use luthier_env::{Disk, DiskFile};
use luthier_store::{Command, Error, ErrorKind, Result};
use std::io;

/// The segment of the log that is written to.
#[derive(Debug)]
pub struct Log {
    file: Box<dyn DiskFile>,
    pub(crate) bytes: u64,
}

impl Log {
    /// Begins the segment of this number.
    pub fn create(disk: &dyn Disk, segment: u64) -> Result<Self> {
        let file = disk.create(&name(segment)).map_err(failed)?;
        disk.sync().map_err(failed)?;
        Ok(Self { file, bytes: 0 })
    }

    /// One write and one fdatasync. After an error, which is `Indeterminate`, nothing more may be appended.
    pub fn append(&mut self, commands: &[Command]) -> Result<()> {
        let mut records = Vec::new();
        for body in commands.iter().map(Command::encode) {
            records.put_u64(body.len() as u64);
            records.put_u32(crc32fast::hash(&body));
            records.put(body);
        }
        let unknown = |e| Error::new(ErrorKind::Indeterminate, "append").with_source(e);
        self.file.write(self.bytes, &records).map_err(unknown)?;
        self.bytes += records.len() as u64;
        self.file.sync().map_err(unknown)
    }
}

/// The numbers of the segments, in order.
pub(crate) fn segments(disk: &dyn Disk) -> Result<Vec<u64>> {
    let number = |name: &String| name.strip_suffix(".log")?.parse().ok();
    Ok(disk
        .list()
        .map_err(failed)?
        .iter()
        .filter_map(number)
        .collect())
}

/// The commands of a segment. Only the `last` may end in a torn record.
pub(crate) fn read(disk: &dyn Disk, segment: u64, last: bool) -> Result<Vec<Command>> {
    let corrupt = || Error::new(ErrorKind::Corrupt, "replay").with_subject(name(segment));
    let file = disk.open(&name(segment)).map_err(|e| match e.kind() {
        io::ErrorKind::NotFound => corrupt().with_source(e),
        _ => failed(e),
    })?;
    let mut content = vec![0; file.len().map_err(failed)? as usize];
    file.read(0, &mut content).map_err(failed)?;
    let (mut rest, mut commands) = (Bytes::from(content), Vec::new());
    while !rest.is_empty() {
        match next_record(&mut rest) {
            Some(body) => commands.push(Command::decode(body)?),
            None if last => break,
            None => return Err(corrupt()),
        }
    }
    Ok(commands)
}

pub(crate) fn remove(disk: &dyn Disk, segment: u64) -> Result<()> {
    disk.remove(&name(segment)).map_err(failed)
}

fn next_record(rest: &mut Bytes) -> Option<Bytes> {
    let length = rest.try_get_u64().ok()? as usize;
    let checksum = rest.try_get_u32().ok()?;
    // not 0: a sector that was never written would pass for empty records
    let body = (1..=rest.len())
        .contains(&length)
        .then(|| rest.split_to(length))?;
    (crc32fast::hash(&body) == checksum).then_some(body)
}

fn name(segment: u64) -> String {
    format!("{segment:020}.log")
}

fn failed(error: io::Error) -> Error {
    Error::new(ErrorKind::Unavailable, "use the log").with_source(error)
}
