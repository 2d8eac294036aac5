mod budget;
pub(crate) mod compaction;
mod read;

use crate::{
    Compare, CompareTarget, Delete, Error, ErrorKind, KeyRange, KeyValue, LeaseId, Op, OpResponse,
    Put, Result, Revision, StoreStatus, Txn, TxnResponse,
    history::Change,
    record::{Meta, OVERHEAD, Record},
    versions::Versions,
};
use bytes::Bytes;
use imbl::{OrdMap, OrdSet};
use std::sync::Arc;

/// The store as a pure state machine: the same commands in the same order give the same answers and the same state.
///
/// It knows no disk, clock or network. A clone is cheap, shares what it can, and stays as it is; that is how a checkpoint is
/// written while the store goes on. Costs: a write, a few steps down a tree; a read of the present, what it returns; a read of
/// the past, that and the keys that were created or deleted among them since; deleting a range, a step for each hundred keys and for each key with a
/// lease; a compaction, nothing at first: memory comes back with
/// [`prune`](Self::prune), in slices.
#[derive(Clone, Debug)]
pub struct State {
    pub(crate) revision: Revision,
    pub(crate) compacted: Revision,
    /// The changes of that revision without what they replaced, if they are kept.
    pub(crate) at_compaction: Option<Arc<[Change]>>,
    pub(crate) versions: Versions,
    pub(crate) leases: OrdMap<LeaseId, Granted>,
    pub(crate) leased: OrdSet<(LeaseId, Bytes)>,
    pub(crate) no_space: bool,
}

/// What is known of a lease without a clock.
#[derive(Copy, Clone, Debug, PartialEq, Eq)]
pub(crate) struct Granted {
    pub(crate) seconds: u64,
    /// Counts the commands that have renewed it, from the number that it was granted with.
    pub(crate) renewed: u64,
}

/// Everything that changes a [`State`].
#[derive(Clone, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub enum Command {
    /// [`Store::txn`](crate::Store::txn)
    Txn(Txn),
    /// [`Store::compact`](crate::Store::compact)
    Compact(Revision),
    /// A new lease of so many seconds, and the number from which its renewals are counted. That is drawn at random, so that a late
    /// [`Expire`](Self::Expire) for an earlier lease of the same name does not end this one.
    Grant(LeaseId, u64, u32),
    /// Ends a lease and deletes its keys.
    Revoke(LeaseId),
    /// Begins the time of a lease anew, for whoever keeps the clock.
    Renew(LeaseId),
    /// Ends those of these leases that there still are and whose count of renewals is just this: their time is over. Whoever keeps the
    /// clock says so.
    Expire(Vec<(LeaseId, u64)>),
    /// [`Quota::set_alarm`](crate::Quota::set_alarm)
    Alarm(bool),
}

impl Command {
    /// About how many bytes it may add to the state. 0: a store that is full still takes it.
    pub fn growth(&self) -> u64 {
        fn of_txn(txn: &Txn) -> u64 {
            let of_op = |op: &Op| match op {
                // the key, and its change in the history
                Op::Put(p) => (p.key.len() + p.value.len()) as u64 + 2 * OVERHEAD,
                Op::Txn(inner) => of_txn(inner),
                Op::Range(_) | Op::Delete(_) => 0,
            };
            let of_side = |ops: &[Op]| ops.iter().map(of_op).sum::<u64>();
            of_side(&txn.then).max(of_side(&txn.otherwise))
        }
        match self {
            Self::Txn(txn) => of_txn(txn),
            Self::Grant(..) => OVERHEAD,
            _ => 0,
        }
    }
}

/// What a [`Command`] answers.
#[derive(Clone, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub enum ApplyResult {
    /// To [`Command::Txn`].
    Txn(TxnResponse),
    /// To all others: the revision after it.
    Done(Revision),
}

impl Default for State {
    fn default() -> Self {
        Self::new()
    }
}

impl State {
    /// An empty store. It stands at revision 1, as etcd does: clients take 0 for "no revision".
    pub fn new() -> Self {
        Self {
            revision: Revision(1),
            compacted: Revision(0),
            at_compaction: None,
            versions: Versions::default(),
            leases: OrdMap::new(),
            leased: OrdSet::new(),
            no_space: false,
        }
    }

