//! Contract tests for watches.

use super::{Fixture, NotOffered, Outcome, next, next_item};
use crate::{
    Delete, ErrorKind, EventKind, KeyRange, Put, Revision, Store, StoreExt, Txn, WatchRequest,
    WatchStream,
};
use std::{collections::BTreeMap, sync::Arc};

async fn watch(store: &Arc<dyn Store>, request: WatchRequest) -> WatchStream {
    store
        .watch(request)
        .await
        .expect("a valid watch was rejected")
}

pub(super) async fn a_watch_misses_nothing_after_it_returned(f: &dyn Fixture) -> Outcome {
    let s = f.open().await;
    s.put("a", "before").await.expect("write failed");
    let mut w = watch(&s, WatchRequest::new("a")).await;
    for i in 0..50 {
        let at = s.put("a", i.to_string()).await.expect("write failed");
        let seen = next(f, &mut w).await;
        assert_eq!((seen.revision, seen.events.len()), (at, 1));
        assert_eq!(seen.events[0].kv.value, i.to_string());
    }
    Ok(())
}

pub(super) async fn a_watch_begins_after_the_revision_it_names(f: &dyn Fixture) -> Outcome {
    let s = f.open().await;
    let mut all = vec![];
    for i in 0..5 {
        all.push(s.put("a", i.to_string()).await.expect("write failed"));
    }
    let mut w = watch(&s, WatchRequest::new("a").with_after(all[1])).await;
    all.push(s.put("a", "live").await.expect("write failed"));
    for at in &all[2..] {
        assert_eq!(
            next(f, &mut w).await.revision,
            *at,
            "events must arrive once and in order, history first"
        );
    }
    Ok(())
}

pub(super) async fn all_changes_of_a_revision_come_together(f: &dyn Fixture) -> Outcome {
    let s = f.open().await;
    s.put("k3", "").await.expect("write failed");
    let mut w = watch(&s, WatchRequest::new(KeyRange::prefix("k"))).await;
    let txn = Txn::new()
        .then(Put::new("k2", ""))
        .then(Put::new("k1", ""))
        .then(Delete::new("k3"));
    s.txn(txn).await.expect("write failed");
    let seen = next(f, &mut w).await;
    let mut keys: Vec<_> = seen.events.iter().map(|e| &e.kv.key[..]).collect();
    keys.sort_unstable();
    assert_eq!(keys, [b"k1", b"k2", b"k3"]);
    Ok(())
}

pub(super) async fn a_watch_sees_its_keys_alone(f: &dyn Fixture) -> Outcome {
    let s = f.open().await;
    let start = s.put("x", "").await.expect("write failed");
    let mut watches = vec![];
    for (keys, first) in [
        (KeyRange::one("b"), "b"),
        (KeyRange::prefix("b/"), "b/1"),
        (KeyRange::Between("b0".into(), "d".into()), "c"),
        (KeyRange::From("d".into()), "d"),
    ] {
        let live = watch(&s, WatchRequest::new(keys.clone())).await;
        watches.push((keys, first, live));
    }
    for k in ["a", "b", "b/1", "c", "d"] {
        s.put(k, "").await.expect("write failed");
    }
    for (keys, first, mut live) in watches {
        let mut old = watch(&s, WatchRequest::new(keys.clone()).with_after(start)).await;
        for w in [&mut live, &mut old] {
            assert_eq!(next(f, w).await.events[0].kv.key, first, "{keys:?}");
        }
    }
    Ok(())
}

pub(super) async fn a_deletion_tells_key_and_revision(f: &dyn Fixture) -> Outcome {
    let s = f.open().await;
    let created = s.put("k", "v").await.expect("write failed");
    let mut w = watch(&s, WatchRequest::new("k").with_prev()).await;
    s.delete("k").await.expect("write failed");
    let seen = next(f, &mut w).await;
    let event = &seen.events[0];
    assert_eq!(
        (event.kind, &event.kv.key[..]),
        (EventKind::Delete, &b"k"[..])
    );
    assert_eq!(
        (seen.revision, event.kv.modified),
        (created.next(), created.next())
    );
    assert_eq!(event.prev.as_ref().map(|kv| &kv.value[..]), Some(&b"v"[..]));
    Ok(())
}

