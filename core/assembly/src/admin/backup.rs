//! Backups of a server: a snapshot, and the files without which it is of no use.

use super::{Snapshot, snapshot};
use crate::{
    DataDir, DataDirSource, Error, ErrorKind,
    data_dir::{create_private_dir, write_atomically},
    server::{datastore::Choice, keys, snapshot_file::file_error, store::failed},
};
use luthier_env::Env;
use luthier_macros::compiled_once;
use std::{
    fs::{self, File},
    io,
    os::unix::fs::symlink,
    path::{Path, PathBuf},
};

/// The file that lists a backup's entries after [`HEADER`]. It is written last.
const INDEX_FILE: &str = "index";
const HEADER: &str = "luthier-backup 1\n";
const SNAPSHOT_FILE: &str = "snapshot.db";
const VOLUMES: &str = "storage";
/// The name of a copy until it is complete. A volume's name may be too long for a suffix.
const STAGING: &str = ".partial";
/// The entries of a data directory that a server cannot make again.
const ENTRIES: [&str; 7] = [
    "pki",
    "datastore",
    "node-name",
    "manifests",
    "registries.yaml",
    "images",
    VOLUMES,
];
/// More revisions than any client of the old cluster is ahead of the backup.
const BUMP_REVISIONS: u64 = 1_000_000_000;

/// A directory with all that is needed to bring a server back: a [`Snapshot`], the cluster's keys,
/// the node's name, and the manifests, image archives and local volumes in its data directory.
///
/// # Caveats
/// - Its keys give full access to the cluster and its Secrets.
/// - Volumes are copied file by file while their pods run.
/// - With an external etcd or a program's own store it has no snapshot: back that store up too.
#[derive(Clone, Debug)]
pub struct Backup {
    path: PathBuf,
    has_volumes: bool,
}

/// The outcome of [`Backup::save`] or [`Backup::restore`].
#[derive(Clone, Debug, Default)]
#[non_exhaustive]
pub struct BackupReport {
    /// Whether the store is included.
    pub has_store: bool,
    /// The other entries of the data directory that were copied, such as `pki`.
    pub copied: Vec<&'static str>,
    /// The entries that a restore did not replace, because the data directory has them. `storage`
    /// is in both lists if only some volumes were missing.
    pub kept: Vec<&'static str>,
    /// The number of files and folders that were not copied, because their path has more than 3,072
    /// bytes or was renamed meanwhile.
    pub left_out: u64,
}

impl Backup {
    /// Refers to the backup in the directory `path`.
    pub fn at(path: impl Into<PathBuf>) -> Self {
        Self {
            path: path.into(),
            has_volumes: true,
        }
    }

    /// Leaves out the local volumes.
    #[must_use]
    pub fn without_volumes(mut self) -> Self {
        self.has_volumes = false;
        self
    }

    /// Backs up the running or stopped server whose data directory is `dir`. The backup's directory
    /// is created with mode 0700, and removed after a failure.
    ///
    /// # Errors
    /// Fails if that directory exists, `dir` has no server's keys, a file cannot be copied, or as
    /// [`Snapshot::save`].
    #[compiled_once]
    pub async fn save(&self, env: &Env, dir: impl AsRef<Path>) -> Result<BackupReport, Error> {
        let dir = dir.as_ref();
        self.create(dir).map_err(|e| e.with_op("save"))?;

        let saved = self.fill(env, dir).await;
        if saved.is_err()
            && let Err(error) = luthier_fstree::remove(&self.path)
        {
            warn!(
                "cannot remove the partial backup {}: {error}",
                self.path.display()
            );
        }
        saved.map_err(|e| e.with_op("save"))
    }

    /// Restores the backup into a data directory, as [`Snapshot::restore`] with a bumped revision.
    /// Use the path that the server had, because PersistentVolumes name it.
    ///
    /// # Guarantees
    /// Files and volumes that the directory still has are kept, and missing volumes are added.
    ///
    /// # Errors
    /// Fails if the backup is incomplete, or the directory is in use or has a store or other keys.
    #[compiled_once]
    pub async fn restore(
        &self,
        env: &Env,
        data_dir: impl Into<DataDirSource>,
    ) -> Result<BackupReport, Error> {
        let restored = self.restore_into(env, data_dir.into()).await;
        restored.map_err(|e| e.with_op("restore"))
    }

    fn create(&self, dir: &Path) -> Result<(), Error> {
        if let Some(key) = keys::missing(&dir.join("pki")).first() {
            return Err(invalid(format!(
                "{} has no pki/{key}: expected the data directory of a server",
                dir.display()
            )));
        }
        if fs::symlink_metadata(&self.path).is_ok() {
            let path = self.path.display();
            return Err(invalid(format!("{path} exists: name a new directory")));
        }
        create_private_dir(&self.path).map_err(|e| file_error(&self.path, &e))
    }

    async fn fill(&self, env: &Env, dir: &Path) -> Result<BackupReport, Error> {
        // The store comes first, so that every key and volume which it names is copied.
        let has_store = !matches!(
            Choice::recorded(dir)?,
            Some(Choice::Etcd(_) | Choice::Custom)
        );
        if has_store {
            Snapshot::save(env, dir, self.path.join(SNAPSHOT_FILE)).await?;
        }
        let report = self.copy(env, dir, &self.path).await?;

        let mut names = report.copied.clone();
        names.extend(has_store.then_some(SNAPSHOT_FILE));
        let index = format!("{HEADER}{}\n", names.join(" "));
        write_atomically(&self.path.join(INDEX_FILE), &index)?;
        Ok(BackupReport {
            has_store,
            ..report
        })
    }