    /// Does one command. After an error nothing has changed.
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
            Command::Revoke(id) if !self.leases.contains_key(id) => Err(no_lease(*id, "revoke")),
            Command::Revoke(id) => Ok(self.end(&[*id])),
            Command::Renew(id) => {
                let lease = self.leases.get_mut(id);
                lease.ok_or_else(|| no_lease(*id, "keep_alive"))?.renewed += 1;
                Ok(ApplyResult::Done(self.revision))
            }
            Command::Expire(due) => {
                let over = |(id, renewed): &&(LeaseId, u64)| {
                    self.leases.get(id).is_some_and(|l| l.renewed == *renewed)
                };
                let ids: Vec<_> = due.iter().filter(over).map(|(id, _)| *id).collect();
                Ok(self.end(&ids))
            }
        }
    }

    /// How it stands.
    pub fn status(&self) -> StoreStatus {
        let live = self.versions.live();
        StoreStatus::new(self.revision, self.compacted)
            .with_no_space(self.no_space)
            .with_size(live.keys(), live.bytes() + self.history_bytes())
    }

    /// Bytes that history takes: what a compaction can give back.
    pub fn history_bytes(&self) -> u64 {
        self.versions.history().bytes()
    }

    /// Where to compact to so that about half of the history goes, but never the newest revision. `None` while [`prune`](Self::prune) still has something to
    /// give back: it may be enough.
    pub fn history_midpoint(&self) -> Option<Revision> {
        let history = self.versions.history();
        history
            .oldest()
            .filter(|oldest| (self.compacted.next()..self.revision).contains(oldest))?;
        Some(history.middle()?.min(Revision(self.revision.0 - 1)))
    }

    /// Gives back memory of compacted history, about `limit` changes of it; whether there is more. Nothing that can be
    /// seen changes, so it may be called at any time and differently on each member.
    pub fn prune(&mut self, limit: usize) -> bool {
        let mut pruned = 0;
        while pruned < limit {
            let Some(change) = self.versions.forget(self.compacted) else {
                return false;
            };
            pruned += change.ended().len().max(1);
        }
        true
    }

    /// Leaves out so many revisions, and compacts all before: for a state that goes on in place of a later one which is lost, so that
    /// whoever saw that one is told [`Compacted`](ErrorKind::Compacted) and lists again.
    pub fn skip(&mut self, revisions: u64) {
        self.revision.0 += revisions;
        self.compacted = self.revision;
        self.at_compaction = None;
    }

    fn txn(&mut self, txn: &Txn) -> Result<TxnResponse> {
        txn.check()?;
        self.within_budget(txn)?;
        let mut plan = Vec::new();
        self.decide(txn, &mut plan);
        self.possible(txn, &mut plan.iter().copied())?;
        let before = self.revision;
        let mut answer = self.run(txn, before.next(), &mut plan.into_iter());
        stamp(&mut answer, self.revision);
        Ok(answer)
    }

    /// Makes all compares, in the order in which [`run`](Self::run) meets the transactions.
    fn decide(&self, txn: &Txn, plan: &mut Vec<bool>) {
        let holds = txn.when.iter().all(|c| self.holds(c));
        plan.push(holds);
        for op in side(txn, holds) {
            if let Op::Txn(inner) = op {
                self.decide(inner, plan);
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

    /// Refuses what would fail half-way.
    fn possible(&self, txn: &Txn, plan: &mut impl Iterator<Item = bool>) -> Result<()> {
        for op in side(txn, plan.next() == Some(true)) {
            match op {
                Op::Range(r) => self.readable(r, "txn")?,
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
                        return Err(no_lease(p.lease, "put"));
                    }
                }
                Op::Delete(_) => {}
                Op::Txn(inner) => self.possible(inner, plan)?,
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
        let mut responses = Vec::with_capacity(side(txn, succeeded).len());
        for op in side(txn, succeeded) {
            responses.push(match op {
                Op::Range(r) => OpResponse::Range(self.range(r).expect("its revision was checked")),
                Op::Put(p) => OpResponse::Put(self.put(p, next)),
                Op::Delete(d) => self.delete(d, next),
                Op::Txn(inner) => OpResponse::Txn(self.run(inner, next, plan)),
            });
        }
        TxnResponse::new(succeeded, next, responses)
    }

    /// Returns what was there, if that is asked for.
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
        let (mut count, mut prev) = (0, vec![]);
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
        self.leases.insert(id, Granted { seconds, renewed });
        Ok(ApplyResult::Done(self.revision))
    }

    fn end(&mut self, leases: &[LeaseId]) -> ApplyResult {
        let at = self.revision.next();
        for id in leases {
            self.leases.remove(id);
            for key in self.leased_keys(*id) {
                self.delete(&Delete::new(KeyRange::One(key)), at);
            }
        }
        ApplyResult::Done(self.revision)
    }

    pub(crate) fn leased_keys(&self, id: LeaseId) -> Vec<Bytes> {
        let of_it = self.leased.range((id, Bytes::new())..);
        of_it
            .take_while(|(l, _)| *l == id)
            .map(|(_, key)| key.clone())
            .collect()
    }
}

fn side(txn: &Txn, holds: bool) -> &[Op] {
    if holds { &txn.then } else { &txn.otherwise }
}

pub(crate) fn no_lease(id: LeaseId, op: &'static str) -> Error {
    Error::new(ErrorKind::LeaseNotFound, op).with_subject(format!("lease {id}"))
}

/// Every part of an answer names the revision at which the whole stands.
fn stamp(answer: &mut TxnResponse, revision: Revision) {
    answer.revision = revision;
    for r in &mut answer.responses {
        match r {
            OpResponse::Range(r) => r.revision = revision,
            OpResponse::Txn(t) => stamp(t, revision),
            OpResponse::Put(_) | OpResponse::Delete(..) => {}
        }
    }
}

#[cfg(test)]
mod tests;
