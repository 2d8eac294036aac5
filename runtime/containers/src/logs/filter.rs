//! Converts the entries of a CRI log to the lines that a client gets (Kubernetes: `ReadLogs` in
//! staging/src/k8s.io/cri-client/pkg/logs/logs.go).
//!
//! A line consists of partial entries and a final one. It has the time of its first entry. Unlike in
//! Kubernetes, entries of the other stream wait for its end, so that they do not split it.

use super::LogOptions;
use bytes::Bytes;
use jiff::Timestamp;

/// The bound on an incomplete entry, and on the text that waits for the end of a line. Runtimes
/// split their lines at 16 KiB.
const MAX_BUFFERED_BYTES: usize = 1 << 20;

/// One entry of a log file.
pub(super) struct Entry<'a> {
    time: &'a [u8],
    stream: &'a [u8],
    /// Whether the line continues in the stream's next entry.
    pub(super) is_partial: bool,
    text: &'a [u8],
}

impl<'a> Entry<'a> {
    /// Parses an entry. Returns `None` for one that a crash has truncated.
    pub(super) fn parse(entry: &'a [u8]) -> Option<Self> {
        let mut parts = entry.splitn(4, |b| *b == b' ');
        let time = parts.next()?;
        let stream = parts.next()?;
        let is_partial = matches!(parts.next()?, [b'P'] | [b'P', b':', ..]);
        let text = parts.next()?;
        Some(Self {
            time,
            stream,
            is_partial,
            text: text
                .strip_suffix(b"\n")
                .filter(|_| is_partial)
                .unwrap_or(text),
        })
    }
}

/// The place of a stream's next entry.
#[derive(Copy, Clone, Debug, Default, PartialEq, Eq)]
enum Position {
    #[default]
    LineStart,
    InSelectedLine,
    InSkippedLine,
}

/// A filter that converts CRI log entries to the output that the options select.
#[derive(Default)]
pub(super) struct LineFilter {
    options: LogOptions,
    /// The incomplete last entry of the previous chunk.
    rest: Vec<u8>,
    /// The positions of stdout and stderr.
    positions: [Position; 2],
    /// The stream whose unfinished line is the end of the output so far.
    unfinished: Option<usize>,
    /// The other stream's text that waits for the end of that line.
    waiting: Vec<u8>,
    sent_bytes: u64,
}

impl LineFilter {
    pub(super) fn new(options: LogOptions) -> Self {
        Self {
            options,
            ..Self::default()
        }
    }

    /// Returns whether the limit of bytes is reached.
    pub(super) fn is_done(&self) -> bool {
        self.options
            .limit
            .is_some_and(|limit| self.sent_bytes >= limit)
    }

    /// Returns the output for the next chunk of the log.
    pub(super) fn take(&mut self, chunk: &[u8]) -> Bytes {
        self.rest.extend_from_slice(chunk);
        let last_newline = self.rest.iter().rposition(|b| *b == b'\n');
        let entries: Vec<u8> = self
            .rest
            .drain(..last_newline.map_or(0, |i| i + 1))
            .collect();
        if self.rest.len() > MAX_BUFFERED_BYTES {
            self.rest.clear();
        }

        let mut out = Vec::with_capacity(chunk.len());
        for entry in entries
            .split_inclusive(|b| *b == b'\n')
            .filter_map(Entry::parse)
        {
            self.add(&entry, &mut out);
        }
        self.limit(out)
    }

    /// Returns the text that waits for the end of a line. Call it at the end of the log, since that
    /// line may never end.
    pub(super) fn flush(&mut self) -> Bytes {
        let mut out = Vec::new();
        self.release(&mut out);
        self.limit(out)
    }

