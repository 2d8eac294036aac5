//! Contract tests for leases.

use super::{Fixture, NotOffered, Outcome, TIMEOUT, next};
use crate::{
    ErrorKind, EventKind, KeyRange, LeaseId, Leases, Put, Store, StoreExt, Txn, WatchRequest,
};
use std::{sync::Arc, time::Duration};

fn leases(store: &Arc<dyn Store>) -> Result<&dyn Leases, NotOffered> {
    store.leases().ok_or(NotOffered("leases"))
}

async fn put(store: &Arc<dyn Store>, key: &'static str, lease: LeaseId) {
    let txn = Txn::new().then(Put::new(key, "").with_lease(lease));
    store
        .txn(txn)
        .await
        .expect("a put with a valid lease failed");
}

pub(super) async fn a_lease_ends_with_its_keys_and_not_before(f: &dyn Fixture) -> Outcome {
    let s = f.open().await;
    let lease = leases(&s)?
        .grant(Duration::from_secs(5), None)
        .await
        .expect("lease grant failed");
    put(&s, "a", lease.id).await;
    put(&s, "b", lease.id).await;
    s.put("c", "").await.expect("write failed");
    let mut w = s
        .watch(WatchRequest::new(KeyRange::all()))
        .await
        .expect("watch failed");
    f.advance(Duration::from_secs(2)).await;
    assert!(
        s.get("a").await.expect("read failed").is_some(),
        "the lease expired early"
    );
    let seen = next(f, &mut w).await;
    let gone: Vec<_> = seen
        .events
        .iter()
        .map(|e| (e.kind, &e.kv.key[..]))
        .collect();
    assert_eq!(
        gone,
        [(EventKind::Delete, &b"a"[..]), (EventKind::Delete, b"b")]
    );
    let e = leases(&s)?
        .lease(lease.id)
        .await
        .expect_err("the expired lease still exists");
    assert_eq!(e.kind(), &ErrorKind::LeaseNotFound);
    Ok(())
}

pub(super) async fn a_lease_kept_alive_goes_on(f: &dyn Fixture) -> Outcome {
    let s = f.open().await;
    let lease = leases(&s)?
        .grant(Duration::from_secs(6), None)
        .await
        .expect("lease grant failed");
    put(&s, "a", lease.id).await;
    for _ in 0..4 {
        f.advance(Duration::from_secs(2)).await;
        let kept = leases(&s)?
            .keep_alive(lease.id)
            .await
            .expect("the lease is missing");
        assert_eq!(kept.remaining, kept.ttl);
    }
    assert!(
        s.get("a").await.expect("read failed").is_some(),
        "the lease expired despite keep-alives"
    );
    assert_eq!(
        leases(&s)?
            .lease(lease.id)
            .await
            .expect("the lease is missing")
            .keys,
        ["a"]
    );
    Ok(())
}

pub(super) async fn a_revoked_lease_takes_its_keys_at_once(f: &dyn Fixture) -> Outcome {
    let s = f.open().await;
    let lease = leases(&s)?
        .grant(TIMEOUT, None)
        .await
        .expect("lease grant failed");
    put(&s, "a", lease.id).await;
    assert_eq!(leases(&s)?.list().await.expect("list failed"), [lease.id]);
    leases(&s)?
        .revoke(lease.id)
        .await
        .expect("lease revoke failed");
    assert!(s.get("a").await.expect("read failed").is_none());
    assert!(leases(&s)?.list().await.expect("list failed").is_empty());
    Ok(())
}

pub(super) async fn a_put_without_the_lease_frees_the_key(f: &dyn Fixture) -> Outcome {
    let s = f.open().await;
    let lease = leases(&s)?
        .grant(TIMEOUT, Some(LeaseId(77)))
        .await
        .expect("lease grant failed");
    assert_eq!(lease.id, LeaseId(77), "the requested lease ID was not used");
    for k in ["free", "kept"] {
        put(&s, k, lease.id).await;
    }
    s.put("free", "").await.expect("write failed");
    let keep = Txn::new().then(Put::new("kept", "").with_ignore_lease());
    s.txn(keep).await.expect("write failed");
    leases(&s)?
        .revoke(lease.id)
        .await
        .expect("lease revoke failed");
    assert!(
        s.get("free").await.expect("read failed").is_some(),
        "a key that was detached from the lease was deleted"
    );
    assert!(
        s.get("kept").await.expect("read failed").is_none(),
        "a put with ignore_lease detached the lease"
    );
    Ok(())
}

pub(super) async fn an_unknown_lease_is_refused(f: &dyn Fixture) -> Outcome {
    let s = f.open().await;
    let invalid = LeaseId(12345);
    let txn = Txn::new().then(Put::new("a", "").with_lease(invalid));
    for e in [
        s.txn(txn).await.err(),
        leases(&s)?.keep_alive(invalid).await.err(),
        leases(&s)?.revoke(invalid).await.err(),
    ] {
        let e = e.expect("an unknown lease was accepted");
        assert_eq!(e.kind(), &ErrorKind::LeaseNotFound);
    }
    assert!(s.get("a").await.expect("read failed").is_none());
    Ok(())
}
