mod budget;
pub(crate) mod compaction;
mod read;
mod unused_revision;

use crate::{
    Compare, CompareTarget, Delete, Error, ErrorKind, KeyRange, KeyValue, LeaseId, Op, OpResponse,
    Put, Result, Revision, SkippedRevisions, StoreStatus, Txn, TxnResponse,
    history::Change,
    record::{Meta, OVERHEAD_BYTES, Record},
    versions::Versions,
};
use bytes::Bytes;
use imbl::{OrdMap, OrdSet};
use std::sync::Arc;

pub(crate) use unused_revision::Gap;

/// The MVCC state of a store, as a deterministic state machine.
///
/// The same commands in the same order produce the same results and the same state. It uses no
/// disk, clock or network. A clone is a cheap, structurally shared snapshot, so a checkpoint can be
/// written while the store keeps serving.
///
/// # Costs
///
/// - A write is one tree lookup.
/// - A read at the current revision is proportional to its result.
/// - A read at an older revision also visits the keys in its range that were created or deleted
///   since.
/// - A range deletion takes one step per hundred keys, and one per key with a lease.
/// - A compaction is nearly free. [`prune`](Self::prune) frees the memory incrementally.
///
/// # Examples
///
/// ```
/// use luthier_store::{Command, Put, Revision, State, Txn};
///
/// let mut state = State::new();
/// let snapshot = state.clone();
/// state.apply(&Command::Txn(Txn::new().then(Put::new("k", "v"))))?;
/// assert_eq!(state.status().revision, Revision(2));
/// assert_eq!(snapshot.status().revision, Revision(1));
/// # Ok::<_, luthier_store::Error>(())
/// ```
#[derive(Clone, Debug)]
pub struct State {
    pub(crate) revision: Revision,
    pub(crate) compacted: Revision,
    /// The changes of the compacted revision without their previous values, if they are retained.
    pub(crate) at_compaction: Option<Arc<[Change]>>,
    pub(crate) versions: Versions,
    pub(crate) leases: OrdMap<LeaseId, LeaseState>,
    pub(crate) leased: OrdSet<(LeaseId, Bytes)>,
    pub(crate) no_space: bool,
    /// The gaps that end after the compacted revision, in order.
    pub(crate) gaps: Vec<Gap>,
    /// The gaps that were opened as a precaution, which outlast compactions.
    pub(crate) skipped: SkippedRevisions,
}

/// The replicated state of a lease, which does not depend on a clock.
#[derive(Copy, Clone, Debug, PartialEq, Eq)]
pub(crate) struct LeaseState {
    pub(crate) seconds: u64,
    /// The number of renewals, added to the initial count from the grant.
    pub(crate) renewed: u64,
}

/// A command that changes a [`State`].
#[derive(Clone, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub enum Command {
    /// Runs a transaction. See [`Store::txn`](crate::Store::txn).
    Txn(Txn),
    /// Compacts the history. See [`Store::compact`](crate::Store::compact).
    Compact(Revision),
    /// Grants a lease, given its ID, its TTL in seconds and its initial renewal count.
    ///
    /// The count is random, so that a late [`Expire`](Self::Expire) for an earlier lease with the
    /// same ID does not revoke this one.
    Grant(LeaseId, u64, u32),
    /// Revokes a lease and deletes its keys.
    Revoke(LeaseId),
    /// Renews a lease, so that the member that tracks deadlines restarts its TTL.
    Renew(LeaseId),
    /// Revokes each listed lease that still exists and has exactly the given renewal count.
    /// Submitted by the member that tracks deadlines.
    Expire(Vec<(LeaseId, u64)>),
    /// Raises or disarms the NOSPACE alarm. See [`Quota::set_alarm`](crate::Quota::set_alarm).
    Alarm(bool),
}

