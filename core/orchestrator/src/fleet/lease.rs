//! The file in which an agent publishes the end of a run's lease.
//!
//! It has one line: `luthier-lease 1 FROM UNTIL`, in milliseconds since the machine's boot. It is
//! not synced, because no run outlasts a power cut.

use luthier_env::{Disk, Env, RealDisk};
use std::{
    io,
    ops::Range,
    path::{Path, PathBuf},
    sync::Arc,
    time::Duration,
};

const HEADER: &str = "luthier-lease 1 ";
const MAX_FILE_BYTES: u64 = 128;
/// The longest sleep between two reads. Timers stand still while a machine is suspended.
const CHECK_INTERVAL: Duration = Duration::from_secs(1);

/// The [lease](super::Policy::with_lease) of a run, which can be read after the agent has died.
///
/// A driver whose runs outlive the agent gives it to something that outlives the agent too, and
/// that kills the run once it has [ended](Self::ended).
#[derive(Clone, Debug)]
pub struct RunLease {
    env: Env,
    disk: Arc<dyn Disk>,
    file: String,
    path: Option<PathBuf>,
}

impl RunLease {
    /// Opens the lease that has this [`path`](Self::path), in another process of the agent's machine
    /// and user.
    ///
    /// # Errors
    /// The path names no file, or its directory cannot be opened.
    pub fn open(env: &Env, path: impl AsRef<Path>) -> io::Result<Self> {
        let path = path.as_ref();
        let file = path.file_name().and_then(|name| name.to_str());
        let (Some(directory), Some(file)) = (path.parent(), file) else {
            let why = format!("{} is not the path of a lease", path.display());
            return Err(io::Error::new(io::ErrorKind::InvalidInput, why));
        };
        let disk = Arc::new(RealDisk::new(directory)?);
        Ok(Self::new(env, disk, Some(directory), file.to_owned()))
    }

    /// Returns the path of its file, or `None` on a simulated machine.
    pub fn path(&self) -> Option<&Path> {
        self.path.as_deref()
    }

    /// Reads the time until it ends, unless it is renewed. That is zero if it cannot be read.
    pub fn time_left(&self) -> Duration {
        let term = self.read();
        let now = machine_time(&self.env);
        // A term that begins later is from an earlier boot.
        let term = term.filter(|term| term.contains(&now));
        term.map_or(Duration::ZERO, |term| term.end - now)
    }

    /// Waits until it has ended. The run must then stop at once, and must not wait for a renewal.
    pub async fn ended(&self) {
        loop {
            match self.time_left() {
                Duration::ZERO => return,
                left => self.env.sleep(left.min(CHECK_INTERVAL)).await,
            }
        }
    }

    pub(super) fn new(
        env: &Env,
        disk: Arc<dyn Disk>,
        directory: Option<&Path>,
        file: String,
    ) -> Self {
        Self {
            env: env.clone(),
            disk,
            path: directory.map(|it| it.join(&file)),
            file,
        }
    }

    /// Returns the times from which and until which it holds.
    pub(super) fn read(&self) -> Option<Range<Duration>> {
        let file = self.disk.open(&self.file).ok()?;
        let mut bytes = vec![0; file.len().ok()?.min(MAX_FILE_BYTES) as usize];
        file.read(0, &mut bytes).ok()?;

        let line = str::from_utf8(&bytes).ok()?.strip_suffix('\n')?;
        let (from, until) = line.strip_prefix(HEADER)?.split_once(' ')?;
        let time = |millis: &str| millis.parse().ok().map(Duration::from_millis);
        Some(time(from)?..time(until)?)
    }

    pub(super) fn write(&self, term: &Range<Duration>) -> io::Result<()> {
        let (from, until) = (term.start.as_millis(), term.end.as_millis());
        let line = format!("{HEADER}{from} {until}\n");
        let next = format!(".{}", self.file);
        self.disk.create(&next)?.write(0, line.as_bytes())?;
        self.disk.rename(&next, &self.file)
    }

    pub(super) fn remove(&self) {
        // The next agent process finds a file that is left, and removes it.
        let _ = self.disk.remove(&format!(".{}", self.file));
        let _ = self.disk.remove(&self.file);
    }
}

/// Returns the time of the clock that all processes of the machine share, in whole milliseconds.
pub(super) fn machine_time(env: &Env) -> Duration {
    let time = match env.os() {
        Some(_) => luthier_env::uptime().expect("Linux and macOS should have a monotonic clock"),
        None => env.now().0,
    };
    Duration::from_millis(time.as_millis() as u64)
}
