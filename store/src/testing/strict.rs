//! The tests that the strict level adds. Each names a caller that relies on it.

use super::{Fixture, NotOffered, Outcome, TIMEOUT, durability::crash, next, next_item};
use crate::{
    Compare, Delete, ErrorKind, KeyRange, KeyValue, LeaseId, OpResponse, Put, RangeRequest,
    RangeResponse, Revision, Store, StoreExt, Txn, TxnResponse, WatchRequest,
};
use futures::FutureExt;
use std::time::Duration;

async fn commit(store: &dyn Store, txn: Txn) -> TxnResponse {
    store
        .txn(txn)
        .await
        .expect("a valid transaction was rejected")
}

async fn put(store: &dyn Store, key: &str) -> Revision {
    store.put(key.to_owned(), "v").await.expect("write failed")
}

async fn read(store: &dyn Store, request: RangeRequest) -> RangeResponse {
    store.range(request).await.expect("read failed")
}

/// The API server tells a conflict from a taken address by the position of the response.
pub(super) async fn each_operation_has_its_response_in_order(f: &dyn Fixture) -> Outcome {
    let s = f.open().await;
    put(&s, "a").await;
    let txn = Txn::new()
        .when(Compare::version("a", 0))
        .otherwise(RangeRequest::new("missing"))
        .otherwise(RangeRequest::new("a"))
        .otherwise(Put::new("b", ""))
        .otherwise(Delete::new("missing"));

    let responses = commit(&s, txn).await.responses;
    let [
        OpResponse::Range(missing),
        OpResponse::Range(found),
        OpResponse::Put(None),
        OpResponse::Delete(0, _),
    ] = &responses[..]
    else {
        panic!("expected two ranges, a put and a delete: {responses:?}");
    };
    assert_eq!((missing.kvs.len(), found.kvs.len()), (0, 1));
    assert_eq!((found.count, found.more), (1, false));
    Ok(())
}

/// A fenced store nests each write, and returns the inner response.
pub(super) async fn a_nested_transaction_reports_its_outcome(f: &dyn Fixture) -> Outcome {
    let s = f.open().await;
    for is_new in [true, false] {
        let create = Txn::new()
            .when(Compare::version("k", 0))
            .then(Put::new("k", "v"))
            .otherwise(RangeRequest::new("k"));
        let outer = commit(&s, Txn::new().then(create)).await;

        let [OpResponse::Txn(inner)] = &outer.responses[..] else {
            panic!("expected the response of the nested transaction: {outer:?}");
        };
        assert!(outer.succeeded && inner.succeeded == is_new, "{outer:?}");
        assert_eq!(inner.first_kv().is_none(), is_new, "{outer:?}");
    }
    Ok(())
}

/// A leader's write compares both its object and its term.
pub(super) async fn all_compares_must_hold(f: &dyn Fixture) -> Outcome {
    let s = f.open().await;
    put(&s, "taken").await;
    for keys in [
        ["taken", "a", "b"],
        ["a", "taken", "b"],
        ["a", "b", "taken"],
        ["a", "b", "c"],
    ] {
        let are_free = keys.map(|key| Compare::version(key, 0));
        let txn = are_free.into_iter().fold(Txn::new(), Txn::when);
        let done = commit(&s, txn.then(Put::new("k", ""))).await;
        assert_eq!(done.succeeded, !keys.contains(&"taken"), "{keys:?}");
    }
    Ok(())
}

/// Caches learn how far to catch up from a read of a missing key. A candidate that has lost an
/// election watches from the revision of its failed transaction.
pub(super) async fn every_response_has_the_current_revision(f: &dyn Fixture) -> Outcome {
    let s = f.open().await;
    put(&s, "a").await;
    let current = put(&s, "b").await;

    for key in ["a", "missing"] {
        for request in [
            RangeRequest::new(key),
            RangeRequest::new(key).with_keys_only(),
        ] {
            let found = read(&s, request.clone()).await;
            assert_eq!(found.revision, current, "{request:?}");
        }
    }

    let create = Txn::new()
        .when(Compare::version("a", 0))
        .then(Put::new("a", ""));
    assert_eq!(
        commit(&s, create).await.revision,
        current,
        "a failed transaction"
    );
    let status = s.status().await.expect("request failed");
    assert_eq!(status.revision, current, "the status");
    Ok(())
}

