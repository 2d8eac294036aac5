use crate::Result;
use async_trait::async_trait;
use bytes::Bytes;
use std::{fmt, time::Duration};

/// Names a lease.
#[derive(Copy, Clone, Debug, Default, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct LeaseId(pub i64);

impl LeaseId {
    /// No lease.
    pub const NONE: Self = Self(0);
}

impl fmt::Display for LeaseId {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{:x}", self.0)
    }
}

/// A lease as it stands.
#[derive(Clone, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub struct Lease {
    /// Its name.
    pub id: LeaseId,
    /// What it was granted for, and gets again when kept alive.
    pub ttl: Duration,
    /// What is left of it.
    pub remaining: Duration,
    /// The keys that end with it.
    pub keys: Vec<Bytes>,
}

impl Lease {
    /// A lease.
    pub fn new(id: LeaseId, ttl: Duration, remaining: Duration, keys: Vec<Bytes>) -> Self {
        Self {
            id,
            ttl,
            remaining,
            keys,
        }
    }
}

/// The part of a store that lets keys end by themselves. Keys are deleted some time after their lease has run out, never before.
#[async_trait]
pub trait Leases: fmt::Debug + Send + Sync {
    /// A new lease, called `id` if one is given. `ttl` is rounded up to whole seconds, and is at least 1 s.
    ///
    /// # Errors
    /// [`Invalid`](crate::ErrorKind::Invalid) if there is one of that name.
    async fn grant(&self, ttl: Duration, id: Option<LeaseId>) -> Result<Lease>;
    /// Begins its time anew. The answer need not have its keys.
    ///
    /// # Errors
    /// [`LeaseNotFound`](crate::ErrorKind::LeaseNotFound)
    async fn keep_alive(&self, id: LeaseId) -> Result<Lease>;
    /// Ends it at once, and deletes its keys in one revision.
    ///
    /// # Errors
    /// [`LeaseNotFound`](crate::ErrorKind::LeaseNotFound)
    async fn revoke(&self, id: LeaseId) -> Result<()>;
    /// What is left of it, and its keys.
    ///
    /// # Errors
    /// [`LeaseNotFound`](crate::ErrorKind::LeaseNotFound)
    async fn lease(&self, id: LeaseId) -> Result<Lease>;
    /// All leases.
    ///
    /// # Errors
    /// [`Unavailable`](crate::ErrorKind::Unavailable)
    async fn list(&self) -> Result<Vec<LeaseId>>;
}