    async fn restore_into(&self, env: &Env, data: DataDirSource) -> Result<BackupReport, Error> {
        self.check_index()?;
        let file = self.path.join(SNAPSHOT_FILE);
        let has_store = file.exists();
        let saved = has_store.then(|| Snapshot::read(&file)).transpose()?;

        let data = data.open()?;
        snapshot::check_vacant(&data)?;
        self.check_keys(&data)?;

        // The store comes last, so that a restore which was interrupted can be repeated.
        let report = self.copy(env, &self.path, data.path()).await?;
        match saved {
            Some(mut saved) => {
                saved.bump_revision(BUMP_REVISIONS)?;
                saved.restore(env, &data).await?;
            }
            None => snapshot::mark_restored(&data)?,
        }
        Ok(BackupReport {
            has_store,
            ..report
        })
    }

    fn check_index(&self) -> Result<(), Error> {
        let incomplete = |why: String| {
            let path = self.path.display();
            invalid(format!(
                "{path} is not a complete backup: {why}. Use another one"
            ))
        };
        let index = fs::read_to_string(self.path.join(INDEX_FILE));
        let index = index.map_err(|e| incomplete(format!("{INDEX_FILE}: {e}")))?;
        let Some(names) = index
            .strip_prefix(HEADER)
            .and_then(|rest| rest.strip_suffix('\n'))
        else {
            return Err(incomplete(format!(
                "{INDEX_FILE} is damaged or of a newer version"
            )));
        };

        let missing = names.split(' ').find(|name| !self.path.join(name).exists());
        match missing.or(keys::missing(&self.path.join("pki")).first().copied()) {
            Some(name) => Err(incomplete(format!("{name} is missing"))),
            None => Ok(()),
        }
    }

    /// Rejects a `pki` directory that would be kept, and does not open the backup.
    fn check_keys(&self, data: &DataDir) -> Result<(), Error> {
        let own = data.join("pki");
        let saved = self.path.join("pki");
        let is_same = |key: &&str| fs::read(own.join(key)).ok() == fs::read(saved.join(key)).ok();
        if is_vacant(&own) || keys::SHARED_FILES.iter().all(is_same) {
            return Ok(());
        }
        let own = own.display();
        Err(invalid(format!(
            "{own} has other keys than the backup: move it away"
        )))
    }

    async fn copy(&self, env: &Env, from: &Path, to: &Path) -> Result<BackupReport, Error> {
        let mut names = ENTRIES.to_vec();
        names.retain(|name| self.has_volumes || *name != VOLUMES);
        let [from, to] = [from, to].map(Path::to_owned);

        let copied = env.blocking(move || copy_entries(&names, &from, &to)).await;
        copied.map_err(failed(ErrorKind::Snapshot, "copy"))?
    }
}

fn copy_entries(names: &[&'static str], from: &Path, to: &Path) -> Result<BackupReport, Error> {
    let mut report = BackupReport::default();
    for &name in names {
        let source = from.join(name);
        let target = to.join(name);
        if is_vacant(&source) {
            continue;
        }

        let failed = |e: io::Error| {
            invalid(format!(
                "cannot copy {} to {}: {e}",
                source.display(),
                target.display()
            ))
        };
        if name == VOLUMES && target.is_dir() {
            add_volumes(&source, &target, &mut report).map_err(failed)?;
        } else if is_vacant(&target) {
            report.left_out += copy_entry(&source, &target).map_err(failed)?;
            report.copied.push(name);
        } else {
            report.kept.push(name);
        }
    }
    Ok(report)
}

/// Copies the volumes that `to` lacks. That directory stays, since it may be a mount or a link.
fn add_volumes(from: &Path, to: &Path, report: &mut BackupReport) -> io::Result<()> {
    // Volumes are world-writable, so only this mode keeps other users out.
    fs::set_permissions(to, fs::metadata(from)?.permissions())?;

    for entry in fs::read_dir(from)? {
        let entry = entry?;
        if entry.file_name() == STAGING {
            continue;
        }

        let target = to.join(entry.file_name());
        if fs::symlink_metadata(&target).is_ok() {
            report.kept.push(VOLUMES);
            continue;
        }
        if entry.file_type()?.is_symlink() {
            symlink(fs::read_link(entry.path())?, &target)?;
        } else {
            report.left_out += copy_entry(&entry.path(), &target)?;
        }
        report.copied.push(VOLUMES);
    }

    report.kept.dedup();
    report.copied.dedup();
    File::open(to)?.sync_all()
}

/// Copies a file or a directory, which appears at `to` only once it is complete and synced.
fn copy_entry(from: &Path, to: &Path) -> io::Result<u64> {
    let from = from.canonicalize()?;
    if !from.is_dir() {
        return luthier_env::replace_file(to, &fs::read(from)?).map(|()| 0);
    }
    if to.parent().unwrap_or(to).canonicalize()?.starts_with(&from) {
        return Err(io::Error::other("one is inside the other"));
    }

    let staging = to.with_file_name(STAGING);
    luthier_fstree::remove(&staging)?;
    let left_out = luthier_fstree::copy(&from, &staging)?;
    // On other systems, the copy has failed.
    #[cfg(target_os = "linux")]
    nix::unistd::syncfs(File::open(&staging)?)?;
    #[allow(clippy::disallowed_methods, reason = "a directory, which is synced")]
    fs::rename(staging, to)?;
    Ok(left_out)
}

/// Returns whether `path` is missing or an empty directory.
fn is_vacant(path: &Path) -> bool {
    match fs::read_dir(path) {
        Ok(mut entries) => entries.next().is_none(),
        Err(error) => error.kind() == io::ErrorKind::NotFound,
    }
}

fn invalid(text: String) -> Error {
    Error::message(ErrorKind::Snapshot, text)
}
