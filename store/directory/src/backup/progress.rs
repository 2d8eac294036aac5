//! The progress of a backup, its verification or its restore.

use luthier_env::{Env, MonotonicTime};
use std::{fmt, panic::AssertUnwindSafe, path::Path, sync::Arc, time::Duration};

const REPORT_INTERVAL: Duration = Duration::from_secs(1);

/// The state of a long operation on a backup.
#[derive(Clone, Debug, Default)]
#[non_exhaustive]
pub struct BackupProgress {
    /// The current step, such as `copying storage/pvc-1`.
    pub step: String,
    /// The number of files and directories that this step has reached.
    pub files: u64,
    /// The number of bytes that it has read.
    pub bytes: u64,
}

#[derive(Clone)]
pub(super) struct Observer(Arc<AssertUnwindSafe<Box<dyn Fn(&BackupProgress) + Send + Sync>>>);

impl Observer {
    pub(super) fn new(report: impl Fn(&BackupProgress) + Send + Sync + 'static) -> Self {
        Self(Arc::new(AssertUnwindSafe(Box::new(report))))
    }
}

impl fmt::Debug for Observer {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("Observer")
    }
}

/// A counter of work that reports to an [`Observer`] at intervals.
pub(super) struct Meter {
    pub(super) env: Env,
    observer: Observer,
    reported_at: MonotonicTime,
    progress: BackupProgress,
}

impl Meter {
    pub(super) fn new(env: &Env, observer: &Observer) -> Self {
        Self {
            env: env.clone(),
            observer: observer.clone(),
            reported_at: env.now(),
            progress: BackupProgress::default(),
        }
    }

    pub(super) fn begin(&mut self, action: &str, item: &Path) {
        self.progress = BackupProgress {
            step: format!("{action} {}", item.display()),
            ..BackupProgress::default()
        };
    }

    pub(super) fn add_file(&mut self) {
        self.progress.files += 1;
        self.add_bytes(0);
    }

    pub(super) fn add_bytes(&mut self, bytes: u64) {
        self.progress.bytes += bytes;
        let now = self.env.now();
        if now - self.reported_at >= REPORT_INTERVAL {
            self.reported_at = now;
            let AssertUnwindSafe(report) = &*self.observer.0;
            report(&self.progress);
        }
    }
}
