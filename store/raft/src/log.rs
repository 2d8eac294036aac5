//! The write-ahead log (WAL).
//!
//! Records are written as whole pages of 4 KiB, with `O_DIRECT` where the file system supports it.

use crate::header::{
    Header, SECTOR_BYTES, SYNC_INTERVAL_BYTES, TEMP_SUFFIX, io_error, u32_at, u64_at,
};
use luthier_env::{Disk, DiskFile};
use luthier_store::{Error, ErrorKind, Result, Revision};
use std::{
    collections::VecDeque,
    io,
    sync::{
        Arc,
        atomic::{AtomicBool, Ordering},
    },
};

/// A member's write-ahead log, stored as a sequence of segment files.
///
/// A segment is zero-filled before use, so an append changes no file metadata and one fdatasync
/// makes it durable. A record starts at a sector boundary, and each of its sectors starts with a
/// non-zero tag.
///
/// A record with a sector that is still zero was torn by a crash before it was acknowledged, and is
/// discarded. A complete record with a bad checksum, or a gap before a later record, means that
/// acknowledged data is corrupt, and the WAL does not open.
#[derive(Debug)]
pub(crate) struct Wal {
    disk: Arc<dyn Disk>,
    cluster: u64,
    /// The number, last index and length of each full segment, oldest first.
    full: VecDeque<(u64, u64, u64)>,
    active: Segment,
    last_index: u64,
    /// The revision in the last record.
    revision: Revision,
    /// The file and byte offset of the torn record that was discarded on open, if any.
    pub(crate) torn: Option<(String, u64)>,
}

/// The segment that records are appended to.
#[derive(Debug)]
struct Segment {
    number: u64,
    file: Box<dyn DiskFile>,
    /// The offset of the next record.
    at: u64,
    end: u64,
    /// The bytes of the current page before `at`. Pages are written whole, as the page cache would
    /// write them.
    page: Vec<u8>,
    /// The end offset of the remains of a torn record, or 0.
    torn: u64,
}

/// A record read from the WAL.
#[derive(Debug, PartialEq, Eq)]
pub(crate) struct Record {
    /// The store's revision when the record was written.
    pub(crate) revision: Revision,
    pub(crate) body: Vec<u8>,
}

const MAGIC: [u8; 8] = *b"LUTHRLOG";
/// Maximum size of the first segment. Small, because a new store waits for it to be filled.
const MAX_FIRST_SEGMENT_BYTES: u64 = 2 << 20;
const PAGE_BYTES: usize = 4096;
/// Capacity that the write buffer keeps after a larger record.
const MAX_KEPT_BUFFER_BYTES: usize = 256 << 10;
const FIRST_SECTOR_TAG: u8 = 0x5A;
const NEXT_SECTOR_TAG: u8 = 0xA5;
/// Record bytes per sector, after the one-byte tag.
const SECTOR_PAYLOAD_BYTES: usize = SECTOR_BYTES - 1;
/// Size of a record header: length, revision, body checksum and header checksum.
const RECORD_HEADER_BYTES: usize = 20;

fn name(number: u64) -> String {
    format!("log-{number:016x}")
}

fn number_of(name: &str) -> Option<u64> {
    u64::from_str_radix(name.strip_prefix("log-")?, 16).ok()
}

/// Creates a zero-filled, durable segment. Takes a few milliseconds.
///
/// The zeros are synced in small batches, so that no commit waits behind many of them, until
/// `awaited` signals that the member needs the segment.
fn create_segment(
    disk: &dyn Disk,
    cluster: u64,
    number: u64,
    size: u64,
    awaited: &AtomicBool,
) -> io::Result<Box<dyn DiskFile>> {
    let zeros = vec![0; SYNC_INTERVAL_BYTES.min(size as usize)];
    luthier_env::replace_disk_file(disk, &name(number), |file| {
        for at in (0..size).step_by(SYNC_INTERVAL_BYTES) {
            file.write_direct(at, &zeros[..SYNC_INTERVAL_BYTES.min((size - at) as usize)])?;
            if !awaited.load(Ordering::Relaxed) && at + (SYNC_INTERVAL_BYTES as u64) < size {
                file.sync()?;
            }
        }
        let header = Header {
            kind: MAGIC,
            cluster,
            number,
            length: size,
        };
        file.write(0, &header.encode())
    })
}

