use super::{AddressRequest, Ipam, Lease, Pools, refused};
use crate::{AttachKey, Error, ErrorKind, Result};
use async_trait::async_trait;
use ipnet::IpNet;
use luthier_env::{Disk, DiskLock, Env};
use std::{
    collections::BTreeSet,
    io,
    sync::{Arc, Mutex, MutexGuard, PoisonError},
};
use tokio::sync::OwnedMutexGuard;

mod format;

/// An [`Ipam`] whose leases outlive a crash of the process and of the machine.
///
/// It keeps all leases in one small file, which is replaced whole; calls that come while it is being written share the next writing.
///
/// # What a restart does
/// Leases are as they were when a call returned. After a reboot of the machine no sandbox is left, so there are no leases either. A damaged file, or
/// one of a newer version, is refused ([`ErrorKind::Corrupt`]) and left as it is: to hand out addresses that others use is worse than none.
#[derive(Debug)]
pub struct DiskIpam {
    env: Env,
    shared: Arc<Shared>,
    writer: Arc<tokio::sync::Mutex<()>>,
}

#[derive(Debug)]
struct Shared {
    disk: Arc<dyn Disk>,
    boot: String,
    state: Mutex<State>,
    _lock: DiskLock,
}

/// Memory goes first and the disk follows; a call returns once what it saw or did is on the disk.
#[derive(Debug)]
struct State {
    pools: Pools,
    changes: u64,
    on_disk: u64,
}

const FILE: &str = "leases";
const NEXT: &str = "leases.next";

impl DiskIpam {
    /// Hands out from `networks`, one address of each, and keeps its file in `disk`, which it has for itself.
    ///
    /// `boot` tells one run of the machine from another: on Linux what `/proc/sys/kernel/random/boot_id` says.
    ///
    /// # Errors
    /// [`ErrorKind::Corrupt`]; [`ErrorKind::NotReady`] when another process has the directory; those of the disk.
    pub fn open(
        env: &Env,
        disk: Arc<dyn Disk>,
        networks: impl IntoIterator<Item = IpNet>,
        boot: impl Into<String>,
    ) -> Result<Self> {
        let boot = boot.into();
        let failed = |e: io::Error| Error::io("open", FILE, e);
        let lock = disk.lock().map_err(|e| match e.kind() {
            io::ErrorKind::WouldBlock => {
                let kind = ErrorKind::NotReady("another process has it".into());
                Error::new(kind, "open", FILE)
            }
            _ => failed(e),
        })?;
        let mut pools = Pools::new(networks);
        let names = disk.list().map_err(failed)?;
        if names.iter().any(|name| name == FILE) {
            let file = disk.open(FILE).map_err(failed)?;
            let mut bytes = vec![0; file.len().map_err(failed)? as usize];
            file.read(0, &mut bytes).map_err(failed)?;
            let saved = format::read(&bytes)
                .map_err(|why| Error::new(ErrorKind::Corrupt(why), "open", FILE))?;
            if saved.boot == boot {
                for (key, lease) in saved.leases {
                    pools.insert(key, lease);
                }
            }
        }
        let state = State {
            pools,
            changes: 0,
            on_disk: 0,
        };
        Ok(Self {
            env: env.clone(),
            shared: Arc::new(Shared {
                disk,
                boot,
                state: Mutex::new(state),
                _lock: lock,
            }),
            writer: Arc::default(),
        })
    }

    /// Replaces the networks that new leases come from. Existing leases stay until they are
    /// released, also those outside the new networks.
    pub fn set_networks(&self, networks: impl IntoIterator<Item = IpNet>) {
        self.shared.lock().pools.set_networks(networks);
    }

    /// Returns the lease of `key` without creating one.
    pub fn lease(&self, key: &AttachKey) -> Option<Lease> {
        self.shared.lock().pools.lease(key).cloned()
    }

    /// Returns all leases, ordered by key.
    pub fn leases(&self) -> Vec<(AttachKey, Lease)> {
        let state = self.shared.lock();
        let leases = state.pools.leases();
        leases.map(|(k, l)| (k.clone(), l.clone())).collect()
    }

    /// Waits until everything up to now is on the disk.
    async fn commit(&self, op: &'static str, subject: impl ToString) -> Result<()> {
        let needed = self.shared.lock().changes;
        // Held by the writing itself: it goes on when this call is dropped
        let turn = self.writer.clone().lock_owned().await;
        if self.shared.lock().on_disk >= needed {
            return Ok(());
        }
        let shared = self.shared.clone();
        let written = self.env.blocking(move || shared.write(turn)).await;
        written
            .unwrap_or_else(|_| Err(io::Error::other("the writing was cut off")))
            .map_err(|e| Error::io(op, subject.to_string(), e))
    }
}

impl Shared {
    fn lock(&self) -> MutexGuard<'_, State> {
        self.state.lock().unwrap_or_else(PoisonError::into_inner)
    }

    fn write(&self, _turn: OwnedMutexGuard<()>) -> io::Result<()> {
        let (bytes, changes) = {
            let state = self.lock();
            (
                format::write(&self.boot, state.pools.leases()),
                state.changes,
            )
        };
        let mut file = self.disk.create(NEXT)?;
        file.write(0, &bytes)?;
        file.sync()?;
        self.disk.rename(NEXT, FILE)?;
        self.disk.sync()?;
        self.lock().on_disk = changes;
        Ok(())
    }
}

#[async_trait]
impl Ipam for DiskIpam {
    async fn allocate(&self, key: &AttachKey, wanted: &AddressRequest) -> Result<Lease> {
        let lease = {
            let mut state = self.shared.lock();
            match state.pools.lease(key) {
                Some(lease) => lease.clone(),
                None => {
                    let lease = state.pools.choose(wanted).map_err(|k| refused(k, key))?;
                    state.pools.insert(key.clone(), lease.clone());
                    state.changes += 1;
                    lease
                }
            }
        };
        self.commit("allocate", key).await?;
        Ok(lease)
    }

    async fn release(&self, key: &AttachKey) -> Result<()> {
        {
            let mut state = self.shared.lock();
            if state.pools.remove(key).is_some() {
                state.changes += 1;
            }
        }
        self.commit("release", key).await
    }

    async fn retain(&self, live: &BTreeSet<AttachKey>) -> Result<Vec<AttachKey>> {
        let gone = {
            let mut state = self.shared.lock();
            let gone = state.pools.not_in(live);
            for key in &gone {
                state.pools.remove(key);
            }
            state.changes += u64::from(!gone.is_empty());
            gone
        };
        self.commit("retain", "leases").await?;
        Ok(gone)
    }
}

#[cfg(test)]
mod tests;
