//! Reads the state of a sandbox's network namespace.

use crate::state_file::blocking;
use luthier_env::Env;
use luthier_net::Result;
use nix::{
    ifaddrs::getifaddrs,
    net::if_::InterfaceFlags,
    sched::{CloneFlags, setns},
};
use serde::{Deserialize, Serialize};
use std::{
    collections::BTreeMap,
    fs::File,
    io,
    net::IpAddr,
    os::unix::fs::MetadataExt,
    path::{Path, PathBuf},
};

/// A path with the namespace that it led to. A path under `/proc` can later lead to another one.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
pub(super) struct Netns {
    pub(super) path: PathBuf,
    identity: (u64, u64),
    boot: String,
}

impl Netns {
    pub(super) fn at(path: &Path, boot: &str) -> io::Result<Self> {
        let file = path.metadata()?;
        Ok(Self {
            path: std::path::absolute(path)?,
            identity: (file.dev(), file.ino()),
            boot: boot.into(),
        })
    }

    pub(super) fn exists(&self, boot: &str) -> bool {
        Self::at(&self.path, boot).is_ok_and(|now| now == *self)
    }

    pub(super) fn predates(&self, boot: &str) -> bool {
        self.boot != boot
    }

    /// Returns the interfaces that are up, with their addresses.
    pub(super) async fn interfaces(&self, env: &Env) -> Result<BTreeMap<String, Vec<IpAddr>>> {
        let path = self.path.clone();
        let read = move || -> io::Result<_> {
            setns(File::open(path)?, CloneFlags::CLONE_NEWNET)?;
            let mut interfaces = BTreeMap::<_, Vec<_>>::new();
            for entry in getifaddrs()?.filter(|e| e.flags.contains(InterfaceFlags::IFF_UP)) {
                let address = entry.address.and_then(|address| {
                    let v4 = address.as_sockaddr_in().map(|a| IpAddr::V4(a.ip()));
                    v4.or(address.as_sockaddr_in6().map(|a| IpAddr::V6(a.ip())))
                });
                let addresses = interfaces.entry(entry.interface_name).or_default();
                addresses.extend(address);
            }
            Ok(interfaces)
        };
        // A thread of the pool must not change its namespace.
        let on_own_thread = move || {
            let joined = std::thread::scope(|scope| scope.spawn(read).join());
            joined.unwrap_or_else(|_| Err(io::Error::other("the thread panicked")))
        };
        let subject = format!("network namespace {}", self.path.display());
        blocking(env, "enter", subject, on_own_thread).await
    }
}
