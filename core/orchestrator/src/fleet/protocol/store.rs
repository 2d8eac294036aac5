//! The messages of a client's [store](crate::fleet::Client::store). Bytes are in Base64.

use base64::{Engine, engine::general_purpose::STANDARD};
use bytes::Bytes;
use luthier_store::{
    Command, Error, ErrorKind, KeyValue, LeaseId, Op, OpResponse, RangeRequest, RangeResponse,
    Result, Revision, Txn, TxnResponse,
};
use serde::{Deserialize, Deserializer, Serialize, Serializer, de::Error as _};

/// etcd's default limit is 1.5 MiB, including the encoding.
const MAX_TXN_BYTES: usize = 1280 << 10;
/// etcd's default limit is 128, of which a fence takes one.
const MAX_TXN_OPERATIONS: usize = 127;
/// The size of a request with the largest transaction.
pub(in crate::fleet) const MAX_STORE_REQUEST_BYTES: usize = 2 << 20;

/// A request for the user's keys. Its response is a `Result` whose error is a [`Fault`].
#[derive(Clone, Serialize, Deserialize)]
pub(in crate::fleet) enum Operation {
    /// Returns the first [`Found`] keys.
    Range(Read),
    /// Returns an [`Outcome`].
    Txn(Transaction),
    Compact(u64),
    /// Returns a [`Status`].
    Status,
    /// Returns the [`Cursor`] after a revision, or else after the current one.
    Open(Option<u64>),
    /// Returns the next [`Events`]. Unless it `is_prompt`, it waits for some.
    Follow {
        keys: Read,
        prev: bool,
        cursor: Cursor,
        is_prompt: bool,
    },
}

impl Operation {
    pub(in crate::fleet) fn writes(&self) -> bool {
        match self {
            Self::Txn(txn) => txn.0.writes(),
            Self::Compact(_) => true,
            Self::Range(_) | Self::Status | Self::Open(_) | Self::Follow { .. } => false,
        }
    }

    pub(in crate::fleet) fn name(&self) -> &'static str {
        match self {
            Self::Range(_) => "range",
            Self::Txn(_) => "txn",
            Self::Compact(_) => "compact",
            Self::Status => "status",
            Self::Open(_) | Self::Follow { .. } => "watch",
        }
    }
}

/// Applies the same limits on every store, so that a program can move to etcd.
pub(in crate::fleet) fn check_txn(txn: &Txn) -> Result<()> {
    txn.check()?;
    let subject = if txn.size() > MAX_TXN_BYTES {
        format!("of more than {MAX_TXN_BYTES} bytes")
    } else if operations(txn) > MAX_TXN_OPERATIONS {
        format!("of more than {MAX_TXN_OPERATIONS} operations")
    } else {
        return Ok(());
    };
    Err(Error::new(ErrorKind::TooLarge, "txn").with_subject(subject))
}

/// Counts the longest of a transaction's three lists, and those of the nested ones.
fn operations(txn: &Txn) -> usize {
    let nested = txn.then.iter().chain(&txn.otherwise).map(|op| match op {
        Op::Txn(inner) => operations(inner),
        _ => 0,
    });
    txn.when.len().max(txn.then.len()).max(txn.otherwise.len()) + nested.sum::<usize>()
}

pub(in crate::fleet) struct Blob(pub(in crate::fleet) Bytes);

impl Serialize for Blob {
    fn serialize<S: Serializer>(&self, serializer: S) -> Result<S::Ok, S::Error> {
        serializer.serialize_str(&STANDARD.encode(&self.0))
    }
}

impl<'de> Deserialize<'de> for Blob {
    fn deserialize<D: Deserializer<'de>>(deserializer: D) -> Result<Self, D::Error> {
        let bytes = STANDARD.decode(String::deserialize(deserializer)?);
        Ok(Self(bytes.map_err(D::Error::custom)?.into()))
    }
}