    fn add(&mut self, entry: &Entry<'_>, out: &mut Vec<u8>) {
        let stream = usize::from(entry.stream == b"stderr");
        let position = self.positions[stream];
        let is_selected = match position {
            Position::LineStart => self.selects(entry),
            Position::InSelectedLine => true,
            Position::InSkippedLine => false,
        };
        self.positions[stream] = match (entry.is_partial, is_selected) {
            (false, _) => Position::LineStart,
            (true, true) => Position::InSelectedLine,
            (true, false) => Position::InSkippedLine,
        };
        if !is_selected {
            return;
        }

        let must_wait = self.unfinished.is_some_and(|other| other != stream);
        let to = if must_wait {
            &mut self.waiting
        } else {
            &mut *out
        };
        if self.options.timestamps && position == Position::LineStart {
            to.extend_from_slice(entry.time);
            to.push(b' ');
        }
        to.extend_from_slice(entry.text);

        if !must_wait {
            self.unfinished = Some(stream);
        }
        if (!must_wait && !entry.is_partial) || self.waiting.len() > MAX_BUFFERED_BYTES {
            self.release(out);
        }
    }

    /// Returns whether the options select the line that starts with `entry`.
    fn selects(&self, entry: &Entry<'_>) -> bool {
        let is_too_old = self.options.since.is_some_and(|since| {
            let at = std::str::from_utf8(entry.time).ok();
            at.and_then(|at| at.parse::<Timestamp>().ok())
                .is_some_and(|at| at.as_nanosecond() < i128::from(since.0))
        });
        !is_too_old && self.options.stream.is_none_or(|s| s.name() == entry.stream)
    }

    /// Appends the waiting text, whose stream then ends the output.
    fn release(&mut self, out: &mut Vec<u8>) {
        let mut last = self.unfinished;
        if !self.waiting.is_empty() {
            out.append(&mut self.waiting);
            last = last.map(|stream| 1 - stream);
        }
        self.unfinished = last.filter(|stream| self.positions[*stream] == Position::InSelectedLine);
    }

    fn limit(&mut self, mut out: Vec<u8>) -> Bytes {
        if let Some(limit) = self.options.limit {
            out.truncate(usize::try_from(limit - self.sent_bytes).unwrap_or(usize::MAX));
        }
        self.sent_bytes += out.len() as u64;
        out.into()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Returns the output with timestamps, which must not depend on the size of the chunks.
    fn output(log: &str, mut options: LogOptions) -> String {
        options.timestamps = true;
        let [bytewise, whole] = [1, log.len()].map(|size| {
            let mut filter = LineFilter::new(options.clone());
            let mut out = Vec::from_iter(log.as_bytes().chunks(size).flat_map(|c| filter.take(c)));
            out.extend(filter.flush());
            String::from_utf8(out).unwrap()
        });
        assert_eq!(bytewise, whole);
        whole
    }

    #[test]
    fn interleaved_lines_stay_whole_with_one_timestamp_each() {
        let log = "1 stdout P a\n2 stderr F x\n3 stderr P y\n4 stdout P:tag b\n5 stdout F c\n\
                   6 stdout F d\n7 stderr F z\n";
        assert_eq!(
            output(log, LogOptions::default()),
            "1 abc\n2 x\n3 yz\n6 d\n"
        );

        let limited = LogOptions {
            limit: Some(7),
            ..LogOptions::default()
        };
        assert_eq!(output(log, limited), "1 abc\n2");
    }

    #[test]
    fn line_that_never_ends_withholds_nothing() {
        let log = "1 stdout P a\n2 stderr F x\n";
        assert_eq!(output(log, LogOptions::default()), "1 a2 x\n");
    }

    #[test]
    fn since_returns_no_fragment_of_an_earlier_line() {
        let log = "2026-01-01T00:00:01Z stdout P a\n2026-01-01T00:00:03Z stdout F b\n\
                   2026-01-01T00:00:04Z stdout F c\n";
        let options = LogOptions {
            since: Some(luthier_env::WallTime(1_767_225_602_000_000_000)),
            ..LogOptions::default()
        };
        assert_eq!(output(log, options), "2026-01-01T00:00:04Z c\n");
    }

    #[test]
    fn log_without_newlines_is_not_buffered_whole() {
        let mut filter = LineFilter::default();
        let chunk = vec![0; MAX_BUFFERED_BYTES / 2];
        for _ in 0..4 {
            assert!(filter.take(&chunk).is_empty());
            assert!(filter.rest.len() <= MAX_BUFFERED_BYTES);
        }
        assert_eq!(filter.take(b"\nt stdout F a\n"), "a\n");
    }
}
