//! A server's part in the election of the one that schedules.
//!
//! A term begins by reading all work. If that load made the leader miss a renewal, each term would
//! end before its first decision. So the lease grows with the work. Only the silence of Raft's own
//! thread ends a term sooner.

use crate::{
    ConditionalElector, StoreElector,
    fleet::server::{census::Census, records::LEADER},
};
use async_trait::async_trait;
use luthier_core::{Elector, Leadership};
use luthier_env::Env;
use luthier_membership::ServerMonitor;
use luthier_store::{Result, Store};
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
