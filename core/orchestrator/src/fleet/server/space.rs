//! Keeps clients from filling the store, and recovers one that is full.
//!
//! A full store rejects every put, including those of elections, reports and orderly deletions of
//! running work. So clients are refused earlier. Admitted work still grows, by its messages and
//! details, so the last part of the quota is [kept](reserve) from that too.

mod reserve;

use async_trait::async_trait;
use luthier_env::{Cancel, Env, Impact, MonotonicTime, error_chain, lock};
use luthier_store::{
    Error, ErrorKind, Result, Store, StoreStatus, StoreWrapper, Txn, TxnResponse, WrappedStore,
};
use std::{
    collections::BTreeMap,
    sync::{Arc, Mutex},
    time::Duration,
};
use tokio::sync::{Notify, Semaphore};

/// The use of the quota from which each client may add only one more percent.
const RATIONED_PERCENT: u64 = 80;
/// The use of the quota from which no client may add anything.
const RESERVED_PERCENT: u64 = 90;
const MEASUREMENTS_PER_QUOTA: u64 = 256;
/// The age from which a measurement is repeated, since agents and other servers write too.
const MAX_MEASUREMENT_AGE: Duration = Duration::from_secs(10);
const MAX_RATIONED_CLIENTS: usize = 4096;
/// The time after which the history is discarded even if that promises little.
const COMPACTION_INTERVAL: Duration = Duration::from_secs(60);
/// The pause between two attempts to make room. It slows down a client that is refused.
const RECLAIM_INTERVAL: Duration = Duration::from_secs(1);

#[derive(Debug)]
pub(super) struct Space {
    env: Env,
    store: Arc<dyn Store>,
    quota: u64,
    usage: Mutex<Usage>,
    reclaiming: Semaphore,
    rejected: Notify,
}

#[derive(Debug, Default)]
struct Usage {
    status: StoreStatus,
    measured: Option<MonotonicTime>,
    /// The bytes that were admitted since then.
    admitted: u64,
    writes: reserve::Writes,
    /// The bytes that each client has added while space was rationed.
    rations: BTreeMap<String, u64>,
    reclaimed: Option<MonotonicTime>,
    reclaims: u64,
    /// The time of the last compaction, and the status after it.
    compacted: Option<(MonotonicTime, StoreStatus)>,
}

impl Space {
    pub(super) fn new(env: &Env, store: Arc<dyn Store>, quota: u64) -> Arc<Self> {
        Arc::new(Self {
            env: env.clone(),
            store,
            quota,
            usage: Mutex::default(),
            reclaiming: Semaphore::new(1),
            rejected: Notify::new(),
        })
    }

    /// Returns the store, on which a lack of space starts a [recovery](Self::recover).
    pub(super) fn store(self: &Arc<Self>) -> Arc<dyn Store> {
        Arc::new(WrappedStore(Observed(self.clone())))
    }

    /// Fails with [`NoSpace`](ErrorKind::NoSpace) unless `client` may add `bytes`.
    pub(super) async fn admit(&self, client: &str, bytes: u64) -> Result<()> {
        if self.begin_measurement() {
            self.measure().await?;
        }
        if self.charge(client, bytes).is_ok() {
            return Ok(());
        }
        self.reclaim().await?;
        self.charge(client, bytes)
    }

    /// Returns whether a write has failed for lack of space, and there may be some now.
    pub(super) async fn has_made_room(&self) -> bool {
        let is_full = lock(&self.usage).status.no_space;
        is_full && self.reclaim().await.is_ok()
    }

    /// Reclaims space whenever the store is full.
    pub(super) async fn recover(self: Arc<Self>, stop: Cancel) {
        luthier_env::select! {
            () = stop.cancelled() => {}
            () = self.keep_recovering() => {}
        }
    }

    async fn keep_recovering(&self) {
        let check = self.env.check("space", "the store", Impact::Advisory);
        let mut status = self.measure().await;
        loop {
            match status {
                Ok(status) if !status.no_space => {
                    check.passed();
                    self.rejected.notified().await;
                }
                Ok(_) => check.failed("it is full; delete work or keys"),
                Err(error) => {
                    check.failed(error_chain(&error));
                    self.env.sleep(RECLAIM_INTERVAL).await;
                    status = self.measure().await;
                    continue;
                }
            }
            status = self.reclaim().await;
        }
    }

