//! Reads and follows container logs.

use super::{LogThreads, files};
use crate::volumes::pod_file::open_regular;
use bytes::Bytes;
use futures::{FutureExt, Stream, stream};
use k8s_openapi::jiff::Timestamp;
use luthier_runtime::MemoryDisk;
use std::{
    collections::VecDeque,
    fs::{self, File},
    io::{self, Read, Seek, SeekFrom},
    os::unix::fs::MetadataExt,
    path::{Path, PathBuf},
    pin::Pin,
    time::Duration,
};

/// The options of `kubectl logs`.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub(crate) struct LogOptions {
    /// Whether to stream until the container exits.
    pub(crate) follow: bool,
    /// The number of lines from the end to start at.
    pub(crate) tail: Option<u64>,
    /// The time of the earliest line to return.
    pub(crate) since: Option<Timestamp>,
    /// Whether to prefix each line with its timestamp.
    pub(crate) timestamps: bool,
    /// The maximum number of bytes to return.
    pub(crate) limit: Option<u64>,
    /// The only stream to return: `stdout` or `stderr`.
    pub(crate) stream: Option<&'static str>,
}

/// The polling interval of a followed file. Files that are not followed are never polled.
const FOLLOW_POLL_PERIOD: Duration = Duration::from_millis(100);

/// The maximum length of a line that is buffered. Runtimes split their lines at 16 KiB.
const MAX_LINE_BYTES: usize = 1 << 20;

/// Returns a container's log as a stream of chunks. With `follow`, the stream ends after `ended`
/// resolves, which signals that the container has exited.
///
/// # Errors
/// The log does not exist or cannot be opened.
pub(crate) async fn read(
    threads: &LogThreads,
    directory: PathBuf,
    attempt: u32,
    options: LogOptions,
    ended: impl Future<Output = ()> + Send + 'static,
) -> io::Result<impl Stream<Item = io::Result<Bytes>> + Send + 'static> {
    let (tail, follow) = (options.tail, options.follow);
    let reader = threads
        .run(move || Reader::open(directory, attempt, tail, follow))
        .await??;
    let state = LogStream {
        threads: threads.clone(),
        reader: Some(reader),
        filter: LineFilter {
            left: options.limit.unwrap_or(u64::MAX),
            rest: Vec::new(),
            options,
        },
        ended: Box::pin(ended),
        last: false,
    };
    Ok(stream::unfold(state, |mut state| async move {
        let chunk = state.next().await?;
        Some((chunk, state))
    }))
}

/// Returns a log on a runtime's memory disk, like [`read`]. A log that does not exist is empty.
pub(crate) fn read_memory(
    disk: MemoryDisk,
    path: PathBuf,
    options: LogOptions,
    ended: impl Future<Output = ()> + Send + 'static,
) -> impl Stream<Item = io::Result<Bytes>> + Send + 'static {
    let (data, end) = disk.read_from(&path, 0).unwrap_or_default();
    let lines = data.split_inclusive(|byte| *byte == b'\n').rev();
    let wanted = options.tail.and_then(|n| usize::try_from(n).ok());
    let bytes: usize = lines
        .take(wanted.unwrap_or(usize::MAX))
        .map(<[u8]>::len)
        .sum();
    // `None` once the container has exited, so that the next end of the log is final.
    let ended = options.follow.then(|| ended.boxed());
    let filter = LineFilter {
        left: options.limit.unwrap_or(u64::MAX),
        rest: Vec::new(),
        options,
    };
    let first = (end - bytes as u64, filter, ended);
    stream::unfold(first, move |(mut offset, mut filter, mut ended)| {
        let (disk, path) = (disk.clone(), path.clone());
        async move {
            while filter.left > 0 {
                let data;
                (data, offset) = disk.read_from(&path, offset).unwrap_or_default();
                let text = filter.take(&data);
                if !text.is_empty() {
                    return Some((Ok(text), (offset, filter, ended)));
                }
                let exit = ended.as_mut()?;
                luthier_env::select! {
                    () = disk.grown(&path, offset) => {}
                    () = exit => ended = None,
                }
            }
            None
        }
    })
}

/// The state of a log stream.
struct LogStream {
    threads: LogThreads,
    reader: Option<Reader>,
    filter: LineFilter,
    ended: Pin<Box<dyn Future<Output = ()> + Send>>,
    /// Whether the container has exited, so that the next end of file is final.
    last: bool,
}

