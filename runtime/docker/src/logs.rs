//! The copy of Docker's `json-file` log into a CRI log file.
//!
//! Docker's log API can resume only at a time, which lines may share, so the files are read
//! directly. A cursor pairs a position in Docker's log with the length that the CRI log has at that
//! position. The conversion is deterministic, so whatever the CRI log holds beyond that length,
//! after a crash or a failed write, is the beginning of the next output and is not written again.

#[cfg(test)]
mod tests;

use serde::{Deserialize, Serialize};
use std::{
    borrow::Cow,
    fs::{self, File},
    io::{self, Write},
    os::unix::fs::{FileExt, MetadataExt, OpenOptionsExt},
    path::{Path, PathBuf},
};

/// The options of the `json-file` driver. The daemon fills in missing ones from its own defaults.
pub(crate) const DRIVER_OPTIONS: [(&str, &str); 3] = [
    ("max-size", "20m"),
    ("max-file", "5"),
    ("compress", "false"),
];
const MAX_SOURCE_FILES: usize = 5;
/// More than any entry, which has at most 16 KiB of text before it is escaped.
const BATCH_BYTES: u64 = 1 << 20;
/// Enough of an entry's end to hold its time.
const TAIL_BYTES: usize = 32;
/// The size of a cursor's file, which is overwritten in place by a single write.
const CURSOR_BYTES: usize = 512;

#[derive(Debug, Default, Serialize, Deserialize)]
struct Cursor {
    source_inode: u64,
    source_offset: u64,
    /// The bytes before the offset, because inodes are reused.
    source_tail: Vec<u8>,
    target_inode: u64,
    target_length: u64,
}

/// The copier of one container's log. All its methods block.
#[derive(Debug)]
pub(crate) struct LogCopier {
    source_path: PathBuf,
    source: Option<File>,
    target_path: PathBuf,
    target: File,
    cursor_file: File,
    cursor: Cursor,
}

impl LogCopier {
    /// Resumes at the cursor in `cursor_path`, or starts at the beginning if there is none.
    pub(crate) fn open(source: &Path, target: &Path, cursor_path: &Path) -> io::Result<Self> {
        let directory = target.parent().unwrap_or(target);
        fs::create_dir_all(directory)?;
        let mut options = File::options();
        let cursor_file = options
            .write(true)
            .create(true)
            .truncate(false)
            .open(cursor_path)?;
        // The copier of a runtime that was just dropped may still be writing
        cursor_file.lock()?;
        let cursor: Cursor = serde_json::from_slice(&fs::read(cursor_path)?).unwrap_or_default();
        // The agent may have ended between renaming the log and reopening it
        let mut siblings = fs::read_dir(directory)?.flatten();
        let renamed = siblings.find(|f| f.metadata().is_ok_and(|m| m.ino() == cursor.target_inode));
        let mut copier = Self {
            source_path: source.to_owned(),
            source: None,
            target_path: target.to_owned(),
            target: open_target(&renamed.map_or_else(|| target.to_owned(), |f| f.path()))?,
            cursor_file,
            cursor,
        };
        copier.reopen()?;
        Ok(copier)
    }

    /// Continues in the file that is now at the CRI log's path.
    pub(crate) fn reopen(&mut self) -> io::Result<()> {
        while self.surplus()? > 0 && self.copy_batch()? {}
        self.target = open_target(&self.target_path)?;
        let target = self.target.metadata()?;
        (self.cursor.target_inode, self.cursor.target_length) = (target.ino(), target.len());
        self.save()
    }

    /// Copies everything that Docker has written.
    pub(crate) fn copy_all(&mut self) -> io::Result<()> {
        while self.copy_batch()? {}
        Ok(())
    }

    /// Copies some entries, and returns whether more may be waiting.
    pub(crate) fn copy_batch(&mut self) -> io::Result<bool> {
        let Some(source) = &self.source else {
            return self.open_source();
        };
        // Before the read, because a file is complete only once it has been rotated
        let is_rotated = match fs::metadata(&self.source_path) {
            Ok(newest) => newest.ino() != self.cursor.source_inode,
            Err(e) if e.kind() == io::ErrorKind::NotFound => false,
            Err(e) => return Err(e),
        };
        let waiting = source
            .metadata()?
            .len()
            .checked_sub(self.cursor.source_offset);
        let Some(waiting) = waiting.filter(|n| *n == 0 || self.cursor.is_in(source)) else {
            // Somebody has truncated the file
            return self.open_source();
        };
        let mut text = vec![0; waiting.min(BATCH_BYTES) as usize];
        source.read_exact_at(&mut text, self.cursor.source_offset)?;
        match text.iter().rposition(|byte| *byte == b'\n') {
            Some(last) => self.append(&text[..=last])?,
            None if waiting >= BATCH_BYTES => self.append(&text)?,
            None if is_rotated => return self.open_next_source(),
            None => return Ok(false),
        }
        Ok(is_rotated || waiting > BATCH_BYTES)
    }

