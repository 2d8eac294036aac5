//! The requests for the user's keys.
//!
//! Each key and each range is confined to one prefix, as in etcd's `client/v3/namespace`.

mod watch;

use super::json;
use crate::fleet::{
    self,
    grant::Scope,
    protocol::store::{Blob, Fault, Found, Operation, Outcome, Pair, Reply, Status, check_txn},
    server::{
        port::shown_key,
        records::{USER, USER_COMPACTED},
    },
    spec::Json,
};
use bytes::Bytes;
use luthier_env::Env;
use luthier_macros::compiled_once;
use luthier_store::{
    Error, ErrorKind, KeyRange, KeyValue, LeaseId, Op, OpResponse, RangeRequest, RangeResponse,
    Result, Revision, Store, StoreExt, Txn, TxnResponse,
};
use serde::Serialize;

const PAGE_KEYS: usize = 256;
/// The size from which a page takes no further key or event.
const PAGE_BYTES: usize = 1 << 20;
/// In Base64, this stays below the bound on a response.
const MAX_OUTCOME_BYTES: usize = 8 << 20;
const PAIR_OVERHEAD_BYTES: usize = 128;
/// A response with this many pairs is refused, so a transaction need not read more.
const EXCESSIVE_PAIRS: usize = MAX_OUTCOME_BYTES / PAIR_OVERHEAD_BYTES;

#[compiled_once]
pub(super) async fn serve(
    env: &Env,
    store: &dyn Store,
    scope: &Scope,
    operation: &Operation,
) -> fleet::Result<Json> {
    match operation {
        Operation::Range(read) => {
            respond(operation, scope, range(store, scope, read.0.clone()).await)
        }
        Operation::Txn(sent) => respond(operation, scope, txn(store, scope, sent.0.clone()).await),
        Operation::Compact(revision) => respond(operation, scope, compact(store, *revision).await),
        Operation::Status => respond(operation, scope, status(store).await),
        Operation::Open(after) => respond(operation, scope, watch::open(store, *after).await),
        Operation::Follow {
            keys,
            prev,
            cursor,
            is_prompt,
        } => {
            let events = watch::follow(env, store, scope, &keys.0.keys, *prev, *cursor, *is_prompt);
            respond(operation, scope, events.await)
        }
    }
}

/// Fails only if the client can safely send `operation` again.
pub(super) fn respond(
    operation: &Operation,
    scope: &Scope,
    result: Result<impl Serialize>,
) -> fleet::Result<Json> {
    let error = match result {
        Ok(value) => return json(Ok::<_, Fault>(value)),
        Err(error) => error,
    };
    let subject = error
        .subject()
        .strip_prefix(USER)
        .unwrap_or(error.subject());
    let subject = shown_key(scope, Bytes::copy_from_slice(subject.as_bytes()));
    match Fault::of(
        &error,
        &String::from_utf8_lossy(&subject),
        operation.writes(),
    ) {
        Some(fault) => json(Err::<(), _>(fault)),
        None => Err(fleet::Error::store(error)),
    }
}

async fn range(store: &dyn Store, scope: &Scope, mut request: RangeRequest) -> Result<Found> {
    check_retained(store, request.at).await?;
    request.keys = confined(&request.keys);
    if !request.count_only && !(1..PAGE_KEYS).contains(&request.limit) {
        request.limit = PAGE_KEYS;
    }
    let mut response = store.range(request).await?;

    let mut bytes = 0;
    let last = response.kvs.iter().position(|kv| {
        bytes += size(kv);
        bytes >= PAGE_BYTES
    });
    if let Some(last) = last {
        response.more |= last + 1 < response.kvs.len();
        response.kvs.truncate(last + 1);
    }
    Ok(Encoder::new(scope).found(response))
}

async fn txn(store: &dyn Store, scope: &Scope, mut txn: Txn) -> Result<Outcome> {
    check_txn(&txn)?;
    let mut revisions = vec![];
    confine(&mut txn, &mut revisions)?;
    check_retained(store, revisions.into_iter().min()).await?;

    // No other error may follow a write that was applied.
    let kind = if txn.writes() {
        ErrorKind::Indeterminate
    } else {
        ErrorKind::TooLarge
    };
    let mut encoder = Encoder::new(scope);
    let outcome = encoder.outcome(store.txn(txn).await?);
    if encoder.bytes > MAX_OUTCOME_BYTES {
        let why = format!("it has run, but its response exceeds {MAX_OUTCOME_BYTES} bytes");
        return Err(Error::new(kind, "txn").with_source(why));
    }
    Ok(outcome)
}

/// Hides the history up to `revision` from clients. The fleet's own watches may still need it.
async fn compact(store: &dyn Store, revision: u64) -> Result<()> {
    loop {
        let found = store.range(RangeRequest::new(USER_COMPACTED)).await?;
        let current = found.revision;
        if revision > current.0 {
            return Err(Error::new(ErrorKind::Future { current }, "compact"));
        }
        if revision <= compacted_in(found.kvs.first()).0 {
            return Ok(());
        }
        let seen = found.kvs.first().map_or(Revision(0), |kv| kv.modified);
        store
            .update(USER_COMPACTED, seen, revision.to_string())
            .await?;
    }
}