/// Encodes a record as whole sectors, and appends them to `out`, which must hold whole sectors.
fn frame(revision: Revision, body: &[u8], out: &mut Vec<u8>) {
    out.push(FIRST_SECTOR_TAG);
    let head = out.len();
    out.extend((body.len() as u32).to_le_bytes());
    out.extend(revision.0.to_le_bytes());
    out.extend(crc32fast::hash(body).to_le_bytes());
    out.extend(crc32fast::hash(&out[head..]).to_le_bytes());

    let (first, rest) = body.split_at(body.len().min(SECTOR_PAYLOAD_BYTES - RECORD_HEADER_BYTES));
    out.extend_from_slice(first);
    for part in rest.chunks(SECTOR_PAYLOAD_BYTES) {
        out.push(NEXT_SECTOR_TAG);
        out.extend_from_slice(part);
    }
    // Pad the last sector, because only whole sectors are written.
    out.resize(out.len().next_multiple_of(SECTOR_BYTES), 0);
}

/// Returns the on-disk size of a record with a body of this length.
fn framed_len(body: usize) -> u64 {
    ((RECORD_HEADER_BYTES + body).div_ceil(SECTOR_PAYLOAD_BYTES) * SECTOR_BYTES) as u64
}

#[derive(Debug, PartialEq, Eq)]
enum ReadResult {
    Complete(Record, usize),
    /// The record was not completely written.
    Torn,
    /// The record was completely written but fails validation. Has its revision if that is
    /// readable.
    Corrupt(Option<Revision>),
}

fn read(data: &[u8], at: usize) -> ReadResult {
    let sectors = &data[at..];
    match sectors.first() {
        None | Some(0) => return ReadResult::Torn,
        Some(&FIRST_SECTOR_TAG) => {}
        Some(_) => return ReadResult::Corrupt(None),
    }
    let Some(head) = sectors.get(1..=RECORD_HEADER_BYTES) else {
        return ReadResult::Corrupt(None);
    };
    if u32_at(head, 16) != crc32fast::hash(&head[..16]) {
        return ReadResult::Corrupt(None);
    }
    let length = u32_at(head, 0) as usize;
    let revision = Revision(u64_at(head, 4));
    let Some(sectors) = sectors.get(..framed_len(length) as usize) else {
        return ReadResult::Corrupt(Some(revision));
    };
    let tags = || sectors.iter().step_by(SECTOR_BYTES).skip(1);
    if tags().any(|t| *t == 0) {
        return ReadResult::Torn;
    }
    let mut body = Vec::with_capacity(length + SECTOR_BYTES);
    for (i, sector) in sectors.chunks(SECTOR_BYTES).enumerate() {
        body.extend_from_slice(&sector[if i == 0 { 1 + RECORD_HEADER_BYTES } else { 1 }..]);
    }
    body.truncate(length);
    if tags().any(|t| *t != NEXT_SECTOR_TAG) || crc32fast::hash(&body) != u32_at(head, 12) {
        return ReadResult::Corrupt(Some(revision));
    }
    ReadResult::Complete(Record { revision, body }, at + sectors.len())
}

