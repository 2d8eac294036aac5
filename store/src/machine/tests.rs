use super::*;
use crate::{Delete, Event, KeyValue, Op, Put, Txn};
use futures::{FutureExt, StreamExt};

fn write(m: &StateMachine, ops: impl IntoIterator<Item = Op>) -> Revision {
    let txn = ops.into_iter().fold(Txn::new(), Txn::then);
    match m.apply(&Command::Txn(txn)).expect("a good transaction") {
        ApplyResult::Txn(t) => t.revision,
        ApplyResult::Done(_) => unreachable!("a transaction's answer"),
    }
}

fn put(m: &StateMachine, k: &'static str) -> Revision {
    write(m, [Put::new(k, "v").into()])
}

fn compact(m: &StateMachine, to: Revision) {
    m.apply(&Command::Compact(to)).expect("in range");
}

/// What the watch has ready, by revision and number of events.
fn ready(w: &mut WatchStream) -> Vec<(u64, usize)> {
    let mut seen = vec![];
    while let Some(item) = w.next().now_or_never() {
        let changes = item.expect("it goes on").expect("no error");
        seen.push((changes.revision.0, changes.events.len()));
    }
    seen
}

#[test]
fn one_item_has_all_changes_of_one_revision_to_the_keys_watched() {
    let m = StateMachine::default();
    let mut w = m
        .watch(WatchRequest::new(KeyRange::prefix("a")).with_prev())
        .expect("watches");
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
        .expect("watches");
    let last = old
        .next()
        .now_or_never()
        .flatten()
        .expect("there")
        .expect("no error");
    assert_eq!(
        last.events[0].prev.as_ref().map(|kv| kv.modified),
        Some(Revision(2))
    );
}

#[test]
fn a_slow_watch_is_told_and_a_quiet_one_is_not() {
    let m = StateMachine::default();
    let mut slow = m.watch(WatchRequest::new("a")).expect("watches");
    let mut quiet = m.watch(WatchRequest::new("b")).expect("watches");
    put(&m, "a");
    let last = put(&m, "a");
    compact(&m, last);
    while m.prune(10) {}
    let told = slow
        .next()
        .now_or_never()
        .flatten()
        .expect("told")
        .expect_err("too slow");
    assert_eq!(told.kind(), &ErrorKind::Compacted { oldest: last });
    assert!(slow.next().now_or_never().expect("ended").is_none());
    put(&m, "b");
    assert_eq!(ready(&mut quiet), [(4, 1)]);
    assert!(
        m.watch(WatchRequest::new("b").with_after(Revision(2)))
            .is_err()
    );
    assert!(m.watch(WatchRequest::new("b").with_after(last)).is_ok());
}

#[test]
fn a_watch_reads_a_long_history_in_pieces() {
    let m = StateMachine::default();
    for i in 0..5000 {
        put(&m, if i % 2500 == 0 { "a" } else { "b" });
    }
    let mut w = m
        .watch(WatchRequest::new("a").with_after(Revision(1)))
        .expect("watches");
    let mut seen = vec![];
    while seen.len() < 2 {
        seen.extend(ready(&mut w)); // pending and woken at once between pieces
    }
    assert_eq!(seen, [(2, 1), (2502, 1)]);
    let mut w = m
        .watch(WatchRequest::new("b").with_after(Revision(1)))
        .expect("watches");
    assert_eq!(ready(&mut w).len(), 4998);
}

#[test]
fn progress_comes_after_all_that_was_before() {
    let m = StateMachine::default();
    let mut w = m
        .watch(WatchRequest::new("a").with_progress())
        .expect("watches");
    let mut without = m.watch(WatchRequest::new("a")).expect("watches");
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
    let mut w = m.watch(request.with_progress()).expect("watches");
    m.progress();
    assert_eq!(ready(&mut w), []);
    put(&m, "b");
    m.progress();
    assert_eq!(ready(&mut w), [(2, 0)]);
}

#[test]
fn a_watch_of_the_future_waits_for_it() {
    let m = StateMachine::default();
    let mut w = m
        .watch(WatchRequest::new("a").with_after(Revision(3)))
        .expect("watches");
    for _ in 0..3 {
        put(&m, "a");
    }
    assert_eq!(ready(&mut w), [(4, 1)]);
}

#[test]
fn a_state_that_takes_the_place_of_another_leaves_no_gap() {
    let (behind, ahead) = (StateMachine::default(), StateMachine::default());
    let watch = |after| behind.watch(WatchRequest::new("a").with_after(Revision(after)));
    let (mut seen, mut later) = (watch(1).expect("watches"), watch(4).expect("watches"));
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
    let mut newer = watch(oldest.0).expect("watches");
    behind.replace(ahead.state());
    let told = seen.next().now_or_never().flatten().expect("told");
    let told = told.expect_err("it missed two revisions");
    assert_eq!(told.kind(), &ErrorKind::Compacted { oldest });
    assert_eq!(ready(&mut newer), [(8, 1)]);
}

#[test]
fn the_end_comes_after_what_was_written() {
    let m = StateMachine::default();
    let mut w = m.watch(WatchRequest::new("a")).expect("watches");
    put(&m, "a");
    m.end(Error::new(ErrorKind::Unavailable, "watch"));
    assert!(w.next().now_or_never().flatten().expect("written").is_ok());
    assert!(w.next().now_or_never().flatten().expect("told").is_err());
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
fn the_compacted_revision_is_told_without_previous_values_to_those_who_ask() {
    let m = StateMachine::default();
    put(&m, "a");
    put(&m, "b");
    let at = write(&m, [Put::new("b", "new").into(), Delete::new("a").into()]);
    let mut slow = watch_at_compaction(&m, at).expect("watches");
    let later = put(&m, "b");
    compact(&m, at);
    while m.prune(10) {}
    let restored = StateMachine::new(State::load(m.state().save().map(Ok)).expect("whole"));
    assert_eq!(ready(&mut slow), [(at.0, 2), (later.0, 1)]);
    for m in [m, restored] {
        let mut w = watch_at_compaction(&m, at).expect("watches");
        let mut next = || {
            w.next()
                .now_or_never()
                .flatten()
                .expect("ready")
                .expect("no error")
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
        let too_old = watch_at_compaction(&m, before).err().expect("gone");
        assert_eq!(too_old.kind(), &ErrorKind::Compacted { oldest: before });
        let plain = m.watch(WatchRequest::new("a").with_after(before));
        assert_eq!(
            plain.err().expect("gone").kind(),
            &ErrorKind::Compacted { oldest: at }
        );
    }
}

#[test]
fn a_compacted_revision_that_is_very_large_or_was_skipped_is_refused() {
    let m = StateMachine::default();
    let small = put(&m, "a");
    compact(&m, small);
    let mut skipped = m.state();
    skipped.skip(1);
    let large = write(&m, (0..5000).map(|n| Put::new(format!("k{n}"), "").into()));
    compact(&m, large);
    for m in [m, StateMachine::new(skipped)] {
        let refused = watch_at_compaction(&m, large).err().expect("not kept");
        assert_eq!(refused.kind(), &ErrorKind::Compacted { oldest: large });
    }
}
