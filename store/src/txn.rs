use crate::{
    Error, ErrorKind, KeyRange, KeyValue, LeaseId, RangeRequest, RangeResponse, Result, Revision,
};
use bytes::Bytes;
use std::collections::BTreeSet;

/// An atomic transaction, as in etcd: if all compares hold, the operations in `then` run in order,
/// otherwise those in `otherwise`.
///
/// All compares, including those of nested transactions, are evaluated before the first operation.
/// A read sees the writes of earlier operations. All writes share one new revision. A transaction
/// that changes nothing creates no revision.
///
/// ```
/// use luthier_store::{Compare, Put, RangeRequest, Revision, Txn};
///
/// // Replace the value if it is unchanged since revision 7, and otherwise read it.
/// let swap = Txn::new()
///     .when(Compare::modified("k", Revision(7)))
///     .then(Put::new("k", "new"))
///     .otherwise(RangeRequest::new("k"));
/// assert!(swap.check().is_ok());
/// ```
#[derive(Clone, Debug, Default, PartialEq, Eq)]
#[non_exhaustive]
pub struct Txn {
    /// The conditions (etcd's `compare`).
    #[doc(alias = "compare")]
    pub when: Vec<Compare>,
    /// The operations to run if all conditions hold (etcd's `success`).
    #[doc(alias = "success")]
    pub then: Vec<Op>,
    /// The operations to run if a condition fails (etcd's `failure`).
    #[doc(alias = "failure")]
    pub otherwise: Vec<Op>,
}

/// One operation of a transaction.
#[derive(Clone, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub enum Op {
    /// Reads a range of keys.
    Range(RangeRequest),
    /// Writes a key.
    Put(Put),
    /// Deletes a range of keys.
    Delete(Delete),
    /// Runs a nested transaction.
    Txn(Txn),
}

/// An operation that writes one key.
///
/// ```
/// use luthier_store::{Command, ApplyResult, Put, State, Txn};
///
/// let mut state = State::new();
/// state.apply(&Command::Txn(Txn::new().then(Put::new("k", "old"))))?;
/// let replace = Txn::new().then(Put::new("k", "new").with_prev());
/// let ApplyResult::Txn(response) = state.apply(&Command::Txn(replace))? else { unreachable!() };
/// assert_eq!(response.first_kv().unwrap().value, "old");
/// # Ok::<_, luthier_store::Error>(())
/// ```
#[derive(Clone, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub struct Put {
    /// The key to write.
    pub key: Bytes,
    /// The new value.
    pub value: Bytes,
    /// The lease to attach, or [`LeaseId::NONE`].
    pub lease: LeaseId,
    /// Whether to return the previous key-value pair.
    #[doc(alias = "prev_kv")]
    pub prev: bool,
    /// Whether to keep the current value and change only the lease. Fails with
    /// [`ErrorKind::KeyNotFound`] if the key does not exist.
    pub ignore_value: bool,
    /// Whether to keep the current lease. Fails with [`ErrorKind::KeyNotFound`] if the key does not
    /// exist.
    pub ignore_lease: bool,
}

/// An operation that deletes a range of keys.
#[doc(alias = "DeleteRange")]
#[derive(Clone, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub struct Delete {
    /// The keys to delete.
    pub keys: KeyRange,
    /// Whether to return the deleted key-value pairs.
    #[doc(alias = "prev_kv")]
    pub prev: bool,
}

/// A condition of a transaction.
///
/// On a range, it must hold for every key. If no key exists, the revisions, version and lease are
/// taken as 0, and every condition on the value is false.
///
/// ```
/// use luthier_store::{Compare, CompareOp, CompareTarget, KeyValue, Revision};
///
/// let exists = Compare::new("k", CompareOp::Greater, CompareTarget::Version(0));
/// assert!(exists.holds(Some(&KeyValue::new("k", "v", Revision(2)))));
/// assert!(!exists.holds(None));
/// ```
#[derive(Clone, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub struct Compare {
    /// The key or key range to test.
    pub keys: KeyRange,
    /// The comparison operator. The stored field is its left operand.
    #[doc(alias = "op")]
    pub is: CompareOp,
    /// The field to test and the value to compare it with.
    #[doc(alias = "target")]
    pub with: CompareTarget,
}

/// The comparison operator of a [`Compare`].
#[derive(Copy, Clone, Debug, PartialEq, Eq)]
pub enum CompareOp {
    /// The stored field equals the operand.
    Equal,
    /// The stored field differs from the operand.
    NotEqual,
    /// The stored field is less than the operand.
    Less,
    /// The stored field is greater than the operand.
    Greater,
}

