//! Contract tests for transactions and ranges.

use super::{Fixture, Outcome};
use crate::{
    Compare, CompareOp, CompareTarget, Delete, ErrorKind, KeyRange, LeaseId, OpResponse, Put,
    RangeRequest, Revision, Store, StoreExt, Txn, TxnResponse,
};
use std::sync::Arc;

async fn commit(store: &Arc<dyn Store>, txn: Txn) -> TxnResponse {
    store
        .txn(txn)
        .await
        .expect("a valid transaction was rejected")
}

async fn put(store: &Arc<dyn Store>, key: &'static str, value: &'static str) -> Revision {
    store.put(key, value).await.expect("put failed")
}

async fn names(store: &Arc<dyn Store>) -> Vec<String> {
    let all = store
        .range(RangeRequest::new(KeyRange::all()))
        .await
        .expect("range failed");
    let text = |k: &[u8]| String::from_utf8_lossy(k).into_owned();
    all.kvs.iter().map(|kv| text(&kv.key)).collect()
}

pub(super) async fn a_key_is_created_once(f: &dyn Fixture) -> Outcome {
    let s = f.open().await;
    assert!(s.create("k", "1").await.expect("request failed").is_some());
    assert!(
        s.create("k", "2").await.expect("request failed").is_none(),
        "the key was created twice"
    );
    let kv = s
        .get("k")
        .await
        .expect("request failed")
        .expect("the key is missing");
    assert_eq!(kv.value, "1", "the second create changed the value");
    Ok(())
}

pub(super) async fn a_stale_update_is_refused_and_shows_what_is_there(f: &dyn Fixture) -> Outcome {
    let s = f.open().await;
    let seen = put(&s, "k", "1").await;
    let now = put(&s, "k", "2").await;
    let update = Txn::new()
        .when(Compare::modified("k", seen))
        .then(Put::new("k", "3"))
        .otherwise(RangeRequest::new("k"));
    let r = commit(&s, update).await;
    assert!(!r.succeeded, "a stale update succeeded");
    let kv = r.first_kv().expect("the failure branch returned no key");
    assert_eq!((&kv.value[..], kv.modified), (&b"2"[..], now));
    assert!(
        s.update("k", now, "3")
            .await
            .expect("request failed")
            .is_some(),
        "an update at the current revision failed"
    );
    Ok(())
}

pub(super) async fn writes_of_one_transaction_share_the_next_revision(f: &dyn Fixture) -> Outcome {
    let s = f.open().await;
    let before = put(&s, "old", "").await;
    let txn = Txn::new()
        .then(Put::new("a", ""))
        .then(Delete::new("old"))
        .then(Put::new("b", ""));
    let r = commit(&s, txn).await;
    assert_eq!(
        r.revision,
        before.next(),
        "a transaction must create exactly one revision"
    );
    let all = s
        .range(RangeRequest::new(KeyRange::all()))
        .await
        .expect("request failed");
    assert_eq!(all.kvs.len(), 2);
    assert!(
        all.kvs.iter().all(|kv| kv.modified == r.revision),
        "{:?}",
        all.kvs
    );
    Ok(())
}

pub(super) async fn a_transaction_is_done_whole_or_not_at_all(f: &dyn Fixture) -> Outcome {
    let s = f.open().await;
    let before = put(&s, "a", "1").await;
    let txn = Txn::new()
        .then(Put::new("a", "2"))
        .then(Put::new("missing", "").with_ignore_value());
    let e = s
        .txn(txn)
        .await
        .expect_err("ignore_value was accepted for a missing key");
    assert_eq!(e.kind(), &ErrorKind::KeyNotFound);
    let kv = s
        .get("a")
        .await
        .expect("request failed")
        .expect("the key is missing");
    assert_eq!(
        (&kv.value[..], kv.modified),
        (&b"1"[..], before),
        "the failed transaction was partly applied"
    );
    Ok(())
}

pub(super) async fn a_transaction_that_changes_nothing_makes_no_revision(
    f: &dyn Fixture,
) -> Outcome {
    let s = f.open().await;
    let before = put(&s, "a", "").await;
    let idle = Txn::new()
        .then(Delete::new("b"))
        .then(RangeRequest::new("a"));
    assert_eq!(commit(&s, idle).await.revision, before);
    assert_eq!(
        put(&s, "a", "").await,
        before.next(),
        "writing the same value must create a revision"
    );
    Ok(())
}

