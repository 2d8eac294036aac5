//! Snapshots of the Raft store on a schedule.

use crate::{
    DataDir, Error, ErrorKind,
    data_dir::{create_private_dir, explain},
    join::expiry::timestamp,
    server::snapshot_file,
};
use k8s_openapi::jiff::{Timestamp, tz::TimeZone};
use luthier_apimachinery::cron::Schedule;
use luthier_env::{Env, Impact, error_chain, replace_file};
use std::{
    ffi::OsString,
    fs, io,
    os::unix::ffi::{OsStrExt, OsStringExt},
    path::{Path, PathBuf},
    time::Duration,
};

/// The interval at which the schedule is compared with the wall clock, which may jump.
const CHECK_INTERVAL: Duration = Duration::from_secs(1);
const RETRY_INTERVAL: Duration = Duration::from_secs(60);

/// The subdirectory of the data directory for snapshots, unless the schedule names another.
const DEFAULT_DIR: &str = "snapshots";
/// The file in the data directory that holds the path of that other directory.
const DIR_FILE: &str = "snapshot-dir";

/// The settings of [`with_snapshots`](crate::Builder::with_snapshots). The default is a snapshot
/// every 12 hours in `snapshots` in the data directory, of which 5 are kept.
#[derive(Clone, Debug, PartialEq, Eq)]
#[must_use]
pub struct SnapshotSchedule {
    cron: String,
    retention: usize,
    dir: Option<PathBuf>,
}

impl Default for SnapshotSchedule {
    fn default() -> Self {
        Self {
            cron: "0 */12 * * *".to_owned(),
            retention: 5,
            dir: None,
        }
    }
}

impl SnapshotSchedule {
    /// Sets the schedule, in the syntax of a CronJob's and in UTC.
    pub fn with_cron(self, cron: impl Into<String>) -> Self {
        Self {
            cron: cron.into(),
            ..self
        }
    }

    /// Sets the number of this server's scheduled snapshots to keep. 0 keeps all.
    pub fn with_retention(self, retention: usize) -> Self {
        Self { retention, ..self }
    }

    /// Sets the directory. Servers with different node names can share one.
    pub fn with_dir(self, dir: impl Into<PathBuf>) -> Self {
        Self {
            dir: Some(dir.into()),
            ..self
        }
    }

    /// Checks the settings, and returns the task of the server `node` in the directory `data`.
    pub(crate) fn prepare(
        &self,
        env: &Env,
        data: &DataDir,
        node: &str,
        is_raft: bool,
    ) -> Result<Option<Snapshotter>, Error> {
        if !is_raft && *self == Self::default() {
            return Ok(None);
        }
        if !is_raft {
            let message = "`with_snapshots` requires the Raft store";
            return Err(Error::message(ErrorKind::Config, message));
        }
        let invalid = |why: &str| {
            let message = format!("invalid value `{}` for `with_cron`: {why}", self.cron);
            Error::message(ErrorKind::Config, message)
        };
        let schedule = self
            .cron
            .parse::<Schedule>()
            .map_err(|e| invalid(&error_chain(&e)))?;
        if schedule
            .next(timestamp(env.wall()), &TimeZone::UTC)
            .is_none()
        {
            return Err(invalid("it matches no date"));
        }
        if let Some(dir) = &self.dir {
            let writable = create_private_dir(dir).and_then(|()| tempfile::tempfile_in(dir));
            writable.map_err(|e| {
                Error::message(
                    ErrorKind::Snapshot,
                    format!("`with_dir` {}: {e}", dir.display()),
                )
            })?;
        }
        if let Err(error) = record_dir(data.path(), self.dir.as_deref()) {
            warn!("cannot record the directory of the snapshots: {error}");
        }

        let dir = self.dir.clone().unwrap_or_else(|| data.join(DEFAULT_DIR));
        let mut prefix = format!("etcd-snapshot-{}-", node.replace('/', "_"));
        // The original has the same node name, and neither may prune the other's snapshots.
        let is_outside = dir
            .canonicalize()
            .is_ok_and(|dir| !dir.starts_with(data.path()));
        if is_outside && data.is_derived()? {
            prefix = format!("{prefix}{}-", data.id());
        }
        Ok(Some(Snapshotter {
            env: env.clone(),
            schedule,
            retention: self.retention,
            data: data.path().to_owned(),
            dir,
            prefix,
        }))
    }
}

