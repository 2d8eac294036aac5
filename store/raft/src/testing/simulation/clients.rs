//! The load. New clients arrive whether or not the earlier ones were served, so a member that hangs does not take the load off the
//! others.

use super::{BURST, World, hosts::address};
use crate::{
    RaftStore,
    testing::history::{Operation, Request, Response},
};
use luthier_env::Rng;
use luthier_store::{
    Compare, Delete, ErrorKind, KeyRange, Put, RangeRequest, Revision, Store, Txn,
};
use std::{sync::Arc, time::Duration};

/// Few, so that operations conflict.
pub(super) const KEYS: [&str; 8] = ["k0", "k1", "k2", "k3", "k4", "k5", "k6", "k7"];

/// What the clients know together.
#[derive(Debug, Default)]
pub(super) struct Knowledge {
    /// When each key was last seen to change.
    modified: [Revision; KEYS.len()],
    newest: Revision,
    /// Each request writes a value of its own.
    requests: u64,
}

impl World {
    /// Starts clients that make [`BURST`] operations between them.
    pub(super) fn burst(self: &Arc<Self>, chance: &mut Rng) {
        // from one large batch to a long pipeline of small ones
        let longest = [1, 2, 2, 4][chance.below(4) as usize];
        let mut left = BURST as u64;
        while left > 0 {
            let operations = left.min(1 + chance.below(longest));
            left -= operations;
            self.spawn(
                "client",
                self.clone().client(operations, Rng::new(chance.next_u64())),
            );
        }
    }

    /// One operation after the other, each at any member.
    async fn client(self: Arc<Self>, operations: u64, mut chance: Rng) {
        for _ in 0..operations {
            if chance.below(100) == 0 {
                self.compact(&mut chance).await;
            }
            let (i, store) = self.any_store(&mut chance).await;
            let key = chance.below(KEYS.len() as u64) as usize;
            let request = self.state().known.request(key, &mut chance);
            let call = self.call(i, &store, request);
            let answer = match chance.below(200) {
                0 => self
                    .env
                    .timeout(Duration::from_millis(1), call)
                    .await
                    .unwrap_or(None),
                _ => call.await,
            };
            if let Some(at) = answer {
                let state = &mut *self.state();
                state.known.learn(key, &state.history.operations[at]);
            }
        }
    }

    /// Never beyond the first watcher. What that one sees tells the checker which writes of unknown outcome happened.
    async fn compact(&self, chance: &mut Rng) {
        let (_, store) = self.any_store(chance).await;
        let to = shortly_before(self.state().watched[0], chance);
        self.record(|history, at| history.compactions.push((at, to)));
        let _ = store.compact(to).await;
    }

    /// Writes all keys, and reads them at every member; the revision of that write.
    pub(super) async fn last_operations(&self) -> Revision {
        let puts = KEYS.iter().map(|key| Put::new(*key, "last"));
        self.insist(0, Request::Txn(puts.fold(Txn::new(), Txn::then)))
            .await;
        let last = self.state().known.newest;
        for i in 0..self.hosts.len() {
            self.insist(i, Request::Range(RangeRequest::new(KeyRange::all())))
                .await;
        }
        last
    }

    async fn insist(&self, i: usize, request: Request) {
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

    /// Makes and records an operation; its place in the history, if it succeeded.
    async fn call(&self, i: usize, store: &RaftStore, request: Request) -> Option<usize> {
        let index = self.record(|history, at| {
            history
                .operations
                .push(Operation::new(address(i), at, request.clone()));
            history.operations.len() - 1
        });
        let answer = match (request, self.setup.planted) {
            (Request::Txn(t), _) => store.txn(t).await.map(Response::Txn),
            (Request::Range(r), None) => store.range(r).await.map(Response::Range),
            (Request::Range(r), Some(p)) => store.range(p.range(r)).await.map(Response::Range),
        };
        match &answer {
            Ok(_) => self.served.notify_waiters(),
            Err(e) if *e.kind() == ErrorKind::Indeterminate => return None,
            Err(_) => {}
        }
        let succeeded = answer.is_ok();
        let answer = answer.unwrap_or_else(Response::Refused);
        self.record(|history, at| history.operations[index].ended = Some((at, answer)));
        succeeded.then_some(index)
    }
}

fn shortly_before(revision: Revision, chance: &mut Rng) -> Revision {
    Revision(revision.0.saturating_sub(chance.below(20)).max(1))
}

impl Knowledge {
    fn request(&mut self, key: usize, chance: &mut Rng) -> Request {
        self.requests += 1;
        let (name, other) = (KEYS[key], KEYS[(key + 1) % KEYS.len()]);
        let put = |key| Put::new(key, self.requests.to_string());
        let (txn, all) = (Txn::new(), RangeRequest::new(KeyRange::all()));
        Request::Txn(match chance.below(20) {
            0..7 => txn.then(put(name)),
            7..11 => txn
                .when(Compare::modified(name, self.modified[key]))
                .then(put(name).with_prev())
                .otherwise(RangeRequest::new(name)),
            11..13 => txn.then(Delete::new(KeyRange::one(name)).with_prev()),
            13 => txn.then(put(name)).then(all).then(put(other)),
            14 => txn.then(Delete::new(KeyRange::Between("k2".into(), "k4".into()))),
            15 => txn.then(RangeRequest::new(name)),
            16 => return Request::Range(all.with_revision(shortly_before(self.newest, chance))),
            17 => return Request::Range(RangeRequest::new(name)),
            _ => return Request::Range(all),
        })
    }

    fn learn(&mut self, key: usize, operation: &Operation) {
        if let Some((_, Response::Txn(t))) = &operation.ended {
            self.newest = self.newest.max(t.revision);
            self.modified[key] = match t.succeeded {
                true => t.revision,
                false => t.first_kv().map(|kv| kv.modified).unwrap_or_default(),
            };
        }
    }
}
