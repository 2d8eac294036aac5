use crate::{
    Error, ErrorKind, KeyRange, KeyValue, LeaseId, RangeRequest, RangeResponse, Result, Revision,
};
use bytes::Bytes;
use std::collections::BTreeSet;

/// An atomic step: if all compares hold, the operations of `then` are done in order, else those of `otherwise`.
///
/// All compares, those of nested transactions too, are made before the first operation. A read sees what earlier operations
/// wrote. Everything that is written gets one revision; where nothing changes, none is made.
///
/// ```
/// use luthier_store::{Compare, Put, RangeRequest, Revision, Txn};
/// // replaces the value only if nobody else did since revision 7, and reads what is there otherwise
/// let swap = Txn::new()
///     .when(Compare::modified("k", Revision(7)))
///     .then(Put::new("k", "new"))
///     .otherwise(RangeRequest::new("k"));
/// assert!(swap.check().is_ok());
/// ```
#[derive(Clone, Debug, Default, PartialEq, Eq)]
#[non_exhaustive]
pub struct Txn {
    /// What must hold.
    pub when: Vec<Compare>,
    /// Done if it does.
    pub then: Vec<Op>,
    /// Done if it does not.
    pub otherwise: Vec<Op>,
}

/// One operation of a transaction.
#[derive(Clone, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub enum Op {
    /// Reads.
    Range(RangeRequest),
    /// Writes a key.
    Put(Put),
    /// Deletes keys.
    Delete(Delete),
    /// A transaction within.
    Txn(Txn),
}

/// Writes one key.
#[derive(Clone, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub struct Put {
    /// The key.
    pub key: Bytes,
    /// Its new value.
    pub value: Bytes,
    /// The lease it ends with, or [`LeaseId::NONE`].
    pub lease: LeaseId,
    /// Return what was there.
    pub prev: bool,
    /// Keep the value, and only change the lease; [`ErrorKind::KeyNotFound`] if there is none.
    pub ignore_value: bool,
    /// Keep the lease; [`ErrorKind::KeyNotFound`] if there is no such key.
    pub ignore_lease: bool,
}

/// Deletes keys.
#[derive(Clone, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub struct Delete {
    /// Which.
    pub keys: KeyRange,
    /// Return what was there.
    pub prev: bool,
}

/// A condition on keys. Over several keys it must hold for each; where there is no key at all, it is asked of one that was
/// never written: revisions, version and lease are 0, and no condition on the value holds.
#[derive(Clone, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub struct Compare {
    /// Of which keys.
    pub keys: KeyRange,
    /// How the key's own figure must stand to the one in `with`.
    pub is: CompareOp,
    /// What is compared, and with what.
    pub with: CompareTarget,
}

/// An order.
#[derive(Copy, Clone, Debug, PartialEq, Eq)]
pub enum CompareOp {
    /// `=`
    Equal,
    /// `!=`
    NotEqual,
    /// `<`: the key's is less than the one given.
    Less,
    /// `>`: the key's is greater than the one given.
    Greater,
}

/// What can be compared of a key.
#[derive(Clone, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub enum CompareTarget {
    /// [`KeyValue::created`]
    Created(Revision),
    /// [`KeyValue::modified`]
    Modified(Revision),
    /// [`KeyValue::version`]
    Version(u64),
    /// [`KeyValue::value`]
    Value(Bytes),
    /// [`KeyValue::lease`]
    Lease(LeaseId),
}

impl Txn {
    /// How many keys a [`State`](crate::State) lets the compares and both sides read together, previous values of deletions included.
    /// More is [`TooLarge`](ErrorKind::TooLarge): read them with [`Store::range`](crate::Store::range).
    pub const MAX_KEYS_READ: usize = 250_000;

    /// Without conditions and operations.
    pub fn new() -> Self {
        Self::default()
    }
    /// Adds a condition.
    pub fn when(mut self, c: Compare) -> Self {
        self.when.push(c);
        self
    }
    /// Adds an operation for when all conditions hold.
    pub fn then(mut self, op: impl Into<Op>) -> Self {
        self.then.push(op.into());
        self
    }
    /// Adds an operation for when one does not.
    pub fn otherwise(mut self, op: impl Into<Op>) -> Self {
        self.otherwise.push(op.into());
        self
    }

    /// Whether it may write, on either side.
    pub fn writes(&self) -> bool {
        let mut all = self.then.iter().chain(&self.otherwise);
        all.any(|op| match op {
            Op::Range(_) => false,
            Op::Put(_) | Op::Delete(_) => true,
            Op::Txn(t) => t.writes(),
        })
    }

    /// Whether a member may answer it without asking the others. As with etcd: it reads, and each of its reads is
    /// [`stale`](RangeRequest::stale).
    pub fn may_be_stale(&self) -> bool {
        let mut ops = self.then.iter().chain(&self.otherwise).peekable();
        ops.peek().is_some() && ops.all(|op| matches!(op, Op::Range(read) if read.stale))
    }

