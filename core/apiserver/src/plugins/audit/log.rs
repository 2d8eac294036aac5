//! The audit log: a bounded queue in front of a rotated file.
//!
//! Source: `k8s.io/apiserver/plugin/pkg/audit/log/backend.go`.

use jiff::{SignedDuration, Timestamp, civil::DateTime, tz::Offset};
use luthier_env::{Check, Env, Impact, lock};
use std::{
    fs::{self, File},
    io::{self, BufWriter, Write},
    os::unix::fs::{DirBuilderExt, FileExt, OpenOptionsExt},
    path::{Path, PathBuf},
    sync::{Arc, Mutex, MutexGuard},
    time::Duration,
};
use tokio::sync::Notify;

/// The size of the events that wait to be written. Further ones are dropped.
const MAX_QUEUED_BYTES: usize = 32 << 20;
/// The pause after a write, in which the next events gather.
const BATCH_INTERVAL: Duration = Duration::from_millis(10);
/// The time in the name of a rotated file, as kube-apiserver writes it.
const BACKUP_TIME_FORMAT: &str = "%Y-%m-%dT%H-%M-%S%.3f";

/// The file to which audit events are written, one JSON object a line, and its rotation.
#[derive(Clone, Debug)]
#[must_use]
pub struct AuditLog {
    pub(crate) path: PathBuf,
    max_bytes: u64,
    max_backups: usize,
    max_age: Duration,
}

impl AuditLog {
    /// Creates a log at `path`, or on standard output for `-`.
    pub fn new(path: impl Into<PathBuf>) -> Self {
        Self {
            path: path.into(),
            max_bytes: 100 << 20,
            max_backups: 100,
            max_age: Duration::from_secs(366 * 24 * 3600),
        }
    }

    /// Sets the size at which the file is rotated. The default is 100 MiB; 0 means never.
    pub fn with_max_bytes(self, max_bytes: u64) -> Self {
        Self { max_bytes, ..self }
    }

    /// Sets the number of rotated files that are kept. The default is 100; 0 means all.
    pub fn with_max_backups(self, max_backups: usize) -> Self {
        Self {
            max_backups,
            ..self
        }
    }

    /// Sets the time for which rotated files are kept. The default is 366 days; 0 means forever.
    pub fn with_max_age(self, max_age: Duration) -> Self {
        Self { max_age, ..self }
    }

    fn is_stdout(&self) -> bool {
        self.path == Path::new("-")
    }

    /// The file is opened for each batch, so that another program may move or truncate it.
    fn append(&self, lines: &[Vec<u8>], now: Timestamp) -> io::Result<()> {
        if self.is_stdout() {
            return io::stdout().write_all(&lines.concat());
        }
        let (mut file, mut size) = self.open()?;
        let mut rotated = Ok(());
        for line in lines {
            let is_full =
                self.max_bytes > 0 && size > 0 && size + line.len() as u64 > self.max_bytes;
            // A link or a device, such as /dev/stdout, must stay where it is.
            if is_full
                && rotated.is_ok()
                && self
                    .path
                    .symlink_metadata()
                    .is_ok_and(|found| found.is_file())
            {
                file.flush()?;
                // The events are written even if the rotation fails.
                rotated = self.rotate(now);
                (file, size) = self.open()?;
            }
            file.write_all(line)?;
            size += line.len() as u64;
        }
        file.flush().and(rotated)
    }

    /// Opens the file, and returns its size. A line that a crash or a full disk cut short is ended.
    fn open(&self) -> io::Result<(BufWriter<File>, u64)> {
        let mut file = File::options()
            .read(true)
            .append(true)
            .create(true)
            .mode(0o600)
            .open(&self.path)?;
        let size = file.metadata()?.len();
        let mut last = *b"\n";
        if size > 0 {
            file.read_at(&mut last, size - 1)?;
        }
        if last != *b"\n" {
            file.write_all(b"\n")?;
        }
        Ok((BufWriter::new(file), size))
    }

    #[expect(clippy::disallowed_methods, reason = "rotates a log")]
    fn rotate(&self, now: Timestamp) -> io::Result<()> {
        // Names stay distinct and ordered, whatever the clock does.
        let next = self
            .backups()?
            .last()
            .and_then(|(time, _)| time.checked_add(SignedDuration::from_millis(1)).ok());
        let time = next
            .map_or(now, |next| next.max(now))
            .strftime(BACKUP_TIME_FORMAT);
        let (prefix, suffix) = self.affixes();
        fs::rename(
            &self.path,
            self.path.with_file_name(format!("{prefix}{time}{suffix}")),
        )?;
        self.prune(now)
    }

