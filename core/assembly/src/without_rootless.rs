//! The stand-in for `rootless.rs` without the feature `rootless`: there is only one network.
#![allow(dead_code, reason = "which are used depends on the features")]

use std::path::Path;

pub(crate) fn is_machine_root() -> bool {
    nix::unistd::geteuid().is_root()
}

pub(crate) fn is_active() -> bool {
    false
}

pub(crate) fn run_dir() -> Option<&'static Path> {
    None
}

pub(crate) async fn in_node<T>(work: impl Future<Output = T>) -> T {
    work.await
}

#[derive(Clone, Debug)]
pub(crate) struct Machine;

impl Machine {
    pub(crate) fn current() -> Self {
        Self
    }

    pub(crate) async fn run<T>(&self, work: impl Future<Output = T>) -> T {
        work.await
    }

    pub(crate) fn client(&self, client: kube::Client) -> kube::Client {
        client
    }
}
