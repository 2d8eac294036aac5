//! Claims that are objects of the API, and get a revision before their owner's, as in Kubernetes.

use super::{Commit, Committed};
use crate::storage::{Storage, store_key};
use bytes::Bytes;
use luthier_object::status::Result;
use luthier_store::{Compare, Delete, KeyRange, Put, RangeRequest, Revision, Txn};

/// A key that is written before its owner. The owner is stored only while the key is unchanged.
/// After a crash or an error of the store the key can remain, so its kind must collect orphans.
#[derive(Debug)]
pub(crate) struct Reservation {
    pub(crate) key: String,
    pub(crate) value: Bytes,
    /// The revision of an unfinished reservation of the same owner, which is taken over; else 0.
    pub(crate) replaces: u64,
}

impl Storage {
    /// Writes the reservations and then the object, and deletes them again if that is rejected.
    pub(super) async fn commit_reserving(&self, commit: &Commit<'_>) -> Result<Committed> {
        let owner = store_key(commit.resource, commit.key);
        // The owner's revision keeps a takeover away from a reservation that has been completed.
        let mut txn = Txn::new()
            .when(Compare::modified(owner.clone(), Revision(commit.expected)))
            .otherwise(RangeRequest::new(KeyRange::one(owner)));
        if let Some(fence) = commit.fence {
            txn = txn.when(self.term(fence).await?);
        }
        for Reservation {
            key,
            value,
            replaces,
        } in &commit.claims.reserve
        {
            txn = txn
                .when(Compare::modified(key.clone(), Revision(*replaces)))
                .then(Put::new(key.clone(), value.clone()));
        }
        let done = self
            .store
            .txn(txn)
            .await
            .map_err(|error| self.write_failed(error))?;
        let mut revision = done.revision;
        let outcome = match done.first_kv() {
            _ if done.succeeded => self.commit_object(commit, done.revision).await?,
            found if found.map_or(0, |kv| kv.modified.0) == commit.expected => Committed::Taken,
            found => Committed::Otherwise(
                found
                    .map(|kv| self.object(commit.resource, commit.key, kv))
                    .transpose()?,
            ),
        };
        if matches!(outcome, Committed::Done(..)) {
            return Ok(outcome);
        }
        for Reservation { key, .. } in if done.succeeded {
            &commit.claims.reserve[..]
        } else {
            &[]
        } {
            let undo = Txn::new()
                .when(Compare::modified(key.clone(), done.revision))
                .then(Delete::new(KeyRange::one(key.clone())));
            revision = self
                .store
                .txn(undo)
                .await
                .map_err(|error| self.write_failed(error))?
                .revision;
        }
        // The next attempt chooses by the cache.
        self.reached(revision.0).await?;
        Ok(outcome)
    }
}