/// A transaction in the encoding of the store's log, in which no read is stale.
#[derive(Clone)]
pub(in crate::fleet) struct Transaction(pub(in crate::fleet) Txn);

impl Serialize for Transaction {
    fn serialize<S: Serializer>(&self, serializer: S) -> Result<S::Ok, S::Error> {
        Blob(Command::Txn(self.0.clone()).encode()).serialize(serializer)
    }
}

impl<'de> Deserialize<'de> for Transaction {
    fn deserialize<D: Deserializer<'de>>(deserializer: D) -> Result<Self, D::Error> {
        match Command::decode(Blob::deserialize(deserializer)?.0) {
            Ok(Command::Txn(txn)) => Ok(Self(txn)),
            _ => Err(D::Error::custom("expected a transaction")),
        }
    }
}

/// A range, encoded as the only operation of a [`Transaction`].
#[derive(Clone)]
pub(in crate::fleet) struct Read(pub(in crate::fleet) RangeRequest);

impl Serialize for Read {
    fn serialize<S: Serializer>(&self, serializer: S) -> Result<S::Ok, S::Error> {
        Transaction(Txn::new().then(self.0.clone())).serialize(serializer)
    }
}

impl<'de> Deserialize<'de> for Read {
    fn deserialize<D: Deserializer<'de>>(deserializer: D) -> Result<Self, D::Error> {
        match Transaction::deserialize(deserializer)?.0.then.pop() {
            Some(Op::Range(range)) => Ok(Self(range)),
            _ => Err(D::Error::custom("expected a range")),
        }
    }
}

#[derive(Serialize, Deserialize)]
pub(in crate::fleet) struct Pair {
    pub(in crate::fleet) key: Blob,
    pub(in crate::fleet) value: Blob,
    pub(in crate::fleet) created: u64,
    pub(in crate::fleet) modified: u64,
    /// It is 0 in the event of a deletion.
    pub(in crate::fleet) version: u64,
    pub(in crate::fleet) lease: i64,
}

impl From<Pair> for KeyValue {
    fn from(pair: Pair) -> Self {
        Self::new(pair.key.0, pair.value.0, Revision(pair.modified))
            .with_history(Revision(pair.created), pair.version)
            .with_lease(LeaseId(pair.lease))
    }
}

#[derive(Serialize, Deserialize)]
pub(in crate::fleet) struct Found {
    pub(in crate::fleet) revision: u64,
    pub(in crate::fleet) pairs: Vec<Pair>,
    pub(in crate::fleet) count: u64,
    pub(in crate::fleet) more: bool,
}

impl From<Found> for RangeResponse {
    fn from(found: Found) -> Self {
        let kvs = found.pairs.into_iter().map(KeyValue::from).collect();
        Self::new(Revision(found.revision), kvs).with_count(found.count, found.more)
    }
}

#[derive(Serialize, Deserialize)]
pub(in crate::fleet) struct Outcome {
    pub(in crate::fleet) succeeded: bool,
    pub(in crate::fleet) revision: u64,
    pub(in crate::fleet) replies: Vec<Reply>,
}

#[derive(Serialize, Deserialize)]
pub(in crate::fleet) enum Reply {
    Range(Found),
    Put(Option<Pair>),
    Delete(u64, Vec<Pair>),
    Txn(Outcome),
}

impl From<Outcome> for TxnResponse {
    fn from(outcome: Outcome) -> Self {
        let responses = outcome.replies.into_iter().map(|reply| match reply {
            Reply::Range(found) => OpResponse::Range(found.into()),
            Reply::Put(prev) => OpResponse::Put(prev.map(KeyValue::from)),
            Reply::Delete(count, prev) => {
                OpResponse::Delete(count, prev.into_iter().map(KeyValue::from).collect())
            }
            Reply::Txn(inner) => OpResponse::Txn(inner.into()),
        });
        Self::new(
            outcome.succeeded,
            Revision(outcome.revision),
            responses.collect(),
        )
    }
}

