//! The check that a data directory's kubeconfig leads to that directory's server.
//!
//! A copy or a restored backup has the keys and the port of its original, so TLS accepts either.

use super::probe;
use crate::Outcome;
use kube::Config;
use luthier::DataDir;
use std::{
    fs::{self, File},
    net::SocketAddr,
    path::Path,
};

/// Fails if something listens at the address in `config` that cannot be the server of `dir`.
pub(super) fn check(dir: &Path, config: &Config) -> Outcome {
    // Another user cannot test the lock.
    if File::open(dir.join("lock")).is_err() {
        return Ok(());
    }
    let shown = dir.display();

    // The second test is for a server that has started meanwhile.
    if !DataDir::is_locked(dir)
        && let Some(address) = listener(config)
        && !DataDir::is_locked(dir)
    {
        return Err(format!(
            "no server is running in {shown}, and {address} belongs to another: name that one's \
             data directory, or a copy of the kubeconfig outside {shown}"
        )
        .into());
    }

    if let Some(pid) = holder_in_another_network(dir)
        && let Some(address) = listener(config).filter(|address| address.ip().is_loopback())
    {
        return Err(format!(
            "the server of {shown} has a network of its own, and {address} here belongs to \
             another: run this command under `nsenter --net --target {pid}`"
        )
        .into());
    }
    Ok(())
}

fn listener(config: &Config) -> Option<SocketAddr> {
    probe(config)?.ok()?.peer_addr().ok()
}

fn holder_in_another_network(dir: &Path) -> Option<i32> {
    let pid = DataDir::lock_holder(dir)?;
    let theirs = fs::read_link(format!("/proc/{pid}/ns/net")).ok()?;
    if theirs == fs::read_link("/proc/self/ns/net").ok()? {
        return None;
    }

    // The PID of a server in a container is that of another process here.
    let lock = dir.join("lock");
    let mut open = fs::read_dir(format!("/proc/{pid}/fd")).ok()?.flatten();
    open.any(|file| fs::read_link(file.path()).is_ok_and(|path| path == lock))
        .then_some(pid)
}
