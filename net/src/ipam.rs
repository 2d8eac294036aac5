use crate::{AttachKey, Error, ErrorKind, Result, Route};
use async_trait::async_trait;
use ipnet::IpNet;
use serde::{Deserialize, Serialize};
use std::{
    collections::BTreeSet,
    fmt,
    net::IpAddr,
    sync::{Mutex, PoisonError},
};

mod disk;
mod pool;

pub use disk::DiskIpam;
use pool::Pools;

/// Hands out addresses.
///
/// # Guarantees asked of an implementation
/// An address belongs to one key at a time. A key keeps its lease, whatever crashes, until it is released or not retained. Addresses come one of
/// each family that there is, and never a network's own, its broadcast or its gateway address.
#[async_trait]
pub trait Ipam: fmt::Debug + Send + Sync + 'static {
    /// Leases addresses to `key`; the same ones when it has some already. The lease is safe against a crash when this returns.
    ///
    /// # Errors
    /// [`ErrorKind::Exhausted`]; [`ErrorKind::Taken`] when a wanted address has another owner or is not one that can be leased.
    async fn allocate(&self, key: &AttachKey, wanted: &AddressRequest) -> Result<Lease>;

    /// Ends the lease of `key`, if it has one.
    ///
    /// # Errors
    /// When that cannot be made safe against a crash; call it again.
    async fn release(&self, key: &AttachKey) -> Result<()>;

    /// Ends every lease whose key is not in `live`, and says which.
    ///
    /// # Errors
    /// As for [`release`](Self::release).
    async fn retain(&self, live: &BTreeSet<AttachKey>) -> Result<Vec<AttachKey>>;
}

/// Which addresses are wanted.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
#[non_exhaustive]
pub struct AddressRequest {
    /// At most one of a family. Empty: any.
    pub addresses: Vec<IpAddr>,
}

impl AddressRequest {
    /// Just these.
    pub fn of(addresses: impl IntoIterator<Item = IpAddr>) -> Self {
        Self {
            addresses: addresses.into_iter().collect(),
        }
    }
}

/// Addresses that belong to one key.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[non_exhaustive]
pub struct Lease {
    /// One of each family, with the length of its network's prefix.
    pub addresses: Vec<IpNet>,
    /// The gateways, at most one for each family.
    #[serde(default)]
    pub gateways: Vec<IpAddr>,
    /// The routes that the sandbox should get.
    #[serde(default)]
    pub routes: Vec<Route>,
}

impl Lease {
    /// A lease of these.
    pub fn new(addresses: Vec<IpNet>) -> Self {
        Self {
            addresses,
            gateways: vec![],
            routes: vec![],
        }
    }

    /// Sets the gateways.
    pub fn with_gateways(mut self, gateways: Vec<IpAddr>) -> Self {
        self.gateways = gateways;
        self
    }

    /// Sets the routes that the sandbox should get.
    pub fn with_routes(mut self, routes: Vec<Route>) -> Self {
        self.routes = routes;
        self
    }
}

/// An [`Ipam`] that forgets everything when it is dropped.
#[derive(Debug)]
pub struct MemoryIpam(Mutex<Pools>);

impl MemoryIpam {
    /// Hands out from these networks, one address of each. The first address of each is kept for the gateway.
    pub fn new(networks: impl IntoIterator<Item = IpNet>) -> Self {
        Self(Mutex::new(Pools::new(networks)))
    }

    fn pools(&self) -> std::sync::MutexGuard<'_, Pools> {
        self.0.lock().unwrap_or_else(PoisonError::into_inner)
    }
}

#[async_trait]
impl Ipam for MemoryIpam {
    async fn allocate(&self, key: &AttachKey, wanted: &AddressRequest) -> Result<Lease> {
        let mut pools = self.pools();
        if let Some(lease) = pools.lease(key) {
            return Ok(lease.clone());
        }
        let lease = pools.choose(wanted).map_err(|k| refused(k, key))?;
        pools.insert(key.clone(), lease.clone());
        Ok(lease)
    }

    async fn release(&self, key: &AttachKey) -> Result<()> {
        self.pools().remove(key);
        Ok(())
    }

    async fn retain(&self, live: &BTreeSet<AttachKey>) -> Result<Vec<AttachKey>> {
        let mut pools = self.pools();
        let gone = pools.not_in(live);
        for key in &gone {
            pools.remove(key);
        }
        Ok(gone)
    }
}

fn refused(kind: ErrorKind, key: &AttachKey) -> Error {
    Error::new(kind, "allocate", key.to_string())
}