    fn append(&mut self, entries: &[u8]) -> io::Result<()> {
        let output = convert(entries);
        let written = self.surplus()?.min(output.len() as u64);
        self.target.write_all(&output[written as usize..])?;
        self.cursor.target_length += output.len() as u64;
        self.cursor.source_offset += entries.len() as u64;
        self.cursor.source_tail = entries[entries.len().saturating_sub(TAIL_BYTES)..].to_vec();
        self.save()
    }

    /// Returns the number of bytes that the CRI log has beyond the cursor.
    fn surplus(&mut self) -> io::Result<u64> {
        let target = self.target.metadata()?;
        if target.ino() != self.cursor.target_inode || target.len() < self.cursor.target_length {
            self.cursor.target_length = target.len();
        }
        Ok(target.len() - self.cursor.target_length)
    }

    /// Opens the file of the cursor, or else the oldest. Returns whether there is one.
    fn open_source(&mut self) -> io::Result<bool> {
        self.source = self.sources()?.into_iter().find(|f| self.cursor.is_in(f));
        Ok(self.source.is_some() || self.open_next_source()?)
    }

    /// Moves to the file after that of the cursor, or else the oldest.
    fn open_next_source(&mut self) -> io::Result<bool> {
        let mut files = self.sources()?;
        let own = files.iter().position(|file| self.cursor.is_in(file));
        files.truncate(own.unwrap_or(files.len()));
        let Some(next) = files.pop() else {
            return Ok(false);
        };
        if own.is_none() && self.cursor.source_inode != 0 {
            let log = self.target_path.display();
            tracing::warn!(%log, "lines may be missing: Docker's log was deleted before it was read");
            self.cursor.target_length = self.target.metadata()?.len();
        }
        self.cursor.source_inode = next.metadata()?.ino();
        (self.cursor.source_offset, self.cursor.source_tail) = (0, Vec::new());
        self.source = Some(next);
        self.save().map(|()| true)
    }

    /// Opens Docker's files, newest first. A rotation meanwhile moves files the same way, so one
    /// may be listed twice but none is missed.
    fn sources(&self) -> io::Result<Vec<File>> {
        let rotated =
            (1..MAX_SOURCE_FILES).map(|n| self.source_path.with_added_extension(n.to_string()));
        let files = [self.source_path.clone()]
            .into_iter()
            .chain(rotated)
            .map(File::open);
        files
            .filter(|file| !matches!(file, Err(e) if e.kind() == io::ErrorKind::NotFound))
            .collect()
    }

    fn save(&self) -> io::Result<()> {
        let mut text = serde_json::to_vec(&self.cursor)?;
        text.resize(CURSOR_BYTES, b' ');
        self.cursor_file.write_all_at(&text, 0)
    }
}

impl Cursor {
    fn is_in(&self, file: &File) -> bool {
        let mut tail = vec![0; self.source_tail.len()];
        let start = self.source_offset.saturating_sub(tail.len() as u64);
        let fits = |m: fs::Metadata| m.ino() == self.source_inode && m.len() >= self.source_offset;
        file.metadata().is_ok_and(fits)
            && file.read_exact_at(&mut tail, start).is_ok()
            && tail == self.source_tail
    }
}

fn open_target(path: &Path) -> io::Result<File> {
    let mut options = File::options();
    options.append(true).create(true).mode(0o640);
    // A pod with the log directory as a volume can put a link or a FIFO there
    options.custom_flags(nix::libc::O_NOFOLLOW | nix::libc::O_NONBLOCK);
    let named = |e: io::Error| io::Error::new(e.kind(), format!("{}: {e}", path.display()));
    options.open(path).map_err(named)
}

/// Converts `json-file` entries to CRI entries, and skips what a crash or a full disk has torn.
fn convert(entries: &[u8]) -> Vec<u8> {
    const START: &[u8] = br#"{"log":"#;
    #[derive(Deserialize)]
    struct Entry<'a> {
        #[serde(borrow)]
        log: Cow<'a, str>,
        stream: &'a str,
        time: &'a str,
    }
    let mut output = Vec::with_capacity(entries.len());
    for line in entries.split(|byte| *byte == b'\n') {
        let parse = |start: usize| serde_json::from_slice::<Entry<'_>>(&line[start..]).ok();
        // A whole entry can follow a torn one on the same line
        let last = || parse(line.windows(START.len()).rposition(|part| part == START)?);
        let Some(Entry { log, stream, time }) = parse(0).or_else(last) else {
            continue;
        };
        // Docker omits a fraction's trailing zeros
        let time = time.trim_end_matches('Z');
        let (seconds, fraction) = time.split_once('.').unwrap_or((time, ""));
        let (tag, text) = log
            .strip_suffix('\n')
            .map_or(('P', &*log), |text| ('F', text));
        writeln!(output, "{seconds}.{fraction:0<9}Z {stream} {tag} {text}")
            .expect("writing to a vector cannot fail");
    }
    output
}
