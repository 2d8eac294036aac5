//! The check that a data directory's kubeconfig leads to that directory's server.
//!
//! A copy or a restored backup has the keys and the port of its original, so TLS accepts either.
//! Only such a twin is refused: a proxy, a tunnel or another server of the cluster is not.

use super::{FILE_NAME, probe};
use crate::Outcome;
use kube::{Config, config::Kubeconfig};
use luthier::DataDir;
use std::{
    fs::{self, File},
    os::unix::fs::MetadataExt,
    path::{Path, PathBuf},
};

const LOCK_FILE: &str = "lock";
/// A server opens its lock before it accepts connections.
const MAX_EARLY_DESCRIPTORS: usize = 64;

/// Fails if the address in `config` is that of a running copy or original of `dir`.
pub(super) fn check(dir: &Path, config: &Config) -> Outcome {
    // Another user cannot test the lock.
    if File::open(dir.join(LOCK_FILE)).is_err() {
        return Ok(());
    }
    let holder = DataDir::lock_holder(dir);
    if holder.is_some_and(is_in_this_network) {
        return Ok(());
    }
    let Some(address) = probe(config).and_then(|stream| stream.ok()?.peer_addr().ok()) else {
        return Ok(());
    };

    let may_be_in_any_network = holder.is_none() && !address.ip().is_loopback();
    let servers = processes().filter(|pid| may_be_in_any_network || is_in_this_network(*pid));
    let url = format!("https://{address}");
    let mut others = servers.flat_map(locked_dirs);
    let Some(twin) = others.find(|other| is_twin(other, dir) && serves(other, &url)) else {
        return Ok(());
    };

    let remedy = match holder {
        Some(pid) => format!("run this command under `nsenter --net --target {pid}`"),
        None => "start it first, on another port or in a network of its own".to_owned(),
    };
    Err(format!(
        "{address} belongs to another server with the same keys, in {}. To reach that of {}, \
         {remedy}",
        twin.display(),
        dir.display()
    )
    .into())
}

/// Returns whether `other` has the keys of `dir`, without being another server of its cluster.
fn is_twin(other: &Path, dir: &Path) -> bool {
    let both = |name: &str| [other, dir].map(|dir| fs::read_to_string(dir.join(name)).ok());
    let differs = |name: &str| matches!(both(name), [Some(a), Some(b)] if a != b);
    let inode = |dir: &Path| fs::metadata(dir).map(|it| (it.dev(), it.ino())).ok();

    let has_same_keys = matches!(both("pki/authority.pem"), [Some(a), Some(b)] if a == b);
    let has_same_etcd =
        matches!(both("datastore"), [Some(a), Some(b)] if a == b && a.contains("\"etcd\""));
    let is_fellow = differs("peer-address") || (has_same_etcd && differs("id"));
    has_same_keys && !is_fellow && inode(other) != inode(dir)
}

fn serves(dir: &Path, url: &str) -> bool {
    Kubeconfig::read_from(dir.join(FILE_NAME)).is_ok_and(|file| {
        let mut servers = file
            .clusters
            .into_iter()
            .filter_map(|named| named.cluster?.server);
        servers.any(|server| server == url)
    })
}

fn processes() -> impl Iterator<Item = i32> {
    let entries = fs::read_dir("/proc").into_iter().flatten().flatten();
    entries.filter_map(|entry| entry.file_name().to_str()?.parse().ok())
}

fn is_in_this_network(pid: i32) -> bool {
    fs::read_link(format!("/proc/{pid}/ns/net")).ok() == fs::read_link("/proc/self/ns/net").ok()
}

/// Returns the directories whose lock file a process has open.
fn locked_dirs(pid: i32) -> impl Iterator<Item = PathBuf> {
    let descriptors = fs::read_dir(format!("/proc/{pid}/fd"))
        .into_iter()
        .flatten();
    descriptors.take(MAX_EARLY_DESCRIPTORS).filter_map(|entry| {
        let file = fs::read_link(entry.ok()?.path()).ok()?;
        let dir = file.parent()?;
        file.ends_with(LOCK_FILE).then(|| dir.to_owned())
    })
}
