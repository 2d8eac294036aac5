//! A server's part in the election of the one that schedules.
//!
//! A term begins by reading all work. If that load made the leader miss a renewal, each term would
//! end before its first decision. So the lease grows with the work.

use crate::{
    ConditionalElector, StoreElector,
    fleet::server::{backend::Servers, census::Census, records::LEADER},
};
use async_trait::async_trait;
use luthier_core::{Elector, Leadership};
use luthier_env::{Env, error_chain};
use luthier_membership::ServerMonitor;
use luthier_store::{Compare, Delete, KeyRange, Result, Store, StoreExt, Txn};
use std::{fmt, sync::Arc, time::Duration};

const MIN_TTL_SECONDS: u64 = 6;
const WORKS_PER_TTL_SECOND: usize = 100_000;

/// An elector that campaigns only once the server has loaded the work. One that has just started
/// thus leaves the term to those that can use it. A server that is sick does the same, and resigns.
pub(super) struct Candidacy {
    elector: ConditionalElector,
    census: Arc<Census>,
}

impl Candidacy {
    pub(super) fn new(
        env: &Env,
        store: Arc<dyn Store>,
        address: &str,
        census: Arc<Census>,
        monitor: Arc<ServerMonitor>,
    ) -> Result<Self> {
        let counted = census.clone();
        let elector = StoreElector::new(env, store, LEADER, address)?;
        let elector = elector.with_varying_ttl(move || ttl(counted.works()));
        Ok(Self {
            elector: ConditionalElector::new(env, elector, move || monitor.may_lead(LEADER)),
            census,
        })
    }
}

/// Ends the term that an earlier process of this server has left behind, so that work need not wait
/// for its lease. Only the lock of a Raft directory proves that the process has ended.
pub(super) async fn end_earlier_term(store: &dyn Store, servers: &Servers, address: &str) {
    let end = async {
        let held = store.get(LEADER).await?.filter(|kv| kv.value == address);
        if let Some(kv) = held {
            let unchanged = Compare::modified(LEADER, kv.modified);
            let delete = Delete::new(KeyRange::one(LEADER));
            store.txn(Txn::new().when(unchanged).then(delete)).await?;
        }
        Ok::<_, luthier_store::Error>(())
    };
    if matches!(servers, Servers::Raft(_))
        && let Err(error) = end.await
    {
        let cause = error_chain(&error);
        tracing::debug!(cause, "an earlier term of this server is left to expire");
    }
}

#[async_trait]
impl Elector for Candidacy {
    async fn elected(&self) -> Leadership {
        self.census.ready().await;
        self.elector.elected().await
    }

    async fn resign(&self, term: Leadership) {
        self.elector.resign(term).await;
    }
}

impl fmt::Debug for Candidacy {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        self.elector.fmt(f)
    }
}

fn ttl(works: usize) -> Duration {
    Duration::from_secs(MIN_TTL_SECONDS + (works / WORKS_PER_TTL_SECOND) as u64)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn lease_gains_a_second_for_each_100_000_works() {
        let seconds = [0, 99_999, 100_000, 1_000_000].map(|works| ttl(works).as_secs());
        assert_eq!(seconds, [6, 6, 7, 16]);
    }
}
