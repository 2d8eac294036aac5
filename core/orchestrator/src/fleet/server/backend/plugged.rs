//! The duties of a server on the user's store, which Raft otherwise has: a list of the servers,
//! and a bound on the history.

use crate::{
    Mirror, encode,
    fleet::{
        error::{Error, ErrorKind, Result},
        server::records::{COMPACTED, LEADER, SERVERS},
    },
};
use luthier_env::{Env, Impact, error_chain};
use luthier_membership::ServerMonitor;
use luthier_store::{
    Delete,
    ErrorKind::{Unavailable, Unsupported},
    RangeRequest, Store, StoreExt, Txn, WatchRequest, compact_periodically,
};
use serde::{Deserialize, Serialize};
use std::{cmp::Reverse, sync::Arc, time::Duration};

/// The least history that is kept. It is kube-apiserver's.
const COMPACTION_INTERVAL: Duration = Duration::from_secs(300);
const LISTING_INTERVAL: Duration = Duration::from_secs(300);
const RETRY_DELAY: Duration = Duration::from_secs(1);
/// The time for which a stopped server stays listed. It may be the first to return from an outage.
const LISTING_LIFETIME: Duration = Duration::from_secs(86_400);
const MAX_LISTED_SERVERS: usize = 16;

/// A server's entry in the list.
#[derive(Serialize, Deserialize)]
pub(in crate::fleet::server) struct Listing {
    addresses: Vec<String>,
    /// The time of its last renewal, in nanoseconds since 1970.
    renewed: u64,
    /// Whether its release reports its health.
    #[serde(default)]
    pub(super) has_monitor: bool,
    /// Whether its release has kept places, leases, gangs and queues.
    #[serde(default)]
    pub(super) has_fixed_settings: bool,
}

/// Rejects a store that lacks a feature. It writes nothing, and waits while the store is unavailable.
pub(super) async fn check_features(env: &Env, store: &dyn Store) -> Result<()> {
    let check = env.check("store", "starting the server", Impact::Unready);
    loop {
        match missing_features(store).await {
            Ok(missing) if missing.is_empty() => return Ok(()),
            Ok(missing) => {
                let why = format!("it lacks what a fleet needs: {}", missing.join(", "));
                return Err(Error::new(ErrorKind::Invalid, "use", "the store", why));
            }
            Err(error) => match Error::store(error) {
                e if *e.kind() == ErrorKind::Unavailable => check.failed(error_chain(&e)),
                error => return Err(error),
            },
        }
        if let Ok(cause) = env.timeout(RETRY_DELAY, store.failed()).await {
            return Err(Error::new(ErrorKind::Failed, "use", "the store", cause));
        }
    }
}

async fn missing_features(store: &dyn Store) -> luthier_store::Result<Vec<&'static str>> {
    let read = RangeRequest::new(LEADER);
    let revision = store.range(read.clone()).await?.revision;
    let nested = Txn::new().then(Txn::new().then(read.clone()));
    let watch = WatchRequest::new(LEADER).with_after(revision);
    let probes = [
        (
            "reads at a revision",
            store.range(read.with_revision(revision)).await.err(),
        ),
        ("nested transactions", store.txn(nested).await.err()),
        ("watches", store.watch(watch).await.err()),
        ("a status", store.status().await.err()),
    ];

    let mut missing = Vec::from_iter(store.leases().is_none().then_some("leases"));
    for (feature, error) in probes {
        match error {
            Some(error) if *error.kind() == Unsupported => missing.push(feature),
            Some(error) => return Err(error),
            None => {}
        }
    }
    Ok(missing)
}

/// Returns the servers' addresses. Those that ran most recently are preferred, in a stable order.
pub(super) fn addresses(listings: &Mirror<Listing>) -> Vec<String> {
    let mut all = listings.list();
    all.sort_by_key(|one| Reverse(one.revision()));
    all.truncate(MAX_LISTED_SERVERS);
    all.sort_by(|a, b| a.name().cmp(b.name()));
    all.iter().flat_map(|one| one.addresses.clone()).collect()
}

pub(super) struct Upkeep {
    pub(super) env: Env,
    pub(super) store: Arc<dyn Store>,
    pub(super) monitor: Arc<ServerMonitor>,
    pub(super) listings: Mirror<Listing>,
    /// This server's addresses. The first is the advertised one.
    pub(super) addresses: Vec<String>,
}

impl Upkeep {
    /// Keeps this server listed, and compacts the store. It never returns.
    pub(super) async fn run(self) {
        let compacting =
            compact_periodically(&self.env, &*self.store, COMPACTED, COMPACTION_INTERVAL);
        futures::future::join(self.stay_listed(), compacting).await;
    }

    /// Makes the monitor wait for the clocks of the other listed servers, or if the list is unknown.
    pub(super) async fn expect_listed(&self) {
        let loaded = self.env.timeout(RETRY_DELAY, self.listings.ready()).await;
        let mut listed = self.listings.list().into_iter();
        if loaded.is_err() || listed.any(|it| it.has_monitor && it.name() != self.addresses[0]) {
            self.monitor.expect_others();
        }
    }

    async fn stay_listed(&self) {
        let check = self
            .env
            .check("store", "the list of servers", Impact::Advisory);
        loop {
            match self.renew_listing().await {
                Ok(()) => {
                    check.passed();
                    self.env.sleep(LISTING_INTERVAL).await;
                }
                Err(error) => {
                    check.failed(error_chain(&error));
                    self.env.sleep(RETRY_DELAY).await;
                }
            }
        }
    }

    /// Writes this server's entry, and removes those that have expired.
    pub(super) async fn renew_listing(&self) -> luthier_store::Result<()> {
        // A server with a wrong clock would remove the others, or be removed by them.
        let time = self.monitor.time().map_err(|cause| {
            luthier_store::Error::new(Unavailable, "list this server").with_source(cause)
        })?;
        for old in self.listings.list() {
            if Duration::from_nanos(time.passed.0.saturating_sub(old.renewed)) > LISTING_LIFETIME {
                let delete = Delete::new(format!("{SERVERS}{}", old.name()));
                self.store
                    .txn(Txn::new().when(old.unchanged()).then(delete))
                    .await?;
            }
        }

        let key = format!("{SERVERS}{}", self.addresses[0]);
        let listing = Listing {
            addresses: self.addresses.clone(),
            renewed: time.latest.0,
            has_monitor: true,
            has_fixed_settings: true,
        };
        let value = encode(&key, &listing)?;
        self.store.put(key, value).await.map(drop)
    }
}
