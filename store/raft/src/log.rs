use crate::header::{BURST, HALF, Header, SECTOR, io_error, publish, u32_at, u64_at};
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

/// The records of a member, in segments on a disk.
///
/// A segment is a file filled with zeros before its first use, so that a write changes no metadata and one fdatasync makes it
/// last. A record begins at a sector, and each of its sectors begins with a tag that is not zero. So a record of which a sector is
/// still zero was torn by a crash before anyone was told of it, and is dropped; one that is all there but has a wrong
/// checksum was acknowledged and is damaged, and so is a gap before a later record: then nothing is opened.
#[derive(Debug)]
pub(crate) struct Log {
    disk: Arc<dyn Disk>,
    cluster: u64,
    /// Full segments, oldest first: number, last index, length.
    full: VecDeque<(u64, u64, u64)>,
    now: Segment,
    last_index: u64,
    /// Of the last record.
    revision: Revision,
    /// The file and the byte at which an unfinished record was dropped when the log was opened.
    pub(crate) torn: Option<(String, u64)>,
}

/// The segment that is written to.
#[derive(Debug)]
struct Segment {
    number: u64,
    file: Box<dyn DiskFile>,
    /// Where the next record goes.
    at: u64,
    end: u64,
    /// What the page of `at` has before it. Pages are written whole, as the system's cache would.
    page: Vec<u8>,
    /// Up to here there are remains of a torn record.
    torn: u64,
}

/// A record as it is found.
#[derive(Debug, PartialEq, Eq)]
pub(crate) struct Record {
    /// Where the store stood when it was written.
    pub(crate) revision: Revision,
    pub(crate) body: Vec<u8>,
}

const KIND: [u8; 8] = *b"LUTHRLOG";
/// Bytes at most: a new store waits for it.
const FIRST_SEGMENT: u64 = 2 << 20;
const PAGE: usize = 4096;
const FIRST: u8 = 0x5A;
const NEXT: u8 = 0xA5;
/// Bytes of a record in each of its sectors; the tag takes one.
const PART: usize = SECTOR - 1;
/// Length, revision, checksum of the body, checksum of these.
const HEAD: usize = 20;

fn name(number: u64) -> String {
    format!("log-{number:016x}")
}

fn number_of(name: &str) -> Option<u64> {
    u64::from_str_radix(name.strip_prefix("log-")?, 16).ok()
}

/// A new segment, ready for use: its zeros are on the disk. Takes some milliseconds.
///
/// They are synced a little at a time, so that no commit waits behind much of them, until the segment itself is `awaited`.
fn prepare(
    disk: &dyn Disk,
    cluster: u64,
    number: u64,
    size: u64,
    awaited: &AtomicBool,
) -> io::Result<Box<dyn DiskFile>> {
    let zeros = vec![0; BURST.min(size as usize)];
    publish(disk, &name(number), |file| {
        for at in (0..size).step_by(BURST) {
            file.write_direct(at, &zeros[..BURST.min((size - at) as usize)])?;
            if !awaited.load(Ordering::Relaxed) && at + (BURST as u64) < size {
                file.sync()?;
            }
        }
        let header = Header {
            kind: KIND,
            cluster,
            number,
            length: size,
        };
        file.write(0, &header.encode())
    })
}

/// The sectors of a record.
fn frame(revision: Revision, body: &[u8]) -> Vec<u8> {
    let mut head = Vec::with_capacity(HEAD + body.len());
    head.extend((body.len() as u32).to_le_bytes());
    head.extend(revision.0.to_le_bytes());
    head.extend(crc32fast::hash(body).to_le_bytes());
    head.extend(crc32fast::hash(&head).to_le_bytes());
    head.extend(body);
    let mut out = Vec::with_capacity(framed(body.len()) as usize);
    for part in head.chunks(PART) {
        out.push(if out.is_empty() { FIRST } else { NEXT });
        out.extend(part);
        // the rest of the last sector says nothing, but it is written: sectors are whole
        out.resize(out.len().next_multiple_of(SECTOR), 0);
    }
    out
}

