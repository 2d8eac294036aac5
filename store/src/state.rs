use crate::{
    Compare, Delete, Error, ErrorKind, KeyValue, LeaseId, Op, OpResponse, Put, RangeRequest,
    RangeResponse, Result, Revision, StoreStatus, Txn, TxnResponse,
    history::{Change, History},
    view::{Past, View},
};
use bytes::Bytes;
use imbl::{OrdMap, OrdSet};
use std::sync::Arc;

/// The store as a pure state machine: the same commands in the same order give the same answers and the same state.
///
/// It knows no disk, clock or network. A clone is cheap, shares what it can, and stays as it is; that is how a checkpoint is
/// written while the store goes on. Costs: a write, a few steps down a tree; a read of the present, what it returns; a read of
/// the past, that and what changed among its keys since; a compaction, nothing at first: memory comes back with
/// [`prune`](Self::prune), in slices.
#[derive(Clone, Debug)]
pub struct State {
    pub(crate) view: View,
    pub(crate) history: History,
    /// Seconds each lease was granted for, and how often it was renewed by a command.
    pub(crate) leases: OrdMap<LeaseId, (u64, u64)>,
    pub(crate) leased: OrdSet<(LeaseId, Bytes)>,
    pub(crate) no_space: bool,
    live_bytes: u64,
    past_bytes: u64,
}

/// Everything that changes a [`State`].
#[derive(Clone, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub enum Command {
    /// [`Store::txn`](crate::Store::txn)
    Txn(Txn),
    /// [`Store::compact`](crate::Store::compact)
    Compact(Revision),
    /// A new lease of so many seconds.
    Grant(LeaseId, u64),
    /// Ends a lease and deletes its keys.
    Revoke(LeaseId),
    /// Begins the time of a lease anew, for whoever keeps the clock.
    Renew(LeaseId),
    /// Ends those of these leases that there still are and that were renewed just so often: their time is over. Whoever keeps the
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
pub enum Answer {
    /// To [`Command::Txn`].
    Txn(TxnResponse),
    /// To all others: the revision after it.
    Done(Revision),
}

/// What a key costs beside its bytes, about, for the accounts of memory.
const OVERHEAD: u64 = 200;

