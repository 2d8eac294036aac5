//! The detection of a server's copy or original in this network namespace.
//!
//! The pod network tells clusters apart by their CA, so it takes the two for nodes of one cluster.

use super::{authority, record::Record, users::Users};
use crate::{
    DataDir, Error,
    data_dir::{PEER_ADDRESS_FILE, node_name::name_in, read_id},
};
use luthier_net_linux::NodeId;
use std::{
    fs,
    path::{Path, PathBuf},
};

impl DataDir {
    /// Returns the copies and originals of the server's directory `path` that are open on this
    /// machine. They have its keys, so TLS cannot tell their servers from its own. Blocks.
    pub fn open_twins(path: &Path) -> Vec<PathBuf> {
        let Some(keys) = authority(path) else {
            return Vec::new();
        };
        let mut found = Vec::from_iter(Users::survey_all().locked());
        found.retain(|other| {
            authority(other).as_ref() == Some(&keys)
                && !is_fellow(other, path)
                && !super::is_same_file(other, path)
        });
        found
    }

    /// Returns a directory that serves the same Service addresses here from another store. `node` is
    /// the name of this directory's node, if it runs one.
    pub(crate) fn twin_with_network(&self, node: Option<&str>) -> Result<Option<PathBuf>, Error> {
        let Some(record) = Record::read(&self.path)? else {
            return Ok(None);
        };
        let is_derived = record.derived_at.is_some();
        // A node without root has a namespace of its own, and an original keeps what it has.
        if crate::rootless::is_active() || !is_derived && has_network(&self.path) {
            return Ok(None);
        }

        let is_sole_server = self.has_store() && !self.join(PEER_ADDRESS_FILE).exists();
        let is_twin = |other: &Path| {
            let theirs = Record::read(other).ok().flatten();
            let is_copy = theirs.is_some_and(|theirs| theirs.derived_at.is_some());
            let name = name_in(other);
            if Some(name.as_str()) == node {
                return is_derived || is_copy;
            }
            let is_origin = record.former_paths.contains(other) || name == name_in(&self.path);
            // An origin that has since joined this server is part of its cluster.
            is_derived && is_origin && is_sole_server && other.join("store").exists()
        };

        let mut others = record.former_paths.clone();
        others.extend(Users::survey().others(&self.path));
        let keys = authority(&self.path);
        Ok(others.into_iter().find(|other| {
            let is_related = keys.is_some() && authority(other) == keys;
            is_related && !super::has_id(other, &self.id) && has_network(other) && is_twin(other)
        }))
    }

    /// Returns the server that this one was copied or restored from, if it runs in this namespace.
    pub(crate) fn running_original(&self) -> Result<Option<PathBuf>, Error> {
        let record = Record::read(&self.path)?;
        let Some(record) = record.filter(|record| record.derived_at.is_some()) else {
            return Ok(None);
        };
        let is_origin = |other: &Path| {
            let theirs = Record::read(other).ok().flatten();
            let is_older = theirs.and_then(|theirs| theirs.derived_at) < record.derived_at;
            let has_same_name = name_in(other) == name_in(&self.path);
            is_older && (has_same_name || record.former_paths.contains(other))
        };

        let mut others = record.former_paths.clone();
        others.extend(Users::survey().others(&self.path));
        let keys = authority(&self.path);
        Ok(others.into_iter().find(|other| {
            let is_related = keys.is_some() && authority(other) == keys;
            is_related && other.join("store").exists() && is_origin(other) && runs_here(other)
        }))
    }
}

/// Returns whether two directories with the same keys are different servers of one cluster.
fn is_fellow(other: &Path, dir: &Path) -> bool {
    let both = |name: &str| [other, dir].map(|dir| fs::read_to_string(dir.join(name)).ok());
    let differs = |name: &str| matches!(both(name), [Some(a), Some(b)] if a != b);
    let is_external = |choice: &str| choice.contains("\"etcd\"") || choice.contains("\"postgres\"");
    let shares_store = matches!(both("datastore"), [Some(a), Some(b)] if a == b && is_external(&a));
    differs(PEER_ADDRESS_FILE) || (shares_store && differs("id"))
}

fn runs_here(dir: &Path) -> bool {
    DataDir::lock_holder(dir).is_some_and(|pid| {
        let theirs = format!("/proc/{pid}/ns/net");
        super::is_same_file(Path::new(&theirs), Path::new("/proc/thread-self/ns/net"))
    })
}

fn has_network(dir: &Path) -> bool {
    let id = read_id(&dir.join("id")).ok().flatten();
    let id = id.and_then(|id| id.parse::<NodeId>().ok());
    id.is_some_and(|id| nix::net::if_::if_nametoindex(id.device().as_str()).is_ok())
}
