//! The comparison that ties a leader's write to its term, `NAMESPACE/LEASE;HOLDER;TRANSITIONS`.

use crate::storage::{Object, Storage, store_key};
use luthier_object::status::{Result, Status};
use luthier_store::{Compare, Revision};

const LEASES: &str = "coordination.k8s.io/leases";

impl Storage {
    /// Checks a leader's term, and returns the comparison that holds while its Lease is unchanged.
    pub(super) async fn term(&self, fence: &str) -> Result<Compare> {
        let lease = self.read(LEASES, lease_key(fence)).await?;
        let lease = lease.ok_or_else(|| stale("the lease is gone"))?;
        check(fence, &lease)
    }

    /// Returns the same comparison if the cached Lease is of that term. If the cache is behind,
    /// the comparison fails in the store, so this never admits a deposed leader's write.
    pub(super) fn cached_term(&self, fence: &str) -> Option<Compare> {
        let view = self.view();
        let lease = view.collection(LEASES).get_key(lease_key(fence))?;
        check(fence, lease).ok()
    }
}

fn lease_key(fence: &str) -> &str {
    fence.split(';').next().unwrap_or("")
}

fn check(fence: &str, lease: &Object) -> Result<Compare> {
    let mut parts = fence.split(';').skip(1);
    let holder = parts.next().unwrap_or("");
    if holder.is_empty() || lease.field("spec.holderIdentity") != holder {
        return Err(stale("another holds the lease"));
    }

    let claimed = parts.next().and_then(|count| count.parse::<i64>().ok());
    let transitions = lease.field("spec.leaseTransitions").parse().unwrap_or(0);
    if claimed != Some(transitions) {
        return Err(stale("the lease is of another term"));
    }

    let key = store_key(LEASES, lease.key());
    Ok(Compare::modified(key, Revision(lease.revision())))
}

fn stale(why: &str) -> Status {
    Status::new(409, "StaleLeader", format!("not the leader: {why}"))
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::storage::{Claims, Commit, Committed};
    use futures::FutureExt;
    use luthier_env::Env;
    use luthier_store::{MemoryStore, StoreExt};
    use std::sync::Arc;
    use tokio::sync::oneshot;

    #[tokio::test(start_paused = true)]
    async fn term_is_decided_by_the_store_while_the_cache_is_behind() {
        let env = Env::simulated(1);
        let store = Arc::new(MemoryStore::new(&env));
        let elect = async |holder: &str| {
            let lease = format!(
                r#"{{"kind":"Lease","apiVersion":"v1","metadata":{{}},"spec":{{"holderIdentity":"{holder}"}}}}"#
            );
            store.put(store_key(LEASES, "ns/l"), lease).await.unwrap();
        };
        elect("a").await;

        // The cache is loaded, and follows no further.
        let storage = Storage::new(env, store.clone(), None, Vec::new());
        let (ready, loaded) = oneshot::channel();
        let follow = storage.follow(ready, &|_| true).boxed();
        drop(futures::future::select(follow, loaded).await);
        assert!(storage.cached_term("ns/l;a;0").is_some());

        let claims = Claims::default();
        let commit = |fence: &'static str| {
            storage.commit(Commit {
                resource: "/configmaps",
                key: "ns/m",
                expected: 0,
                new: None,
                claims: &claims,
                fence: Some(fence),
                ttl: None,
            })
        };
        elect("a").await;
        assert!(matches!(commit("ns/l;a;0").await, Ok(Committed::Done(..))));
        elect("b").await;
        assert!(matches!(commit("ns/l;a;0").await, Err(status) if status.code == 409));
        assert!(matches!(commit("ns/l;b;0").await, Ok(Committed::Done(..))));
    }
}
