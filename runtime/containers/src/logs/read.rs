//! Reads and follows container logs.
//!
//! Source: `k8s.io/cri-client/pkg/logs/logs.go`.

use super::{LogFile, LogOptions, LogReader, filter::LineFilter, tail::Tail};
use bytes::Bytes;
use futures::{FutureExt, Stream, stream};
use luthier_fstree::open_regular;
use luthier_runtime::MemoryDisk;
use std::{
    fs::{self, File},
    io::{self, Read, Seek, SeekFrom},
    os::unix::fs::MetadataExt,
    path::PathBuf,
    pin::Pin,
    time::Duration,
};

const CHUNK_BYTES: u64 = 64 << 10;

/// The polling interval of a followed file. Files that are not followed are never polled.
const FOLLOW_POLL_PERIOD: Duration = Duration::from_millis(100);

/// Returns a log on the machine's disk as a stream of chunks.
pub(super) async fn read(
    threads: &LogReader,
    log: LogFile,
    options: LogOptions,
    ended: impl Future<Output = ()> + Send + 'static,
) -> io::Result<impl Stream<Item = io::Result<Bytes>> + Send + 'static> {
    let (tail, follow) = (options.tail, options.follow);
    let reader = threads
        .run(move || Reader::open(log, tail, follow))
        .await??;
    let state = StreamState {
        threads: threads.clone(),
        reader: Some(reader),
        filter: LineFilter::new(options),
        ended: Box::pin(ended),
        last: !follow,
    };
    Ok(stream::unfold(state, |mut state| async move {
        let chunk = state.next().await?;
        Some((chunk, state))
    }))
}

