//! Container logs in the CRI format: `time stream P|F text`, where `P` marks a partial line.

use crate::timestamp::format_timestamp;
use std::{fs::File, io::Write, path::PathBuf};

/// The maximum length of an entry's text. Longer lines are split into partial entries.
const MAX_LINE_BYTES: usize = 16 << 10;

/// A log file, and the incomplete last line of each stream.
#[derive(Debug, Default)]
pub(crate) struct Log {
    path: PathBuf,
    file: Option<File>,
    rest: [Vec<u8>; 2],
}

/// An output stream of a container.
#[derive(Copy, Clone, Debug, PartialEq, Eq)]
pub(crate) enum Stream {
    Stdout,
    Stderr,
}

impl Log {
    /// Opens the log at `path`. If the path is empty, output is discarded.
    pub(crate) fn open(path: PathBuf) -> std::io::Result<Self> {
        let mut log = Self {
            path,
            ..Self::default()
        };
        log.reopen()?;
        Ok(log)
    }

    /// Opens the path again, which creates a new file if the old one was rotated.
    pub(crate) fn reopen(&mut self) -> std::io::Result<()> {
        use std::os::unix::fs::OpenOptionsExt;
        if self.path.as_os_str().is_empty() {
            return Ok(());
        }
        let mut how = File::options();
        how.append(true).create(true).mode(0o640);
        // A pod with the log directory as a volume can put a link or a FIFO there
        how.custom_flags(nix::libc::O_NOFOLLOW | nix::libc::O_NONBLOCK);
        self.file = Some(how.open(&self.path)?);
        Ok(())
    }

    /// Writes the complete lines with the timestamp `now` (Unix nanoseconds), and buffers the rest.
    pub(crate) fn write(&mut self, stream: Stream, now: u64, bytes: &[u8]) {
        if self.file.is_none() {
            return;
        }
        let rest = &mut self.rest[stream as usize];
        rest.extend_from_slice(bytes);
        let (lines, used) = lines(stream, now, rest, false);
        rest.drain(..used);
        self.put(&lines);
    }

    /// Writes the buffered partial lines and closes the file.
    pub(crate) fn finish(&mut self, now: u64) {
        for stream in [Stream::Stdout, Stream::Stderr] {
            let rest = std::mem::take(&mut self.rest[stream as usize]);
            let (lines, _) = lines(stream, now, &rest, true);
            self.put(&lines);
        }
        self.file = None;
    }

    fn put(&mut self, lines: &[u8]) {
        if let Some(file) = &mut self.file {
            // A full disk loses log lines; it must not stop the container.
            let _ = file.write_all(lines);
        }
    }
}

/// Returns the log entries for the complete lines in `text`, and the number of bytes consumed. With
/// `all`, an unterminated last line is included.
fn lines(stream: Stream, now: u64, text: &[u8], all: bool) -> (Vec<u8>, usize) {
    let name = match stream {
        Stream::Stdout => "stdout",
        Stream::Stderr => "stderr",
    };
    let head = format!("{} {name} ", format_timestamp(now));
    let (mut out, mut used) = (Vec::new(), 0);
    while used < text.len() {
        let rest = &text[used..];
        let window = &rest[..rest.len().min(MAX_LINE_BYTES)];
        let (len, skip, mark) = match window.iter().position(|b| *b == b'\n') {
            Some(end) => (end, 1, "F "),
            // A newline directly after a maximum-length entry ends that entry
            None if rest.get(MAX_LINE_BYTES) == Some(&b'\n') => (MAX_LINE_BYTES, 1, "F "),
            None if rest.len() > MAX_LINE_BYTES => (MAX_LINE_BYTES, 0, "P "),
            // As in containerd, so that readers add no newline that the container did not write
            None if all => (rest.len(), 0, "P "),
            None => break,
        };
        out.extend_from_slice(head.as_bytes());
        out.extend_from_slice(mark.as_bytes());
        out.extend_from_slice(&rest[..len]);
        out.push(b'\n');
        used += len + skip;
    }
    (out, used)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn timestamps_are_rfc_3339() {
        assert_eq!(format_timestamp(0), "1970-01-01T00:00:00.000000000Z");
        assert_eq!(
            format_timestamp(1_709_210_096_123_456_789),
            "2024-02-29T12:34:56.123456789Z"
        );
        assert_eq!(
            format_timestamp(1_767_225_599_999_999_999),
            "2025-12-31T23:59:59.999999999Z"
        );
    }

    #[test]
    fn partial_lines_are_buffered_and_long_lines_split() {
        let dir = tempfile::tempdir().unwrap();
        let path = dir.path().join("0.log");
        let mut log = Log::open(path.clone()).unwrap();
        log.write(Stream::Stdout, 0, b"one\ntw");
        log.write(Stream::Stderr, 0, b"bad\n");
        log.write(Stream::Stdout, 0, b"o\n");
        log.write(Stream::Stdout, 0, &[b'x'; MAX_LINE_BYTES + 1]);
        log.write(Stream::Stdout, 0, b"\n\nlast");
        log.finish(0);
        let text = std::fs::read_to_string(path).unwrap();
        let at = "1970-01-01T00:00:00.000000000Z";
        let long = "x".repeat(MAX_LINE_BYTES);
        let want = [
            format!("{at} stdout F one"),
            format!("{at} stderr F bad"),
            format!("{at} stdout F two"),
            format!("{at} stdout P {long}"),
            format!("{at} stdout F x"),
            format!("{at} stdout F "),
            format!("{at} stdout P last"),
        ];
        assert!(text.lines().eq(want.iter().map(String::as_str)));
    }

    #[test]
    fn reopen_after_rotation_writes_to_a_new_file() {
        let dir = tempfile::tempdir().unwrap();
        let path = dir.path().join("0.log");
        let mut log = Log::open(path.clone()).unwrap();
        log.write(Stream::Stdout, 0, b"old\n");
        #[expect(clippy::disallowed_methods, reason = "rotates a log")]
        std::fs::rename(&path, dir.path().join("0.log.1")).unwrap();
        log.reopen().unwrap();
        log.write(Stream::Stdout, 0, b"new\n");
        assert!(std::fs::read_to_string(path).unwrap().ends_with("F new\n"));
    }
}
