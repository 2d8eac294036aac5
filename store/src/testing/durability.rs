//! Contract tests for recovery after a crash.

use super::{Fixture, NotOffered, Outcome, TIMEOUT, next};
use crate::{ErrorKind, KeyRange, Put, RangeRequest, Store, StoreExt, Txn, WatchRequest};
use std::sync::Arc;

pub(super) async fn crash(f: &dyn Fixture) -> Result<Arc<dyn Store>, NotOffered> {
    f.crash_and_reopen()
        .await
        .ok_or(NotOffered("crash recovery"))
}

pub(super) async fn what_was_acknowledged_survives_a_crash(f: &dyn Fixture) -> Outcome {
    let s = f.open().await;
    let write = async |n: usize| {
        for i in 0..20 {
            s.put(format!("k{n}/{}", i % 5), i.to_string())
                .await
                .expect("write failed");
        }
        s.delete(format!("k{n}/0")).await.expect("write failed");
    };
    futures::future::join_all((0..4).map(write)).await;
    let all = || RangeRequest::new(KeyRange::prefix("k"));
    let mut before = s.range(all()).await.expect("read failed");

    // A store may have too little room for this, and must still keep what it has acknowledged.
    if write_long_log(&*s).await.is_ok() {
        write(4).await;
        before = s.range(all()).await.expect("read failed");
    }
    drop(s);
    let s = crash(f).await?;
    let after = s.range(all()).await.expect("read failed");
    assert_eq!(
        after.kvs, before.kvs,
        "keys, values, revisions or versions changed in the crash"
    );
    Ok(())
}

/// Writes 17 MiB, after which a store on a journal has replaced its log with a snapshot.
async fn write_long_log(s: &dyn Store) -> crate::Result<()> {
    for _ in 0..36 {
        for _ in 0..10 {
            s.put("busy", vec![b'x'; 48 << 10]).await?;
        }
        let revision = s.put("busy", "").await?;
        s.compact(revision).await?;
    }
    Ok(())
}

pub(super) async fn revisions_go_on_after_a_crash(f: &dyn Fixture) -> Outcome {
    let s = f.open().await;
    s.put("k", "1").await.expect("write failed");
    s.delete("k").await.expect("write failed"); // no live key records this revision
    let before = s.status().await.expect("request failed").revision;
    drop(s);
    let s = crash(f).await?;
    assert_eq!(s.status().await.expect("request failed").revision, before);
    let after = s.put("k", "2").await.expect("write failed");
    assert_eq!(
        s.skipped_revisions().distance(before, after),
        Some(1),
        "a revision was reused after the crash, or skipped and not reported"
    );
    Ok(())
}

pub(super) async fn a_watch_goes_on_or_is_refused_after_a_crash(f: &dyn Fixture) -> Outcome {
    let s = f.open().await;
    let seen = s.put("k", "1").await.expect("write failed");
    let missed = s.put("k", "2").await.expect("write failed");
    drop(s);
    let s = crash(f).await?;
    match s.watch(WatchRequest::new("k").with_after(seen)).await {
        Err(e) => assert!(matches!(e.kind(), ErrorKind::Compacted { .. }), "{e}"),
        Ok(mut w) => assert_eq!(
            next(f, &mut w).await.revision,
            missed,
            "the watch missed a change"
        ),
    }
    Ok(())
}

pub(super) async fn a_lease_survives_a_crash(f: &dyn Fixture) -> Outcome {
    let s = f.open().await;
    let leases = s.leases().ok_or(NotOffered("leases"))?;
    let lease = leases
        .grant(TIMEOUT / 2, None)
        .await
        .expect("lease grant failed");
    let txn = Txn::new().then(Put::new("k", "").with_lease(lease.id));
    s.txn(txn).await.expect("write failed");
    drop(s);
    let s = crash(f).await?;
    let leases = s.leases().ok_or(NotOffered("leases"))?;
    assert_eq!(
        leases
            .lease(lease.id)
            .await
            .expect("the lease is missing")
            .keys,
        ["k"]
    );
    leases.revoke(lease.id).await.expect("lease revoke failed");
    assert!(s.get("k").await.expect("read failed").is_none());
    Ok(())
}

/// A store that has recovered must also keep its keys when it replaces its log.
pub(super) async fn an_old_key_survives_a_long_log_and_a_crash(f: &dyn Fixture) -> Outcome {
    let s = f.open().await;
    s.put("old", "1").await.expect("write failed");
    let old = s.get("old").await.expect("read failed");
    drop(s);
    let s = crash(f).await?;

    write_long_log(&*s)
        .await
        .expect("write or compaction failed");
    let last = s.put("busy", "").await.expect("write failed");
    drop(s);

    let s = crash(f).await?;
    assert_eq!(s.get("old").await.expect("read failed"), old);
    assert_eq!(s.status().await.expect("request failed").revision, last);
    Ok(())
}
