use super::{Fixture, NotOffered, Outcome, item, next};
use crate::{
    Delete, ErrorKind, EventKind, KeyRange, Put, Revision, Store, StoreExt, Txn, WatchRequest,
    WatchStream,
};
use std::{collections::BTreeMap, sync::Arc};

async fn watch(store: &Arc<dyn Store>, request: WatchRequest) -> WatchStream {
    store.watch(request).await.expect("a good watch")
}

pub(super) async fn a_watch_misses_nothing_after_it_returned(f: &dyn Fixture) -> Outcome {
    let s = f.open().await;
    s.put("a", "before").await.expect("writes");
    let mut w = watch(&s, WatchRequest::new("a")).await;
    for i in 0..50 {
        let at = s.put("a", i.to_string()).await.expect("writes");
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
        all.push(s.put("a", i.to_string()).await.expect("writes"));
    }
    let mut w = watch(&s, WatchRequest::new("a").with_after(all[1])).await;
    all.push(s.put("a", "live").await.expect("writes"));
    for at in &all[2..] {
        assert_eq!(
            next(f, &mut w).await.revision,
            *at,
            "each once, in order, the old before the new"
        );
    }
    Ok(())
}

pub(super) async fn all_changes_of_a_revision_come_together(f: &dyn Fixture) -> Outcome {
    let s = f.open().await;
    s.put("k3", "").await.expect("writes");
    let mut w = watch(&s, WatchRequest::new(KeyRange::prefix("k"))).await;
    let txn = Txn::new()
        .then(Put::new("k2", ""))
        .then(Put::new("k1", ""))
        .then(Delete::new("k3"));
    s.txn(txn).await.expect("writes");
    let seen = next(f, &mut w).await;
    let mut keys: Vec<_> = seen.events.iter().map(|e| &e.kv.key[..]).collect();
    keys.sort_unstable();
    assert_eq!(keys, [b"k1", b"k2", b"k3"]);
    Ok(())
}

pub(super) async fn a_watch_sees_its_keys_alone(f: &dyn Fixture) -> Outcome {
    let s = f.open().await;
    let start = s.put("x", "").await.expect("writes");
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
        s.put(k, "").await.expect("writes");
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
    let made = s.put("k", "v").await.expect("writes");
    let mut w = watch(&s, WatchRequest::new("k").with_prev()).await;
    s.delete("k").await.expect("writes");
    let seen = next(f, &mut w).await;
    let event = &seen.events[0];
    assert_eq!(
        (event.kind, &event.kv.key[..]),
        (EventKind::Delete, &b"k"[..])
    );
    assert_eq!(
        (seen.revision, event.kv.modified),
        (made.next(), made.next())
    );
    assert_eq!(event.prev.as_ref().map(|kv| &kv.value[..]), Some(&b"v"[..]));
    Ok(())
}

pub(super) async fn previous_values_come_if_asked_for(f: &dyn Fixture) -> Outcome {
    let s = f.open().await;
    let mut with = watch(&s, WatchRequest::new("k").with_prev()).await;
    let mut without = watch(&s, WatchRequest::new("k")).await;
    for (value, prev) in [("1", None), ("2", Some("1"))] {
        s.put("k", value).await.expect("writes");
        let (with, without) = (next(f, &mut with).await, next(f, &mut without).await);
        let seen = with.events[0].prev.as_ref().map(|kv| &kv.value[..]);
        assert_eq!(seen, prev.map(str::as_bytes));
        assert_eq!(with.events[0].is_create(), prev.is_none());
        assert!(without.events[0].prev.is_none(), "nobody asked");
    }
    Ok(())
}

pub(super) async fn a_watch_from_compacted_history_is_refused(f: &dyn Fixture) -> Outcome {
    let s = f.open().await;
    let old = s.put("a", "1").await.expect("writes");
    s.put("a", "2").await.expect("writes");
    let oldest = s.put("a", "3").await.expect("writes");
    let last = s.put("a", "4").await.expect("writes");
    s.compact(oldest).await.expect("compacts");
    let refused = match s.watch(WatchRequest::new("a").with_after(old)).await {
        Err(e) => e,
        // a store across a network may learn it a little later, but before any change
        Ok(mut w) => match item(f, &mut w).await {
            Some(Err(e)) => e,
            other => panic!("changes were left out: {other:?}"),
        },
    };
    assert_eq!(refused.kind(), &ErrorKind::Compacted { oldest });
    let mut w = watch(&s, WatchRequest::new("a").with_after(oldest)).await;
    assert_eq!(
        next(f, &mut w).await.revision,
        last,
        "what follows the compacted revision is kept"
    );
    Ok(())
}

/// Readers list and watch while writers write; what each reader makes of it is what the store has in the end.
pub(super) async fn list_then_watch_gives_every_state(f: &dyn Fixture) -> Outcome {
    let s = f.open().await;
    const WRITES: usize = 60;
    let write = async |n: usize| {
        for i in 0..WRITES {
            let key = format!("k{}", (i * 7 + n) % 10);
            if i % 4 == 3 {
                s.delete(key).await.expect("writes");
            } else {
                s.put(key, format!("{n}/{i}")).await.expect("writes");
            }
        }
        Revision(0)
    };
    let read = async |n: usize| {
        for _ in 0..n * 9 {
            s.get("k1").await.expect("reads"); // begins somewhere in the middle
        }
        let (from, kvs) = s.list("k").await.expect("reads");
        let mut have: BTreeMap<_, _> = kvs.into_iter().map(|kv| (kv.key.clone(), kv)).collect();
        let mut w = watch(
            &s,
            WatchRequest::new(KeyRange::prefix("k"))
                .with_after(from)
                .with_prev(),
        )
        .await;
        let mut last = from;
        while !have.contains_key(&b"k-end"[..]) {
            let seen = next(f, &mut w).await;
            assert!(seen.revision > last, "{} after {last}", seen.revision);
            last = seen.revision;
            for e in seen.events {
                assert_eq!(
                    e.prev.as_ref(),
                    have.get(&e.kv.key),
                    "a change between was missed"
                );
                match e.kind {
                    EventKind::Put => have.insert(e.kv.key.clone(), e.kv),
                    EventKind::Delete => have.remove(&e.kv.key),
                };
            }
        }
        let now = s.list("k").await.expect("reads").1;
        assert_eq!(have.into_values().collect::<Vec<_>>(), now);
        last
    };
    let writers = async {
        futures::future::join_all((0..4).map(write)).await;
        s.put("k-end", "").await.expect("writes")
    };
    let (end, seen) =
        futures::future::join(writers, futures::future::join_all((0..4).map(read))).await;
    assert!(seen.iter().all(|last| *last == end));
    Ok(())
}

pub(super) async fn progress_says_how_far_a_watch_has_seen(f: &dyn Fixture) -> Outcome {
    let s = f.open().await;
    let mut w = watch(&s, WatchRequest::new("a").with_progress()).await;
    let one = s.put("a", "").await.expect("writes");
    let two = s.put("b", "").await.expect("writes");
    if let Err(e) = s.progress().await {
        assert_eq!(e.kind(), &ErrorKind::Unsupported);
        return Err(NotOffered("progress"));
    }
    let first = next(f, &mut w).await;
    assert_eq!(
        (first.revision, first.events.len()),
        (one, 1),
        "changes come before progress"
    );
    let then = next(f, &mut w).await;
    assert!(then.events.is_empty() && then.revision >= two, "{then:?}");
    Ok(())
}