impl LogStream {
    async fn next(&mut self) -> Option<io::Result<Bytes>> {
        loop {
            let mut reader = self.reader.take()?;
            let read = self.threads.run(move || {
                let chunk = reader.next_chunk();
                (reader, chunk)
            });
            let (reader, chunk) = read.await.ok()?;
            let chunk = match chunk {
                Ok(chunk) => chunk,
                Err(e) => return Some(Err(e)), // the reader is dropped, which ends the stream
            };
            if !chunk.is_empty() {
                let text = self.filter.take(&chunk);
                if self.filter.left > 0 {
                    self.reader = Some(reader);
                }
                if text.is_empty() {
                    continue;
                }
                return Some(Ok(text));
            }
            if !self.filter.options.follow || self.last {
                return None;
            }
            self.reader = Some(reader);
            luthier_env::select! {
                () = &mut self.ended => self.last = true,
                () = self.threads.env.sleep(FOLLOW_POLL_PERIOD) => {}
            }
        }
    }
}

/// A sequential reader over a container's log files.
struct Reader {
    directory: PathBuf,
    attempt: u32,
    file: File,
    later: VecDeque<PathBuf>,
    /// The offset in the last file at which to stop. `None` when following.
    end: Option<u64>,
}

impl Reader {
    fn open(directory: PathBuf, attempt: u32, tail: Option<u64>, follow: bool) -> io::Result<Self> {
        let mut later: VecDeque<_> = files(&directory, attempt).into();
        let newest = later.back().ok_or(io::ErrorKind::NotFound)?;
        let newest = fs::metadata(newest)?.len();
        let mut from = 0;
        if let Some(mut lines) = tail {
            // Walk back from the newest file to the one that holds the first requested line.
            let mut keep = 0;
            for path in later.iter().rev() {
                let end = match keep {
                    0 => newest,
                    _ => fs::metadata(path)?.len(),
                };
                keep += 1;
                let (at, found) = line_from_end(path, end, lines)?;
                from = at;
                lines -= found;
                if lines == 0 {
                    break;
                }
            }
            later.drain(..later.len() - keep);
        }
        let first = later.pop_front().ok_or(io::ErrorKind::NotFound)?;
        let mut file = open_regular(&first)?;
        file.seek(SeekFrom::Start(from))?;
        Ok(Self {
            directory,
            attempt,
            file,
            later,
            end: (!follow).then_some(newest),
        })
    }

    /// Returns the next chunk, which is empty if no more data is available.
    fn next_chunk(&mut self) -> io::Result<Vec<u8>> {
        loop {
            let mut room = 64 << 10;
            if let Some(end) = self.end.filter(|_| self.later.is_empty()) {
                room = room.min(end.saturating_sub(self.file.stream_position()?));
            }
            let mut chunk = vec![0; room as usize];
            let n = self.file.read(&mut chunk)?;
            if n > 0 {
                chunk.truncate(n);
                return Ok(chunk);
            }
            if self.later.is_empty() && self.end.is_none() {
                self.later = self.newer()?;
            }
            match self.later.pop_front() {
                Some(next) => self.file = open_regular(&next)?,
                None => return Ok(Vec::new()),
            }
        }
    }

    /// Returns the files that are newer than the open one, which may have been rotated meanwhile.
    fn newer(&self) -> io::Result<VecDeque<PathBuf>> {
        let inode = self.file.metadata()?.ino();
        let mut all: VecDeque<_> = files(&self.directory, self.attempt).into();
        let is_open_file = |path: &Path| fs::metadata(path).is_ok_and(|m| m.ino() == inode);
        // If it was removed, all remaining files are newer.
        if let Some(at) = all.iter().position(|path| is_open_file(path)) {
            all.drain(..=at);
        }
        Ok(all)
    }
}

/// Returns the offset of the last `lines` lines before `end`, and the number of lines found, which
/// may be smaller.
fn line_from_end(path: &Path, mut end: u64, lines: u64) -> io::Result<(u64, u64)> {
    let mut file = open_regular(path)?;
    if lines == 0 {
        return Ok((end, 0));
    }
    let mut found = 0;
    let mut block = vec![0; 64 << 10];
    let last = end;
    while end > 0 {
        let start = end.saturating_sub(block.len() as u64);
        let part = &mut block[..(end - start) as usize];
        file.seek(SeekFrom::Start(start))?;
        file.read_exact(part)?;
        for (i, byte) in part.iter().enumerate().rev() {
            // The file's final newline ends the last line and does not start another.
            if *byte == b'\n' && start + i as u64 + 1 != last {
                found += 1;
                if found == lines {
                    return Ok((start + i as u64 + 1, lines));
                }
            }
        }
        end = start;
    }
    Ok((0, found + u64::from(last > 0)))
}

