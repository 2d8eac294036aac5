use crate::{AttachKey, Error, ErrorKind, Result, Route};
use async_trait::async_trait;
use ipnet::IpNet;
use luthier_env::lock;
use serde::{Deserialize, Serialize};
use std::{collections::BTreeSet, fmt, net::IpAddr, sync::Mutex};

mod disk;
mod leasing;
mod pool;

pub use disk::DiskIpam;
pub use leasing::Leasing;
use pool::Pools;

/// An IP address manager (IPAM), which leases addresses to attachments.
///
/// # Requirements
/// An address belongs to one key at a time. A lease survives crashes, and ends only through
/// `release` or `retain`. It has one address for each configured IP family, and never the network,
/// broadcast or gateway address.
///
/// # Examples
///
/// ```
/// use luthier_net::{AddressRequest, AttachKey, Ipam, MemoryIpam};
///
/// # tokio::runtime::Builder::new_current_thread().build().unwrap().block_on(async {
/// let ipam = MemoryIpam::new(["10.42.0.0/24".parse().unwrap()]);
/// let key = AttachKey::new("pods", "web", "eth0");
/// let lease = ipam.allocate(&key, &AddressRequest::default()).await.unwrap();
/// assert_eq!(lease.addresses[0].to_string(), "10.42.0.2/24");
/// ipam.release(&key).await.unwrap();
/// # });
/// ```
#[async_trait]
pub trait Ipam: fmt::Debug + Send + Sync + 'static {
    /// Leases addresses to `key`, or returns its existing lease. The lease is durable when this
    /// returns.
    ///
    /// # Errors
    /// [`ErrorKind::Exhausted`] if no address is free. [`ErrorKind::Taken`] if a requested address
    /// is in use or cannot be leased.
    async fn allocate(&self, key: &AttachKey, wanted: &AddressRequest) -> Result<Lease>;

    /// Releases the lease of `key`, if it has one.
    ///
    /// # Errors
    /// If the release cannot be persisted. Retry the call.
    async fn release(&self, key: &AttachKey) -> Result<()>;

    /// Releases every lease whose key is not in `live`, and returns those keys.
    ///
    /// # Errors
    /// As for [`release`](Self::release).
    async fn retain(&self, live: &BTreeSet<AttachKey>) -> Result<Vec<AttachKey>>;
}

/// The static addresses requested from [`Ipam::allocate`].
#[derive(Clone, Debug, Default, PartialEq, Eq)]
#[non_exhaustive]
pub struct AddressRequest {
    /// At most one address per IP family. If empty, any free addresses are allocated.
    pub addresses: Vec<IpAddr>,
}

impl AddressRequest {
    /// Creates a request for the given addresses.
    pub fn of(addresses: impl IntoIterator<Item = IpAddr>) -> Self {
        Self {
            addresses: addresses.into_iter().collect(),
        }
    }
}

/// The addresses allocated to one key.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[non_exhaustive]
pub struct Lease {
    /// One address per IP family, with the prefix length of its network.
    pub addresses: Vec<IpNet>,
    /// The gateways, at most one for each family.
    #[serde(default)]
    pub gateways: Vec<IpAddr>,
    /// The routes that the sandbox should get.
    #[serde(default)]
    pub routes: Vec<Route>,
}

impl Lease {
    /// Creates a lease without gateways or routes.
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

/// An [`Ipam`] that keeps its leases in memory only.
#[derive(Debug)]
pub struct MemoryIpam(Mutex<Pools>);

impl MemoryIpam {
    /// Creates an IPAM that allocates one address from each of `networks`. The first host address
    /// of each network is reserved for the gateway.
    pub fn new(networks: impl IntoIterator<Item = IpNet>) -> Self {
        Self(Mutex::new(Pools::new(networks)))
    }

    fn pools(&self) -> std::sync::MutexGuard<'_, Pools> {
        lock(&self.0)
    }
}

#[async_trait]
impl Ipam for MemoryIpam {
    async fn allocate(&self, key: &AttachKey, wanted: &AddressRequest) -> Result<Lease> {
        let mut pools = self.pools();
        if let Some(lease) = pools.lease(key) {
            return Ok(lease.clone());
        }
        let lease = pools.choose(wanted).map_err(|k| allocate_error(k, key))?;
        pools.insert(key.clone(), lease.clone());
        Ok(lease)
    }

    async fn release(&self, key: &AttachKey) -> Result<()> {
        self.pools().remove(key);
        Ok(())
    }

    async fn retain(&self, live: &BTreeSet<AttachKey>) -> Result<Vec<AttachKey>> {
        let mut pools = self.pools();
        let released = pools.not_in(live);
        for key in &released {
            pools.remove(key);
        }
        Ok(released)
    }
}

fn allocate_error(kind: ErrorKind, key: &AttachKey) -> Error {
    Error::new(kind, "allocate", key.to_string())
}
