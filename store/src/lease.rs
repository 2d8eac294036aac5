use crate::{Result, keys::LeaseId};
use async_trait::async_trait;
use bytes::Bytes;
use std::{fmt, time::Duration};

/// The status of a lease.
#[derive(Clone, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub struct Lease {
    /// The lease ID.
    pub id: LeaseId,
    /// The granted time to live (TTL), which each keep-alive restores.
    pub ttl: Duration,
    /// The time until the lease expires.
    pub remaining: Duration,
    /// The attached keys, which are deleted when the lease expires.
    pub keys: Vec<Bytes>,
}

impl Lease {
    /// Creates a lease status from its fields.
    pub fn new(id: LeaseId, ttl: Duration, remaining: Duration, keys: Vec<Bytes>) -> Self {
        Self {
            id,
            ttl,
            remaining,
            keys,
        }
    }
}

/// The optional lease API of a store, which deletes keys after a time to live (TTL).
///
/// Keys are deleted some time after their lease expires, never before.
///
/// ```
/// use luthier_env::Env;
/// use luthier_store::{Leases, MemoryStore, Put, Store, StoreExt, Txn};
/// use std::time::Duration;
///
/// # let mut builder = tokio::runtime::Builder::new_current_thread();
/// # builder.enable_all().build().unwrap().block_on(async {
/// let store = MemoryStore::new(&Env::real());
/// let lease = store.grant(Duration::from_secs(600), None).await?;
/// store.txn(Txn::new().then(Put::new("lock", "a").with_lease(lease.id))).await?;
/// store.revoke(lease.id).await?;
/// assert_eq!(store.get("lock").await?, None);
/// # Ok::<_, luthier_store::Error>(()) }).unwrap();
/// ```
#[async_trait]
pub trait Leases: fmt::Debug + Send + Sync {
    /// Grants a lease, with the ID `id` if one is given. `ttl` is rounded up to whole seconds, and
    /// is at least 1 s.
    ///
    /// # Errors
    ///
    /// [`Invalid`](crate::ErrorKind::Invalid) if a lease with that ID exists.
    async fn grant(&self, ttl: Duration, id: Option<LeaseId>) -> Result<Lease>;
    /// Restarts the lease's TTL. The response may omit the attached keys.
    ///
    /// # Errors
    ///
    /// [`LeaseNotFound`](crate::ErrorKind::LeaseNotFound) if the lease does not exist.
    async fn keep_alive(&self, id: LeaseId) -> Result<Lease>;
    /// Revokes the lease and deletes its keys in one revision.
    ///
    /// # Errors
    ///
    /// [`LeaseNotFound`](crate::ErrorKind::LeaseNotFound) if the lease does not exist.
    async fn revoke(&self, id: LeaseId) -> Result<()>;
    /// Returns the lease's remaining TTL and its keys.
    ///
    /// # Errors
    ///
    /// [`LeaseNotFound`](crate::ErrorKind::LeaseNotFound) if the lease does not exist.
    #[doc(alias = "time_to_live")]
    async fn lease(&self, id: LeaseId) -> Result<Lease>;
    /// Returns the IDs of all leases.
    ///
    /// # Errors
    ///
    /// [`Unavailable`](crate::ErrorKind::Unavailable) if the store cannot serve the request.
    async fn list(&self) -> Result<Vec<LeaseId>>;
}