/// Returns a log on a runtime's memory disk, like [`read`]. A log that does not exist is empty.
pub(super) fn read_memory(
    disk: MemoryDisk,
    path: PathBuf,
    options: LogOptions,
    ended: impl Future<Output = ()> + Send + 'static,
) -> impl Stream<Item = io::Result<Bytes>> + Send + 'static {
    let (data, end) = disk.read_from(&path, 0).unwrap_or_default();
    let bytes = match options.tail {
        Some(lines) => data.len() - Tail::new(lines).extend_in_memory(&data),
        None => data.len(),
    };
    // `None` once the container has exited, so that the next end of the log is final.
    let ended = options.follow.then(|| ended.boxed());
    let filter = LineFilter::new(options);
    let first = (end - bytes as u64, filter, ended);
    stream::unfold(first, move |(mut offset, mut filter, mut ended)| {
        let (disk, path) = (disk.clone(), path.clone());
        async move {
            while !filter.is_done() {
                let data;
                (data, offset) = disk.read_from(&path, offset).unwrap_or_default();
                let text = if data.is_empty() {
                    filter.flush()
                } else {
                    filter.take(&data)
                };
                if !text.is_empty() {
                    return Some((Ok(text), (offset, filter, ended)));
                }
                if !data.is_empty() {
                    continue;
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
struct StreamState {
    threads: LogReader,
    reader: Option<Reader>,
    filter: LineFilter,
    ended: Pin<Box<dyn Future<Output = ()> + Send>>,
    /// Whether the next end of file is final: the log is not followed, or the container has exited.
    last: bool,
}

impl StreamState {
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
            let text = if chunk.is_empty() {
                self.filter.flush()
            } else {
                self.filter.take(&chunk)
            };
            let is_over = self.filter.is_done() || (chunk.is_empty() && self.last);
            if !is_over {
                self.reader = Some(reader);
            }
            if !text.is_empty() {
                return Some(Ok(text));
            }
            if is_over || !chunk.is_empty() {
                continue;
            }

            luthier_env::select! {
                () = &mut self.ended => self.last = true,
                () = self.threads.env.sleep(FOLLOW_POLL_PERIOD) => {}
            }
        }
    }
}

/// A sequential reader over a container's log files.
///
/// A rotation changes the names, also while a slow client reads. So the next file is looked up only
/// at the end of the open one.
struct Reader {
    log: LogFile,
    file: File,
    /// The last file and the offset in it at which to stop. `None` when following.
    end: Option<(File, u64)>,
}

impl Reader {
    fn open(log: LogFile, tail: Option<u64>, follow: bool) -> io::Result<Self> {
        let mut older = log.files();
        let last = open_regular(&older.pop().ok_or(io::ErrorKind::NotFound)?)?;
        let length = last.metadata()?.len();

        let mut file = last.try_clone()?;
        if let Some(lines) = tail {
            // Walk back from the newest file to the one that holds the first requested line.
            let mut tail = Tail::new(lines);
            let mut from = tail.extend_in_file(&file, length)?;
            while !tail.is_complete()
                && let Some(path) = older.pop()
            {
                file = open_regular(&path)?;
                from = tail.extend_in_file(&file, file.metadata()?.len())?;
            }
            file.seek(SeekFrom::Start(from))?;
        } else if let Some(oldest) = older.first() {
            file = open_regular(oldest)?;
        }
        Ok(Self {
            log,
            file,
            end: (!follow).then_some((last, length)),
        })
    }

    /// Returns the next chunk, which is empty if no more data is available.
    fn next_chunk(&mut self) -> io::Result<Vec<u8>> {
        loop {
            if let Some((last, length)) = &self.end
                && last.metadata()?.ino() == self.file.metadata()?.ino()
            {
                let left = length.saturating_sub(self.file.stream_position()?);
                return self.read_up_to(left.min(CHUNK_BYTES));
            }
            let chunk = self.read_up_to(CHUNK_BYTES)?;
            if !chunk.is_empty() {
                return Ok(chunk);
            }
            let Some(next) = self.next_file()? else {
                return Ok(chunk);
            };

            // The runtime may have written to the old file once more before it opened the new one.
            let chunk = self.read_up_to(CHUNK_BYTES)?;
            if !chunk.is_empty() {
                return Ok(chunk);
            }
            self.file = next;
        }
    }

    fn read_up_to(&mut self, bytes: u64) -> io::Result<Vec<u8>> {
        let mut chunk = vec![0; bytes as usize];
        let count = self.file.read(&mut chunk)?;
        chunk.truncate(count);
        Ok(chunk)
    }

    /// Opens the file that follows the open one, which may have been rotated meanwhile.
    fn next_file(&self) -> io::Result<Option<File>> {
        if let Some((last, _)) = &self.end
            && last.metadata()?.nlink() == 0
        {
            return last.try_clone().map(Some); // all files before it were removed too
        }

        let inode = self.file.metadata()?.ino();
        let is_open_file = |path: &PathBuf| fs::metadata(path).is_ok_and(|m| m.ino() == inode);
        let mut all = self.log.files();
        let mut position = all.iter().position(is_open_file);
        if position.is_none() {
            // A listing misses a file that is renamed meanwhile.
            all = self.log.files();
            position = all.iter().position(is_open_file);
        }

        // If it was removed, all remaining files are newer.
        let next = position.map_or(0, |at| at + 1);
        all.get(next).map(|path| open_regular(path)).transpose()
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use futures::{StreamExt, TryStreamExt};
    use luthier_env::Env;
    use std::path::Path;

    fn line(i: usize) -> String {
        let stream = ["stdout", "stderr"][i % 2];
        format!("2026-01-01T00:00:{i:02}.5Z {stream} F line {i}\n")
    }

    async fn all(directory: &Path, options: LogOptions) -> String {
        let env = Env::real();
        let ended = std::future::ready(());
        let threads = LogReader::new(&env);
        let log = read(
            &threads,
            LogFile::new(directory.join("0.log")),
            options,
            ended,
        )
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
        let since = Some(luthier_env::WallTime(1_767_225_606_000_000_000));
        assert_eq!(read(LogOptions { since, ..options() }).await, lines(6..8));
        let limit = Some(8);
        assert_eq!(read(LogOptions { limit, ..options() }).await, "line 0\nl");
        let only = LogOptions {
            stream: Some(crate::logs::OutputStream::Stderr),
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
        let open =
            |follow| Reader::open(LogFile::new(dir.path().join("0.log")), Some(1), follow).unwrap();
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
        let threads = LogReader::new(&env);
        let log = read(
            &threads,
            LogFile::new(dir.path().join("0.log")),
            options,
            ended,
        );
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

        // The link replaces a file after the reader has started.
        fs::remove_file(at("0.log")).unwrap();
        fs::write(at("0.log"), line(3)).unwrap();
        let mut reader = Reader::open(LogFile::new(dir.path().join("0.log")), None, true).unwrap();
        fs::remove_file(at("0.log")).unwrap();
        std::os::unix::fs::symlink(at("elsewhere"), at("0.log")).unwrap();
        assert_eq!(reader.next_chunk().unwrap(), line(2).as_bytes());
        assert!(reader.next_chunk().unwrap().is_empty());
    }

    #[test]
    fn slow_reader_skips_no_file_that_is_rotated_meanwhile() {
        for (follow, last) in [(false, 2), (true, 3)] {
            let dir = tempfile::tempdir().unwrap();
            let at = |name: &str| dir.path().join(name);
            fs::write(at("0.log.1"), line(1)).unwrap();
            fs::write(at("0.log"), line(2)).unwrap();
            let mut reader =
                Reader::open(LogFile::new(dir.path().join("0.log")), None, follow).unwrap();
            #[expect(clippy::disallowed_methods, reason = "rotates a log")]
            fs::rename(at("0.log"), at("0.log.2")).unwrap();
            fs::write(at("0.log"), line(3)).unwrap();

            for i in 1..=last {
                assert_eq!(reader.next_chunk().unwrap(), line(i).as_bytes());
            }
            assert!(reader.next_chunk().unwrap().is_empty());
        }
    }

    #[tokio::test]
    async fn tail_counts_a_long_line_once_also_across_files() {
        let dir = tempfile::tempdir().unwrap();
        let piece = "x".repeat(16 << 10);
        let partial = format!("t2 stdout P {piece}\n").repeat(5);
        fs::write(
            dir.path().join("0.log.1"),
            format!("t1 stdout F a\n{partial}"),
        )
        .unwrap();
        fs::write(
            dir.path().join("0.log"),
            format!("{partial}t3 stdout F y\nt4 stdout P z\n"),
        )
        .unwrap();

        let long = format!("t2 {}y\n", piece.repeat(10));
        for (tail, before) in [
            (1, String::new()),
            (2, long.clone()),
            (3, format!("t1 a\n{long}")),
        ] {
            let options = LogOptions {
                tail: Some(tail),
                timestamps: true,
                ..LogOptions::default()
            };
            assert!(all(dir.path(), options).await == before + "t4 z", "{tail}");
        }
    }
}