/// An encrypted Secret is up to 1 MiB of any bytes, and `list` reads a prefix in one request.
pub(super) async fn large_values_and_ranges_are_returned_whole(f: &dyn Fixture) -> Outcome {
    let s = f.open().await;
    let value = Vec::from_iter(0..=u8::MAX).repeat(4096);
    s.put("large", value.clone())
        .await
        .expect("a value of 1 MiB was rejected");
    let found = s.get("large").await.expect("read failed");
    assert!(
        found.is_some_and(|kv| kv.value == value),
        "the value has changed"
    );

    for batch in 0..11 {
        let puts = (0..100).map(|n| Put::new(format!("k/{batch}/{n}"), ""));
        commit(&s, puts.fold(Txn::new(), Txn::then)).await;
    }
    let all = read(&s, RangeRequest::new(KeyRange::prefix("k/"))).await;
    assert_eq!((all.kvs.len(), all.more), (1100, false));
    Ok(())
}

/// A server stops when `failed` returns.
pub(super) async fn a_working_store_has_not_failed(f: &dyn Fixture) -> Outcome {
    let s = f.open().await;
    let invalid = Txn::new().then(Put::new("missing", "").with_ignore_value());
    s.txn(invalid).await.expect_err("an invalid put succeeded");
    let failure = s.failed().now_or_never();
    assert!(failure.is_none(), "{failure:?}");
    let status = s.status().await.expect("request failed");
    assert!(!status.no_space, "an empty store is full");
    Ok(())
}

/// A server waits for `failed` from its start, and polls it once for each `/livez`.
pub(super) async fn broken_storage_fails_the_store(f: &dyn Fixture) -> Outcome {
    let s = f.open().await;
    let mut failed = s.failed();
    assert!(
        (&mut failed).now_or_never().is_none(),
        "a new store has failed"
    );
    if !f.break_storage().await {
        return Err(NotOffered("storage faults"));
    }

    // The other members of a replicated store may still commit it.
    let _ = s.put("k", "").await;
    luthier_env::select! {
        _ = failed => {}
        () = f.advance(TIMEOUT) => panic!("`failed` did not return within {TIMEOUT:?}"),
    }
    assert!(
        s.failed().now_or_never().is_some(),
        "a later call of `failed` waits"
    );
    Ok(())
}

/// Caches load in pages while others write, and a list reports its `remainingItemCount`.
pub(super) async fn pages_of_one_revision_are_complete_and_counted(f: &dyn Fixture) -> Outcome {
    let s = f.open().await;
    for key in ["p/a", "p/a-1", "p/a/b", "p/b", "p/c", "q"] {
        put(&s, key).await;
    }
    let (revision, expected) = s.list("p/").await.expect("read failed");
    s.delete("p/b").await.expect("write failed");
    for key in ["p/c", "p/d", "p/e"] {
        put(&s, key).await;
    }

    let mut keys = KeyRange::prefix("p/");
    for (n, kv) in expected.iter().enumerate() {
        let request = RangeRequest::new(keys).with_revision(revision);
        let page = read(&s, request.with_limit(1).with_total()).await;
        let left = (expected.len() - n) as u64;
        assert_eq!(page.kvs, std::slice::from_ref(kv), "page {n}");
        assert_eq!((page.count, page.more), (left, left > 1), "page {n}");
        keys = KeyRange::prefix("p/").after(&kv.key);
    }
    Ok(())
}

/// `created` is the identity of a term and of a fleet's work, and compaction counts by `version`.
pub(super) async fn reads_and_events_agree_on_every_field(f: &dyn Fixture) -> Outcome {
    assert_every_view_of_a_key(f, &f.open().await, LeaseId::NONE).await;
    Ok(())
}

/// A candidate recognizes its key by the lease, and a mirror writes a key back with its lease.
pub(super) async fn reads_and_events_name_the_lease(f: &dyn Fixture) -> Outcome {
    let s = f.open().await;
    let leases = s.leases().ok_or(NotOffered("leases"))?;
    let lease = leases
        .grant(TIMEOUT, None)
        .await
        .expect("lease grant failed");
    assert_every_view_of_a_key(f, &s, lease.id).await;
    Ok(())
}

