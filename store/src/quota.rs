use crate::Result;
use async_trait::async_trait;
use std::fmt::Debug;

/// The part of a store that bounds its size, as etcd does with its NOSPACE alarm.
///
/// # Expected flow
/// A write that would take the store beyond its limit is refused, and raises the alarm. Delete keys, compact, then disarm it.
///
/// # Guarantees
/// While the alarm is raised ([`StoreStatus::no_space`](crate::StoreStatus::no_space)), every member answers
/// [`NoSpace`](crate::ErrorKind::NoSpace) to new leases and to transactions with a put on either side. All else goes on. The alarm
/// is part of the state: it survives restarts and backups, and does not end by itself.
///
/// # Caveats
/// The member that takes a write checks it against its own limit, before the write is ordered. Concurrent writes can together
/// exceed the limit.
#[async_trait]
pub trait Quota: Debug + Send + Sync {
    /// This member's bound on [`StoreStatus::bytes`](crate::StoreStatus::bytes); `None`: it has none.
    fn limit(&self) -> Option<u64>;
    /// Raises or disarms the alarm.
    ///
    /// # Errors
    /// Those of a write.
    async fn set_alarm(&self, raised: bool) -> Result<()>;
}
