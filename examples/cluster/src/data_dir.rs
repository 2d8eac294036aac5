//! The data directory: its lock, its ID and its run directory for sockets.

use nix::{
    errno::Errno,
    fcntl::{Flock, FlockArg},
    unistd::{Uid, geteuid},
};
use std::{
    fmt::Display,
    fs::{self, File, OpenOptions},
    io::{ErrorKind, Read, Seek, Write},
    os::unix::fs::{DirBuilderExt, MetadataExt, OpenOptionsExt},
    path::{Path, PathBuf},
};

/// A data directory locked by this process.
#[derive(Debug)]
pub(crate) struct DataDir {
    path: PathBuf,
    id: String,
    lock: Flock<File>,
}

/// Name of the file that records the cluster ID of the store.
pub(crate) const CLUSTER_ID_FILE: &str = "cluster";

/// Reads the cluster ID from a [`CLUSTER_ID_FILE`].
pub(crate) fn recorded_cluster(file: &Path) -> Option<u64> {
    u64::from_str_radix(std::fs::read_to_string(file).ok()?.trim(), 16).ok()
}

/// An error message that names the path, the fault and, if current is one, the remedy.
pub(crate) type Problem = String;

impl DataDir {
    /// Creates the directory if it is missing, and locks it.
    pub(crate) fn open(path: &Path) -> Result<Self, Problem> {
        let describe = |e: std::io::Error| explain(path, &e);
        create_private_dir(path).map_err(describe)?;
        let path = path.canonicalize().map_err(describe)?;
        let file = OpenOptions::new()
            .read(true)
            .write(true)
            .create(true)
            .truncate(false)
            .mode(0o600)
            .open(path.join("lock"))
            .map_err(describe)?;
        let mut lock = Flock::lock(file, FlockArg::LockExclusiveNonblock).map_err(|(mut file, e)| match e {
            Errno::EWOULDBLOCK => {
                let mut pid = String::new();
                let _ = file.read_to_string(&mut pid);
                format!("{} is in use by process {}: stop it, or choose another directory with --data-dir", path.display(), pid.trim())
            }
            e => explain(&path, &e.into()),
        })?;
        lock.set_len(0)
            .and_then(|()| lock.rewind())
            .and_then(|()| writeln!(lock, "{}", std::process::id()))
            .map_err(describe)?;
        let id = read_or_create_id(&path).map_err(describe)?;
        Ok(Self { path, id, lock })
    }

    /// Returns the directory's random ID: eight hex digits.
    pub(crate) fn id(&self) -> &str {
        &self.id
    }

    /// Returns the PID of the process that has locked the directory, if any.
    pub(crate) fn lock_holder(path: &Path) -> Option<i32> {
        let mut file = File::open(path.join("lock")).ok()?;
        let mut pid = String::new();
        file.read_to_string(&mut pid).ok()?;
        match Flock::lock(file, FlockArg::LockSharedNonblock) {
            Ok(_) => None,
            Err(_) => pid.trim().parse().ok(),
        }
    }

    /// Returns the path of `name` inside the directory.
    pub(crate) fn join(&self, name: &str) -> PathBuf {
        self.path.join(name)
    }

    /// Returns whether a Raft store has been initialized in the directory.
    pub(crate) fn has_store(&self) -> bool {
        self.join("store").join("identity").exists()
    }

    /// Creates and returns the directory for sockets, whose paths are limited to 108 bytes. It is
    /// named after the ID, because one machine may run several clusters.
    pub(crate) fn run_dir(&self) -> Result<PathBuf, Problem> {
        let user = geteuid();
        let dir = match std::env::var_os("XDG_RUNTIME_DIR") {
            _ if user.is_root() => Path::new("/run/luthier").join(&self.id),
            Some(base) => Path::new(&base).join("luthier").join(&self.id),
            None => run_dir_in_temp(&std::env::temp_dir(), user, &self.id)?,
        };
        create_private_dir(&dir).map_err(|e| run_dir_error(&dir, user, &e))?;
        Ok(dir)
    }

    /// Clears the PID from the lock file and releases the lock.
    pub(crate) fn release(mut self) {
        let _ = self.lock.set_len(0);
        let _ = self.lock.flush();
    }
}

