//! Commits a change to the store by compare-and-swap.

mod fence;
mod reservation;

use super::{Encoded, Object, Storage, is_same, store_failed, store_key};
use bytes::Bytes;
use luthier_env::{HashMap, lock};
use luthier_object::{
    limits::Attempts,
    status::{Result, Status},
};
use luthier_store::{
    Compare, Delete, ErrorKind, KeyRange, KeyValue, LeaseId, OpResponse, Put, RangeRequest,
    Revision, Txn,
};
pub(crate) use reservation::Reservation;
use std::{
    sync::{Arc, Mutex},
    time::Duration,
};

/// Expiring objects that are written within this time share a lease of the store.
const LEASE_REUSE: Duration = Duration::from_secs(60);
/// The objects of a lease expire at once, which blocks writers and can overrun watchers.
/// Kubernetes has the same limit (`k8s.io/apiserver/pkg/storage/etcd3/lease_manager.go`).
const MAX_LEASE_OBJECTS: usize = 1000;

/// A lease of the store that further objects may get.
pub(super) struct SharedLease {
    id: LeaseId,
    until: Duration,
    objects: usize,
}

/// A change to one object.
pub(crate) struct Commit<'a> {
    pub(crate) resource: &'a str,
    pub(crate) key: &'a str,
    /// The revision that the object must have; 0 if it must not exist.
    pub(crate) expected: u64,
    /// `None` deletes the object.
    pub(crate) new: Option<Encoded>,
    pub(crate) claims: &'a Claims,
    /// The term that must still last: `NAMESPACE/LEASE;HOLDER;TRANSITIONS`.
    pub(crate) fence: Option<&'a str>,
    /// The time after which the object expires.
    pub(crate) ttl: Option<Duration>,
}

/// The outcome of a commit.
pub(crate) enum Committed {
    /// The change was committed at this revision. Holds the object, unless it was deleted.
    Done(u64, Option<Arc<Object>>),
    /// The object has another revision. Holds its current state.
    Otherwise(Option<Arc<Object>>),
    /// A claim belongs to another object.
    Taken,
}

/// Keys that are written or deleted in one transaction with an object, such as the node ports of
/// a Service.
#[derive(Debug, Default)]
pub struct Claims {
    /// Keys to create, which must not exist.
    pub(crate) take: Vec<(String, Bytes)>,
    /// Keys to write in a transaction of their own, before the object.
    pub(crate) reserve: Vec<Reservation>,
    /// Keys to delete.
    pub(crate) free: Vec<String>,
}

impl Storage {
    /// Stores a change. After a success, the cache has the change.
    pub(crate) async fn commit(&self, commit: Commit<'_>) -> Result<Committed> {
        if commit.claims.reserve.is_empty() {
            self.commit_object(&commit, Revision(0)).await
        } else {
            Box::pin(self.commit_reserving(&commit)).await
        }
    }

    /// Runs one transaction, if the reservations still have the revision `reserved`.
    async fn commit_object(&self, commit: &Commit<'_>, reserved: Revision) -> Result<Committed> {
        let Commit {
            resource,
            key,
            expected,
            ..
        } = *commit;
        let at = Bytes::from(store_key(resource, key));
        let new = commit
            .new
            .as_ref()
            .map(|new| (self.seal(resource, &at, new.text().clone()), new.clone()));
        let _offer = new.clone().map(|new| self.in_flight.offer(&at, new));
        let operation = match (&new, expected) {
            (None, _) => "delete",
            (Some(_), 0) => "create",
            (Some(_), _) => "update",
        };
        let mut attempts = Attempts::default();
        // A commit with reservations has no second attempt, so it cannot rely on the cache.
        let fence = commit.fence.filter(|_| commit.claims.reserve.is_empty());
        let mut cached_term = fence.and_then(|fence| self.cached_term(fence));
        loop {
            attempts.count()?;
            let term = match (cached_term.take(), commit.fence) {
                (None, Some(fence)) => Some(self.term(fence).await?),
                (term, _) => term,
            };
            let mut txn = self
                .transaction(commit, &at, new.as_ref().map(|(value, _)| value), term)
                .await?;
            for reservation in &commit.claims.reserve {
                txn = txn.when(Compare::modified(reservation.key.clone(), reserved));
            }
            let done = self
                .measured(operation, resource, self.store.txn(txn))
                .await;
            let done = done.map_err(|error| self.write_failed(error))?;
            let revision = done.revision.0;
            if done.succeeded {
                // A full store still accepts deletions.
                if new.is_some() {
                    self.space.granted();
                }
                match self.reached(revision).await {
                    Ok(_) => self.cache_lag.passed(),
                    Err(error) => {
                        let at = store_key(resource, key);
                        let cause = format!("{at} is stored, but reads do not see it yet: {error}");
                        self.cache_lag.failed(cause);
                    }
                }
                return Ok(Committed::Done(
                    revision,
                    new.map(|(_, new)| Arc::new(new.at(revision))),
                ));
            }
            let found = done.first_kv();
            if found.map_or(0, |kv| kv.modified.0) != expected {
                let object = found.map(|kv| self.object(resource, key, kv));
                return object.transpose().map(Committed::Otherwise);
            }
            let is_taken = |r: &OpResponse| matches!(r, OpResponse::Range(r) if !r.kvs.is_empty());
            if !commit.claims.reserve.is_empty() || done.responses.iter().skip(1).any(is_taken) {
                // The next attempt is more likely to succeed if the cache has the other object.
                let _ = self.reached(revision).await;
                return Ok(Committed::Taken);
            }
            // Only the Lease changed: its holder renewed it, or lost it.
        }
    }