pub(super) async fn previous_values_come_if_asked_for(f: &dyn Fixture) -> Outcome {
    let s = f.open().await;
    let mut with = watch(&s, WatchRequest::new("k").with_prev()).await;
    let mut without = watch(&s, WatchRequest::new("k")).await;
    for (value, prev) in [("1", None), ("2", Some("1"))] {
        s.put("k", value).await.expect("write failed");
        let (with, without) = (next(f, &mut with).await, next(f, &mut without).await);
        let seen = with.events[0].prev.as_ref().map(|kv| &kv.value[..]);
        assert_eq!(seen, prev.map(str::as_bytes));
        assert_eq!(with.events[0].is_create(), prev.is_none());
        assert!(
            without.events[0].prev.is_none(),
            "an unrequested previous value was returned"
        );
    }
    Ok(())
}

pub(super) async fn a_watch_from_compacted_history_is_refused(f: &dyn Fixture) -> Outcome {
    let s = f.open().await;
    let old = s.put("a", "1").await.expect("write failed");
    s.put("a", "2").await.expect("write failed");
    let oldest = s.put("a", "3").await.expect("write failed");
    let last = s.put("a", "4").await.expect("write failed");
    s.compact(oldest).await.expect("compaction failed");
    let error = match s.watch(WatchRequest::new("a").with_after(old)).await {
        Err(e) => e,
        // A remote store may report the error in the stream, but before any event.
        Ok(mut w) => match next_item(f, &mut w).await {
            Some(Err(e)) => e,
            other => panic!("the watch skipped compacted changes: {other:?}"),
        },
    };
    assert_eq!(error.kind(), &ErrorKind::Compacted { oldest });
    let mut w = watch(&s, WatchRequest::new("a").with_after(oldest)).await;
    assert_eq!(
        next(f, &mut w).await.revision,
        last,
        "changes after the compacted revision must be retained"
    );
    Ok(())
}

/// Readers list and then watch during concurrent writes. Each reader's cache must end up equal to
/// the store.
pub(super) async fn list_then_watch_gives_every_state(f: &dyn Fixture) -> Outcome {
    let s = f.open().await;
    const WRITES: usize = 60;
    let write = async |n: usize| {
        for i in 0..WRITES {
            let key = format!("k{}", (i * 7 + n) % 10);
            if i % 4 == 3 {
                s.delete(key).await.expect("write failed");
            } else {
                s.put(key, format!("{n}/{i}")).await.expect("write failed");
            }
        }
        Revision(0)
    };
    let read = async |n: usize| {
        for _ in 0..n * 9 {
            s.get("k1").await.expect("read failed"); // start partway through the writes
        }
        let (from, kvs) = s.list("k").await.expect("read failed");
        let mut cache: BTreeMap<_, _> = kvs.into_iter().map(|kv| (kv.key.clone(), kv)).collect();
        let mut w = watch(
            &s,
            WatchRequest::new(KeyRange::prefix("k"))
                .with_after(from)
                .with_prev(),
        )
        .await;
        let mut last = from;
        while !cache.contains_key(&b"k-end"[..]) {
            let seen = next(f, &mut w).await;
            assert!(seen.revision > last, "{} after {last}", seen.revision);
            last = seen.revision;
            for e in seen.events {
                assert_eq!(
                    e.prev.as_ref(),
                    cache.get(&e.kv.key),
                    "the watch missed a change"
                );
                match e.kind {
                    EventKind::Put => cache.insert(e.kv.key.clone(), e.kv),
                    EventKind::Delete => cache.remove(&e.kv.key),
                };
            }
        }
        let now = s.list("k").await.expect("read failed").1;
        assert_eq!(cache.into_values().collect::<Vec<_>>(), now);
        last
    };
    let writers = async {
        futures::future::join_all((0..4).map(write)).await;
        s.put("k-end", "").await.expect("write failed")
    };
    let (end, seen) =
        futures::future::join(writers, futures::future::join_all((0..4).map(read))).await;
    assert!(seen.iter().all(|last| *last == end));
    Ok(())
}

pub(super) async fn progress_says_how_far_a_watch_has_seen(f: &dyn Fixture) -> Outcome {
    let s = f.open().await;
    let mut w = watch(&s, WatchRequest::new("a").with_progress()).await;
    let one = s.put("a", "").await.expect("write failed");
    let two = s.put("b", "").await.expect("write failed");
    if let Err(e) = s.progress().await {
        assert_eq!(e.kind(), &ErrorKind::Unsupported);
        return Err(NotOffered("progress"));
    }
    let first = next(f, &mut w).await;
    assert_eq!(
        (first.revision, first.events.len()),
        (one, 1),
        "events must precede the progress notification"
    );
    let then = next(f, &mut w).await;
    assert!(then.events.is_empty() && then.revision >= two, "{then:?}");
    Ok(())
}