pub(super) async fn every_figure_of_a_key_can_be_compared(f: &dyn Fixture) -> Outcome {
    let s = f.open().await;
    let created = put(&s, "k", "m").await;
    let modified = put(&s, "k", "m").await;
    let less = Revision(created.0 - 1);
    let more = modified.next();
    for (below, same, above) in [
        (
            CompareTarget::Created(less),
            CompareTarget::Created(created),
            CompareTarget::Created(more),
        ),
        (
            CompareTarget::Modified(created),
            CompareTarget::Modified(modified),
            CompareTarget::Modified(more),
        ),
        (
            CompareTarget::Version(1),
            CompareTarget::Version(2),
            CompareTarget::Version(3),
        ),
        (
            CompareTarget::Value("a".into()),
            CompareTarget::Value("m".into()),
            CompareTarget::Value("z".into()),
        ),
        (
            CompareTarget::Lease(LeaseId(-1)),
            CompareTarget::Lease(LeaseId::NONE),
            CompareTarget::Lease(LeaseId(1)),
        ),
    ] {
        for (is, holds) in [
            (CompareOp::Equal, [false, true, false]),
            (CompareOp::NotEqual, [true, false, true]),
            (CompareOp::Greater, [true, false, false]),
            (CompareOp::Less, [false, false, true]),
        ] {
            for (with, holds) in [&below, &same, &above].into_iter().zip(holds) {
                let compare = Compare::new("k", is, with.clone());
                let r = commit(&s, Txn::new().when(compare.clone())).await;
                assert_eq!(r.succeeded, holds, "{compare:?}");
            }
        }
    }
    for (with, holds) in [
        (CompareTarget::Created(Revision(0)), true),
        (CompareTarget::Modified(Revision(0)), true),
        (CompareTarget::Version(0), true),
        (CompareTarget::Lease(LeaseId::NONE), true),
        (CompareTarget::Value("".into()), false),
    ] {
        let compare = Compare::new("none", CompareOp::Equal, with);
        let r = commit(&s, Txn::new().when(compare.clone())).await;
        assert_eq!(
            r.succeeded, holds,
            "wrong result for a missing key: {compare:?}"
        );
    }
    Ok(())
}

pub(super) async fn a_compare_over_a_range_holds_for_each_key(f: &dyn Fixture) -> Outcome {
    let s = f.open().await;
    for k in ["a1", "a2", "a3"] {
        put(&s, k, "x").await;
    }
    let all_x = || {
        Txn::new().when(Compare::new(
            KeyRange::prefix("a"),
            CompareOp::Equal,
            CompareTarget::Value("x".into()),
        ))
    };
    assert!(commit(&s, all_x()).await.succeeded);
    put(&s, "a2", "y").await;
    assert!(
        !commit(&s, all_x()).await.succeeded,
        "the compare held although one key differs"
    );
    Ok(())
}

pub(super) async fn a_read_in_a_transaction_sees_its_writes(f: &dyn Fixture) -> Outcome {
    let s = f.open().await;
    put(&s, "k", "old").await;
    let txn = Txn::new()
        .then(Put::new("k", "new"))
        .then(RangeRequest::new("k"));
    let r = commit(&s, txn).await;
    let Some(OpResponse::Range(read)) = r.responses.get(1) else {
        panic!("expected one response per operation: {r:?}");
    };
    assert_eq!(read.kvs.first().map(|kv| &kv.value[..]), Some(&b"new"[..]));
    Ok(())
}

pub(super) async fn a_nested_transaction_takes_its_own_side(f: &dyn Fixture) -> Outcome {
    let s = f.open().await;
    let inner = Txn::new()
        .when(Compare::version("outer", 0)) // evaluated before the outer put
        .then(Put::new("then", ""))
        .otherwise(Put::new("otherwise", ""));
    let failing = Txn::new()
        .when(Compare::version("outer", 9))
        .then(Put::new("wrong", ""))
        .otherwise(Put::new("right", ""));
    let r = commit(
        &s,
        Txn::new()
            .then(Put::new("outer", ""))
            .then(inner)
            .then(failing),
    )
    .await;
    assert!(r.succeeded);
    assert_eq!(names(&s).await, ["outer", "right", "then"]);
    Ok(())
}

pub(super) async fn a_put_gives_back_what_it_replaced(f: &dyn Fixture) -> Outcome {
    let s = f.open().await;
    let first = commit(&s, Txn::new().then(Put::new("k", "1").with_prev())).await;
    assert!(first.first_kv().is_none(), "a new key had a previous value");
    let second = commit(&s, Txn::new().then(Put::new("k", "2").with_prev())).await;
    let prev = second.first_kv().expect("the previous value is missing");
    assert_eq!(
        (&prev.value[..], prev.modified),
        (&b"1"[..], first.revision)
    );
    let unasked = commit(&s, Txn::new().then(Put::new("k", "3"))).await;
    assert!(
        unasked.first_kv().is_none(),
        "an unrequested previous value was returned"
    );
    Ok(())
}

pub(super) async fn a_range_is_deleted_at_once(f: &dyn Fixture) -> Outcome {
    let s = f.open().await;
    for k in ["a", "p/1", "p/2", "q"] {
        put(&s, k, "v").await;
    }
    let r = commit(
        &s,
        Txn::new().then(Delete::new(KeyRange::prefix("p/")).with_prev()),
    )
    .await;
    let Some(OpResponse::Delete(2, prev)) = r.responses.first() else {
        panic!("expected two deleted keys: {r:?}");
    };
    assert!(
        prev.len() == 2 && prev.iter().all(|kv| kv.value == "v"),
        "{prev:?}"
    );
    assert_eq!(names(&s).await, ["a", "q"]);
    Ok(())
}