    fn begin_measurement(&self) -> bool {
        let now = self.env.now();
        let mut usage = lock(&self.usage);
        let is_due = usage.admitted > self.quota / MEASUREMENTS_PER_QUOTA
            || usage
                .measured
                .is_none_or(|at| at + MAX_MEASUREMENT_AGE < now);
        if is_due {
            usage.measured = Some(now);
            usage.admitted = 0;
        }
        is_due
    }

    async fn measure(&self) -> Result<StoreStatus> {
        let ended = lock(&self.usage).writes.ended;
        let status = self.store.status().await?;
        let mut usage = lock(&self.usage);
        usage.writes.measured = ended;
        usage.status = status.clone();
        Ok(status)
    }

    fn charge(&self, client: &str, bytes: u64) -> Result<()> {
        let mut usage = lock(&self.usage);
        let used = usage.status.bytes;
        let refused = |remedy: &str| {
            let why = format!("the store has {used} of {} bytes: {remedy}", self.quota);
            Err(Error::new(ErrorKind::NoSpace, "write").with_source(why))
        };

        let percent = self.quota / 100;
        if usage.status.no_space || used + bytes > RESERVED_PERCENT * percent {
            return refused("delete work or keys");
        }
        if used < RATIONED_PERCENT * percent || usage.rations.len() > MAX_RATIONED_CLIENTS {
            usage.rations.clear();
        } else {
            let added = usage.rations.entry(client.to_owned()).or_default();
            if *added > percent {
                return refused(&format!(
                    "{client} has used up its share; delete work or keys"
                ));
            }
            *added += bytes;
        }
        usage.admitted += bytes;
        Ok(())
    }

    /// A compaction restarts the lists that are under way, so refusals alone must not cause many.
    fn is_worth_compacting(&self, now: &StoreStatus) -> bool {
        lock(&self.usage)
            .compacted
            .as_ref()
            .is_none_or(|(at, then)| {
                now.no_space
                    || now.keys < then.keys - then.keys / 256
                    || now.bytes > then.bytes + self.quota / 100
                    || *at + COMPACTION_INTERVAL < self.env.now()
            })
    }

    /// Discards the history, and disarms the alarm if there is room. Concurrent calls share a round.
    async fn reclaim(&self) -> Result<StoreStatus> {
        let before = lock(&self.usage).reclaims;
        let _turn = self.reclaiming.acquire().await;
        let last = {
            let usage = lock(&self.usage);
            if usage.reclaims != before {
                return Ok(usage.status.clone());
            }
            usage.reclaimed
        };
        if let Some(last) = last {
            self.env.sleep_until(last + RECLAIM_INTERVAL).await;
        }
        {
            let mut usage = lock(&self.usage);
            usage.reclaims += 1;
            usage.reclaimed = Some(self.env.now());
        }

        let mut status = self.store.status().await?;
        if status.compacted < status.revision && self.is_worth_compacting(&status) {
            self.store.compact(status.revision).await?;
            status = self.store.status().await?;
            lock(&self.usage).compacted = Some((self.env.now(), status.clone()));
        }
        if let Some(quota) = self.store.quota()
            && status.no_space
            && quota.limit().is_none_or(|limit| status.bytes < limit)
        {
            quota.set_alarm(false).await?;
            tracing::info!(bytes = status.bytes, "the store accepts writes again");
        }
        self.measure().await
    }
}

#[derive(Debug)]
struct Observed(Arc<Space>);

#[async_trait]
impl StoreWrapper for Observed {
    fn inner(&self) -> &dyn Store {
        &*self.0.store
    }

    async fn txn(&self, txn: Txn) -> Result<TxnResponse> {
        let _room = self.0.room_for(&txn).await?;
        self.0.store.txn(txn).await.inspect_err(|error| {
            if *error.kind() == ErrorKind::NoSpace {
                lock(&self.0.usage).status.no_space = true;
                self.0.rejected.notify_one();
            }
        })
    }
}
