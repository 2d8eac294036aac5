//! Commits a change to the store by compare-and-swap.

use super::Call;
use crate::{
    cache::{self, Object},
    hooks,
    limits::Attempts,
    server::{store_failed, store_key},
    status::{Result, Status},
};
use bytes::Bytes;
use luthier_env::error_chain;
use luthier_store::{
    Compare, Delete, ErrorKind, KeyRange, LeaseId, OpResponse, Put, RangeRequest, Revision,
    StoreExt, Txn,
};
use std::time::Duration;

/// The header that fences a leader's write to its term: `NAMESPACE/LEASE;HOLDER;TRANSITIONS`.
pub(crate) const LEADER: &str = "luthier-leader";

/// The time for which Events are kept.
const EVENT_TTL: Duration = Duration::from_secs(3600);

/// The outcome of a commit.
pub(super) enum Committed {
    /// The change was committed at this revision.
    Done(u64),
    /// The compare failed. Holds the object's current state.
    Otherwise(Option<Object>),
    /// An allocation belongs to another object.
    Taken,
}

/// Keys that are written or deleted in one transaction with an object: the cluster IPs and node
/// ports of a Service.
#[derive(Debug, Default)]
pub(super) struct Claims {
    /// Keys to create, which must not exist.
    pub(super) take: Vec<(String, Bytes)>,
    /// Keys to delete.
    pub(super) free: Vec<String>,
}

/// A leader's term, as recorded in its Lease.
struct Term {
    key: String,
    modified: Revision,
}

impl Call {
    /// Writes `new`, or deletes for `None`, if the object's revision is `expected`. 0 requires that
    /// the object does not exist.
    pub(super) async fn commit(
        &self,
        key: &str,
        expected: u64,
        new: Option<Bytes>,
        claims: &Claims,
    ) -> Result<Committed> {
        let at = store_key(&self.resource, key);
        let value = new.map(|text| hooks::seal(&self.server, &self.resource, at.as_bytes(), text));
        let operation = match (&value, expected) {
            (None, _) => "delete",
            (Some(_), 0) => "create",
            (Some(_), _) => "update",
        };
        let mut attempts = Attempts::default();
        loop {
            attempts.count()?;
            let term = self.term().await?;
            let mut txn = Txn::new().when(Compare::modified(at.clone(), Revision(expected)));
            if let Some(term) = &term {
                txn = txn.when(Compare::modified(term.key.clone(), term.modified));
            }
            txn = match &value {
                Some(value) => {
                    let lease = self.event_lease_id().await?;
                    txn.then(Put::new(at.clone(), value.clone()).with_lease(lease))
                }
                None => txn.then(Delete::new(KeyRange::one(at.clone()))),
            };
            for (key, value) in &claims.take {
                let free = Compare::modified(key.clone(), Revision(0));
                txn = txn.when(free).then(Put::new(key.clone(), value.clone()));
            }
            for key in &claims.free {
                txn = txn.then(Delete::new(KeyRange::one(key.clone())));
            }
            let mut txn = txn.otherwise(RangeRequest::new(KeyRange::one(at.clone())));
            for (key, _) in &claims.take {
                txn = txn.otherwise(RangeRequest::new(KeyRange::one(key.clone())));
            }
            let done = self.server.store.txn(txn);
            let done = self.server.measured(operation, &self.resource, done).await;
            let done = done.map_err(|error| self.write_failed(error))?;
            if done.succeeded {
                // A full store still accepts deletions.
                if value.is_some() {
                    self.server.store_space.passed();
                }
                // Wait for the cache, so that the next read from this server sees the write.
                match self.server.reached(done.revision.0).await {
                    Ok(_) => self.server.cache_lag.passed(),
                    Err(error) => {
                        let cause = format!("{at} is stored, but reads do not see it yet: {error}");
                        self.server.cache_lag.failed(cause);
                    }
                }
                return Ok(Committed::Done(done.revision.0));
            }
            let found = done.first_kv();
            if found.map_or(0, |kv| kv.modified.0) == expected {
                let taken = |r: &OpResponse| matches!(r, OpResponse::Range(r) if !r.kvs.is_empty());
                if done.responses.iter().skip(1).any(taken) {
                    let _ = self.server.reached(done.revision.0).await;
                    return Ok(Committed::Taken);
                }
                continue; // only the Lease moved: its holder renewed it, or lost it
            }
            let object = found.map(|kv| cache::object(&self.server, &self.resource, key, kv));
            let object = object.transpose().map_err(Status::internal)?;
            return Ok(Committed::Otherwise(object));
        }
    }

    fn write_failed(&self, error: luthier_store::Error) -> Status {
        if *error.kind() == ErrorKind::NoSpace {
            self.server.store_space.failed(error_chain(&error));
        }
        store_failed(error)
    }

    /// Checks the term that the request was sent in, if it names one.
    async fn term(&self) -> Result<Option<Term>> {
        let Some(header) = self.request.header(LEADER) else {
            return Ok(None);
        };
        let stale = |why: &str| Status::new(409, "StaleLeader", format!("not the leader: {why}"));
        let mut parts = header.split(';');
        let (lease, holder) = (parts.next().unwrap_or(""), parts.next().unwrap_or(""));
        let transitions = parts.next().and_then(|t| t.parse::<i64>().ok());
        let key = store_key("coordination.k8s.io/leases", lease);
        let found = self.server.store.get(key.clone()).await;
        let Some(kv) = found.map_err(store_failed)? else {
            return Err(stale("the lease is gone"));
        };
        let object = cache::object(&self.server, "coordination.k8s.io/leases", lease, &kv);
        let tree = object.map_err(Status::internal)?.tree();
        let now = tree.path(&["spec", "holderIdentity"]);
        if now.and_then(|at| tree.str(at)).as_deref() != Some(holder) {
            return Err(stale("another holds the lease"));
        }
        let now = tree.path(&["spec", "leaseTransitions"]);
        if now.and_then(|at| tree.i64(at)).unwrap_or(0) != transitions.unwrap_or(-1) {
            return Err(stale("the lease is of another term"));
        }
        Ok(Some(Term {
            key,
            modified: kv.modified,
        }))
    }

    /// Returns the store lease with which Events expire. The Events of one minute share a lease.
    async fn event_lease_id(&self) -> Result<LeaseId> {
        if self.resource != "/events" {
            return Ok(LeaseId::NONE);
        }
        let Some(leases) = self.server.store.leases() else {
            return Ok(LeaseId::NONE);
        };
        let now = self.server.env.now().0;
        if let Some((id, until)) = self.server.event_lease()
            && now < until
        {
            return Ok(id);
        }
        let minute = Duration::from_secs(60);
        // Without a lease the event would be kept forever.
        let lease = leases.grant(EVENT_TTL + minute, None).await;
        let lease = lease.map_err(|error| self.write_failed(error))?;
        self.server.set_event_lease(lease.id, now + minute);
        Ok(lease.id)
    }
}