/// How much of a segment a record of this length takes.
fn framed(body: usize) -> u64 {
    ((HEAD + body).div_ceil(PART) * SECTOR) as u64
}

#[derive(Debug, PartialEq, Eq)]
enum Found {
    Whole(Record, usize),
    /// Not all of it was written.
    Torn,
    /// All of it was written, and it is not what was written. The revision, if that much can be read.
    Damaged(Option<Revision>),
}

fn read(data: &[u8], at: usize) -> Found {
    let sectors = &data[at..];
    match sectors.first() {
        None | Some(0) => return Found::Torn,
        Some(&FIRST) => {}
        Some(_) => return Found::Damaged(None),
    }
    let Some(head) = sectors.get(1..=HEAD) else {
        return Found::Damaged(None);
    };
    if u32_at(head, 16) != crc32fast::hash(&head[..16]) {
        return Found::Damaged(None);
    }
    let (length, revision) = (u32_at(head, 0) as usize, Revision(u64_at(head, 4)));
    let Some(sectors) = sectors.get(..framed(length) as usize) else {
        return Found::Damaged(Some(revision));
    };
    let tags = || sectors.iter().step_by(SECTOR).skip(1);
    if tags().any(|t| *t == 0) {
        return Found::Torn;
    }
    let mut body = Vec::with_capacity(length + SECTOR);
    for (i, sector) in sectors.chunks(SECTOR).enumerate() {
        body.extend_from_slice(&sector[if i == 0 { 1 + HEAD } else { 1 }..]);
    }
    body.truncate(length);
    if tags().any(|t| *t != NEXT) || crc32fast::hash(&body) != u32_at(head, 12) {
        return Found::Damaged(Some(revision));
    }
    Found::Whole(Record { revision, body }, at + sectors.len())
}

impl Log {
    /// Opens the log, or begins one, and gives each record to `each`, with the number of its segment; it returns the last index
    /// in the record, if there is one.
    pub(crate) fn open(
        disk: Arc<dyn Disk>,
        cluster: u64,
        size: u64,
        mut each: impl FnMut(u64, Record) -> Result<Option<u64>>,
    ) -> Result<Self> {
        let mut numbers = numbers(&*disk).map_err(|e| io_error("open", "log", e))?;
        if numbers.is_empty() {
            prepare(
                &*disk,
                cluster,
                1,
                size.clamp(Self::needs(0), FIRST_SEGMENT),
                &true.into(),
            )
            .map_err(|e| io_error("open", &name(1), e))?;
            numbers.push(1);
        }
        let (mut full, mut now) = (VecDeque::new(), None::<Segment>);
        let (mut newest, mut last_index) = (Revision(0), 0);
        for number in numbers {
            let name = name(number);
            let failed = |e| io_error("open", &name, e);
            let file = disk.open(&name).map_err(failed)?;
            let header = Header::read(&*file, &name, KIND, Some(cluster))?;
            if header.number != number {
                let what = format!("{name}: it is a copy of {}", self::name(header.number));
                return Err(corrupt(what));
            }
            let mut data = vec![0; file.len().map_err(failed)? as usize];
            file.read(0, &mut data).map_err(failed)?;
            let mut at = SECTOR;
            loop {
                match read(&data, at) {
                    Found::Whole(record, next) => {
                        // This record was written when the segment before it was full and all in it lasted.
                        if let Some(before) = now.take() {
                            before
                                .check_followed_by(number, stake(newest, Some(record.revision)))?;
                            full.push_back((before.number, last_index, before.end));
                        }
                        newest = record.revision;
                        last_index = each(number, record)?.unwrap_or(last_index);
                        at = next;
                    }
                    Found::Damaged(revision) => {
                        return Err(damaged(
                            &name,
                            at,
                            revision.unwrap_or(newest),
                            later(&data, at),
                        ));
                    }
                    Found::Torn => match later(&data, at) {
                        Some(later) => return Err(damaged(&name, at, newest, Some(later))),
                        None => break,
                    },
                }
            }
            if now.is_some() {
                // made ahead and never used; it is made again when it is needed
                disk.remove(&name).map_err(failed)?;
                continue;
            }
            let remains = data[at..].iter().rposition(|b| *b != 0);
            now = Some(Segment {
                number,
                file,
                at: at as u64,
                end: data.len() as u64,
                page: data[at / PAGE * PAGE..at].to_vec(),
                torn: remains.map_or(0, |last| (at + last + 1) as u64),
            });
        }
        let mut now = now.expect("there is a segment");
        let torn = (now.torn > 0).then(|| (name(now.number), now.at));
        if torn.is_some() {
            // They must not be taken for the rest of a later record.
            tracing::info!(
                segment = now.number,
                at = now.at,
                "dropped a record that a crash left unfinished"
            );
            let zeros = vec![0; (now.torn - now.at) as usize];
            let clean = now.file.write(now.at, &zeros);
            clean.map_err(|e| io_error("open", &name(now.number), e))?;
            now.torn = 0;
        }
        // A process that was killed may have left its last record, or the name of a file, in the page cache only.
        let synced = now.file.sync().and_then(|()| disk.sync());
        synced.map_err(|e| io_error("open", &name(now.number), e))?;
        Ok(Self {
            disk,
            cluster,
            full,
            now,
            last_index,
            revision: newest,
            torn,
        })
    }