pub(super) async fn a_key_written_twice_is_refused(f: &dyn Fixture) -> Outcome {
    let s = f.open().await;
    let txn = Txn::new().then(Put::new("k", "1")).then(Put::new("k", "2"));
    let e = s
        .txn(txn)
        .await
        .expect_err("two puts of one key were accepted");
    assert_eq!(e.kind(), &ErrorKind::Invalid);
    assert!(names(&s).await.is_empty());
    Ok(())
}

pub(super) async fn revisions_and_versions_are_counted(f: &dyn Fixture) -> Outcome {
    let s = f.open().await;
    let mut created = put(&s, "k", "").await;
    put(&s, "other", "").await;
    for round in 0..2 {
        let modified = put(&s, "k", "").await;
        let kv = s
            .get("k")
            .await
            .expect("request failed")
            .expect("the key is missing");
        assert_eq!(
            (kv.created, kv.modified, kv.version),
            (created, modified, 2),
            "round {round}"
        );
        assert!(s.delete("k").await.expect("request failed"));
        assert!(
            !s.delete("k").await.expect("request failed"),
            "the key was deleted twice"
        );
        created = put(&s, "k", "").await;
    }
    Ok(())
}

pub(super) async fn a_range_is_in_key_order_and_whole(f: &dyn Fixture) -> Outcome {
    let s = f.open().await;
    for k in ["b", "a", "ab", "c", "a\u{1}", "B"] {
        put(&s, k, k).await;
    }
    assert_eq!(names(&s).await, ["B", "a", "a\u{1}", "ab", "b", "c"]);
    let some = |keys: KeyRange| {
        let s = s.clone();
        async move {
            s.range(RangeRequest::new(keys))
                .await
                .expect("request failed")
                .kvs
                .len()
        }
    };
    assert_eq!(some(KeyRange::prefix("a")).await, 3);
    assert_eq!(
        some(KeyRange::Between("a".into(), "b".into())).await,
        3,
        "the range end must be exclusive"
    );
    assert_eq!(some(KeyRange::From("b".into())).await, 2);
    assert_eq!(some(KeyRange::one("none")).await, 0);
    Ok(())
}

pub(super) async fn a_limit_cuts_short_and_says_so(f: &dyn Fixture) -> Outcome {
    let s = f.open().await;
    for k in ["p1", "p2", "p3", "q"] {
        put(&s, k, "").await;
    }
    let pages = RangeRequest::new(KeyRange::prefix("p")).with_total();
    let r = s
        .range(pages.clone().with_limit(2))
        .await
        .expect("request failed");
    assert_eq!((r.kvs.len(), r.more, r.count), (2, true, 3));
    assert_eq!(r.kvs[0].key, "p1", "the limit must keep the first keys");
    let r = s.range(pages.with_limit(3)).await.expect("request failed");
    assert_eq!((r.kvs.len(), r.more, r.count), (3, false, 3));
    Ok(())
}

pub(super) async fn keys_and_counts_come_without_values(f: &dyn Fixture) -> Outcome {
    let s = f.open().await;
    for k in ["a", "b"] {
        put(&s, k, "value").await;
    }
    let all = || RangeRequest::new(KeyRange::all());
    let r = s
        .range(all().with_keys_only())
        .await
        .expect("request failed");
    assert!(
        r.kvs.len() == 2 && r.kvs.iter().all(|kv| kv.value.is_empty()),
        "{r:?}"
    );
    let r = s
        .range(all().with_count_only())
        .await
        .expect("request failed");
    assert_eq!((r.kvs.len(), r.count), (0, 2));
    Ok(())
}

pub(super) async fn concurrent_increments_are_all_counted(f: &dyn Fixture) -> Outcome {
    let s = f.open().await;
    let start = put(&s, "n", "0").await;
    let add = async || {
        for _ in 0..10 {
            loop {
                let kv = s
                    .get("n")
                    .await
                    .expect("request failed")
                    .expect("the key is missing");
                let n: u32 = String::from_utf8_lossy(&kv.value)
                    .parse()
                    .expect("invalid number");
                let next = (n + 1).to_string();
                if s.update("n", kv.modified, next)
                    .await
                    .expect("request failed")
                    .is_some()
                {
                    break;
                }
            }
        }
    };
    futures::future::join_all((0..8).map(|_| add())).await;
    let kv = s
        .get("n")
        .await
        .expect("request failed")
        .expect("the key is missing");
    assert_eq!(
        (&kv.value[..], kv.modified),
        (&b"80"[..], Revision(start.0 + 80))
    );
    Ok(())
}