/// A field of a [`KeyValue`] and the operand to compare it with, as in etcd's `Compare`.
#[derive(Clone, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub enum CompareTarget {
    /// The create revision, [`KeyValue::created`].
    #[doc(alias = "CreateRevision")]
    Created(Revision),
    /// The modification revision, [`KeyValue::modified`].
    #[doc(alias = "ModRevision")]
    Modified(Revision),
    /// The version, [`KeyValue::version`].
    Version(u64),
    /// The value, [`KeyValue::value`].
    Value(Bytes),
    /// The lease ID, [`KeyValue::lease`].
    Lease(LeaseId),
}

impl Txn {
    /// Maximum number of keys that a [`State`](crate::State) lets one transaction read, summed over
    /// the compares, both branches and the previous values of deletions.
    ///
    /// A transaction that reads more fails with [`TooLarge`](ErrorKind::TooLarge). Use
    /// [`Store::range`](crate::Store::range) for large reads.
    pub const MAX_KEYS_READ: usize = 250_000;

    /// Creates an empty transaction.
    pub fn new() -> Self {
        Self::default()
    }
    /// Adds a condition.
    pub fn when(mut self, c: Compare) -> Self {
        self.when.push(c);
        self
    }
    /// Adds an operation to run if all conditions hold.
    pub fn then(mut self, op: impl Into<Op>) -> Self {
        self.then.push(op.into());
        self
    }
    /// Adds an operation to run if a condition fails.
    pub fn otherwise(mut self, op: impl Into<Op>) -> Self {
        self.otherwise.push(op.into());
        self
    }

    /// Returns whether either branch contains a put or a delete.
    pub fn writes(&self) -> bool {
        let mut all = self.then.iter().chain(&self.otherwise);
        all.any(|op| match op {
            Op::Range(_) => false,
            Op::Put(_) | Op::Delete(_) => true,
            Op::Txn(t) => t.writes(),
        })
    }

    /// Returns whether a member may serve the transaction from its local state. As in etcd, this
    /// requires that it consists only of [`stale`](RangeRequest::stale) reads.
    #[doc(alias = "is_serializable")]
    pub fn may_be_stale(&self) -> bool {
        let mut ops = self.then.iter().chain(&self.otherwise).peekable();
        ops.peek().is_some() && ops.all(|op| matches!(op, Op::Range(read) if read.stale))
    }

    /// Validates the transaction. A branch must not put a key twice, or both put and delete it.
    /// Stores call this before they run a transaction.
    ///
    /// # Errors
    ///
    /// [`ErrorKind::Invalid`], with the key as its subject.
    pub fn check(&self) -> Result<()> {
        let single =
            |branch: &[Op]| matches!(branch, [] | [Op::Range(_) | Op::Put(_) | Op::Delete(_)]);
        if single(&self.then) && single(&self.otherwise) {
            return Ok(()); // the common case
        }
        write_set(self, 0).map(drop)
    }