    /// Whether a record of so many bytes has room in the segment.
    pub(crate) fn fits(&self, length: usize) -> bool {
        self.now.at + framed(length) <= self.now.end
    }

    /// How large a segment must be to hold a record of so many bytes.
    pub(crate) fn needs(length: usize) -> u64 {
        SECTOR as u64 + framed(length)
    }

    /// Makes the next segment, which is to hold at least `length` bytes. To be called beside, with whether somebody waits for it, and then given to
    /// [`advance`](Self::advance).
    pub(crate) fn next(
        &self,
        size: u64,
        length: usize,
    ) -> impl FnOnce(&AtomicBool) -> io::Result<Box<dyn DiskFile>> + Send + 'static {
        let (disk, cluster, number) = (self.disk.clone(), self.cluster, self.now.number + 1);
        let size = size.max(Self::needs(length));
        move |awaited| prepare(&*disk, cluster, number, size, awaited)
    }

    /// Goes on in the next segment. One that is left unused gets an empty record, or it would be read as a gap.
    pub(crate) fn advance(&mut self, next: Box<dyn DiskFile>) -> io::Result<()> {
        if self.now.at == SECTOR as u64 {
            self.append(self.revision, &[], None)?;
        }
        let mut page = vec![0; SECTOR];
        next.read(0, &mut page)?;
        let next = Segment {
            page,
            number: self.now.number + 1,
            at: SECTOR as u64,
            end: next.len()?,
            file: next,
            torn: 0,
        };
        let done = std::mem::replace(&mut self.now, next);
        self.full
            .push_back((done.number, self.last_index, done.end));
        Ok(())
    }

    /// Goes on in the next segment, and leaves what there is to be [forgotten](Self::forget): another state took its place.
    pub(crate) fn renew(&mut self, next: Box<dyn DiskFile>) -> io::Result<()> {
        self.advance(next)?;
        self.last_index = 0;
        self.full.iter_mut().for_each(|(_, last, _)| *last = 0);
        Ok(())
    }

    /// The number of the oldest segment.
    pub(crate) fn oldest(&self) -> u64 {
        self.full.front().map_or(self.now.number, |(n, ..)| *n)
    }

    /// The number of the segment that is written to.
    pub(crate) fn newest(&self) -> u64 {
        self.now.number
    }

    /// Adds a record that [`fits`](Self::fits); it lasts when this returns. After an error nothing may be added.
    pub(crate) fn append(
        &mut self,
        revision: Revision,
        body: &[u8],
        last_index: Option<u64>,
    ) -> io::Result<()> {
        self.now.append(&frame(revision, body))?;
        self.revision = revision;
        self.last_index = last_index.unwrap_or(self.last_index);
        Ok(())
    }

    /// Bytes that it takes on the disk, without what is still free.
    pub(crate) fn length(&self) -> u64 {
        self.full.iter().map(|(.., length)| length).sum::<u64>() + self.now.at
    }

    /// Takes out the full segments that hold nothing after `index`. Their files are for [`remove_before`].
    ///
    /// None goes before the newest has a record: the last one says for whom this member voted.
    pub(crate) fn forget(&mut self, index: u64) {
        if self.now.at == SECTOR as u64 {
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

/// The numbers of the segments on a disk, in order.
fn numbers(disk: &dyn Disk) -> io::Result<Vec<u64>> {
    let mut numbers: Vec<u64> = disk.list()?.iter().filter_map(|n| number_of(n)).collect();
    numbers.sort_unstable();
    Ok(numbers)
}

/// Removes the segments before `oldest`, with those that an earlier call failed to. A gap would look like damage, so each goes only
/// when the removal of all before it lasts.
pub(crate) fn remove_before(disk: &dyn Disk, oldest: u64) -> io::Result<()> {
    let mut old = numbers(disk)?.into_iter().filter(|n| *n < oldest);
    old.try_for_each(|n| disk.sync().and_then(|()| disk.remove(&name(n))))
}

/// The revision of the first whole record after `at`: there can be one only if what is at `at` had lasted.
fn later(data: &[u8], at: usize) -> Option<Revision> {
    let starts = (at + SECTOR..data.len()).step_by(SECTOR);
    starts
        .filter(|at| data[*at] == FIRST)
        .find_map(|at| match read(data, at) {
            Found::Whole(r, _) => Some(r.revision),
            _ => None,
        })
}

impl Segment {
    fn append(&mut self, sectors: &[u8]) -> io::Result<()> {
        let from = self.at - self.page.len() as u64;
        let used = self.page.len() + sectors.len();
        let length = used.next_multiple_of(PAGE).min((self.end - from) as usize);
        let mut pages = Vec::with_capacity(length);
        pages.extend_from_slice(&self.page);
        pages.extend_from_slice(sectors);
        pages.resize(length, 0);
        self.file.write_direct(from, &pages)?;
        self.file.sync()?;
        self.at += sectors.len() as u64;
        self.page.clear();
        self.page
            .extend_from_slice(&pages[used / PAGE * PAGE..used]);
        Ok(())
    }

    /// Refuses a segment that did not end in order before segment `next` was written to.
    fn check_followed_by(&self, next: u64, stake: String) -> Result<()> {
        let what = if self.number + 1 != next {
            format!("{}: it is missing or empty", name(self.number + 1))
        } else if self.torn > 0 {
            format!(
                "{} after byte {}: there is neither a record nor zeros",
                name(self.number),
                self.at
            )
        } else {
            return Ok(());
        };
        Err(corrupt(format!("{what}; {stake}")))
    }
}

fn damaged(name: &str, at: usize, after: Revision, next: Option<Revision>) -> Error {
    let stake = stake(after, next);
    corrupt(format!(
        "{name} at byte {at}: a record that was written whole has changed; {stake}"
    ))
}

fn stake(after: Revision, next: Option<Revision>) -> String {
    match next {
        Some(next) => format!("revisions {} to {next} are at stake", after.next()),
        None => format!("revisions from {} on are at stake", after.next()),
    }
}

fn corrupt(what: String) -> Error {
    Error::new(ErrorKind::Corrupt, "open").with_subject(what)
}

/// Removes files that a crash left half-made.
pub(crate) fn sweep(disk: &dyn Disk) -> io::Result<()> {
    for half in disk.list()?.iter().filter(|n| n.ends_with(HALF)) {
        disk.remove(half)?;
    }
    Ok(())
}

#[cfg(test)]
mod tests;
