//! The lock that kubectl and kind take: `lockFile` in client-go's `tools/clientcmd/loader.go`.

use luthier_env::Env;
use std::{
    collections::BTreeSet,
    fs::{self, File},
    io::{self, ErrorKind},
    os::unix::fs::{MetadataExt, OpenOptionsExt},
    path::{self, Path, PathBuf},
    time::{Duration, UNIX_EPOCH},
};

const POLL_INTERVAL: Duration = Duration::from_millis(20);
const WAIT_TIMEOUT: Duration = Duration::from_secs(20);
/// Writers hold the lock for milliseconds, so one of this age was left by a killed process.
const STALE_AGE: Duration = Duration::from_secs(60);

/// The sole right to change a kubeconfig, until this value is dropped.
#[derive(Debug)]
pub struct Lock {
    files: Vec<PathBuf>,
}

impl Lock {
    /// Waits for the lock of the kubeconfig at `path`.
    ///
    /// # Errors
    /// Fails if another program keeps it for 20 s.
    pub async fn acquire(env: &Env, path: &Path) -> io::Result<Self> {
        let started = env.now();
        loop {
            let result = Self::try_acquire(env, path);
            let is_held = matches!(&result, Err(error) if error.kind() == ErrorKind::WouldBlock);
            if !is_held || env.now() - started >= WAIT_TIMEOUT {
                return result;
            }
            env.sleep(POLL_INTERVAL).await;
        }
    }

    /// Takes the lock, or fails with [`ErrorKind::WouldBlock`].
    pub(crate) fn try_acquire(env: &Env, path: &Path) -> io::Result<Self> {
        let path = path::absolute(path)?;
        let directory = path.parent().unwrap_or(&path).canonicalize()?;
        // Another writer may know the file by the target of its link.
        let mut names = BTreeSet::from([directory.join(path.file_name().unwrap_or_default())]);
        names.extend(path.canonicalize());

        let mut lock = Self { files: Vec::new() };
        for file in names.iter().map(|name| name.with_added_extension("lock")) {
            let created = File::options()
                .write(true)
                .create_new(true)
                .mode(0o000)
                .open(&file);
            match created.as_ref().map_err(io::Error::kind) {
                Ok(_) => lock.files.push(file),
                Err(ErrorKind::AlreadyExists) => {
                    // After a failure the file stays, and the error below names it.
                    let _ = remove_if_stale(env, &file);
                    let why = format!(
                        "another program has locked it: if none is running, remove {}",
                        file.display()
                    );
                    return Err(io::Error::new(ErrorKind::WouldBlock, why));
                }
                // Nobody can lock a file in a read-only or full directory, but it may be writable.
                Err(_) => {}
            }
        }
        Ok(lock)
    }
}

impl Drop for Lock {
    fn drop(&mut self) {
        for file in &self.files {
            if let Err(error) = fs::remove_file(file) {
                warn!("cannot remove {}: {error}", file.display());
            }
        }
    }
}

fn remove_if_stale(env: &Env, file: &Path) -> io::Result<()> {
    // Otherwise a second waiter could remove the lock that the first has just taken.
    let directory = File::open(file.parent().unwrap_or(file))?;
    directory.try_lock()?;

    let found = fs::symlink_metadata(file)?;
    let is_lock = found.is_file() && found.len() == 0 && found.mode() & 0o777 == 0;
    let now = UNIX_EPOCH + Duration::from_nanos(env.wall().0);
    if is_lock && found.modified()? + STALE_AGE < now {
        fs::remove_file(file)?;
    }
    Ok(())
}