fn size(kv: &KeyValue) -> u64 {
    (kv.key.len() + kv.value.len()) as u64 + OVERHEAD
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
            view: View {
                revision: Revision(1),
                ..View::default()
            },
            history: History::default(),
            leases: OrdMap::new(),
            leased: OrdSet::new(),
            no_space: false,
            live_bytes: 0,
            past_bytes: 0,
        }
    }

    /// Does one command. After an error nothing has changed.
    pub fn apply(&mut self, command: &Command) -> Result<Answer> {
        if self.no_space && command.growth() > 0 {
            return Err(Error::new(ErrorKind::NoSpace, "write")
                .with_subject("while the NOSPACE alarm is raised"));
        }
        match command {
            Command::Alarm(raised) => {
                self.no_space = *raised;
                Ok(Answer::Done(self.view.revision))
            }
            Command::Txn(txn) => self.txn(txn).map(Answer::Txn),
            Command::Compact(revision) => self.compact(*revision),
            Command::Grant(id, seconds) => self.grant(*id, *seconds),
            Command::Revoke(id) if !self.leases.contains_key(id) => Err(no_lease(*id, "revoke")),
            Command::Revoke(id) => Ok(self.end(&[*id])),
            Command::Renew(id) => {
                let lease = self.leases.get_mut(id);
                lease.ok_or_else(|| no_lease(*id, "keep_alive"))?.1 += 1;
                Ok(Answer::Done(self.view.revision))
            }
            Command::Expire(due) => {
                let over = |(id, renewed): &&(LeaseId, u64)| {
                    self.leases.get(id).is_some_and(|l| l.1 == *renewed)
                };
                let ids: Vec<_> = due.iter().filter(over).map(|(id, _)| *id).collect();
                Ok(self.end(&ids))
            }
        }
    }

    /// Reads keys.
    pub fn range(&self, request: &RangeRequest) -> Result<RangeResponse> {
        self.view.range(request)
    }

    /// How it stands.
    pub fn status(&self) -> StoreStatus {
        StoreStatus::new(self.view.revision, self.view.compacted)
            .with_no_space(self.no_space)
            .with_size(
                self.view.live.len() as u64,
                self.live_bytes + self.past_bytes,
            )
    }

    /// Bytes that history takes: what a compaction can give back.
    pub fn history_bytes(&self) -> u64 {
        self.past_bytes
    }

    /// Where to compact to so that about half of the history goes. `None` while [`prune`](Self::prune) still has something to
    /// give back: it may be enough.
    pub fn half(&self) -> Option<Revision> {
        let pruned = self.history.oldest()? > self.view.compacted;
        self.history.middle().filter(|_| pruned)
    }

    /// Gives back memory of compacted history, at most `limit` changes of it; whether there is more. Nothing that can be
    /// seen changes, so it may be called at any time and differently on each member.
    pub fn prune(&mut self, limit: usize) -> bool {
        let compacted = self.view.compacted;
        for _ in 0..limit {
            let Some(change) = self.history.forget(compacted) else {
                return false;
            };
            self.past_bytes -= OVERHEAD;
            let Some(prev) = change.prev else { continue };
            self.past_bytes -= size(&prev);
            let key = &prev.key;
            if let Some(past) = self.view.past.get_mut(key)
                && Arc::make_mut(past).prune(compacted)
            {
                self.view.past.remove(key);
            }
        }
        true
    }

    /// Leaves out so many revisions, and compacts all before: for a state that goes on in place of a later one which is lost, so that
    /// whoever saw that one is told [`Compacted`](ErrorKind::Compacted) and lists again.
    pub fn skip(&mut self, revisions: u64) {
        self.view.revision.0 += revisions;
        self.view.compacted = self.view.revision;
    }

    fn txn(&mut self, txn: &Txn) -> Result<TxnResponse> {
        txn.check()?;
        let mut plan = Vec::new();
        self.decide(txn, &mut plan);
        self.possible(txn, &mut plan.iter().copied())?;
        let before = self.view.revision;
        let mut answer = self.run(txn, before.next(), &mut plan.into_iter());
        stamp(&mut answer, self.view.revision);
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
        let mut found = self.view.now(&compare.keys).peekable();
        if found.peek().is_none() {
            return compare.holds(None);
        }
        found.all(|kv| compare.holds(Some(kv)))
    }

    /// Refuses what would fail half-way.
    fn possible(&self, txn: &Txn, plan: &mut impl Iterator<Item = bool>) -> Result<()> {
        for op in side(txn, plan.next() == Some(true)) {
            match op {
                Op::Range(r) => self
                    .view
                    .check(r.at, "txn")
                    .map_err(|e| e.with_key(r.keys.start()))?,
                Op::Put(p) => {
                    if (p.ignore_value || p.ignore_lease) && !self.view.live.contains_key(&p.key) {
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
                Op::Range(r) => {
                    OpResponse::Range(self.view.range(r).expect("its revision was checked"))
                }
                Op::Put(p) => OpResponse::Put(self.put(p, next).filter(|_| p.prev).map(unshare)),
                Op::Delete(d) => self.delete(d, next),
                Op::Txn(inner) => OpResponse::Txn(self.run(inner, next, plan)),
            });
        }
        TxnResponse::new(succeeded, next, responses)
    }

    fn put(&mut self, put: &Put, at: Revision) -> Option<Arc<KeyValue>> {
        let old = self.view.live.get(&put.key).cloned();
        let old_ref = old.as_deref();
        // Copied: a slice of the request would keep all of it, the network's buffer too, for as long as the value lives.
        let key = old_ref.map_or_else(|| Bytes::copy_from_slice(&put.key), |o| o.key.clone());
        let value = match old_ref {
            Some(o) if put.ignore_value => o.value.clone(),
            _ => Bytes::copy_from_slice(&put.value),
        };
        let lease = match old_ref {
            Some(o) if put.ignore_lease => o.lease,
            _ => put.lease,
        };
        let kv = KeyValue::new(key, value, at)
            .with_history(
                old_ref.map_or(at, |o| o.created),
                old_ref.map_or(1, |o| o.version + 1),
            )
            .with_lease(lease);
        self.change(Arc::new(kv), old.clone());
        old
    }

    fn delete(&mut self, delete: &Delete, at: Revision) -> OpResponse {
        let found: Vec<_> = self.view.now(&delete.keys).cloned().collect();
        for kv in &found {
            self.remove(kv, at);
        }
        let prev = if delete.prev { &found[..] } else { &[] };
        OpResponse::Delete(
            found.len() as u64,
            prev.iter().map(|kv| KeyValue::clone(kv)).collect(),
        )
    }

    fn remove(&mut self, kv: &Arc<KeyValue>, at: Revision) {
        let gone = KeyValue {
            key: kv.key.clone(),
            modified: at,
            ..KeyValue::default()
        };
        self.change(Arc::new(gone), Some(kv.clone()));
    }

    /// The one place where keys change.
    fn change(&mut self, kv: Arc<KeyValue>, prev: Option<Arc<KeyValue>>) {
        let at = kv.modified;
        if let Some(old) = &prev {
            self.live_bytes -= size(old);
            self.past_bytes += size(old);
            match self.view.past.get_mut(&old.key) {
                Some(past) => Arc::make_mut(past).push(old.clone(), at),
                None => {
                    let mut past = Past::default();
                    past.push(old.clone(), at);
                    self.view.past.insert(old.key.clone(), Arc::new(past));
                }
            }
            if old.lease != LeaseId::NONE && old.lease != kv.lease {
                self.leased.remove(&(old.lease, old.key.clone()));
            }
        }
        if kv.version == 0 {
            self.view.live.remove(&kv.key);
        } else {
            self.live_bytes += size(&kv);
            if kv.lease != LeaseId::NONE {
                self.leased.insert((kv.lease, kv.key.clone()));
            }
            self.view.live.insert(kv.key.clone(), kv.clone());
        }
        self.past_bytes += OVERHEAD;
        self.history.push(Change { kv, prev });
        self.view.revision = at;
    }

    fn compact(&mut self, revision: Revision) -> Result<Answer> {
        if revision > self.view.revision {
            let current = self.view.revision;
            return Err(Error::new(ErrorKind::Future { current }, "compact"));
        }
        self.view.compacted = self.view.compacted.max(revision);
        Ok(Answer::Done(self.view.revision))
    }

    fn grant(&mut self, id: LeaseId, seconds: u64) -> Result<Answer> {
        if id == LeaseId::NONE || self.leases.contains_key(&id) {
            return Err(Error::new(ErrorKind::Invalid, "grant").with_subject(format!("lease {id}")));
        }
        self.leases.insert(id, (seconds, 0));
        Ok(Answer::Done(self.view.revision))
    }

    fn end(&mut self, leases: &[LeaseId]) -> Answer {
        let at = self.view.revision.next();
        for id in leases {
            self.leases.remove(id);
            for key in self.leased_keys(*id) {
                let kv = self.view.live.get(&key).cloned();
                self.remove(&kv.expect("a leased key is there"), at);
            }
        }
        Answer::Done(self.view.revision)
    }

    pub(crate) fn leased_keys(&self, id: LeaseId) -> Vec<Bytes> {
        let of_it = self.leased.range((id, Bytes::new())..);
        of_it
            .take_while(|(l, _)| *l == id)
            .map(|(_, key)| key.clone())
            .collect()
    }

    /// Everything there is, oldest history first, as [`restore`](Self::restore) takes it: what could be read at the compacted
    /// revision, then each change since.
    #[cfg(feature = "journal")]
    pub(crate) fn dump(&self) -> impl Iterator<Item = &Arc<KeyValue>> {
        let compacted = self.view.compacted;
        let old = move |kv: &&Arc<KeyValue>| kv.modified <= compacted;
        let changes = || self.history.since(compacted.next());
        let base = self.view.live.values().filter(old);
        let replaced = changes().filter_map(|c| c.prev.as_ref()).filter(old);
        base.chain(replaced).chain(changes().map(|c| &c.kv))
    }

    /// Takes one entry of [`dump`](Self::dump).
    #[cfg(feature = "journal")]
    pub(crate) fn restore(&mut self, kv: KeyValue) {
        let prev = self.view.live.get(&kv.key).cloned();
        if kv.modified > self.view.compacted {
            return self.change(Arc::new(kv), prev);
        }
        self.live_bytes += size(&kv);
        if kv.lease != LeaseId::NONE {
            self.leased.insert((kv.lease, kv.key.clone()));
        }
        self.view.live.insert(kv.key.clone(), Arc::new(kv));
    }
}

fn side(txn: &Txn, holds: bool) -> &[Op] {
    if holds { &txn.then } else { &txn.otherwise }
}

fn unshare(kv: Arc<KeyValue>) -> KeyValue {
    KeyValue::clone(&kv)
}

fn no_lease(id: LeaseId, op: &'static str) -> Error {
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
