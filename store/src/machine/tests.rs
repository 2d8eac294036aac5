use super::*;
use crate::{Delete, Event, KeyValue, Op, Put, Txn};
use futures::{FutureExt, StreamExt};

fn write(m: &StateMachine, ops: impl IntoIterator<Item = Op>) -> Revision {
    let txn = ops.into_iter().fold(Txn::new(), Txn::then);
    match m
        .apply(&Command::Txn(txn))
        .expect("a valid transaction was rejected")
    {
        ApplyResult::Txn(t) => t.revision,
        ApplyResult::Done(_) => unreachable!("a transaction returns a transaction response"),
    }
}

fn put(m: &StateMachine, k: &'static str) -> Revision {
    write(m, [Put::new(k, "v").into()])
}

fn compact(m: &StateMachine, to: Revision) {
    m.apply(&Command::Compact(to)).expect("compaction failed");
}

/// Drains the ready items of a watch, as pairs of revision and event count.
fn ready(w: &mut WatchStream) -> Vec<(u64, usize)> {
    let mut seen = vec![];
    while let Some(item) = w.next().now_or_never() {
        let changes = item
            .expect("the watch ended")
            .expect("the watch returned an error");
        seen.push((changes.revision.0, changes.events.len()));
    }
    seen
}

#[test]
fn watch_item_has_all_matching_changes_of_one_revision() {
    let m = StateMachine::default();
    let mut w = m
        .watch(WatchRequest::new(KeyRange::prefix("a")).with_prev())
        .expect("watch failed");
    write(
        &m,
        [
            Put::new("a1", "").into(),
            Put::new("b", "").into(),
            Put::new("a2", "").into(),
        ],
    );
    put(&m, "b");
    write(&m, [Delete::new(KeyRange::all()).into()]);
    assert_eq!(ready(&mut w), [(2, 2), (4, 2)]);
    let mut old = m
        .watch(WatchRequest::new("a1").with_after(Revision(2)).with_prev())
        .expect("watch failed");
    let last = old
        .next()
        .now_or_never()
        .flatten()
        .expect("the watch has no item ready")
        .expect("the watch returned an error");
    assert_eq!(
        last.events[0].prev.as_ref().map(|kv| kv.modified),
        Some(Revision(2))
    );
}

#[test]
fn compaction_fails_a_slow_watch_but_not_an_idle_one() {
    let m = StateMachine::default();
    let mut slow = m.watch(WatchRequest::new("a")).expect("watch failed");
    let mut idle = m.watch(WatchRequest::new("b")).expect("watch failed");
    put(&m, "a");
    let last = put(&m, "a");
    compact(&m, last);
    while m.prune(10) {}
    let received = slow
        .next()
        .now_or_never()
        .flatten()
        .expect("the watch has no item ready")
        .expect_err("the slow watch did not fail");
    assert_eq!(received.kind(), &ErrorKind::Compacted { oldest: last });
    assert!(
        slow.next()
            .now_or_never()
            .expect("the watch did not end")
            .is_none()
    );
    put(&m, "b");
    assert_eq!(ready(&mut idle), [(4, 1)]);
    assert!(
        m.watch(WatchRequest::new("b").with_after(Revision(2)))
            .is_err()
    );
    assert!(m.watch(WatchRequest::new("b").with_after(last)).is_ok());
}

#[test]
fn watch_reads_a_long_history_in_batches() {
    let m = StateMachine::default();
    for i in 0..5000 {
        put(&m, if i % 2500 == 0 { "a" } else { "b" });
    }
    let mut w = m
        .watch(WatchRequest::new("a").with_after(Revision(1)))
        .expect("watch failed");
    let mut seen = vec![];
    while seen.len() < 2 {
        seen.extend(ready(&mut w)); // the watch yields between batches
    }
    assert_eq!(seen, [(2, 1), (2502, 1)]);
    let mut w = m
        .watch(WatchRequest::new("b").with_after(Revision(1)))
        .expect("watch failed");
    assert_eq!(ready(&mut w).len(), 4998);
}

#[test]
fn progress_follows_all_earlier_events() {
    let m = StateMachine::default();
    let mut w = m
        .watch(WatchRequest::new("a").with_progress())
        .expect("watch failed");
    let mut without = m.watch(WatchRequest::new("a")).expect("watch failed");
    put(&m, "a");
    put(&m, "b");
    m.progress();
    assert_eq!(ready(&mut w), [(2, 1), (3, 0)]);
    assert_eq!(ready(&mut without), [(2, 1)]);
}

#[test]
fn progress_is_never_before_the_beginning_of_a_watch() {
    let m = StateMachine::default();
    let request = WatchRequest::new("a").with_after(Revision(2));
    let mut w = m.watch(request.with_progress()).expect("watch failed");
    m.progress();
    assert_eq!(ready(&mut w), []);
    put(&m, "b");
    m.progress();
    assert_eq!(ready(&mut w), [(2, 0)]);
}

