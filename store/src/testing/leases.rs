use super::{Fixture, LIMIT, NotOffered, Outcome, next};
use crate::{
    ErrorKind, EventKind, KeyRange, LeaseId, Leases, Put, Store, StoreExt, Txn, WatchRequest,
};
use std::{sync::Arc, time::Duration};

fn leases(store: &Arc<dyn Store>) -> Result<&dyn Leases, NotOffered> {
    store.leases().ok_or(NotOffered("leases"))
}

async fn put(store: &Arc<dyn Store>, key: &'static str, lease: LeaseId) {
    let txn = Txn::new().then(Put::new(key, "").with_lease(lease));
    store.txn(txn).await.expect("the lease is there");
}

pub(super) async fn a_lease_ends_with_its_keys_and_not_before(f: &dyn Fixture) -> Outcome {
    let s = f.open().await;
    let lease = leases(&s)?
        .grant(Duration::from_secs(5), None)
        .await
        .expect("granted");
    put(&s, "a", lease.id).await;
    put(&s, "b", lease.id).await;
    s.put("c", "").await.expect("writes");
    let mut w = s
        .watch(WatchRequest::new(KeyRange::all()))
        .await
        .expect("watches");
    f.advance(Duration::from_secs(2)).await;
    assert!(s.get("a").await.expect("reads").is_some(), "too early");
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
    let e = leases(&s)?.lease(lease.id).await.expect_err("ended");
    assert_eq!(e.kind(), &ErrorKind::LeaseNotFound);
    Ok(())
}

pub(super) async fn a_lease_kept_alive_goes_on(f: &dyn Fixture) -> Outcome {
    let s = f.open().await;
    let lease = leases(&s)?
        .grant(Duration::from_secs(6), None)
        .await
        .expect("granted");
    put(&s, "a", lease.id).await;
    for _ in 0..4 {
        f.advance(Duration::from_secs(2)).await;
        let kept = leases(&s)?.keep_alive(lease.id).await.expect("still there");
        assert_eq!(kept.remaining, kept.ttl);
    }
    assert!(
        s.get("a").await.expect("reads").is_some(),
        "it was kept alive"
    );
    assert_eq!(
        leases(&s)?.lease(lease.id).await.expect("there").keys,
        ["a"]
    );
    Ok(())
}

pub(super) async fn a_revoked_lease_takes_its_keys_at_once(f: &dyn Fixture) -> Outcome {
    let s = f.open().await;
    let lease = leases(&s)?.grant(LIMIT, None).await.expect("granted");
    put(&s, "a", lease.id).await;
    assert_eq!(leases(&s)?.list().await.expect("lists"), [lease.id]);
    leases(&s)?.revoke(lease.id).await.expect("revoked");
    assert!(s.get("a").await.expect("reads").is_none());
    assert!(leases(&s)?.list().await.expect("lists").is_empty());
    Ok(())
}

pub(super) async fn a_put_without_the_lease_frees_the_key(f: &dyn Fixture) -> Outcome {
    let s = f.open().await;
    let lease = leases(&s)?
        .grant(LIMIT, Some(LeaseId(77)))
        .await
        .expect("granted");
    assert_eq!(lease.id, LeaseId(77), "it has the name it was given");
    for k in ["free", "kept"] {
        put(&s, k, lease.id).await;
    }
    s.put("free", "").await.expect("writes");
    let keep = Txn::new().then(Put::new("kept", "").with_ignore_lease());
    s.txn(keep).await.expect("writes");
    leases(&s)?.revoke(lease.id).await.expect("revoked");
    assert!(
        s.get("free").await.expect("reads").is_some(),
        "it had no lease any more"
    );
    assert!(
        s.get("kept").await.expect("reads").is_none(),
        "it had kept its lease"
    );
    Ok(())
}

pub(super) async fn an_unknown_lease_is_refused(f: &dyn Fixture) -> Outcome {
    let s = f.open().await;
    let unknown = LeaseId(12345);
    let txn = Txn::new().then(Put::new("a", "").with_lease(unknown));
    for e in [
        s.txn(txn).await.err(),
        leases(&s)?.keep_alive(unknown).await.err(),
        leases(&s)?.revoke(unknown).await.err(),
    ] {
        let e = e.expect("there is no such lease");
        assert_eq!(e.kind(), &ErrorKind::LeaseNotFound);
    }
    assert!(s.get("a").await.expect("reads").is_none());
    Ok(())
}
