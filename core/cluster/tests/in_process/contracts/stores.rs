//! Distortions of a store.

use super::{assert_all_caught, under_cluster, under_orchestrator};
use Distortion::*;
use futures::TryStreamExt;
use luthier::{
    async_trait,
    env::Env,
    store::{
        Changes, Event, EventKind, KeyValue, Lease, LeaseId, Leases, MemoryStore, Op, OpResponse,
        Put, RangeRequest, RangeResponse, Result, Revision, Store, StoreStatus, Txn, TxnResponse,
        WatchRequest, WatchStream,
        testing::{Fixture, TestResult, run_test_case, strict_test_cases},
    },
};
use std::{sync::Arc, time::Duration};

#[derive(Copy, Clone, Debug)]
enum Distortion {
    Read(fn(&mut RangeRequest)),
    Found(fn(&mut RangeResponse)),
    FoundKey(fn(&mut KeyValue)),
    Write(fn(&mut Txn)),
    EachPut(fn(&mut Put)),
    Done(fn(&mut TxnResponse)),
    Nested(fn(&mut TxnResponse)),
    FoundInTxn(fn(&mut RangeResponse)),
    KeyInTxn(fn(&mut KeyValue)),
    Watch(fn(&mut WatchRequest)),
    Item(fn(&mut Changes)),
    EachEvent(fn(&mut Event)),
    EventKey(fn(&mut KeyValue)),
    Status(fn(&mut StoreStatus)),
    Ttl(fn(&mut Duration)),
    Granted(fn(&mut Lease)),
    SkipsCompact,
    SkipsProgress,
    SkipsKeepAlive,
    SkipsRevoke,
}

const CAUGHT: &[(&str, Distortion)] = named![
    Read(|r| r.at = None),
    Read(|r| r.limit = 0),
    Read(|r| r.total = false),
    Read(|r| r.keys_only = false),
    Read(|r| r.count_only = false),
    Found(|r| r.revision = Revision(1)),
    Found(|r| r.revision.0 *= u64::from(!r.kvs.is_empty())),
    Found(|r| r.kvs.reverse()),
    Found(|r| r.kvs.truncate(1000)),
    Found(|r| r.count = 0),
    Found(|r| r.more = false),
    Write(|t| t.when.truncate(1)),
    Write(|t| t.then.truncate(1)),
    Write(|t| t.otherwise.truncate(1)),
    EachPut(|p| p.value.truncate(1 << 16)),
    EachPut(|p| p.lease = LeaseId::NONE),
    EachPut(|p| p.prev = false),
    EachPut(|p| p.ignore_value = false),
    EachPut(|p| p.ignore_lease = false),
    Done(|r| r.succeeded = true),
    Done(|r| r.revision.0 *= u64::from(r.succeeded)),
    Done(|r| r.responses.reverse()),
    Nested(|r| r.succeeded = true),
    Nested(|r| r.responses.clear()),
    FoundInTxn(|r| r.kvs.clear()),
    FoundInTxn(|r| r.count = 0),
    FoundInTxn(|r| r.more = true),
    Watch(|w| w.after = None),
    Watch(|w| w.prev = false),
    Watch(|w| w.progress = false),
    Item(|c| c.revision.0 -= 1),
    Item(|c| c.events.truncate(1)),
    Item(|c| c.events.reverse()),
    EachEvent(|e| e.kind = EventKind::Put),
    EachEvent(|e| e.prev = None),
    Status(|s| s.revision = Revision(0)),
    Status(|s| s.compacted = Revision(0)),
    Status(|s| s.no_space = true),
    Ttl(|ttl| *ttl *= 5),
    Ttl(|ttl| *ttl /= 5),
    Granted(|l| l.id = LeaseId::NONE),
    Granted(|l| l.ttl = Duration::ZERO),
    SkipsCompact,
    SkipsProgress,
    SkipsKeepAlive,
    SkipsRevoke,
];

type KeyDistortion = fn(&mut KeyValue);

/// These are caught in each place where a key is returned.
const CAUGHT_IN_KEYS: &[(&str, KeyDistortion)] = named![
    |kv| kv.key.clear(),
    |kv| kv.value.clear(),
    |kv| kv.created = kv.modified,
    |kv| kv.modified = kv.created,
    |kv| kv.version = 1,
    |kv| kv.lease = LeaseId::NONE,
];

const HARMLESS: &[(&str, Distortion)] = named![
    Nested(|r| r.revision = Revision(0)),
    FoundInTxn(|r| r.revision = Revision(0)),
    Status(|s| (s.keys, s.bytes) = (0, 0)),
    Granted(|l| l.remaining = Duration::ZERO),
];