pub(crate) struct Snapshotter {
    env: Env,
    schedule: Schedule,
    retention: usize,
    data: PathBuf,
    dir: PathBuf,
    /// The start of each file's name. The Unix time in seconds follows it.
    prefix: String,
}

impl Snapshotter {
    pub(crate) async fn run(self) {
        let check = self
            .env
            .check("snapshots", "the scheduled snapshot", Impact::Advisory);
        let check = check.with_grace(Duration::ZERO);
        let mut last = timestamp(self.env.wall());
        loop {
            self.env.sleep(CHECK_INTERVAL).await;
            let now = timestamp(self.env.wall());
            last = last.min(now); // the clock may have been set back
            if self
                .schedule
                .next(last, &TimeZone::UTC)
                .is_none_or(|due| now < due)
            {
                continue;
            }
            match self.save(now).await {
                Ok(()) => {
                    check.passed();
                    last = now;
                }
                Err(error) => {
                    check.failed(error_chain(&error));
                    self.env.sleep(RETRY_INTERVAL).await;
                }
            }
        }
    }

    async fn save(&self, now: Timestamp) -> Result<(), Error> {
        create_private_dir(&self.dir).map_err(|e| explain(&self.dir, &e))?;
        let file = self.dir.join(format!("{}{}", self.prefix, now.as_second()));
        let saved = snapshot_file::save(&self.env, self.data.as_ref(), &file).await;
        saved.map_err(|e| e.with_op("save"))?;
        // Not a failure of the snapshot: retries would fill the directory.
        let pruned = prune(&self.dir, &self.prefix, &file, self.retention);
        if let Err(error) = pruned.and(remove_partial(&self.dir, &self.prefix)) {
            warn!(
                "cannot remove old snapshots in {}: {error}",
                self.dir.display()
            );
        }
        Ok(())
    }
}

/// Returns the directory to which the server in `data` last scheduled its snapshots.
pub(crate) fn recorded_dir(data: &Path) -> Result<PathBuf, Error> {
    let file = data.join(DIR_FILE);
    match fs::read(&file) {
        Ok(_) if !DataDir::has_own(data, DIR_FILE) => Ok(data.join(DEFAULT_DIR)),
        Ok(path) => Ok(data.join(OsString::from_vec(path))),
        Err(e) if e.kind() == io::ErrorKind::NotFound => Ok(data.join(DEFAULT_DIR)),
        Err(e) => Err(explain(&file, &e)),
    }
}

fn record_dir(data: &Path, dir: Option<&Path>) -> io::Result<()> {
    let file = data.join(DIR_FILE);
    match dir {
        Some(dir) => {
            // One inside the data directory moves with it.
            let dir = std::path::absolute(dir)?;
            let inside = dir.strip_prefix(data).map(|rest| Path::new(".").join(rest));
            replace_file(&file, inside.unwrap_or(dir).as_os_str().as_bytes())
        }
        None if file.exists() => fs::remove_file(file),
        None => Ok(()),
    }
}

