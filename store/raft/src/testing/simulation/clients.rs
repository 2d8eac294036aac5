//! The client workload. It is open-loop: new clients start whether or not earlier ones were served,
//! so a stalled member does not reduce the load on the others.

use super::{BURST_OPERATIONS, Sim, hosts::address};
use crate::{
    RaftStore,
    testing::history::{Operation, Request, Response},
};
use luthier_env::Rng;
use luthier_store::{
    Compare, Delete, ErrorKind, KeyRange, Put, RangeRequest, Revision, Store, Txn,
};
use std::{sync::Arc, time::Duration};

/// The keys in use. There are few, so that operations conflict.
pub(super) const KEYS: [&str; 8] = ["k0", "k1", "k2", "k3", "k4", "k5", "k6", "k7"];

/// The view of the store that all clients share.
#[derive(Debug, Default)]
pub(super) struct ClientView {
    /// The last observed modification revision of each key.
    modified: [Revision; KEYS.len()],
    newest: Revision,
    /// The number of requests so far, which gives each request a unique value to write.
    requests: u64,
}

impl Sim {
    /// Starts clients that together run [`BURST_OPERATIONS`] operations.
    pub(super) fn burst(self: &Arc<Self>, rng: &mut Rng) {
        // Vary between one large batch and a long pipeline of small ones.
        let longest = [1, 2, 2, 4][rng.below(4) as usize];
        let mut left = BURST_OPERATIONS as u64;
        while left > 0 {
            let operations = left.min(1 + rng.below(longest));
            left -= operations;
            self.spawn(
                "client",
                self.clone().client(operations, Rng::new(rng.next_u64())),
            );
        }
    }

    /// Runs operations sequentially, each on a random member.
    async fn client(self: Arc<Self>, operations: u64, mut rng: Rng) {
        for _ in 0..operations {
            if rng.below(100) == 0 {
                self.compact(&mut rng).await;
            }
            let (i, store) = self.any_store(&mut rng).await;
            let key = rng.below(KEYS.len() as u64) as usize;
            let request = self.state().known.request(key, &mut rng);
            let call = self.call(i, &store, request);
            let response = match rng.below(200) {
                0 => self
                    .env
                    .timeout(Duration::from_millis(1), call)
                    .await
                    .unwrap_or(None),
                _ => call.await,
            };
            if let Some(at) = response {
                let state = &mut *self.state();
                state.known.learn(key, &state.history.operations[at]);
            }
        }
    }

    /// Compacts, but never past the first watcher, whose events show the checker which writes with
    /// an unknown outcome took effect.
    async fn compact(&self, rng: &mut Rng) {
        let (_, store) = self.any_store(rng).await;
        let to = shortly_before(self.state().watched[0], rng);
        self.record(|history, at| history.compactions.push((at, to)));
        let _ = store.compact(to).await;
    }

    /// Writes all keys, and reads them on every member. Returns the revision of the write.
    pub(super) async fn last_operations(&self) -> Revision {
        let puts = KEYS.iter().map(|key| Put::new(*key, "last"));
        self.call_until_success(0, Request::Txn(puts.fold(Txn::new(), Txn::then)))
            .await;
        let last = self.state().known.newest;
        for i in 0..self.hosts.len() {
            self.call_until_success(i, Request::Range(RangeRequest::new(KeyRange::all())))
                .await;
        }
        last
    }

    async fn call_until_success(&self, i: usize, request: Request) {
        loop {
            if let Some(store) = self.store(i)
                && let Some(at) = self.call(i, &store, request.clone()).await
            {
                let state = &mut *self.state();
                return state.known.learn(0, &state.history.operations[at]);
            }
            self.env.sleep(Duration::from_millis(100)).await;
        }
    }

    /// Runs and records an operation. Returns its position in the history if it succeeded.
    async fn call(&self, i: usize, store: &RaftStore, request: Request) -> Option<usize> {
        let index = self.record(|history, at| {
            history
                .operations
                .push(Operation::new(address(i), at, request.clone()));
            history.operations.len() - 1
        });
        let response = match (request, self.setup.injected_bug) {
            (Request::Txn(t), _) => store.txn(t).await.map(Response::Txn),
            (Request::Range(r), None) => store.range(r).await.map(Response::Range),
            (Request::Range(r), Some(p)) => store.range(p.range(r)).await.map(Response::Range),
        };
        match &response {
            Ok(_) => self.served.notify_waiters(),
            Err(e) if *e.kind() == ErrorKind::Indeterminate => return None,
            Err(_) => {}
        }
        let succeeded = response.is_ok();
        let response = response.unwrap_or_else(Response::Refused);
        self.record(|history, at| history.operations[index].ended = Some((at, response)));
        succeeded.then_some(index)
    }
}

fn shortly_before(revision: Revision, rng: &mut Rng) -> Revision {
    Revision(revision.0.saturating_sub(rng.below(20)).max(1))
}

impl ClientView {
    fn request(&mut self, key: usize, rng: &mut Rng) -> Request {
        self.requests += 1;
        let name = KEYS[key];
        let other = KEYS[(key + 1) % KEYS.len()];
        let put = |key| Put::new(key, self.requests.to_string());
        let txn = Txn::new();
        let all = RangeRequest::new(KeyRange::all());
        Request::Txn(match rng.below(20) {
            0..7 => txn.then(put(name)),
            7..11 => txn
                .when(Compare::modified(name, self.modified[key]))
                .then(put(name).with_prev())
                .otherwise(RangeRequest::new(name)),
            11..13 => txn.then(Delete::new(KeyRange::one(name)).with_prev()),
            13 => txn.then(put(name)).then(all).then(put(other)),
            14 => txn.then(Delete::new(KeyRange::Between("k2".into(), "k4".into()))),
            15 => txn.then(RangeRequest::new(name)),
            16 => return Request::Range(all.with_revision(shortly_before(self.newest, rng))),
            17 => return Request::Range(RangeRequest::new(name)),
            _ => return Request::Range(all),
        })
    }

    fn learn(&mut self, key: usize, operation: &Operation) {
        if let Some((_, Response::Txn(t))) = &operation.ended {
            self.newest = self.newest.max(t.revision);
            self.modified[key] = if t.succeeded {
                t.revision
            } else {
                t.first_kv().map(|kv| kv.modified).unwrap_or_default()
            };
        }
    }
}