    /// Returns the size of the keys and values in bytes, for checking limits.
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

/// Maximum nesting depth of transactions, which bounds recursion on untrusted requests.
const MAX_DEPTH: usize = 16;

/// The distinct keys that may be put, and the ranges that may be deleted.
type WriteSet<'a> = (Vec<&'a Bytes>, Vec<&'a KeyRange>);

/// Returns the write set of `txn`, or an error if two writes conflict.
///
/// Avoids pairwise comparison, because nested transactions can have a hundred thousand operations,
/// and every member checks them while writers are blocked.
fn write_set(txn: &Txn, depth: usize) -> Result<WriteSet<'_>> {
    if depth == MAX_DEPTH {
        return Err(Error::new(ErrorKind::Invalid, "txn").with_subject("nested too deep"));
    }
    let mut both = WriteSet::default();
    for branch in [&txn.then, &txn.otherwise] {
        let ops = branch.iter().map(|op| match op {
            Op::Range(_) => Ok(WriteSet::default()),
            Op::Put(p) => Ok((vec![&p.key], vec![])),
            Op::Delete(d) => Ok((vec![], vec![&d.keys])),
            Op::Txn(t) => write_set(t, depth + 1),
        });
        let ops = ops.collect::<Result<Vec<_>>>()?;
        if let Some(key) = find_conflict(&ops) {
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

/// Returns a key that one operation puts and another puts or deletes.
fn find_conflict<'a>(ops: &[WriteSet<'a>]) -> Option<&'a Bytes> {
    let mut puts = BTreeSet::new();
    if let Some(key) = ops.iter().flat_map(|op| &op.0).find(|k| !puts.insert(**k)) {
        return Some(key);
    }
    ops.iter().find_map(|(own, deletes)| {
        deletes.first()?;
        // An operation's own puts and deletions are in different branches, so they do not conflict.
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
    /// Creates a put of `value` at `key`, without a lease.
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
    /// Attaches the key to `lease`.
    pub fn with_lease(mut self, lease: LeaseId) -> Self {
        self.lease = lease;
        self
    }
    /// Requests the previous key-value pair.
    pub fn with_prev(mut self) -> Self {
        self.prev = true;
        self
    }
    /// Keeps the current value.
    pub fn with_ignore_value(mut self) -> Self {
        self.ignore_value = true;
        self
    }
    /// Keeps the current lease.
    pub fn with_ignore_lease(mut self) -> Self {
        self.ignore_lease = true;
        self
    }
}

impl Delete {
    /// Creates a deletion of `keys`.
    pub fn new(keys: impl Into<KeyRange>) -> Self {
        Self {
            keys: keys.into(),
            prev: false,
        }
    }
    /// Requests the deleted key-value pairs.
    pub fn with_prev(mut self) -> Self {
        self.prev = true;
        self
    }
}

impl Compare {
    /// Creates a condition that compares the target `with` of `keys`, using the operator `is`.
    pub fn new(keys: impl Into<KeyRange>, is: CompareOp, with: CompareTarget) -> Self {
        Self {
            keys: keys.into(),
            is,
            with,
        }
    }
    /// Requires that `key` was last modified at `revision`. 0 requires that it does not exist.
    pub fn modified(key: impl Into<Bytes>, revision: Revision) -> Self {
        Self::new(
            KeyRange::one(key),
            CompareOp::Equal,
            CompareTarget::Modified(revision),
        )
    }
    /// Requires that `key` has this version. 0 requires that it does not exist.
    pub fn version(key: impl Into<Bytes>, version: u64) -> Self {
        Self::new(
            KeyRange::one(key),
            CompareOp::Equal,
            CompareTarget::Version(version),
        )
    }
    /// Requires that `key` has this value.
    pub fn value(key: impl Into<Bytes>, value: impl Into<Bytes>) -> Self {
        Self::new(
            KeyRange::one(key),
            CompareOp::Equal,
            CompareTarget::Value(value.into()),
        )
    }

    /// Returns whether the condition holds for `kv`. `None` stands for a missing key.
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

/// The response to a [`Txn`].
#[derive(Clone, Debug, Default, PartialEq, Eq)]
#[non_exhaustive]
pub struct TxnResponse {
    /// Whether all conditions held, so that the `then` branch ran.
    pub succeeded: bool,
    /// The store's revision after the transaction, which is also the revision of its writes.
    pub revision: Revision,
    /// One response for each operation that ran.
    pub responses: Vec<OpResponse>,
}

/// The response to one [`Op`].
#[derive(Clone, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub enum OpResponse {
    /// The response to a range.
    Range(RangeResponse),
    /// The previous key-value pair of a put, if requested.
    Put(Option<KeyValue>),
    /// The number of deleted keys, and their key-value pairs if requested.
    Delete(u64, Vec<KeyValue>),
    /// The response to a nested transaction.
    Txn(TxnResponse),
}

impl TxnResponse {
    /// Creates a response from its fields.
    pub fn new(succeeded: bool, revision: Revision, responses: Vec<OpResponse>) -> Self {
        Self {
            succeeded,
            revision,
            responses,
        }
    }

    /// Returns the first key-value pair that the first operation read, replaced or deleted. Useful
    /// after a compare-and-swap.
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
    fn check_rejects_conflicting_writes_and_deep_nesting() {
        let put = |k: &'static str| Put::new(k, "");
        let valid = Txn::new()
            .then(put("a"))
            .then(Txn::new().then(put("b")).otherwise(put("b")))
            .then(Txn::new().then(put("c")).otherwise(Delete::new("c")))
            .otherwise(put("a"));
        assert!(valid.check().is_ok());
        for invalid in [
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
            assert_eq!(
                invalid
                    .check()
                    .expect_err("conflicting writes were accepted")
                    .kind(),
                &ErrorKind::Invalid
            );
        }
        let deep = (0..40).fold(Txn::new(), |t, _| Txn::new().then(t));
        assert!(deep.check().is_err());
    }

    /// A quadratic check would take an hour.
    #[test]
    fn check_scales_to_half_a_million_operations() {
        let puts = (0..250_000).map(|n| Put::new(format!("p{n}"), ""));
        let deletes = (0..250_000).map(|n| Delete::new(format!("d{n}")));
        let txn = deletes.fold(puts.fold(Txn::new(), Txn::then), Txn::then);
        txn.check().unwrap();
        assert!(txn.then(Delete::new("p7")).check().is_err());
    }
}
