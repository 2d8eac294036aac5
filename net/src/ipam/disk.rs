use super::{AddressRequest, Ipam, Lease, Pools, allocate_error};
use crate::{AttachKey, Error, ErrorKind, Result};
use async_trait::async_trait;
use ipnet::IpNet;
use luthier_env::{Disk, DiskLock, Env, lock};
use std::{
    collections::BTreeSet,
    io,
    sync::{Arc, Mutex, MutexGuard},
};
use tokio::sync::OwnedMutexGuard;

mod format;

/// An [`Ipam`] whose leases survive a crash of the process or the machine.
///
/// All leases are in one small file, which is replaced atomically. Calls that arrive during a write
/// share the next write.
///
/// # Restarts
/// Every change whose call returned is preserved. No sandbox survives a reboot, so a new boot id
/// discards all leases. A corrupt file, or one from a newer version, is rejected with
/// [`ErrorKind::Corrupt`] and left untouched, because allocating addresses that are in use is worse
/// than allocating none.
///
/// # Examples
///
/// ```
/// use luthier_env::{Env, MemoryDisk};
/// use luthier_net::{AddressRequest, AttachKey, DiskIpam, Ipam};
/// use std::sync::Arc;
///
/// # tokio::runtime::Builder::new_current_thread().enable_all().build().unwrap().block_on(async {
/// let (env, disk) = (Env::simulated(1), Arc::new(MemoryDisk::new()));
/// let networks = ["10.42.0.0/24".parse().unwrap()];
/// let key = AttachKey::new("pods", "web", "eth0");
///
/// let ipam = DiskIpam::open(&env, disk.clone(), networks, "boot-1").unwrap();
/// let lease = ipam.allocate(&key, &AddressRequest::default()).await.unwrap();
/// drop(ipam);
///
/// let reopened = DiskIpam::open(&env, disk, networks, "boot-1").unwrap();
/// assert_eq!(reopened.lease(&key), Some(lease));
/// # });
/// ```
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

/// The in-memory leases. A call changes them first, and returns once everything that it read or
/// changed is on disk.
#[derive(Debug)]
struct State {
    pools: Pools,
    changes: u64,
    on_disk: u64,
}

const LEASE_FILE: &str = "leases";

impl DiskIpam {
    /// Opens the lease file in `disk`, which it locks exclusively. Each new lease gets one address
    /// from each of `networks`.
    ///
    /// `boot` identifies the current boot of the machine. On Linux, pass the content of
    /// `/proc/sys/kernel/random/boot_id`.
    ///
    /// # Errors
    /// [`ErrorKind::Corrupt`] if the file cannot be decoded, [`ErrorKind::NotReady`] if another
    /// process has locked the directory, or an I/O error.
    pub fn open(
        env: &Env,
        disk: Arc<dyn Disk>,
        networks: impl IntoIterator<Item = IpNet>,
        boot: impl Into<String>,
    ) -> Result<Self> {
        let boot = boot.into();
        let failed = |e: io::Error| Error::io("open", LEASE_FILE, e);
        let lock = disk.lock().map_err(|e| match e.kind() {
            io::ErrorKind::WouldBlock => {
                let kind = ErrorKind::NotReady("another process has locked the directory".into());
                Error::new(kind, "open", LEASE_FILE)
            }
            _ => failed(e),
        })?;
        let mut pools = Pools::new(networks);
        let names = disk.list().map_err(failed)?;
        if names.iter().any(|name| name == LEASE_FILE) {
            let file = disk.open(LEASE_FILE).map_err(failed)?;
            let mut bytes = vec![0; file.len().map_err(failed)? as usize];
            file.read(0, &mut bytes).map_err(failed)?;
            let saved = format::read(&bytes)
                .map_err(|why| Error::new(ErrorKind::Corrupt(why), "open", LEASE_FILE))?;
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

    /// Waits until all changes so far are on disk.
    async fn commit(&self, op: &'static str, subject: impl ToString) -> Result<()> {
        let needed = self.shared.lock().changes;
        // The blocking write owns the guard, because it continues if this call is dropped.
        let write_guard = self.writer.clone().lock_owned().await;
        if self.shared.lock().on_disk >= needed {
            return Ok(());
        }
        let shared = self.shared.clone();
        let written = self.env.blocking(move || shared.write(write_guard)).await;
        written
            .unwrap_or_else(|_| Err(io::Error::other("the write of the lease file was aborted")))
            .map_err(|e| Error::io(op, subject.to_string(), e))
    }
}

impl Shared {
    fn lock(&self) -> MutexGuard<'_, State> {
        lock(&self.state)
    }

    fn write(&self, _write_guard: OwnedMutexGuard<()>) -> io::Result<()> {
        let (bytes, changes) = {
            let state = self.lock();
            (
                format::write(&self.boot, state.pools.leases()),
                state.changes,
            )
        };
        luthier_env::replace_disk_file(&*self.disk, LEASE_FILE, |file| file.write(0, &bytes))?;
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
                    let lease = state
                        .pools
                        .choose(wanted)
                        .map_err(|k| allocate_error(k, key))?;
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
        let released = {
            let mut state = self.shared.lock();
            let released = state.pools.not_in(live);
            for key in &released {
                state.pools.remove(key);
            }
            state.changes += u64::from(!released.is_empty());
            released
        };
        self.commit("retain", "leases").await?;
        Ok(released)
    }
}

#[cfg(test)]
mod tests;
