use super::*;
use crate::{CompareOp, CompareTarget, RangeRequest, RangeResponse};
use std::collections::BTreeMap;

fn txn(s: &mut State, t: Txn) -> TxnResponse {
    match s
        .apply(&Command::Txn(t))
        .expect("a valid transaction was rejected")
    {
        ApplyResult::Txn(t) => t,
        other => panic!("{other:?}"),
    }
}

fn put(s: &mut State, k: &str, v: &str) -> Revision {
    txn(s, Txn::new().then(Put::new(k.to_owned(), v.to_owned()))).revision
}

fn names(r: &RangeResponse) -> Vec<(&str, &str)> {
    let text = |b| std::str::from_utf8(b).expect("invalid UTF-8");
    r.kvs
        .iter()
        .map(|kv| (text(&kv.key), text(&kv.value)))
        .collect()
}

/// Applies random operations, and compares every revision with a plain map kept for it.
#[test]
fn every_revision_matches_the_model_until_compacted() {
    let mut rng = luthier_env::Rng::new(5);
    let mut s = State::new();
    let mut model = BTreeMap::from([(1, BTreeMap::<String, String>::new())]);
    for i in 0..3000u64 {
        let mut now = model
            .last_key_value()
            .expect("the model is empty")
            .1
            .clone();
        let key = format!("k{:02}", rng.below(40));
        let at = match rng.below(12) {
            0 => {
                let to = format!("k{:02}", rng.below(40));
                let keys = KeyRange::Between(key.clone().into(), to.clone().into());
                now.retain(|k, _| !keys.contains(k.as_bytes()));
                txn(&mut s, Txn::new().then(Delete::new(keys))).revision
            }
            _ => {
                now.insert(key.clone(), i.to_string());
                put(&mut s, &key, &i.to_string())
            }
        };
        model.insert(at.0, now);
        if rng.below(100) == 0 {
            let to = s.compacted.0 + rng.below(at.0 - s.compacted.0 + 1);
            s.apply(&Command::Compact(Revision(to)))
                .expect("compaction failed");
            model.retain(|at, _| *at >= to);
        }
        s.prune(rng.below(8) as usize);
        if i % 500 == 499 {
            let loaded =
                State::load(s.save().map(Ok)).expect("failed to read back what was written");
            assert!(loaded.save().eq(s.save()));
            s = loaded;
        }
        if i % 10 == 0 {
            let mut key = || Bytes::from(format!("k{:02}", rng.below(40)));
            for keys in [
                KeyRange::all(),
                KeyRange::One(key()),
                KeyRange::Between(key(), key()),
            ] {
                for (at, then) in &model {
                    let r = s.range(&RangeRequest::new(keys.clone()).with_revision(Revision(*at)));
                    let then = then.iter().filter(|(k, _)| keys.contains(k.as_bytes()));
                    let then: Vec<_> = then.map(|(k, v)| (k.as_str(), v.as_str())).collect();
                    assert_eq!(
                        names(&r.expect("an uncompacted revision is not readable")),
                        then,
                        "{keys:?} at {at}"
                    );
                }
            }
        }
    }
    let now = s.revision;
    s.apply(&Command::Compact(now))
        .expect("request at the current revision failed");
    while s.prune(100) {}
    assert_eq!(s.history_bytes(), 0, "pruning left history behind");
    assert!(!s.versions.has_deleted());
    txn(&mut s, Txn::new().then(Delete::new(KeyRange::all())));
    assert_eq!(s.versions.live().bytes(), 0);
}

#[test]
fn txn_reads_see_its_writes_but_compares_do_not() {
    let mut s = State::new();
    let t = Txn::new()
        .then(Put::new("a", "1"))
        .then(RangeRequest::new("a"))
        .then(
            Txn::new()
                .when(Compare::modified("a", Revision(0)))
                .then(RangeRequest::new("a"))
                .otherwise(Put::new("b", "")),
        );
    let done = txn(&mut s, t);
    assert_eq!(done.revision, Revision(2));
    let [_, OpResponse::Range(r), OpResponse::Txn(inner)] = &done.responses[..] else {
        panic!("{done:?}");
    };
    assert_eq!(names(r), [("a", "1")]);
    assert!(inner.succeeded && inner.first_kv().is_some());
}

