//! Frees the reservations of the `host-local` IPAM plugin that a power loss has emptied.
//!
//! The plugin keeps one file for each address, with the container id in it, and does not sync the
//! file. `DEL` finds a reservation by that id, so it never removes an empty one.

use super::config::ConfigList;
use std::{
    collections::BTreeSet,
    fs::{self, File, TryLockError},
    io,
    net::IpAddr,
    path::{Path, PathBuf},
};

const DEFAULT_DATA_DIR: &str = "/var/lib/cni/networks";

pub(super) fn directories(list: &ConfigList) -> Vec<PathBuf> {
    let users = list.plugins.iter();
    let users = users.filter(|plugin| plugin.ipam("type") == Some("host-local"));
    let roots = users.map(|plugin| plugin.ipam("dataDir").filter(|root| !root.is_empty()));
    let paths = roots.map(|root| Path::new(root.unwrap_or(DEFAULT_DATA_DIR)).join(&list.name));
    paths.collect()
}

/// Removes the reservations that name no container, except those of addresses `in_use`. Does
/// nothing while the plugin runs.
pub(super) fn free_torn(directory: &Path, in_use: &BTreeSet<IpAddr>) -> io::Result<()> {
    let lock = match File::open(directory.join("lock")) {
        Err(e) if e.kind() == io::ErrorKind::NotFound => return Ok(()),
        lock => lock?,
    };
    match lock.try_lock() {
        Ok(()) => {}
        Err(TryLockError::WouldBlock) => return Ok(()),
        Err(TryLockError::Error(e)) => return Err(e),
    }
    for entry in fs::read_dir(directory)? {
        let path = entry?.path();
        let address = path.file_name().and_then(|n| n.to_str()?.parse().ok());
        if address.is_some_and(|address: IpAddr| !in_use.contains(&address))
            && fs::read(&path)?.iter().all(|byte| *byte == 0)
        {
            fs::remove_file(&path)?;
            tracing::warn!("removed the empty reservation {}", path.display());
        }
    }
    lock.unlock()
}