impl Wal {
    /// Opens or creates the WAL, and passes each record with its segment number to `each`, which
    /// returns the record's last entry index, if any.
    pub(crate) fn open(
        disk: Arc<dyn Disk>,
        cluster: u64,
        size: u64,
        mut each: impl FnMut(u64, Record) -> Result<Option<u64>>,
    ) -> Result<Self> {
        let mut numbers = numbers(&*disk).map_err(|e| io_error("open", "log", e))?;
        if numbers.is_empty() {
            create_segment(
                &*disk,
                cluster,
                1,
                size.clamp(Self::needs(0), MAX_FIRST_SEGMENT_BYTES),
                &true.into(),
            )
            .map_err(|e| io_error("open", &name(1), e))?;
            numbers.push(1);
        }
        let mut full = VecDeque::new();
        let mut active = None::<Segment>;
        let mut newest = Revision(0);
        let mut last_index = 0;
        let mut data = Vec::new();
        for number in numbers {
            let name = name(number);
            let failed = |e| io_error("open", &name, e);
            let file = disk.open(&name).map_err(failed)?;
            let header = Header::read(&*file, &name, MAGIC, Some(cluster))?;
            if header.number != number {
                let what = format!("{name}: it is a copy of {}", self::name(header.number));
                return Err(corrupt(what));
            }
            data.resize(file.len().map_err(failed)? as usize, 0);
            file.read(0, &mut data).map_err(failed)?;
            let mut at = SECTOR_BYTES;
            loop {
                match read(&data, at) {
                    ReadResult::Complete(record, next) => {
                        // This record was written only after the previous segment was full and
                        // durable.
                        if let Some(before) = active.take() {
                            before.check_followed_by(
                                number,
                                lost_revisions(newest, Some(record.revision)),
                            )?;
                            full.push_back((before.number, last_index, before.end));
                        }
                        newest = record.revision;
                        last_index = each(number, record)?.unwrap_or(last_index);
                        at = next;
                    }
                    ReadResult::Corrupt(revision) => {
                        return Err(corrupt_record(
                            &name,
                            at,
                            revision.unwrap_or(newest),
                            next_record_revision(&data, at),
                        ));
                    }
                    ReadResult::Torn => match next_record_revision(&data, at) {
                        Some(next_record_revision) => {
                            return Err(corrupt_record(
                                &name,
                                at,
                                newest,
                                Some(next_record_revision),
                            ));
                        }
                        None => break,
                    },
                }
            }
            if active.is_some() {
                // This segment was preallocated but never used. It is recreated when needed.
                disk.remove(&name).map_err(failed)?;
                continue;
            }
            let last_nonzero = data[at..].iter().rposition(|b| *b != 0);
            active = Some(Segment {
                number,
                file,
                at: at as u64,
                end: data.len() as u64,
                page: data[at / PAGE_BYTES * PAGE_BYTES..at].to_vec(),
                torn: last_nonzero.map_or(0, |last| (at + last + 1) as u64),
            });
        }
        let mut active = active.expect("at least one segment was opened");
        let torn = (active.torn > 0).then(|| (name(active.number), active.at));
        if torn.is_some() {
            // Zero the remains, so that they cannot be mistaken for part of a later record.
            tracing::info!(
                segment = active.number,
                at = active.at,
                "discarded a WAL record that was torn by a crash"
            );
            let zeros = vec![0; (active.torn - active.at) as usize];
            let clean = active.file.write(active.at, &zeros);
            clean.map_err(|e| io_error("open", &name(active.number), e))?;
            active.torn = 0;
        }
        // A killed process may have left its last record, or a file name, only in the page cache.
        let synced = active.file.sync().and_then(|()| disk.sync());
        synced.map_err(|e| io_error("open", &name(active.number), e))?;
        Ok(Self {
            disk,
            cluster,
            full,
            active,
            last_index,
            revision: newest,
            torn,
        })
    }

    /// Returns whether a record of `length` bytes fits into the active segment.
    pub(crate) fn fits(&self, length: usize) -> bool {
        self.active.at + framed_len(length) <= self.active.end
    }

