//! The namespaces in which a data directory's node runs without root.

use super::{DataDir, Part};
use crate::{Error, ErrorKind};
use luthier_rootless::{Namespaces, Owners};
use std::path::{Path, PathBuf};

const RECORD_FILE: &str = "namespaces";
const OWNERS_FILE: &str = "owners";
/// The subdirectories to which containers write: pods' volumes, images and claims.
const POD_DIRECTORIES: [&str; 3] = ["agent", "containers", "storage"];
/// The subdirectory that describes the pod network, which ends with the namespaces.
const NETWORK_DIRECTORY: &str = "network";

impl DataDir {
    /// Makes this process root of the node's user namespace, so that a [`Worker`](crate::Worker) on
    /// this directory runs containers for a user who is not root. The namespaces and their pods
    /// outlive the process, and the next call enters the same ones. Blocks.
    ///
    /// Call it after [`run_if_asked`](crate::run_if_asked), and before any thread is spawned.
    ///
    /// ```no_run
    /// fn main() -> Result<(), Box<dyn std::error::Error>> {
    ///     luthier::run_if_asked();
    ///     let data = luthier::DataDir::open("luthier-data")?;
    ///     data.enter_namespaces()?;
    ///     tokio::runtime::Runtime::new()?.block_on(async {
    ///         // Start a control plane and its local worker on `data`, and shut them down.
    ///     });
    ///     Ok(data.destroy_namespaces()?)
    /// }
    /// ```
    ///
    /// # Errors
    /// [`ErrorKind::Forbidden`] with a remedy, after which a worker still runs host programs.
    /// Otherwise the process has several threads, or a file cannot be used.
    pub fn enter_namespaces(&self) -> Result<&'static Namespaces, Error> {
        self.reserve(Part::Namespaces)?;
        let record = Self::namespaces_record(self.path());
        let run_dir = self.run_dir()?;
        let entered = Namespaces::enter(&record, &run_dir);
        // It stays only if it is in use. The holder may have been started with another.
        let _ = std::fs::remove_dir(run_dir);

        let namespaces = entered.map_err(failed)?;
        self.owners().restore().map_err(failed)?;
        Ok(namespaces)
    }

    /// Kills all other processes in the namespaces that this one has entered, if any, and gives the
    /// files of subordinate IDs to the user, who can then delete the directory.
    /// [`enter_namespaces`](Self::enter_namespaces) restores their owners. Blocks.
    ///
    /// Call it after [`Worker::shutdown`](crate::Worker::shutdown) or
    /// [`Worker::purge`](crate::Worker::purge), as the last thing before the process exits.
    ///
    /// # Errors
    /// A process does not exit, or a file cannot be changed. The call can be repeated.
    pub fn destroy_namespaces(&self) -> Result<(), Error> {
        let Some(namespaces) = Namespaces::current() else {
            return Ok(());
        };
        // No pod may move a file while the owners change.
        namespaces.kill_others().map_err(failed)?;
        self.reserve(Part::Namespaces)?;
        let foreign = self.files().foreign_entries(&POD_DIRECTORIES)?;
        let foreign = Vec::from_iter(foreign.iter().map(|path| self.join(path)));
        self.owners().without(foreign).hand_back().map_err(failed)?;

        self.files().remove_own_files(NETWORK_DIRECTORY)?;
        namespaces.destroy().map_err(failed)
    }

    /// Returns the file in the directory at `path` that names the holder of its namespaces. It
    /// exists from [`enter_namespaces`](Self::enter_namespaces) to
    /// [`destroy_namespaces`](Self::destroy_namespaces).
    pub fn namespaces_record(path: &Path) -> PathBuf {
        path.join(RECORD_FILE)
    }

    fn owners(&self) -> Owners {
        let directories = POD_DIRECTORIES.map(|name| self.join(name));
        let directories = directories.into_iter().filter(|path| !path.is_file());
        Owners::new(self.join(OWNERS_FILE), directories)
    }
}

fn failed(error: luthier_rootless::Error) -> Error {
    let kind = match error.kind() {
        luthier_rootless::ErrorKind::Forbidden => ErrorKind::Forbidden,
        _ => ErrorKind::Runtime,
    };
    Error::caused(kind, &error)
}