#[test]
fn watch_from_a_future_revision_waits_for_it() {
    let m = StateMachine::default();
    let mut w = m
        .watch(WatchRequest::new("a").with_after(Revision(3)))
        .expect("watch failed");
    for _ in 0..3 {
        put(&m, "a");
    }
    assert_eq!(ready(&mut w), [(4, 1)]);
}

#[test]
fn replacing_the_state_leaves_no_gap_in_watches() {
    let (behind, ahead) = (StateMachine::default(), StateMachine::default());
    let watch = |after| behind.watch(WatchRequest::new("a").with_after(Revision(after)));
    let (mut seen, mut later) = (
        watch(1).expect("watch failed"),
        watch(4).expect("watch failed"),
    );
    put(&behind, "a");
    assert_eq!(ready(&mut seen), [(2, 1)]);
    for _ in 0..4 {
        put(&ahead, "a");
    }
    behind.replace(ahead.state());
    assert_eq!(ready(&mut seen), [(3, 1), (4, 1), (5, 1)]);
    assert_eq!(ready(&mut later), [(5, 1)]);
    put(&ahead, "a");
    let oldest = put(&ahead, "a");
    compact(&ahead, oldest);
    put(&ahead, "a");
    let mut newer = watch(oldest.0).expect("watch failed");
    behind.replace(ahead.state());
    let received = seen
        .next()
        .now_or_never()
        .flatten()
        .expect("the watch has no item ready");
    let received = received.expect_err("the watch skipped two revisions without an error");
    assert_eq!(received.kind(), &ErrorKind::Compacted { oldest });
    assert_eq!(ready(&mut newer), [(8, 1)]);
}

#[test]
fn ended_watch_yields_pending_events_before_the_error() {
    let m = StateMachine::default();
    let mut w = m.watch(WatchRequest::new("a")).expect("watch failed");
    put(&m, "a");
    m.end(Error::new(ErrorKind::Unavailable, "watch"));
    assert!(
        w.next()
            .now_or_never()
            .flatten()
            .expect("the watch has no item ready")
            .is_ok()
    );
    assert!(
        w.next()
            .now_or_never()
            .flatten()
            .expect("the watch has no item ready")
            .is_err()
    );
    assert!(m.watch(WatchRequest::new("a")).is_err());
    drop(w);
    assert!(m.lock().watchers.is_empty());
}

fn watch_at_compaction(m: &StateMachine, first: Revision) -> Result<WatchStream> {
    let mut request = WatchRequest::new(KeyRange::all()).with_after(Revision(first.0 - 1));
    request.at_compaction = true;
    m.watch(request.with_prev())
}

#[test]
fn watch_at_compaction_yields_that_revision_without_previous_values() {
    let m = StateMachine::default();
    put(&m, "a");
    put(&m, "b");
    let at = write(&m, [Put::new("b", "new").into(), Delete::new("a").into()]);
    let mut slow = watch_at_compaction(&m, at).expect("watch failed");
    let later = put(&m, "b");
    compact(&m, at);
    while m.prune(10) {}
    let restored =
        StateMachine::new(State::load(m.state().save().map(Ok)).expect("failed to load the state"));
    assert_eq!(ready(&mut slow), [(at.0, 2), (later.0, 1)]);
    for m in [m, restored] {
        let mut w = watch_at_compaction(&m, at).expect("watch failed");
        let mut next = || {
            w.next()
                .now_or_never()
                .flatten()
                .expect("the watch has no item ready")
                .expect("the watch returned an error")
                .events
        };
        let new = KeyValue::new("b", "new", at).with_history(Revision(at.0 - 1), 2);
        assert_eq!(
            next(),
            [
                Event::put(new.clone(), None),
                Event::delete("a".into(), at, None)
            ]
        );
        assert_eq!(next()[0].prev, Some(new));

        let before = Revision(at.0 - 1);
        let too_old = watch_at_compaction(&m, before)
            .err()
            .expect("a watch on compacted history was accepted");
        assert_eq!(too_old.kind(), &ErrorKind::Compacted { oldest: before });
        let plain = m.watch(WatchRequest::new("a").with_after(before));
        assert_eq!(
            plain
                .err()
                .expect("a watch on compacted history was accepted")
                .kind(),
            &ErrorKind::Compacted { oldest: at }
        );
    }
}

#[test]
fn watch_at_compaction_is_rejected_for_a_huge_or_skipped_revision() {
    let m = StateMachine::default();
    let small = put(&m, "a");
    compact(&m, small);
    let mut skipped = m.state();
    skipped.skip(1);
    let large = write(&m, (0..5000).map(|n| Put::new(format!("k{n}"), "").into()));
    compact(&m, large);
    for m in [m, StateMachine::new(skipped)] {
        let refused = watch_at_compaction(&m, large)
            .err()
            .expect("a watch on discarded changes was accepted");
        assert_eq!(refused.kind(), &ErrorKind::Compacted { oldest: large });
    }
}
