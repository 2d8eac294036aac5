//! The check that a data directory's kubeconfig leads to that directory's server.
//!
//! A copy or a restored backup has the keys and the port of its original, so TLS accepts either.
//! Only such a twin is refused: a proxy, a tunnel or another server of the cluster is not.

use super::{FILE_NAME, probe};
use crate::Outcome;
use kube::Config;
use luthier_assembly::DataDir;
use std::{
    fs::{self, File},
    path::Path,
};

const LOCK_FILE: &str = "lock";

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
    let is_reachable = |other: &Path| {
        may_be_in_any_network || DataDir::lock_holder(other).is_some_and(is_in_this_network)
    };
    let url = format!("https://{address}");
    let mut twins = DataDir::open_twins(dir).into_iter();
    let Some(twin) = twins.find(|other| is_reachable(other) && serves(other, &url)) else {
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

fn serves(dir: &Path, url: &str) -> bool {
    luthier_assembly::read_kubeconfig(dir.join(FILE_NAME)).is_ok_and(|file| {
        let mut servers = file
            .clusters
            .into_iter()
            .filter_map(|named| named.cluster?.server);
        servers.any(|server| server == url)
    })
}

fn is_in_this_network(pid: i32) -> bool {
    fs::read_link(format!("/proc/{pid}/ns/net")).ok() == fs::read_link("/proc/self/ns/net").ok()
}