    /// Refuses what no order of operations could make sense of: one side of a transaction that writes a key twice, or both
    /// writes and deletes it. Stores call it before they begin.
    ///
    /// # Errors
    /// [`ErrorKind::Invalid`], with the key.
    pub fn check(&self) -> Result<()> {
        let single = |side: &[Op]| matches!(side, [] | [Op::Range(_) | Op::Put(_) | Op::Delete(_)]);
        if single(&self.then) && single(&self.otherwise) {
            return Ok(()); // as nearly all are
        }
        written(self, 0).map(drop)
    }

    /// Bytes of keys and values in it, for limits.
    pub fn size(&self) -> usize {
        let of_keys = |k: &KeyRange| match k {
            KeyRange::One(a) | KeyRange::From(a) => a.len(),
            KeyRange::Between(a, b) => a.len() + b.len(),
        };
        let compares = self.when.iter().map(|c| {
            of_keys(&c.keys)
                + match &c.with {
                    CompareTarget::Value(v) => v.len(),
                    _ => 8,
                }
        });
        let ops = self.then.iter().chain(&self.otherwise).map(|op| match op {
            Op::Range(r) => of_keys(&r.keys),
            Op::Put(p) => p.key.len() + p.value.len(),
            Op::Delete(d) => of_keys(&d.keys),
            Op::Txn(t) => t.size(),
        });
        compares.chain(ops).sum()
    }
}

/// Transactions may be nested so deep; a limit keeps recursion over strangers' requests harmless.
const MAX_DEPTH: usize = 16;

/// The keys that may be put, each once, and those that may be deleted.
type Written<'a> = (Vec<&'a Bytes>, Vec<&'a KeyRange>);

/// Sorts and searches: nested transactions can have a hundred thousand operations, and every member checks them while writers wait.
fn written(txn: &Txn, depth: usize) -> Result<Written<'_>> {
    if depth == MAX_DEPTH {
        return Err(Error::new(ErrorKind::Invalid, "txn").with_subject("nested too deep"));
    }
    let mut both = Written::default();
    for side in [&txn.then, &txn.otherwise] {
        let ops = side.iter().map(|op| match op {
            Op::Range(_) => Ok(Written::default()),
            Op::Put(p) => Ok((vec![&p.key], vec![])),
            Op::Delete(d) => Ok((vec![], vec![&d.keys])),
            Op::Txn(t) => written(t, depth + 1),
        });
        let ops = ops.collect::<Result<Vec<_>>>()?;
        if let Some(key) = written_twice(&ops) {
            return Err(Error::new(ErrorKind::Invalid, "txn").with_key(key));
        }
        for (puts, deletes) in ops {
            both.0.extend(puts);
            both.1.extend(deletes);
        }
    }
    both.0.sort_unstable();
    both.0.dedup();
    Ok(both)
}

/// A key that one of the operations puts, and another puts or deletes.
fn written_twice<'a>(ops: &[Written<'a>]) -> Option<&'a Bytes> {
    let mut puts = BTreeSet::new();
    if let Some(key) = ops.iter().flat_map(|op| &op.0).find(|k| !puts.insert(**k)) {
        return Some(key);
    }
    ops.iter().find_map(|(own, deletes)| {
        deletes.first()?;
        // its own puts are on the other side of its deletions
        for key in own {
            puts.remove(key);
        }
        let deleted = deletes.iter().find_map(|keys| {
            let first = puts.range::<&Bytes, _>(keys.start()..).next();
            first.copied().filter(|key| keys.contains(key))
        });
        puts.extend(own);
        deleted
    })
}

impl Put {
    /// Writes `value` at `key`, without a lease.
    pub fn new(key: impl Into<Bytes>, value: impl Into<Bytes>) -> Self {
        Self {
            key: key.into(),
            value: value.into(),
            lease: LeaseId::NONE,
            prev: false,
            ignore_value: false,
            ignore_lease: false,
        }
    }
    /// Ends the key with this lease.
    pub fn with_lease(mut self, lease: LeaseId) -> Self {
        self.lease = lease;
        self
    }
    /// Returns what was there.
    pub fn with_prev(mut self) -> Self {
        self.prev = true;
        self
    }
    /// Keeps the value.
    pub fn with_ignore_value(mut self) -> Self {
        self.ignore_value = true;
        self
    }
    /// Keeps the lease.
    pub fn with_ignore_lease(mut self) -> Self {
        self.ignore_lease = true;
        self
    }
}

impl Delete {
    /// Deletes `keys`.
    pub fn new(keys: impl Into<KeyRange>) -> Self {
        Self {
            keys: keys.into(),
            prev: false,
        }
    }
    /// Returns what was there.
    pub fn with_prev(mut self) -> Self {
        self.prev = true;
        self
    }
}

