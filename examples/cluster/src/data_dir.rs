//! The folder that holds a cluster: who uses it, its id, and where its sockets are.

use nix::{
    errno::Errno,
    fcntl::{Flock, FlockArg},
};
use std::{
    fs::{self, File, OpenOptions},
    io::{ErrorKind, Read, Seek, Write},
    os::unix::fs::{DirBuilderExt, OpenOptionsExt},
    path::{Path, PathBuf},
};

/// A data directory held by this process.
#[derive(Debug)]
pub(crate) struct DataDir {
    path: PathBuf,
    id: String,
    lock: Flock<File>,
}

/// The file that says to which cluster the store in the folder belongs.
pub(crate) const CLUSTER: &str = "cluster";

/// What [`CLUSTER`] says, given its path.
pub(crate) fn recorded_cluster(file: &Path) -> Option<u64> {
    u64::from_str_radix(std::fs::read_to_string(file).ok()?.trim(), 16).ok()
}

/// Why a data directory cannot be used, and what to do.
pub(crate) type Problem = String;

impl DataDir {
    /// Makes the folder if it is not there, and takes it for this process.
    pub(crate) fn open(path: &Path) -> Result<Self, Problem> {
        let said = |e: std::io::Error| explain(path, &e);
        fs::DirBuilder::new()
            .recursive(true)
            .mode(0o700)
            .create(path)
            .map_err(said)?;
        let path = path.canonicalize().map_err(said)?;
        let file = OpenOptions::new()
            .read(true)
            .write(true)
            .create(true)
            .truncate(false)
            .mode(0o600)
            .open(path.join("lock"))
            .map_err(said)?;
        let mut lock = Flock::lock(file, FlockArg::LockExclusiveNonblock).map_err(|(mut file, e)| match e {
            Errno::EWOULDBLOCK => {
                let mut pid = String::new();
                let _ = file.read_to_string(&mut pid);
                format!("{} is in use by process {}: stop it, or choose another folder with --data-dir", path.display(), pid.trim())
            }
            e => explain(&path, &e.into()),
        })?;
        lock.set_len(0)
            .and_then(|()| lock.rewind())
            .and_then(|()| writeln!(lock, "{}", std::process::id()))
            .map_err(said)?;
        let id = identity(&path).map_err(said)?;
        Ok(Self { path, id, lock })
    }

    /// Eight hex digits that tell it from all others.
    pub(crate) fn id(&self) -> &str {
        &self.id
    }

    /// The process that uses a folder, if one does.
    pub(crate) fn user(path: &Path) -> Option<i32> {
        let mut file = File::open(path.join("lock")).ok()?;
        let mut pid = String::new();
        file.read_to_string(&mut pid).ok()?;
        match Flock::lock(file, FlockArg::LockSharedNonblock) {
            Ok(_) => None,
            Err(_) => pid.trim().parse().ok(),
        }
    }

    /// Something inside.
    pub(crate) fn join(&self, name: &str) -> PathBuf {
        self.path.join(name)
    }

    /// Whether a store was begun here.
    pub(crate) fn has_store(&self) -> bool {
        self.join("store").join("identity").exists()
    }

    /// A short path for sockets, which may have 108 bytes at the most. It carries the folder's id, since one machine may run several clusters.
    pub(crate) fn run_dir(&self) -> Result<PathBuf, Problem> {
        let base = if nix::unistd::geteuid().is_root() {
            PathBuf::from("/run")
        } else {
            std::env::var_os("XDG_RUNTIME_DIR").map_or_else(std::env::temp_dir, PathBuf::from)
        };
        let dir = base.join("luthier").join(&self.id);
        fs::DirBuilder::new()
            .recursive(true)
            .mode(0o700)
            .create(&dir)
            .map_err(|e| explain(&dir, &e))?;
        Ok(dir)
    }

    /// Says that this process has nothing more to do with it.
    pub(crate) fn release(mut self) {
        let _ = self.lock.set_len(0);
        let _ = self.lock.flush();
    }
}

/// Eight hex digits drawn when the folder was made.
fn identity(path: &Path) -> std::io::Result<String> {
    let file = path.join("id");
    match fs::read_to_string(&file) {
        Ok(id) if id.trim().len() == 8 => return Ok(id.trim().to_owned()),
        Ok(_) => {
            return Err(std::io::Error::new(
                ErrorKind::InvalidData,
                "the file `id` holds no id of 8 hex digits",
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

/// [Replaces](luthier::env::replace_file) a small file in a data directory, unless it has this text.
pub(crate) fn write_whole(path: &Path, text: &str) -> Result<(), Problem> {
    if fs::read_to_string(path).is_ok_and(|there| there == text) {
        return Ok(()); // on a full disk too
    }
    luthier::env::replace_file(path, text.as_bytes()).map_err(|e| explain(path, &e))
}

/// An error of the file system with what can be done about it.
pub(crate) fn explain(path: &Path, e: &std::io::Error) -> Problem {
    let hint = match e.kind() {
        ErrorKind::PermissionDenied => ": choose a folder of yours with --data-dir, or run as root",
        ErrorKind::StorageFull | ErrorKind::QuotaExceeded => {
            ": free some space, or choose another disk with --data-dir"
        }
        ErrorKind::ReadOnlyFilesystem => ": choose a folder that can be written with --data-dir",
        _ => "",
    };
    format!("{}: {e}{hint}", path.display())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_folder_has_one_user_and_keeps_its_id() {
        let dir = tempfile::tempdir().unwrap();
        let first = DataDir::open(dir.path()).unwrap();
        let refused = DataDir::open(dir.path()).unwrap_err();
        assert!(
            refused.contains(&format!("in use by process {}", std::process::id())),
            "{refused}"
        );
        assert_eq!(DataDir::user(dir.path()), Some(std::process::id() as i32));
        let id = first.id.clone();
        first.release();
        assert_eq!(DataDir::user(dir.path()), None);
        assert_eq!(DataDir::open(dir.path()).unwrap().id, id);
    }
}
