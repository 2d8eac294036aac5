//! The check that a volume's file system responds, before its setup and each container's start.
//!
//! A call on a frozen FUSE or network mount cannot be cancelled. Under the lock of the pod's
//! directory, or in the runtime, it would keep the pod from being torn down. So the first call is
//! made here, where it holds up nothing but the next check of the same path.
//!
//! A mount may also freeze after that. The hanging call then keeps the pod's lock, since it may yet
//! change the directory, but each wait for the call or the lock ends in an error.

#[cfg(not(target_os = "linux"))]
use super::without_linux::clone_mount;
use super::{host_path, layout, plugin};
use crate::agent::directories::{Directories, LockedDirectory};
use k8s_openapi::api::core::v1::Volume;
use luthier_env::Env;
use luthier_fstree::MountTable;
use nix::sys::statvfs::{fstatvfs, statvfs};
use std::{fs, io, path::Path, time::Duration};

const RESPONSE_TIMEOUT: Duration = Duration::from_secs(10);
/// The wait for a pod's lock, or for short work under it.
const DIRECTORY_TIMEOUT: Duration = Duration::from_secs(120);

/// Fails if a volume that is set up in `pod_dir` does not respond in time.
pub(super) async fn check_volume(
    env: &Env,
    directories: &Directories,
    pod_dir: &Path,
    volume: &Volume,
) -> io::Result<()> {
    if layout::own_plugin(volume).is_some() || host_path::is_root(volume) {
        return Ok(());
    }

    let pod_dir = pod_dir.to_owned();
    let volume = volume.clone();
    let place = env.blocking(move || plugin::locate(&pod_dir, &volume));
    let place = place.await.map_err(io::Error::other)??;
    check(env, directories, &place.path).await
}

/// Fails if the file system at `path` does not respond in time.
pub(super) async fn check(env: &Env, directories: &Directories, path: &Path) -> io::Result<()> {
    let key = format!("response/{}", path.display());
    let path = path.to_owned();
    let response = async {
        // A frozen volume takes one thread, however often the start is retried.
        let turn = directories.lock(&key).await;
        let work = move || {
            let _turn = turn;
            // An error is a response too, which the next steps report.
            drop(probe(&path));
        };
        env.blocking(work).await.map_err(io::Error::other)
    };
    env.timeout(RESPONSE_TIMEOUT, response).await.map_err(|_| {
        let why = format!(
            "its file system has not responded for {RESPONSE_TIMEOUT:?}; check its driver or server"
        );
        io::Error::new(io::ErrorKind::TimedOut, why)
    })?
}

/// Awaits `work`, however long it takes, while the file system at `path` responds.
pub(super) async fn watch(
    env: &Env,
    directories: &Directories,
    path: &Path,
    work: impl Future<Output = io::Result<()>>,
) -> io::Result<()> {
    let frozen = async {
        loop {
            env.sleep(RESPONSE_TIMEOUT).await;
            if let Err(error) = check(env, directories, path).await {
                return error;
            }
        }
    };
    luthier_env::select! {
        done = work => done,
        error = frozen => Err(error),
    }
}

/// Awaits a pod's lock, or short work under it, with a time limit.
pub(super) async fn bounded<T>(env: &Env, work: impl Future<Output = T>) -> io::Result<T> {
    env.timeout(DIRECTORY_TIMEOUT, work).await.map_err(|_| {
        let why = format!(
            "an operation on the pod's volumes has not ended within {DIRECTORY_TIMEOUT:?}; check \
             the drivers or servers of their file systems"
        );
        io::Error::new(io::ErrorKind::TimedOut, why)
    })
}

/// Waits for the lock of a pod's directory, with a time limit. Returns `None` without a root.
pub(super) async fn lock_pod<'a>(
    directories: &'a Directories,
    uid: &str,
) -> io::Result<Option<LockedDirectory<'a>>> {
    bounded(&directories.env, directories.lock_pod(uid)).await
}

/// Reads the attributes of `path`, and since those may be cached, also those of its file system.
fn probe(path: &Path) -> io::Result<()> {
    let path = fs::canonicalize(path)?;
    let table = MountTable::read()?;
    let kind = table
        .at(&path)
        .and_then(|m| m.file_system.split('.').next());

    // A hanging call keeps its mount busy, so that the driver could not unmount the original. A file
    // system on a device has to stay busy, or the device would be detached under it.
    if kind == Some("fuse")
        && let Ok(copy) = clone_mount(&path)
    {
        copy.metadata()?;
        fstatvfs(&copy)?;
    } else {
        fs::metadata(&path)?;
        statvfs(&path)?;
    }
    Ok(())
}

/// Returns a detached bind mount of `path`, which ends when it is closed.
#[cfg(target_os = "linux")]
#[allow(unsafe_code, reason = "nix does not wrap open_tree")]
fn clone_mount(path: &Path) -> io::Result<fs::File> {
    use nix::{NixPath, errno::Errno, libc};
    use std::os::fd::FromRawFd;

    let flags = libc::OPEN_TREE_CLONE | libc::OPEN_TREE_CLOEXEC;
    // SAFETY: it reads one string, which lives until it returns.
    let fd = path.with_nix_path(|path| unsafe {
        libc::syscall(libc::SYS_open_tree, libc::AT_FDCWD, path.as_ptr(), flags)
    })?;
    let fd = Errno::result(fd)?;
    // SAFETY: the kernel has just created this descriptor, so it has no other owner.
    Ok(unsafe { fs::File::from_raw_fd(fd as i32) })
}
