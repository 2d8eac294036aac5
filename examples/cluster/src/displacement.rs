//! The end of a process whose data directory is moved or deleted while it runs.
//!
//! Its parts know the directory by its path, which may soon be another cluster's.

use crate::{Context, Outcome};
use luthier::{
    DataDir,
    env::{Cancel, Env},
};
use std::{
    fs::{self, File},
    io::ErrorKind,
    os::unix::fs::MetadataExt,
    path::Path,
    time::Duration,
};

const CHECK_INTERVAL: Duration = Duration::from_secs(1);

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
        let mut is_stopping = false;
        while !is_stopping {
            is_stopping = clock
                .timeout(CHECK_INTERVAL, shutdown.cancelled())
                .await
                .is_ok();
            match find(&directory, &path) {
                None => {}
                Some(Displacement::Moved) => exit(&path),
                Some(Displacement::Deleted) => {
                    tracing::error!("stopping, because {} was deleted", path.display());
                    shutdown.cancel();
                    return;
                }
            }
        }
    };
    env.spawn("data directory", task).detach();
    Ok(())
}

/// Skips the shutdown, which would write to the old path. All state survives a crash.
fn exit(path: &Path) -> ! {
    tracing::error!(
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
}