impl Compare {
    /// `keys` stand in the order `is` to the figure given.
    pub fn new(keys: impl Into<KeyRange>, is: CompareOp, with: CompareTarget) -> Self {
        Self {
            keys: keys.into(),
            is,
            with,
        }
    }
    /// `key` was last written at `revision`; 0: there is no such key.
    pub fn modified(key: impl Into<Bytes>, revision: Revision) -> Self {
        Self::new(
            KeyRange::one(key),
            CompareOp::Equal,
            CompareTarget::Modified(revision),
        )
    }
    /// `key` was written so often since its creation; 0: there is no such key.
    pub fn version(key: impl Into<Bytes>, version: u64) -> Self {
        Self::new(
            KeyRange::one(key),
            CompareOp::Equal,
            CompareTarget::Version(version),
        )
    }
    /// `key` has this value.
    pub fn value(key: impl Into<Bytes>, value: impl Into<Bytes>) -> Self {
        Self::new(
            KeyRange::one(key),
            CompareOp::Equal,
            CompareTarget::Value(value.into()),
        )
    }

    /// Whether it holds for `kv`; `None` is a key that is not there.
    pub fn holds(&self, kv: Option<&KeyValue>) -> bool {
        let none = KeyValue::default();
        let order = match (&self.with, kv) {
            (CompareTarget::Value(_), None) => return false,
            (CompareTarget::Value(v), Some(kv)) => kv.value.cmp(v),
            (CompareTarget::Created(r), kv) => kv.unwrap_or(&none).created.cmp(r),
            (CompareTarget::Modified(r), kv) => kv.unwrap_or(&none).modified.cmp(r),
            (CompareTarget::Version(n), kv) => kv.unwrap_or(&none).version.cmp(n),
            (CompareTarget::Lease(l), kv) => kv.unwrap_or(&none).lease.cmp(l),
        };
        match self.is {
            CompareOp::Equal => order.is_eq(),
            CompareOp::NotEqual => order.is_ne(),
            CompareOp::Less => order.is_lt(),
            CompareOp::Greater => order.is_gt(),
        }
    }
}

macro_rules! into_op { ($($t:ident),*) => { $(
    impl From<$t> for Op { fn from(op: $t) -> Self { Self::$t(op) } }
)* } }
into_op!(Put, Delete, Txn);

impl From<RangeRequest> for Op {
    fn from(op: RangeRequest) -> Self {
        Self::Range(op)
    }
}

/// What a transaction did.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
#[non_exhaustive]
pub struct TxnResponse {
    /// Whether the conditions held, and `then` was done.
    pub succeeded: bool,
    /// The store's revision after it; what it wrote has this one.
    pub revision: Revision,
    /// One answer for each operation that was done.
    pub responses: Vec<OpResponse>,
}

/// What one operation did.
#[derive(Clone, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub enum OpResponse {
    /// What was read.
    Range(RangeResponse),
    /// What the put replaced, if asked for.
    Put(Option<KeyValue>),
    /// How many keys were deleted, and their values if asked for.
    Delete(u64, Vec<KeyValue>),
    /// What the nested transaction did.
    Txn(TxnResponse),
}

impl TxnResponse {
    /// An answer.
    pub fn new(succeeded: bool, revision: Revision, responses: Vec<OpResponse>) -> Self {
        Self {
            succeeded,
            revision,
            responses,
        }
    }

    /// The first key read by the first operation, or replaced or deleted by it: what a compare-and-swap wants to know.
    pub fn first_kv(&self) -> Option<&KeyValue> {
        match self.responses.first()? {
            OpResponse::Range(r) => r.kvs.first(),
            OpResponse::Put(prev) => prev.as_ref(),
            OpResponse::Delete(_, prev) => prev.first(),
            OpResponse::Txn(t) => t.first_kv(),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_key_is_written_once_on_each_side() {
        let put = |k: &'static str| Put::new(k, "");
        let fine = Txn::new()
            .then(put("a"))
            .then(Txn::new().then(put("b")).otherwise(put("b")))
            .then(Txn::new().then(put("c")).otherwise(Delete::new("c")))
            .otherwise(put("a"));
        assert!(fine.check().is_ok());
        for bad in [
            Txn::new().then(put("a")).then(put("a")),
            Txn::new()
                .then(Delete::new(KeyRange::prefix("a")))
                .then(put("ab")),
            Txn::new()
                .otherwise(put("ab"))
                .otherwise(Delete::new(KeyRange::prefix("a"))),
            Txn::new()
                .then(put("a"))
                .then(Txn::new().otherwise(put("a"))),
            Txn::new()
                .then(Txn::new().then(put("a")).otherwise(Delete::new("a")))
                .then(Delete::new(KeyRange::all())),
        ] {
            assert_eq!(bad.check().expect_err("twice").kind(), &ErrorKind::Invalid);
        }
        let deep = (0..40).fold(Txn::new(), |t, _| Txn::new().then(t));
        assert!(deep.check().is_err());
    }

    /// Comparing each with each would take an hour.
    #[test]
    fn half_a_million_operations_are_checked() {
        let puts = (0..250_000).map(|n| Put::new(format!("p{n}"), ""));
        let deletes = (0..250_000).map(|n| Delete::new(format!("d{n}")));
        let txn = deletes.fold(puts.fold(Txn::new(), Txn::then), Txn::then);
        txn.check().unwrap();
        assert!(txn.then(Delete::new("p7")).check().is_err());
    }
}