    /// Returns the number of bytes to add to a small record of `length` bytes, so that the next one
    /// of its size need not write two pages. It is 0, or a multiple of a sector's payload.
    pub(crate) fn padding(&self, length: usize) -> usize {
        let size = framed_len(length);
        let end = self.active.at + size;
        let page_end = end.next_multiple_of(PAGE_BYTES as u64);
        if size > PAGE_BYTES as u64 / 2 || end + size <= page_end || page_end > self.active.end {
            return 0;
        }
        (page_end - end) as usize / SECTOR_BYTES * SECTOR_PAYLOAD_BYTES
    }

    /// Returns the minimum size of a segment that holds a record of `length` bytes.
    pub(crate) fn needs(length: usize) -> u64 {
        SECTOR_BYTES as u64 + framed_len(length)
    }

    /// Returns a job that creates the next segment, with room for at least `length` bytes. Run it
    /// in the background, with a flag that is set while the member waits for it, and pass the
    /// result to [`advance`](Self::advance).
    pub(crate) fn next(
        &self,
        size: u64,
        length: usize,
    ) -> impl FnOnce(&AtomicBool) -> io::Result<Box<dyn DiskFile>> + Send + 'static {
        let disk = self.disk.clone();
        let cluster = self.cluster;
        let number = self.active.number + 1;
        let size = size.max(Self::needs(length));
        move |awaited| create_segment(&*disk, cluster, number, size, awaited)
    }

    /// Switches to the next segment. An unused segment first gets an empty record, because it would
    /// otherwise read as a gap.
    pub(crate) fn advance(&mut self, next: Box<dyn DiskFile>) -> io::Result<()> {
        if self.active.at == SECTOR_BYTES as u64 {
            self.append(self.revision, &[], None)?;
        }
        let mut page = vec![0; SECTOR_BYTES];
        next.read(0, &mut page)?;
        let next = Segment {
            page,
            number: self.active.number + 1,
            at: SECTOR_BYTES as u64,
            end: next.len()?,
            file: next,
            torn: 0,
        };
        let done = std::mem::replace(&mut self.active, next);
        self.full
            .push_back((done.number, self.last_index, done.end));
        Ok(())
    }

    /// Switches to the next segment after a snapshot, and marks all earlier segments for
    /// [`release`](Self::release).
    pub(crate) fn renew(&mut self, next: Box<dyn DiskFile>) -> io::Result<()> {
        self.advance(next)?;
        self.last_index = 0;
        self.full.iter_mut().for_each(|(_, last, _)| *last = 0);
        Ok(())
    }

    /// Returns the number of the oldest segment.
    pub(crate) fn oldest(&self) -> u64 {
        self.full.front().map_or(self.active.number, |(n, ..)| *n)
    }

    /// Returns the number of the active segment.
    pub(crate) fn newest(&self) -> u64 {
        self.active.number
    }

    /// Appends and syncs a record that [`fits`](Self::fits). Nothing may be appended after an
    /// error.
    pub(crate) fn append(
        &mut self,
        revision: Revision,
        body: &[u8],
        last_index: Option<u64>,
    ) -> io::Result<()> {
        self.active.append(revision, body)?;
        self.revision = revision;
        self.last_index = last_index.unwrap_or(self.last_index);
        Ok(())
    }

    /// Returns the used size of the WAL in bytes.
    pub(crate) fn length(&self) -> u64 {
        self.full.iter().map(|(.., length)| length).sum::<u64>() + self.active.at
    }

    /// Releases the full segments that have no entry after `index`. [`remove_before`] deletes their
    /// files.
    ///
    /// Nothing is released until the active segment has a record, because the last record holds
    /// this member's vote.
    pub(crate) fn release(&mut self, index: u64) {
        if self.active.at == SECTOR_BYTES as u64 {
            return;
        }
        let done = self
            .full
            .iter()
            .take_while(|(_, last, _)| *last <= index)
            .count();
        self.full.drain(..done);
    }
}