#[test]
fn failing_txn_changes_nothing() {
    let mut s = State::new();
    for bad in [
        Op::from(Put::new("b", "").with_ignore_value()),
        Op::from(Put::new("b", "").with_lease(LeaseId(9))),
        Op::from(RangeRequest::new("b").with_revision(Revision(99))),
        Op::from(Txn::new().then(Put::new("b", "").with_ignore_lease())),
    ] {
        let t = Txn::new().then(Put::new("a", "")).then(bad);
        s.apply(&Command::Txn(t))
            .expect_err("an invalid transaction was applied");
        assert_eq!(s.status(), State::new().status());
    }
}

#[test]
fn txn_without_effect_creates_no_revision() {
    let mut s = State::new();
    let t = Txn::new()
        .then(Delete::new("a"))
        .then(RangeRequest::new("a"));
    assert_eq!(txn(&mut s, t).revision, Revision(1));
}

#[test]
fn range_compare_must_hold_for_every_key() {
    let mut s = State::new();
    put(&mut s, "a1", "x");
    put(&mut s, "a2", "x");
    let mut ask =
        |keys, is, with| txn(&mut s, Txn::new().when(Compare::new(keys, is, with))).succeeded;
    let value = |v: &'static str| CompareTarget::Value(v.into());
    assert!(ask(KeyRange::prefix("a"), CompareOp::Equal, value("x")));
    assert!(ask(
        KeyRange::prefix("a"),
        CompareOp::Less,
        CompareTarget::Modified(Revision(4))
    ));
    assert!(!ask(
        KeyRange::prefix("a"),
        CompareOp::Greater,
        CompareTarget::Modified(Revision(2))
    ));
    assert!(
        !ask(KeyRange::prefix("b"), CompareOp::NotEqual, value("x")),
        "a value compare held for a missing key"
    );
    assert!(ask(
        KeyRange::prefix("b"),
        CompareOp::Equal,
        CompareTarget::Version(0)
    ));
}

#[test]
fn lease_expiry_deletes_its_keys_in_one_revision() {
    let mut s = State::new();
    let lease = LeaseId(7);
    s.apply(&Command::Grant(lease, 10, 0))
        .expect("lease grant failed");
    s.apply(&Command::Grant(lease, 10, 0))
        .expect_err("a duplicate lease ID was accepted");
    for k in ["a", "b", "c", "d"] {
        txn(&mut s, Txn::new().then(Put::new(k, "").with_lease(lease)));
    }
    put(&mut s, "a", "no lease any more");
    txn(
        &mut s,
        Txn::new().then(Put::new("b", "kept").with_ignore_lease()),
    );
    txn(&mut s, Txn::new().then(Delete::new("c")));
    let before = s.revision;
    s.apply(&Command::Expire(vec![(lease, 0), (LeaseId(8), 0)]))
        .expect("lease expiry failed");
    assert_eq!(s.revision, before.next());
    assert_eq!(
        names(
            &s.range(&RangeRequest::new(KeyRange::all()))
                .expect("request at the current revision failed")
        ),
        [("a", "no lease any more")]
    );
    assert!(s.leased.is_empty() && s.leases.is_empty());
    s.apply(&Command::Revoke(lease))
        .expect_err("an expired lease was revoked");
}

#[test]
fn range_honours_limit_total_and_count_only() {
    let mut s = State::new();
    for i in 0..10 {
        put(&mut s, &format!("k{i}"), "v");
    }
    put(&mut s, "k0", "w");
    for at in [Revision(11), Revision(12)] {
        let all = || RangeRequest::new(KeyRange::prefix("k")).with_revision(at);
        let r = s.range(&all().with_limit(3)).expect("range failed");
        assert_eq!(
            (r.kvs.len(), r.more, r.count, r.revision),
            (3, true, 4, Revision(12))
        );
        let r = s
            .range(&all().with_limit(3).with_total().with_keys_only())
            .expect("range failed");
        assert_eq!((r.count, r.kvs[0].value.len()), (10, 0));
        let r = s.range(&all().with_limit(10)).expect("range failed");
        assert_eq!((r.kvs.len(), r.more, r.count), (10, false, 10));
        let r = s.range(&all().with_count_only()).expect("range failed");
        assert_eq!((r.kvs.len(), r.more, r.count), (0, false, 10));
    }
}