/// Writes a key twice, and checks it in each kind of response that can hold it.
async fn assert_every_view_of_a_key(f: &dyn Fixture, s: &dyn Store, lease: LeaseId) {
    let created = put(s, "k").await;
    let watch = WatchRequest::new(KeyRange::all()).with_after(created);
    let live = s.watch(watch.clone()).await.expect("watch failed");
    let update = Txn::new().then(Put::new("k", "new").with_lease(lease));
    let modified = commit(s, update).await.revision;
    let mut expected = KeyValue::new("k", "new", modified)
        .with_history(created, 2)
        .with_lease(lease);

    let replayed = s.watch(watch).await.expect("watch failed");
    for mut watch in [live, replayed] {
        assert_eq!(next(f, &mut watch).await.events[0].kv, expected, "an event");
    }

    let request = RangeRequest::new("k");
    let done = commit(s, Txn::new().then(request.clone())).await;
    assert_eq!(done.first_kv(), Some(&expected), "a read in a transaction");
    let found = read(s, request.clone()).await;
    assert_eq!(found.kvs.first(), Some(&expected), "a read");

    expected.value.clear();
    let found = read(s, request.with_keys_only()).await;
    assert_eq!(found.kvs, [expected], "a read of keys only");
}

/// A cache that falls behind lists again only if its watch fails.
pub(super) async fn a_slow_watch_skips_nothing(f: &dyn Fixture) -> Outcome {
    let s = f.open().await;
    for compacts in [false, true] {
        let mut watch = s.watch(WatchRequest::new("k")).await.expect("watch failed");
        let mut written = vec![];
        for _ in 0..150 {
            written.push(put(&s, "k").await);
        }
        if compacts {
            s.compact(written[100]).await.expect("compaction failed");
        }

        for revision in written {
            match next_item(f, &mut watch).await {
                Some(Ok(changes)) if changes.revision == revision => {}
                Some(Err(e)) if matches!(e.kind(), ErrorKind::Compacted { .. }) => break,
                other => panic!("expected revision {revision} or `Compacted`: {other:?}"),
            }
        }
    }
    Ok(())
}

/// The TTL bounds a failover, and a session that was cut off learns of its end from `keep_alive`.
pub(super) async fn a_lease_expires_soon_after_its_ttl_and_alone(f: &dyn Fixture) -> Outcome {
    const TTL: Duration = Duration::from_secs(4);
    let s = f.open().await;
    let leases = s.leases().ok_or(NotOffered("leases"))?;
    let long = leases
        .grant(TIMEOUT, None)
        .await
        .expect("lease grant failed");
    let short = leases.grant(TTL, None).await.expect("lease grant failed");
    assert_eq!(long.ttl, TIMEOUT, "the TTL that etcd clients are sent");
    let puts = Txn::new()
        .then(Put::new("long", "").with_lease(long.id))
        .then(Put::new("short", "").with_lease(short.id));
    commit(&s, puts).await;

    // Counting polls, and not time, leaves room for a machine that stalls.
    let mut polls = 0;
    while s.get("short").await.expect("read failed").is_some() {
        polls += 1;
        assert!(polls <= 30, "the lease has outlasted three times its TTL");
        f.advance(TTL / 10).await;
    }

    let error = leases
        .keep_alive(short.id)
        .await
        .expect_err("an expired lease was renewed");
    assert_eq!(error.kind(), &ErrorKind::LeaseNotFound);
    let other = s.get("long").await.expect("read failed");
    assert!(other.is_some(), "the key of another lease was deleted");
    Ok(())
}

/// A server refuses to start a new cluster on a durable store that has lost its data.
pub(super) async fn a_store_that_survives_a_crash_is_declared_durable(f: &dyn Fixture) -> Outcome {
    drop(f.open().await);
    let s = crash(f).await?;
    assert!(s.is_durable(), "`is_durable` returns false");
    assert!(!s.is_volatile(), "`is_volatile` returns true");
    Ok(())
}