async fn status(store: &dyn Store) -> Result<Status> {
    let hidden = compacted_in(store.get(USER_COMPACTED).await?.as_ref());
    let whole = store.status().await?;
    let keys = RangeRequest::new(KeyRange::prefix(USER)).with_count_only();
    Ok(Status {
        revision: whole.revision.0,
        compacted: whole.compacted.max(hidden).0,
        keys: store.range(keys).await?.count,
        bytes: whole.bytes,
        no_space: whole.no_space,
    })
}

async fn check_retained(store: &dyn Store, revision: Option<Revision>) -> Result<()> {
    let Some(revision) = revision else {
        return Ok(());
    };
    if revision >= compacted_in(store.get(USER_COMPACTED).await?.as_ref()) {
        return Ok(());
    }
    let oldest = Revision(status(store).await?.compacted);
    Err(Error::new(ErrorKind::Compacted { oldest }, "read"))
}

fn compacted_in(record: Option<&KeyValue>) -> Revision {
    Revision(record.map_or(0, |kv| serde_json::from_slice(&kv.value).unwrap_or(0)))
}

/// Adds the prefix to all keys of `txn`, and collects the revisions that it reads at.
fn confine(txn: &mut Txn, revisions: &mut Vec<Revision>) -> Result<()> {
    for compare in &mut txn.when {
        compare.keys = confined(&compare.keys);
    }
    for op in txn.then.iter_mut().chain(&mut txn.otherwise) {
        match op {
            Op::Range(range) => {
                range.keys = confined(&range.keys);
                revisions.extend(range.at);
                if !range.count_only && !(1..EXCESSIVE_PAIRS).contains(&range.limit) {
                    range.limit = EXCESSIVE_PAIRS;
                }
            }
            // All leases are the fleet's.
            Op::Put(put) if put.lease != LeaseId::NONE => {
                return Err(Error::new(ErrorKind::LeaseNotFound, "txn").with_key(&put.key));
            }
            Op::Put(put) => put.key = prefixed(&put.key),
            Op::Delete(delete) => delete.keys = confined(&delete.keys),
            Op::Txn(inner) => confine(inner, revisions)?,
            _ => return Err(Error::new(ErrorKind::Unsupported, "txn")),
        }
    }
    Ok(())
}

fn confined(keys: &KeyRange) -> KeyRange {
    match keys {
        KeyRange::One(key) => KeyRange::One(prefixed(key)),
        KeyRange::Between(start, end) => KeyRange::Between(prefixed(start), prefixed(end)),
        KeyRange::From(start) => {
            // The digit follows the slash.
            let end = format!("{}0", USER.trim_end_matches('/'));
            KeyRange::Between(prefixed(start), end.into())
        }
    }
}

fn prefixed(key: &[u8]) -> Bytes {
    [USER.as_bytes(), key].concat().into()
}

fn size(kv: &KeyValue) -> usize {
    kv.key.len() + kv.value.len() + PAIR_OVERHEAD_BYTES
}

/// A converter of the store's responses, which removes the prefix and adds up their size.
struct Encoder<'a> {
    scope: &'a Scope,
    bytes: usize,
}

impl<'a> Encoder<'a> {
    fn new(scope: &'a Scope) -> Self {
        Self { scope, bytes: 0 }
    }

    fn pair(&mut self, kv: KeyValue) -> Pair {
        self.bytes += size(&kv);
        Pair {
            key: Blob(shown_key(self.scope, kv.key.slice(USER.len()..))),
            value: Blob(kv.value),
            created: kv.created.0,
            modified: kv.modified.0,
            version: kv.version,
            lease: kv.lease.0,
        }
    }

    fn pairs(&mut self, kvs: Vec<KeyValue>) -> Vec<Pair> {
        kvs.into_iter().map(|kv| self.pair(kv)).collect()
    }

    fn found(&mut self, response: RangeResponse) -> Found {
        Found {
            revision: response.revision.0,
            pairs: self.pairs(response.kvs),
            count: response.count,
            more: response.more,
        }
    }

    fn outcome(&mut self, response: TxnResponse) -> Outcome {
        let replies = response.responses.into_iter().filter_map(|one| match one {
            OpResponse::Range(range) => Some(Reply::Range(self.found(range))),
            OpResponse::Put(prev) => Some(Reply::Put(prev.map(|kv| self.pair(kv)))),
            OpResponse::Delete(count, prev) => Some(Reply::Delete(count, self.pairs(prev))),
            OpResponse::Txn(inner) => Some(Reply::Txn(self.outcome(inner))),
            _ => None, // `confine` admits no other operation
        });
        Outcome {
            succeeded: response.succeeded,
            revision: response.revision.0,
            replies: replies.collect(),
        }
    }
}