impl Command {
    /// Estimates how many bytes the command may add to the state. A full store still accepts
    /// commands that return 0.
    pub fn growth(&self) -> u64 {
        fn of_txn(txn: &Txn) -> u64 {
            let of_op = |op: &Op| match op {
                // One overhead for the key, and one for its change in the history.
                Op::Put(p) => (p.key.len() + p.value.len()) as u64 + 2 * OVERHEAD_BYTES,
                Op::Txn(inner) => of_txn(inner),
                Op::Range(_) | Op::Delete(_) => 0,
            };
            let of_branch = |ops: &[Op]| ops.iter().map(of_op).sum::<u64>();
            of_branch(&txn.then).max(of_branch(&txn.otherwise))
        }
        match self {
            Self::Txn(txn) => of_txn(txn),
            Self::Grant(..) => OVERHEAD_BYTES,
            _ => 0,
        }
    }
}

/// The result of applying a [`Command`].
#[derive(Clone, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub enum ApplyResult {
    /// The response to [`Command::Txn`].
    Txn(TxnResponse),
    /// The revision after any other command.
    Done(Revision),
}

impl Default for State {
    fn default() -> Self {
        Self::new()
    }
}

impl State {
    /// Creates an empty state at revision 1, as etcd does, because clients treat 0 as "no
    /// revision".
    pub fn new() -> Self {
        Self {
            revision: Revision(1),
            compacted: Revision(0),
            at_compaction: None,
            versions: Versions::default(),
            leases: OrdMap::new(),
            leased: OrdSet::new(),
            no_space: false,
            gaps: Vec::new(),
            skipped: SkippedRevisions::default(),
        }
    }

    /// Applies one command. On error, the state is unchanged.
    pub fn apply(&mut self, command: &Command) -> Result<ApplyResult> {
        if self.no_space && command.growth() > 0 {
            return Err(Error::new(ErrorKind::NoSpace, "write")
                .with_subject("while the NOSPACE alarm is raised"));
        }
        match command {
            Command::Alarm(raised) => {
                self.no_space = *raised;
                Ok(ApplyResult::Done(self.revision))
            }
            Command::Txn(txn) => self.txn(txn).map(ApplyResult::Txn),
            Command::Compact(revision) => self.compact(*revision),
            Command::Grant(id, seconds, first) => self.grant(*id, *seconds, *first),
            Command::Revoke(id) if !self.leases.contains_key(id) => {
                Err(lease_not_found(*id, "revoke"))
            }
            Command::Revoke(id) => Ok(self.revoke(&[*id])),
            Command::Renew(id) => {
                let lease = self.leases.get_mut(id);
                lease
                    .ok_or_else(|| lease_not_found(*id, "keep_alive"))?
                    .renewed += 1;
                Ok(ApplyResult::Done(self.revision))
            }
            Command::Expire(due) => {
                let expired = |(id, renewed): &&(LeaseId, u64)| {
                    self.leases.get(id).is_some_and(|l| l.renewed == *renewed)
                };
                let ids: Vec<_> = due.iter().filter(expired).map(|(id, _)| *id).collect();
                Ok(self.revoke(&ids))
            }
        }
    }

    /// Returns the current revisions and size.
    pub fn status(&self) -> StoreStatus {
        let live = self.versions.live();
        StoreStatus::new(self.revision, self.compacted)
            .with_no_space(self.no_space)
            .with_size(live.keys(), live.bytes() + self.history_bytes())
    }

    /// Returns the size of the history in bytes, which is the most that a compaction can free.
    pub fn history_bytes(&self) -> u64 {
        self.versions.history().bytes()
    }

    /// Returns the revision to compact to in order to drop about half of the history, but never the
    /// current revision.
    ///
    /// Returns `None` while [`prune`](Self::prune) has work left, because that may free enough.
    pub fn history_midpoint(&self) -> Option<Revision> {
        let history = self.versions.history();
        history
            .oldest()
            .filter(|oldest| (self.compacted.next()..self.revision).contains(oldest))?;
        Some(history.midpoint()?.min(Revision(self.revision.0 - 1)))
    }