/// Removes this server's interrupted snapshots, which are named `.<prefix><time>.<random>`.
fn remove_partial(dir: &Path, prefix: &str) -> io::Result<()> {
    let time = |name: &str| {
        let rest = name.strip_prefix('.')?.strip_prefix(prefix)?;
        rest.rsplit_once('.')?.0.parse::<u64>().ok()
    };
    for entry in fs::read_dir(dir)? {
        let entry = entry?;
        let is_empty = || {
            entry
                .metadata()
                .is_ok_and(|found| found.is_file() && found.len() == 0)
        };
        if entry.file_name().to_str().and_then(time).is_some()
            && (is_empty() || is_snapshot(&entry.path()))
        {
            fs::remove_file(entry.path())?;
        }
    }
    Ok(())
}

/// Returns whether `path` is a regular file in Luthier's format. k3s uses the same names.
fn is_snapshot(path: &Path) -> bool {
    path.symlink_metadata().is_ok_and(|found| found.is_file())
        && fs::File::open(path).is_ok_and(luthier_store_etcd::snapshot::has_magic)
}

/// Removes the oldest snapshots beyond `retention`. `newest` stays, whatever time is in its name.
fn prune(dir: &Path, prefix: &str, newest: &Path, retention: usize) -> io::Result<()> {
    let Some(kept) = retention.checked_sub(1) else {
        return Ok(());
    };
    let time = |path: &Path| {
        path.file_name()?
            .to_str()?
            .strip_prefix(prefix)?
            .parse::<u64>()
            .ok()
    };
    let mut older = vec![];
    for entry in fs::read_dir(dir)? {
        let path = entry?.path();
        older.extend(
            time(&path)
                .filter(|_| path != newest && is_snapshot(&path))
                .map(|time| (time, path)),
        );
    }
    older.sort();
    older
        .iter()
        .rev()
        .skip(kept)
        .try_for_each(|(_, path)| fs::remove_file(path))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test]
    async fn copy_and_original_prune_only_their_own_snapshots_in_a_shared_directory() {
        let temp = tempfile::tempdir().unwrap();
        let [original, copy, shared] = ["a", "b", "shared"].map(|name| temp.path().join(name));
        drop(DataDir::open(&original).unwrap());
        luthier_fstree::copy(&original, &copy).unwrap();
        let schedule = SnapshotSchedule::default().with_dir(&shared);

        let saved = [(&original, 1), (&copy, 2), (&original, 3), (&copy, 4)].map(|(dir, time)| {
            let data = DataDir::open(dir).unwrap();
            let task = schedule.prepare(&Env::real(), &data, "n", true).unwrap();
            let prefix = task.unwrap().prefix;
            let file = shared.join(format!("{prefix}{time}"));
            fs::write(&file, "LUTHSNAP").unwrap();
            prune(&shared, &prefix, &file, 1).unwrap();
            file
        });

        assert_eq!(saved.map(|file| file.exists()), [false, false, true, true]);
    }

    #[test]
    fn only_this_servers_interrupted_snapshots_are_removed() {
        let dir = tempfile::tempdir().unwrap();
        let files = [".a-1.x", ".a-2-1.x", "a-1"].map(|name| dir.path().join(name));
        files
            .iter()
            .for_each(|file| fs::write(file, "LUTHSNAP").unwrap());
        remove_partial(dir.path(), "a-").unwrap();
        assert_eq!(files.map(|file| file.exists()), [false, true, true]);
    }

    #[test]
    fn pruning_keeps_the_snapshot_just_saved_and_all_foreign_files() {
        let dir = tempfile::tempdir().unwrap();
        let names = ["a-1", "a-4", "a-9", "a-10", "a-2-5", "a-3.saved", "b-1"];
        let path = |name: &str| dir.path().join(name);
        names
            .iter()
            .for_each(|name| fs::write(path(name), "LUTHSNAP").unwrap());
        fs::write(path("a-4"), "of k3s").unwrap();
        for (retention, expected) in [(0, &[][..]), (2, &["a-9"])] {
            prune(dir.path(), "a-", &path("a-1"), retention).unwrap();
            let removed = Vec::from_iter(names.into_iter().filter(|name| !path(name).exists()));
            assert_eq!(removed, expected);
        }
    }
}