/// A filter that converts CRI log lines to the output that the options select.
struct LineFilter {
    options: LogOptions,
    /// The incomplete last line of the previous chunk.
    rest: Vec<u8>,
    left: u64,
}

impl LineFilter {
    fn take(&mut self, chunk: &[u8]) -> Bytes {
        let mut out = Vec::with_capacity(chunk.len());
        self.rest.extend_from_slice(chunk);
        let whole = self
            .rest
            .iter()
            .rposition(|b| *b == b'\n')
            .map_or(0, |i| i + 1);
        let lines: Vec<u8> = self.rest.drain(..whole).collect();
        if self.rest.len() > MAX_LINE_BYTES {
            self.rest.clear();
        }
        for line in lines.split_inclusive(|b| *b == b'\n') {
            self.line(line, &mut out);
        }
        out.truncate(usize::try_from(self.left).unwrap_or(usize::MAX));
        self.left -= out.len() as u64;
        out.into()
    }

    fn line(&self, line: &[u8], out: &mut Vec<u8>) {
        let mut parts = line.splitn(4, |b| *b == b' ');
        let (Some(time), Some(stream), Some(tag), Some(text)) =
            (parts.next(), parts.next(), parts.next(), parts.next())
        else {
            return; // truncated by a crash
        };
        if self.options.stream.is_some_and(|s| s.as_bytes() != stream) {
            return;
        }
        if let Some(since) = self.options.since {
            let at = std::str::from_utf8(time).ok();
            let at = at.and_then(|t| t.parse::<Timestamp>().ok());
            if at.is_some_and(|at| at < since) {
                return;
            }
        }
        if self.options.timestamps {
            out.extend_from_slice(time);
            out.push(b' ');
        }
        // A partial entry (`P`) continues in the next one.
        let text = match tag {
            b"P" => text.strip_suffix(b"\n").unwrap_or(text),
            _ => text,
        };
        out.extend_from_slice(text);
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use futures::{StreamExt, TryStreamExt};
    use luthier_env::Env;

    fn line(i: usize) -> String {
        let stream = ["stdout", "stderr"][i % 2];
        format!("2026-01-01T00:00:{i:02}.5Z {stream} F line {i}\n")
    }

    async fn all(directory: &Path, options: LogOptions) -> String {
        let env = Env::real();
        let ended = std::future::ready(());
        let threads = LogThreads::new(&env);
        let log = read(&threads, directory.to_owned(), 0, options, ended)
            .await
            .unwrap();
        let chunks: Vec<Bytes> = log.try_collect().await.unwrap();
        String::from_utf8(chunks.concat()).unwrap()
    }

    #[tokio::test]
    async fn log_options_select_lines_across_rotated_files() {
        let dir = tempfile::tempdir().unwrap();
        let write = |name: &str, lines: std::ops::Range<usize>| {
            let text: String = lines.map(line).collect();
            fs::write(dir.path().join(name), text).unwrap();
        };
        write("0.log.1", 0..3);
        write("0.log.2", 3..6);
        write("0.log", 6..8);
        write("1.log", 50..51);
        let options = LogOptions::default;
        let read = |o: LogOptions| all(dir.path(), o);
        let lines =
            |r: std::ops::Range<usize>| r.map(|i| format!("line {i}\n")).collect::<String>();
        assert_eq!(read(options()).await, lines(0..8));
        for (tail, from) in [
            (0, 8),
            (1, 7),
            (2, 6),
            (3, 5),
            (5, 3),
            (6, 2),
            (8, 0),
            (99, 0),
        ] {
            let tail = Some(tail);
            assert_eq!(read(LogOptions { tail, ..options() }).await, lines(from..8));
        }
        let since = Some("2026-01-01T00:00:06Z".parse().unwrap());
        assert_eq!(read(LogOptions { since, ..options() }).await, lines(6..8));
        let limit = Some(8);
        assert_eq!(read(LogOptions { limit, ..options() }).await, "line 0\nl");
        let only = LogOptions {
            stream: Some("stderr"),
            timestamps: true,
            tail: Some(1),
            ..options()
        };
        assert_eq!(read(only).await, "2026-01-01T00:00:07.5Z line 7\n");
    }

    #[test]
    fn lines_written_after_open_are_returned_only_when_following() {
        let dir = tempfile::tempdir().unwrap();
        let current = dir.path().join("0.log");
        fs::write(&current, line(1) + &line(2)).unwrap();
        let open = |follow| Reader::open(dir.path().to_owned(), 0, Some(1), follow).unwrap();
        let (mut once, mut follows) = (open(false), open(true));
        fs::write(&current, line(1) + &line(2) + &line(3)).unwrap();
        assert_eq!(once.next_chunk().unwrap(), line(2).as_bytes());
        assert!(once.next_chunk().unwrap().is_empty());
        assert_eq!(
            follows.next_chunk().unwrap(),
            (line(2) + &line(3)).as_bytes()
        );
    }

    #[tokio::test]
    async fn partial_lines_are_joined_and_malformed_lines_are_skipped() {
        let dir = tempfile::tempdir().unwrap();
        let text = "t stdout P ab\nt stdout F cd\nnonsense\nt stdout F \nt stdout F cut";
        fs::write(dir.path().join("0.log"), text).unwrap();
        assert_eq!(all(dir.path(), LogOptions::default()).await, "abcd\n\n");
    }

    #[tokio::test]
    async fn follow_continues_across_rotation_until_container_exits() {
        let dir = tempfile::tempdir().unwrap();
        let current = dir.path().join("0.log");
        fs::write(&current, line(1)).unwrap();
        let (end, ended) = tokio::sync::oneshot::channel::<()>();
        let options = LogOptions {
            follow: true,
            ..LogOptions::default()
        };
        let ended = async move { drop(ended.await) };
        let env = Env::real();
        let threads = LogThreads::new(&env);
        let log = read(&threads, dir.path().to_owned(), 0, options, ended);
        let mut log = Box::pin(log.await.unwrap());
        assert_eq!(log.next().await.unwrap().unwrap(), "line 1\n");
        #[expect(clippy::disallowed_methods, reason = "rotates a log")]
        fs::rename(&current, dir.path().join("0.log.1")).unwrap();
        fs::write(&current, line(2)).unwrap();
        assert_eq!(log.next().await.unwrap().unwrap(), "line 2\n");
        end.send(()).unwrap();
        assert!(log.next().await.is_none());
    }

    #[tokio::test]
    async fn link_or_fifo_among_the_log_files_is_not_read() {
        let dir = tempfile::tempdir().unwrap();
        let at = |name: &str| dir.path().join(name);
        fs::write(at("elsewhere"), line(1)).unwrap();
        fs::write(at("0.log.1"), line(2)).unwrap();
        nix::unistd::mkfifo(&at("0.log.2"), nix::sys::stat::Mode::S_IRWXU).unwrap();
        std::os::unix::fs::symlink(at("elsewhere"), at("0.log")).unwrap();
        assert_eq!(all(dir.path(), LogOptions::default()).await, "line 2\n");

        // The link replaces a file that the reader has already listed.
        fs::remove_file(at("0.log")).unwrap();
        fs::write(at("0.log"), line(3)).unwrap();
        let mut reader = Reader::open(dir.path().to_owned(), 0, None, false).unwrap();
        fs::remove_file(at("0.log")).unwrap();
        std::os::unix::fs::symlink(at("elsewhere"), at("0.log")).unwrap();
        assert_eq!(reader.next_chunk().unwrap(), line(2).as_bytes());
        let error = reader.next_chunk().unwrap_err();
        assert_eq!(error.raw_os_error(), Some(nix::libc::ELOOP));
    }

    #[test]
    fn log_without_newlines_is_not_buffered_whole() {
        let mut filter = LineFilter {
            options: LogOptions::default(),
            rest: Vec::new(),
            left: u64::MAX,
        };
        let chunk = vec![0; MAX_LINE_BYTES / 2];
        for _ in 0..4 {
            assert!(filter.take(&chunk).is_empty());
            assert!(filter.rest.len() <= MAX_LINE_BYTES);
        }
        assert_eq!(filter.take(format!("\n{}", line(1)).as_bytes()), "line 1\n");
    }
}