#[derive(Serialize, Deserialize)]
pub(in crate::fleet) struct Status {
    pub(in crate::fleet) revision: u64,
    pub(in crate::fleet) compacted: u64,
    pub(in crate::fleet) keys: u64,
    pub(in crate::fleet) bytes: u64,
    pub(in crate::fleet) no_space: bool,
}

/// The point up to which a watch has been read. Any server can continue from it.
#[derive(Copy, Clone, Serialize, Deserialize)]
pub(in crate::fleet) struct Cursor {
    /// The time of the store's last restore.
    pub(in crate::fleet) restored_at: u64,
    /// The last revision that was sent whole.
    pub(in crate::fleet) revision: u64,
    /// The number of events that were sent after that.
    pub(in crate::fleet) events: usize,
}

#[derive(Serialize, Deserialize)]
pub(in crate::fleet) struct Events {
    /// The new and the previous version of each changed key, in order.
    pub(in crate::fleet) events: Vec<(Pair, Option<Pair>)>,
    pub(in crate::fleet) cursor: Cursor,
}

/// An error of the store that another attempt would not mend.
#[derive(Serialize, Deserialize)]
pub(in crate::fleet) struct Fault {
    kind: FaultKind,
    subject: String,
    cause: Option<String>,
}

#[derive(Serialize, Deserialize)]
enum FaultKind {
    Compacted(u64),
    Future(u64),
    Indeterminate,
    NoSpace,
    TooLarge,
    Invalid,
    KeyNotFound,
    LeaseNotFound,
    Unsupported,
    Fenced,
}

impl Fault {
    /// Returns `None` if nothing was written, and another server may succeed.
    pub(in crate::fleet) fn of(error: &Error, subject: &str, writes: bool) -> Option<Self> {
        let kind = match error.kind() {
            ErrorKind::Compacted { oldest } => FaultKind::Compacted(oldest.0),
            ErrorKind::Future { current } => FaultKind::Future(current.0),
            ErrorKind::Indeterminate if writes => FaultKind::Indeterminate,
            ErrorKind::NoSpace => FaultKind::NoSpace,
            ErrorKind::TooLarge => FaultKind::TooLarge,
            ErrorKind::Invalid => FaultKind::Invalid,
            ErrorKind::KeyNotFound => FaultKind::KeyNotFound,
            ErrorKind::LeaseNotFound => FaultKind::LeaseNotFound,
            ErrorKind::Unsupported => FaultKind::Unsupported,
            ErrorKind::Fenced => FaultKind::Fenced,
            _ => return None,
        };
        Some(Self {
            kind,
            subject: subject.to_owned(),
            cause: std::error::Error::source(error).map(luthier_env::error_chain),
        })
    }

    pub(in crate::fleet) fn into_error(self, op: &'static str) -> Error {
        let kind = match self.kind {
            FaultKind::Compacted(oldest) => ErrorKind::Compacted {
                oldest: Revision(oldest),
            },
            FaultKind::Future(current) => ErrorKind::Future {
                current: Revision(current),
            },
            FaultKind::Indeterminate => ErrorKind::Indeterminate,
            FaultKind::NoSpace => ErrorKind::NoSpace,
            FaultKind::TooLarge => ErrorKind::TooLarge,
            FaultKind::Invalid => ErrorKind::Invalid,
            FaultKind::KeyNotFound => ErrorKind::KeyNotFound,
            FaultKind::LeaseNotFound => ErrorKind::LeaseNotFound,
            FaultKind::Unsupported => ErrorKind::Unsupported,
            FaultKind::Fenced => ErrorKind::Fenced,
        };
        let error = Error::new(kind, op).with_subject(self.subject);
        match self.cause {
            Some(cause) => error.with_source(cause),
            None => error,
        }
    }
}