/// Returns the numbers of the segments on a disk, in order.
fn numbers(disk: &dyn Disk) -> io::Result<Vec<u64>> {
    let mut numbers: Vec<u64> = disk.list()?.iter().filter_map(|n| number_of(n)).collect();
    numbers.sort_unstable();
    Ok(numbers)
}

/// Deletes all segments before `oldest`, including any that an earlier call left. A gap would read
/// as corruption, so each deletion waits until the earlier ones are durable.
pub(crate) fn remove_before(disk: &dyn Disk, oldest: u64) -> io::Result<()> {
    let mut old = numbers(disk)?.into_iter().filter(|n| *n < oldest);
    old.try_for_each(|n| disk.sync().and_then(|()| disk.remove(&name(n))))
}

/// Returns the revision of the first complete record after `at`. If there is one, the record at
/// `at` had been durable.
fn next_record_revision(data: &[u8], at: usize) -> Option<Revision> {
    let starts = (at + SECTOR_BYTES..data.len()).step_by(SECTOR_BYTES);
    starts
        .filter(|at| data[*at] == FIRST_SECTOR_TAG)
        .find_map(|at| match read(data, at) {
            ReadResult::Complete(r, _) => Some(r.revision),
            _ => None,
        })
}

impl Segment {
    fn append(&mut self, revision: Revision, body: &[u8]) -> io::Result<()> {
        let from = self.at - self.page.len() as u64;
        frame(revision, body, &mut self.page);
        let used = self.page.len();
        let length = used
            .next_multiple_of(PAGE_BYTES)
            .min((self.end - from) as usize);
        self.page.resize(length, 0);
        self.file.write_direct(from, &self.page)?;
        self.file.sync()?;

        self.at = from + used as u64;
        self.page.truncate(used);
        self.page.drain(..used / PAGE_BYTES * PAGE_BYTES);
        self.page.shrink_to(MAX_KEPT_BUFFER_BYTES);
        Ok(())
    }

    /// Checks that this segment ended cleanly and directly precedes segment `next`.
    fn check_followed_by(&self, next: u64, lost_revisions: String) -> Result<()> {
        let what = if self.number + 1 != next {
            format!("{}: it is missing or empty", name(self.number + 1))
        } else if self.torn > 0 {
            format!(
                "{} after byte {}: expected a WAL record or zeros",
                name(self.number),
                self.at
            )
        } else {
            return Ok(());
        };
        Err(corrupt(format!("{what}; {lost_revisions}")))
    }
}

fn corrupt_record(name: &str, at: usize, after: Revision, next: Option<Revision>) -> Error {
    let lost_revisions = lost_revisions(after, next);
    corrupt(format!(
        "{name} at byte {at}: corrupt WAL record; {lost_revisions}"
    ))
}

fn lost_revisions(after: Revision, next: Option<Revision>) -> String {
    // A record has the revision from before its entries are applied, so the next one may have the
    // same. It then sets no upper bound.
    match next.filter(|next| *next > after) {
        Some(next) => format!("revisions {} to {next} may be lost", after.next()),
        None => format!("revisions from {} on may be lost", after.next()),
    }
}

fn corrupt(what: String) -> Error {
    Error::new(ErrorKind::Corrupt, "open").with_subject(what)
}

/// Removes the temporary files that a crash left behind.
pub(crate) fn remove_temp_files(disk: &dyn Disk) -> io::Result<()> {
    let is_own = |name: &&String| {
        let kinds = ["log-", "state-", "arriving-", "identity"];
        let rest = kinds
            .iter()
            .find_map(|kind| name.strip_prefix(kind)?.strip_suffix(TEMP_SUFFIX));
        rest.is_some_and(|rest| rest.bytes().all(|b| b.is_ascii_hexdigit() || b == b'-'))
    };
    for temp_name in disk.list()?.iter().filter(is_own) {
        disk.remove(temp_name)?;
    }
    Ok(())
}

#[cfg(test)]
mod tests;