#[tokio::test(start_paused = true)]
async fn each_distortion_of_a_store_fails_the_contract() {
    assert!(!is_caught(Read(|_| ())).await);
    assert_all_caught(CAUGHT, is_caught).await;
    for place in [FoundKey, KeyInTxn, EventKey] {
        assert_all_caught(CAUGHT_IN_KEYS, async |d| is_caught(place(d)).await).await;
    }
}

#[test]
fn other_distortions_of_a_store_break_no_consumer() {
    for (name, distortion) in HARMLESS {
        println!("{name}");
        luthier::sim::run(1, async |sim| {
            let stores = Stores(sim.env.clone(), *distortion);
            under_cluster::store(&sim.env, stores.open().await).await;
            under_orchestrator::store(&sim.env, stores.open().await).await;
        });
    }
}

async fn is_caught(distortion: Distortion) -> bool {
    let stores = Stores(Env::simulated(1), distortion);
    for case in strict_test_cases() {
        if let TestResult::Failed(_) = run_test_case(&stores, case).await {
            return true;
        }
    }
    false
}

#[derive(Debug)]
struct Stores(Env, Distortion);

#[async_trait]
impl Fixture for Stores {
    async fn open(&self) -> Arc<dyn Store> {
        Arc::new(Distorted(MemoryStore::new(&self.0), self.1))
    }

    async fn advance(&self, time: Duration) {
        self.0.sleep(time).await;
    }
}

#[derive(Debug)]
struct Distorted(MemoryStore, Distortion);

#[async_trait]
impl Store for Distorted {
    async fn range(&self, mut request: RangeRequest) -> Result<RangeResponse> {
        apply!(self.1, Read, &mut request);
        let mut found = self.0.range(request).await?;
        apply!(self.1, Found, &mut found);
        for kv in &mut found.kvs {
            apply!(self.1, FoundKey, kv);
        }
        Ok(found)
    }

    async fn txn(&self, mut txn: Txn) -> Result<TxnResponse> {
        apply!(self.1, Write, &mut txn);
        for op in &mut txn.then {
            if let (EachPut(distort), Op::Put(put)) = (self.1, op) {
                distort(put);
            }
        }

        let mut done = self.0.txn(txn).await?;
        apply!(self.1, Done, &mut done);
        for response in &mut done.responses {
            match (self.1, response) {
                (Nested(distort), OpResponse::Txn(nested)) => distort(nested),
                (FoundInTxn(distort), OpResponse::Range(found)) => distort(found),
                (KeyInTxn(distort), OpResponse::Range(found)) => {
                    found.kvs.iter_mut().for_each(distort);
                }
                _ => {}
            }
        }
        Ok(done)
    }

    async fn watch(&self, mut request: WatchRequest) -> Result<WatchStream> {
        let distortion = self.1;
        apply!(distortion, Watch, &mut request);
        let watch = self.0.watch(request).await?;
        Ok(Box::pin(watch.map_ok(move |mut changes| {
            apply!(distortion, Item, &mut changes);
            for event in &mut changes.events {
                apply!(distortion, EachEvent, event);
                apply!(distortion, EventKey, &mut event.kv);
            }
            changes
        })))
    }

    async fn compact(&self, revision: Revision) -> Result<()> {
        match self.1 {
            SkipsCompact => Ok(()),
            _ => self.0.compact(revision).await,
        }
    }

    async fn status(&self) -> Result<StoreStatus> {
        let mut status = self.0.status().await?;
        apply!(self.1, Status, &mut status);
        Ok(status)
    }

    async fn progress(&self) -> Result<()> {
        match self.1 {
            SkipsProgress => Ok(()),
            _ => self.0.progress().await,
        }
    }

    fn leases(&self) -> Option<&dyn Leases> {
        Some(self)
    }
}

#[async_trait]
impl Leases for Distorted {
    async fn grant(&self, mut ttl: Duration, id: Option<LeaseId>) -> Result<Lease> {
        apply!(self.1, Ttl, &mut ttl);
        let mut lease = self.0.grant(ttl, id).await?;
        apply!(self.1, Granted, &mut lease);
        Ok(lease)
    }

    async fn keep_alive(&self, id: LeaseId) -> Result<Lease> {
        match self.1 {
            SkipsKeepAlive => self.0.lease(id).await,
            _ => self.0.keep_alive(id).await,
        }
    }

    async fn revoke(&self, id: LeaseId) -> Result<()> {
        match self.1 {
            SkipsRevoke => Ok(()),
            _ => self.0.revoke(id).await,
        }
    }

    async fn lease(&self, id: LeaseId) -> Result<Lease> {
        self.0.lease(id).await
    }

    async fn list(&self) -> Result<Vec<LeaseId>> {
        self.0.list().await
    }
}
