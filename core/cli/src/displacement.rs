//! The end of a process whose data directory is moved or deleted while it runs.
//!
//! Its parts know the directory by its path, which may soon be another cluster's.

use crate::{Context, Outcome};
use luthier_assembly::DataDir;
use luthier_env::{Cancel, Env};
use std::{
    fs::{self, File},
    io::{self, ErrorKind},
    os::unix::fs::MetadataExt,
    path::Path,
    time::Duration,
};
use tokio::net::unix::pipe::Receiver;

/// The interval of checks for what inotify does not report, such as a new mount over the path.
const WATCHED_INTERVAL: Duration = Duration::from_secs(60);
/// The interval of checks where inotify is not available.
const UNWATCHED_INTERVAL: Duration = Duration::from_secs(1);

#[derive(Debug, PartialEq)]
enum Displacement {
    Moved,
    /// A move to another disk ends so too.
    Deleted,
}

/// Exits once `data` has been moved, and triggers `shutdown` once it has been deleted.
pub(crate) fn watch(env: &Env, data: &DataDir, shutdown: &Cancel) -> Outcome {
    let path = data.path().to_owned();
    let directory = File::open(&path).context(path.display())?;
    let clock = env.clone();
    let shutdown = shutdown.clone();

    let task = async move {
        let events = subscribe(&path).ok();
        loop {
            let is_stopping = shutdown.is_cancelled();
            match find(&directory, &path) {
                None => {}
                Some(Displacement::Moved) => exit(&path),
                Some(Displacement::Deleted) => {
                    error!("stopping, because {} was deleted", path.display());
                    shutdown.cancel();
                    return;
                }
            }
            if is_stopping {
                return;
            }
            luthier_env::select! {
                () = shutdown.cancelled() => {}
                () = next_check(&clock, events.as_ref()) => {}
            }
        }
    };
    env.spawn("data directory", task).detach();
    Ok(())
}

/// Returns an inotify descriptor that is readable once `path` may have been moved or deleted.
#[cfg(target_os = "linux")]
fn subscribe(path: &Path) -> io::Result<Receiver> {
    use nix::sys::inotify::{AddWatchFlags, InitFlags, Inotify};
    use std::os::fd::AsFd;

    let inotify = Inotify::init(InitFlags::IN_NONBLOCK | InitFlags::IN_CLOEXEC)?;
    for directory in path.ancestors() {
        let mut events = AddWatchFlags::IN_MOVE_SELF;
        // An open directory does not report its own deletion.
        events.set(AddWatchFlags::IN_DELETE, Some(directory) == path.parent());
        inotify.add_watch(directory, events)?;
    }
    Receiver::from_owned_fd_unchecked(inotify.as_fd().try_clone_to_owned()?)
}

#[cfg(not(target_os = "linux"))]
fn subscribe(_: &Path) -> io::Result<Receiver> {
    Err(ErrorKind::Unsupported.into())
}

async fn next_check(env: &Env, events: Option<&Receiver>) {
    let Some(events) = events else {
        return env.sleep(UNWATCHED_INTERVAL).await;
    };
    if env
        .timeout(WATCHED_INTERVAL, events.readable())
        .await
        .is_ok()
    {
        // The events only prompt a check, so they are not parsed.
        while events.try_read(&mut [0; 4096]).is_ok_and(|bytes| bytes > 0) {}
    }
}

/// Skips the shutdown, which would write to the old path. All state survives a crash.
fn exit(path: &Path) -> ! {
    error!(
        "stopping, because {} was moved. Pods keep running: move it back, or run `luthier down` \
         on the new path, and then start again",
        path.display()
    );
    // After a failure, systemd would start a new and empty cluster at the old path.
    std::process::exit(0)
}

fn find(directory: &File, path: &Path) -> Option<Displacement> {
    let own = directory.metadata().ok()?;
    let is_gone = match fs::metadata(path) {
        Ok(found) => found.dev() != own.dev() || found.ino() != own.ino(),
        Err(error) => matches!(error.kind(), ErrorKind::NotFound | ErrorKind::NotADirectory),
    };
    is_gone.then_some(match own.nlink() {
        0 => Displacement::Deleted,
        _ => Displacement::Moved,
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    #[expect(clippy::disallowed_methods, reason = "moves a directory")]
    fn directory_is_in_place_only_while_its_path_leads_to_it() {
        let temp = tempfile::tempdir().unwrap();
        let [old, new] = ["old", "new"].map(|name| temp.path().join(name));
        fs::create_dir(&old).unwrap();
        let directory = File::open(&old).unwrap();

        fs::rename(&old, &new).unwrap();
        fs::create_dir(&old).unwrap();
        assert_eq!(find(&directory, &old), Some(Displacement::Moved));

        fs::remove_dir(&old).unwrap();
        std::os::unix::fs::symlink(&new, &old).unwrap();
        assert_eq!(find(&directory, &old), None);
    }

    #[cfg(target_os = "linux")]
    #[tokio::test]
    #[expect(clippy::disallowed_methods, reason = "moves a directory")]
    async fn move_of_a_parent_and_deletion_of_the_open_directory_are_reported() {
        for is_moved in [true, false] {
            let temp = tempfile::tempdir().unwrap();
            let path = temp.path().join("old/data");
            fs::create_dir_all(&path).unwrap();
            let _open = File::open(&path).unwrap();
            let events = subscribe(&path).unwrap();

            if is_moved {
                fs::rename(temp.path().join("old"), temp.path().join("new")).unwrap();
            } else {
                fs::remove_dir(&path).unwrap();
            }

            assert!(nix::unistd::read(&events, &mut [0; 4096]).unwrap() > 0);
        }
    }
}