    /// Frees about `limit` compacted changes, and returns whether more may remain.
    ///
    /// This changes no readable key or revision, so each member may call it at any time.
    pub fn prune(&mut self, limit: usize) -> bool {
        let mut pruned = 0;
        while pruned < limit {
            let Some(change) = self.versions.pop_compacted(self.compacted) else {
                return false;
            };
            pruned += change.superseded().len().max(1);
        }
        true
    }

    /// Advances the revision by `revisions` and compacts all earlier history.
    ///
    /// Use it when this state replaces a newer one that was lost. Clients that saw the lost state
    /// get [`Compacted`](ErrorKind::Compacted) and list again.
    #[doc(alias = "bump_revision")]
    pub fn skip(&mut self, revisions: u64) {
        let pending_end = self.pending_gap().map(|gap| gap.end);
        self.revision.0 += revisions;
        self.compacted = self.revision;
        self.at_compaction = None;

        self.gaps.clear();
        if let Some(end) = pending_end {
            self.open_gap(end);
        }
    }

    fn txn(&mut self, txn: &Txn) -> Result<TxnResponse> {
        txn.check()?;
        self.check_read_budget(txn)?;
        let mut plan = Vec::new();
        self.evaluate_compares(txn, &mut plan);
        self.validate(txn, &mut plan.iter().copied())?;
        let mut response = self.run(txn, self.next_revision(), &mut plan.into_iter());
        set_revision(&mut response, self.revision);
        Ok(response)
    }

    /// Evaluates all compares, in the order in which [`run`](Self::run) visits the transactions.
    fn evaluate_compares(&self, txn: &Txn, plan: &mut Vec<bool>) {
        let holds = txn.when.iter().all(|c| self.holds(c));
        plan.push(holds);
        for op in branch(txn, holds) {
            if let Op::Txn(inner) = op {
                self.evaluate_compares(inner, plan);
            }
        }
    }

    fn holds(&self, compare: &Compare) -> bool {
        let mut found = self
            .versions
            .live()
            .slices(&compare.keys)
            .flatten()
            .peekable();
        if found.peek().is_none() {
            return compare.holds(None);
        }
        found.all(|record| {
            compare.holds(Some(&match compare.with {
                CompareTarget::Value(_) => record.to_kv(),
                _ => record.meta().to_kv(Bytes::new()),
            }))
        })
    }

    /// Rejects a transaction that would fail partway through.
    fn validate(&self, txn: &Txn, plan: &mut impl Iterator<Item = bool>) -> Result<()> {
        for op in branch(txn, plan.next() == Some(true)) {
            match op {
                Op::Range(r) => self.check_readable(r, "txn")?,
                Op::Put(p) => {
                    if (p.ignore_value || p.ignore_lease)
                        && self.versions.live().get(&p.key).is_none()
                    {
                        return Err(Error::new(ErrorKind::KeyNotFound, "put").with_key(&p.key));
                    }
                    if !p.ignore_lease
                        && p.lease != LeaseId::NONE
                        && !self.leases.contains_key(&p.lease)
                    {
                        return Err(lease_not_found(p.lease, "put"));
                    }
                }
                Op::Delete(_) => {}
                Op::Txn(inner) => self.validate(inner, plan)?,
            }
        }
        Ok(())
    }

    fn run(
        &mut self,
        txn: &Txn,
        next: Revision,
        plan: &mut impl Iterator<Item = bool>,
    ) -> TxnResponse {
        let succeeded = plan.next() == Some(true);
        let mut responses = Vec::with_capacity(branch(txn, succeeded).len());
        for op in branch(txn, succeeded) {
            responses.push(match op {
                Op::Range(r) => {
                    OpResponse::Range(self.range(r).expect("the revision was validated"))
                }
                Op::Put(p) => OpResponse::Put(self.put(p, next)),
                Op::Delete(d) => self.delete(d, next),
                Op::Txn(inner) => OpResponse::Txn(self.run(inner, next, plan)),
            });
        }
        TxnResponse::new(succeeded, next, responses)
    }