/// Returns the run directory under `temp`, which all users share, and creates its parent.
fn run_dir_in_temp(temp: &Path, user: Uid, id: &str) -> Result<PathBuf, Problem> {
    let is_own = |dir: &Path| {
        fs::symlink_metadata(dir).is_ok_and(|found| found.is_dir() && found.uid() == user.as_raw())
    };
    // Earlier releases used one parent for all users, and their shims may still be running.
    let legacy = temp.join("luthier").join(id);
    if is_own(&legacy) {
        return Ok(legacy);
    }
    let parent = temp.join(format!("luthier-{user}"));
    create_private_dir(&parent).map_err(|e| run_dir_error(&parent, user, &e))?;
    if !is_own(&parent) {
        return Err(run_dir_error(
            &parent,
            user,
            &"not a directory owned by this user",
        ));
    }
    Ok(parent.join(id))
}

fn run_dir_error(dir: &Path, user: Uid, error: &dyn Display) -> Problem {
    let remedy = match user.is_root() {
        true => "",
        false => ": set XDG_RUNTIME_DIR to a writable directory that you own",
    };
    format!(
        "cannot use the run directory {}: {error}{remedy}",
        dir.display()
    )
}

fn create_private_dir(path: &Path) -> std::io::Result<()> {
    fs::DirBuilder::new()
        .recursive(true)
        .mode(0o700)
        .create(path)
}

/// Reads the directory's ID, generating it on first use.
fn read_or_create_id(path: &Path) -> std::io::Result<String> {
    let file = path.join("id");
    match fs::read_to_string(&file) {
        Ok(id) if id.trim().len() == 8 => return Ok(id.trim().to_owned()),
        Ok(_) => {
            return Err(std::io::Error::new(
                ErrorKind::InvalidData,
                "invalid file `id`: expected 8 hex digits",
            ));
        }
        Err(e) if e.kind() == ErrorKind::NotFound => {}
        Err(e) => return Err(e),
    }
    let mut random = [0; 4];
    File::open("/dev/urandom")?.read_exact(&mut random)?;
    let id = format!("{:08x}", u32::from_ne_bytes(random));
    fs::write(&file, &id)?;
    Ok(id)
}

/// [Atomically replaces](luthier::env::replace_file) a small file, unless it already contains
/// `text`.
pub(crate) fn write_atomically(path: &Path, text: &str) -> Result<(), Problem> {
    if fs::read_to_string(path).is_ok_and(|current| current == text) {
        return Ok(()); // succeeds even on a full disk
    }
    luthier::env::replace_file(path, text.as_bytes()).map_err(|e| explain(path, &e))
}

/// Formats an I/O error in the data directory, with a remedy if current is one.
pub(crate) fn explain(path: &Path, e: &std::io::Error) -> Problem {
    let hint = match e.kind() {
        ErrorKind::PermissionDenied => {
            ": choose a directory that you own with --data-dir, or run as root"
        }
        ErrorKind::StorageFull | ErrorKind::QuotaExceeded => {
            ": free some space, or choose another disk with --data-dir"
        }
        ErrorKind::ReadOnlyFilesystem => ": choose a writable directory with --data-dir",
        _ => "",
    };
    format!("{}: {e}{hint}", path.display())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn data_dir_is_locked_exclusively_and_keeps_its_id() {
        let dir = tempfile::tempdir().unwrap();
        let first = DataDir::open(dir.path()).unwrap();
        let refused = DataDir::open(dir.path()).unwrap_err();
        assert!(
            refused.contains(&format!("in use by process {}", std::process::id())),
            "{refused}"
        );
        assert_eq!(
            DataDir::lock_holder(dir.path()),
            Some(std::process::id() as i32)
        );
        let id = first.id.clone();
        first.release();
        assert_eq!(DataDir::lock_holder(dir.path()), None);
        assert_eq!(DataDir::open(dir.path()).unwrap().id, id);
    }

    #[test]
    fn run_dir_is_per_user_unless_an_earlier_release_created_it() {
        let (temp, user) = (tempfile::tempdir().unwrap(), geteuid());
        let legacy = temp.path().join("luthier/00000001");
        fs::create_dir_all(&legacy).unwrap();
        assert_eq!(run_dir_in_temp(temp.path(), user, "00000001"), Ok(legacy));
        let own = temp.path().join(format!("luthier-{user}/00000002"));
        assert_eq!(run_dir_in_temp(temp.path(), user, "00000002"), Ok(own));
    }

    #[test]
    fn run_dir_of_another_user_is_rejected_and_the_error_names_xdg_runtime_dir() {
        let temp = tempfile::tempdir().unwrap();
        fs::create_dir_all(temp.path().join("luthier/00000001")).unwrap();
        // Everything that this process creates is foreign to `other`.
        let other = Uid::from_raw(geteuid().as_raw() + 1);
        let error = run_dir_in_temp(temp.path(), other, "00000001").unwrap_err();
        assert!(error.contains("XDG_RUNTIME_DIR"), "{error}");
        assert!(!error.contains("--data-dir"), "{error}");
    }
}