    fn prune(&self, now: Timestamp) -> io::Result<()> {
        for (newer, (time, path)) in self.backups()?.into_iter().rev().enumerate() {
            let is_old = !self.max_age.is_zero()
                && time < now
                && now.duration_since(time).unsigned_abs() > self.max_age;
            if is_old || self.max_backups > 0 && newer >= self.max_backups {
                fs::remove_file(path)?;
            }
        }
        Ok(())
    }

    /// Returns the rotated files, oldest first.
    fn backups(&self) -> io::Result<Vec<(Timestamp, PathBuf)>> {
        let (prefix, suffix) = self.affixes();
        let time_of = |name: &str| {
            let time = DateTime::strptime(
                BACKUP_TIME_FORMAT,
                name.strip_prefix(&prefix)?.strip_suffix(&suffix)?,
            );
            Offset::UTC.to_timestamp(time.ok()?).ok()
        };
        let mut found = Vec::new();
        for entry in fs::read_dir(self.folder())? {
            let entry = entry?;
            found.extend(
                time_of(&entry.file_name().to_string_lossy()).map(|time| (time, entry.path())),
            );
        }
        found.sort();
        Ok(found)
    }

    /// Returns the parts of a rotated file's name before and after its time.
    fn affixes(&self) -> (String, String) {
        let extension = self
            .path
            .extension()
            .map(|extension| format!(".{}", extension.display()));
        (
            format!("{}-", self.path.file_stem().unwrap_or_default().display()),
            extension.unwrap_or_default(),
        )
    }

    fn folder(&self) -> &Path {
        self.path.parent().unwrap_or(&self.path)
    }
}

/// The queue of a log. No request waits for the disk.
pub(super) struct Sink {
    env: Env,
    /// Locked while a batch is taken and written, which keeps batches in order.
    log: Mutex<AuditLog>,
    queue: Mutex<Queue>,
    queued: Notify,
    health: Check,
}

#[derive(Default)]
struct Queue {
    lines: Vec<Vec<u8>>,
    bytes: usize,
    dropped: usize,
}

impl Sink {
    /// Fails unless the log can be written.
    pub(super) fn open(env: &Env, mut log: AuditLog) -> io::Result<Self> {
        if !log.is_stdout() {
            log.path = std::path::absolute(&log.path)?;
            fs::DirBuilder::new()
                .recursive(true)
                .mode(0o700)
                .create(log.folder())?;
            log.open()?;
            log.prune(now(env))?;
        }
        let health = env
            .check("audit", log.path.display().to_string(), Impact::Unhealthy)
            .with_grace(Duration::ZERO);
        Ok(Self {
            env: env.clone(),
            log: Mutex::new(log),
            queue: Mutex::default(),
            queued: Notify::new(),
            health,
        })
    }

    /// Returns the present time in the format of events.
    pub(super) fn time(&self) -> String {
        format!("{:.6}", now(&self.env))
    }

    pub(super) fn push(&self, mut line: Vec<u8>) {
        line.push(b'\n');
        let mut queue = self.queue();
        if queue.bytes + line.len() > MAX_QUEUED_BYTES {
            queue.dropped += 1;
            self.health
                .failed("events are dropped, because the log is written too slowly");
        } else {
            queue.bytes += line.len();
            queue.lines.push(line);
        }
        self.queued.notify_one();
    }

    pub(super) async fn run(self: Arc<Self>) {
        loop {
            self.queued.notified().await;
            self.flush().await;
            self.env.sleep(BATCH_INTERVAL).await;
        }
    }

    pub(super) async fn flush(self: &Arc<Self>) {
        let sink = self.clone();
        if let Err(error) = self.env.blocking(move || sink.write()).await {
            self.health.failed(error);
        }
    }

    fn write(&self) {
        let log = lock(&self.log);
        let Queue { lines, dropped, .. } = std::mem::take(&mut *self.queue());
        if lines.is_empty() {
            return;
        }
        match log.append(&lines, now(&self.env)) {
            Ok(()) if dropped == 0 => self.health.passed(),
            Ok(()) => tracing::warn!("the audit log lacks {dropped} events"),
            Err(error) => self.health.failed(format!(
                "up to {} events are lost: {error}",
                lines.len() + dropped
            )),
        }
    }

    fn queue(&self) -> MutexGuard<'_, Queue> {
        lock(&self.queue)
    }
}

/// Watches end after the server's tasks, and log their last event then.
impl Drop for Sink {
    fn drop(&mut self) {
        self.write();
    }
}

fn now(env: &Env) -> Timestamp {
    Timestamp::from_nanosecond(env.wall().0.into()).unwrap_or_default()
}