    /// Writes a key, and returns its previous value if requested.
    fn put(&mut self, put: &Put, at: Revision) -> Option<KeyValue> {
        let value = (!put.ignore_value).then_some(&put.value[..]);
        let old = self.versions.put(&put.key, value, |old| Meta {
            modified: at,
            created: old.map_or(at, |m| m.created),
            version: old.map_or(1, |m| m.version + 1),
            lease: old
                .filter(|_| put.ignore_lease)
                .map_or(put.lease, |m| m.lease),
        });
        let lease = old.map_or(LeaseId::NONE, |old| old.meta().lease);
        let prev = old.filter(|_| put.prev).map(Record::to_kv);
        if !put.ignore_lease {
            self.move_lease(&put.key, lease, put.lease);
        }
        self.revision = at;
        prev
    }

    pub(crate) fn delete(&mut self, delete: &Delete, at: Revision) -> OpResponse {
        let mut count = 0;
        let mut prev = vec![];
        for page in self.versions.delete(&delete.keys, at) {
            self.revision = at;
            count += page.records().len() as u64;
            if page.may_have_leases() {
                for old in page.records() {
                    self.move_lease(old.key(), old.meta().lease, LeaseId::NONE);
                }
            }
            if delete.prev {
                prev.extend(page.records().iter().map(Record::to_kv));
            }
        }
        OpResponse::Delete(count, prev)
    }

    pub(crate) fn move_lease(&mut self, key: &[u8], from: LeaseId, to: LeaseId) {
        if from == to {
            return;
        }
        let key = Bytes::copy_from_slice(key);
        self.leased.remove(&(from, key.clone()));
        if to != LeaseId::NONE {
            self.leased.insert((to, key));
        }
    }

    fn grant(&mut self, id: LeaseId, seconds: u64, first: u32) -> Result<ApplyResult> {
        if id == LeaseId::NONE || self.leases.contains_key(&id) {
            return Err(Error::new(ErrorKind::Invalid, "grant").with_subject(format!("lease {id}")));
        }
        let renewed = first.into();
        self.leases.insert(id, LeaseState { seconds, renewed });
        Ok(ApplyResult::Done(self.revision))
    }

    fn revoke(&mut self, leases: &[LeaseId]) -> ApplyResult {
        let at = self.next_revision();
        for id in leases {
            self.leases.remove(id);
            for key in self.leased_keys(*id) {
                self.delete(&Delete::new(KeyRange::One(key)), at);
            }
        }
        ApplyResult::Done(self.revision)
    }

    pub(crate) fn leased_keys(&self, id: LeaseId) -> Vec<Bytes> {
        let attached = self.leased.range((id, Bytes::new())..);
        attached
            .take_while(|(l, _)| *l == id)
            .map(|(_, key)| key.clone())
            .collect()
    }
}

fn branch(txn: &Txn, holds: bool) -> &[Op] {
    if holds { &txn.then } else { &txn.otherwise }
}

pub(crate) fn lease_not_found(id: LeaseId, op: &'static str) -> Error {
    Error::new(ErrorKind::LeaseNotFound, op).with_subject(format!("lease {id}"))
}

/// Sets the final revision in a response and in all nested responses.
fn set_revision(response: &mut TxnResponse, revision: Revision) {
    response.revision = revision;
    for r in &mut response.responses {
        match r {
            OpResponse::Range(r) => r.revision = revision,
            OpResponse::Txn(t) => set_revision(t, revision),
            OpResponse::Put(_) | OpResponse::Delete(..) => {}
        }
    }
}

#[cfg(test)]
mod tests;
