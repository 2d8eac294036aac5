use crate::Result;
use async_trait::async_trait;
use std::fmt::Debug;

/// The optional API of a store for its size limit, modelled on etcd's NOSPACE alarm.
///
/// # Expected flow
///
/// A write that would exceed the limit is rejected and raises the alarm. To recover, delete keys,
/// compact, and then disarm the alarm.
///
/// # Guarantees
///
/// While the alarm is raised ([`StoreStatus::no_space`](crate::StoreStatus::no_space)), every
/// member rejects lease grants, and transactions with a put in either branch, with
/// [`NoSpace`](crate::ErrorKind::NoSpace). All other requests work. The alarm is part of the state:
/// it survives restarts and backups, and never clears itself.
///
/// # Caveats
///
/// The member that receives a write checks it against its own limit, before the write is ordered.
/// Concurrent writes can therefore exceed the limit together.
///
/// # Examples
///
/// ```
/// use luthier_env::Env;
/// use luthier_store::{ErrorKind, MemoryStore, Quota, StoreExt};
///
/// # let mut builder = tokio::runtime::Builder::new_current_thread();
/// # builder.enable_all().build().unwrap().block_on(async {
/// let store = MemoryStore::new(&Env::real());
/// store.set_alarm(true).await?;
/// assert_eq!(store.put("k", "v").await.unwrap_err().kind(), &ErrorKind::NoSpace);
/// store.set_alarm(false).await?;
/// store.put("k", "v").await?;
/// # Ok::<_, luthier_store::Error>(()) }).unwrap();
/// ```
#[async_trait]
pub trait Quota: Debug + Send + Sync {
    /// Returns this member's limit on [`StoreStatus::bytes`](crate::StoreStatus::bytes), or `None`
    /// if it has none.
    fn limit(&self) -> Option<u64>;
    /// Raises or disarms the alarm.
    ///
    /// # Errors
    ///
    /// The same as for a write.
    async fn set_alarm(&self, raised: bool) -> Result<()>;
}