    async fn transaction(
        &self,
        commit: &Commit<'_>,
        at: &Bytes,
        value: Option<&Bytes>,
        term: Option<Compare>,
    ) -> Result<Txn> {
        let mut txn = Txn::new().when(Compare::modified(at.clone(), Revision(commit.expected)));
        txn.when.extend(term);
        txn = match value {
            Some(value) => {
                let lease = self.lease(commit.ttl).await?;
                txn.then(Put::new(at.clone(), value.clone()).with_lease(lease))
            }
            None => txn.then(Delete::new(KeyRange::one(at.clone()))),
        };
        txn = txn.otherwise(RangeRequest::new(KeyRange::one(at.clone())));
        for (key, value) in &commit.claims.take {
            txn = txn
                .when(Compare::modified(key.clone(), Revision(0)))
                .then(Put::new(key.clone(), value.clone()))
                .otherwise(RangeRequest::new(KeyRange::one(key.clone())));
        }
        for key in &commit.claims.free {
            txn = txn.then(Delete::new(KeyRange::one(key.clone())));
        }
        Ok(txn)
    }

    fn write_failed(&self, error: luthier_store::Error) -> Status {
        if *error.kind() == ErrorKind::NoSpace {
            self.space.refused(&error);
        }
        store_failed(error)
    }

    /// Returns a lease of the store that lasts at least `ttl`.
    async fn lease(&self, ttl: Option<Duration>) -> Result<LeaseId> {
        let (Some(ttl), Some(leases)) = (ttl, self.store.leases()) else {
            return Ok(LeaseId::NONE);
        };
        let now = self.env.now().0;
        if let Some(shared) = lock(&self.leases).get_mut(&ttl)
            && now < shared.until
            && shared.objects < MAX_LEASE_OBJECTS
        {
            shared.objects += 1;
            return Ok(shared.id);
        }

        let lease = leases.grant(ttl + LEASE_REUSE, None).await;
        let lease = lease.map_err(|error| self.write_failed(error))?;
        let shared = SharedLease {
            id: lease.id,
            until: now + LEASE_REUSE,
            objects: 1,
        };
        lock(&self.leases).insert(ttl, shared);
        Ok(lease.id)
    }
}

/// The values that this server is committing, by store key, so that the cache need not decode them.
/// Of concurrent writes to one key at most one is here.
#[derive(Default)]
pub(super) struct InFlight(Mutex<HashMap<Bytes, (Bytes, Encoded)>>);

/// An entry of [`InFlight`], which is removed when this is dropped.
struct Offer<'a>(&'a InFlight, &'a Bytes);

impl InFlight {
    fn offer<'a>(&'a self, key: &'a Bytes, write: (Bytes, Encoded)) -> Offer<'a> {
        lock(&self.0).insert(key.clone(), write);
        Offer(self, key)
    }

    /// Returns the object in `kv`, if this server is writing that value.
    pub(super) fn take(&self, kv: &KeyValue) -> Option<Object> {
        let (value, encoded) = lock(&self.0).remove(&kv.key)?;
        is_same(&value, &kv.value).then(|| encoded.at(kv.modified.0).sharing(&kv.value))
    }
}

impl Drop for Offer<'_> {
    fn drop(&mut self) {
        lock(&self.0.0).remove(self.1);
    }
}
