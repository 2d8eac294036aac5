use super::{history::*, *};
use luthier_store::{
    Changes, Delete, Error, ErrorKind, Event, KeyRange, KeyValue, OpResponse, Put, RangeRequest,
    RangeResponse, Revision, Txn, TxnResponse, WatchRequest,
};

fn put(value: &str) -> Request {
    Request::Txn(Txn::new().then(Put::new("k", value.to_owned())))
}

fn done(revision: u64) -> Response {
    let put = vec![OpResponse::Put(None)];
    Response::Txn(TxnResponse::new(true, Revision(revision), put))
}

fn read() -> Request {
    Request::Range(RangeRequest::new("k"))
}

/// Returns a range response with the first version of `k`.
fn found(revision: u64, value: &str, at: u64) -> Response {
    let kv = KeyValue::new("k", value.to_owned(), Revision(at));
    Response::Range(RangeResponse::new(Revision(revision), vec![kv]))
}

fn check_operations(
    operations: Vec<(Request, u64, Option<(u64, Response)>)>,
) -> Result<usize, String> {
    let new = |(request, began, ended)| {
        let mut operation = Operation::new("c", began, request);
        operation.ended = ended;
        operation
    };
    let history = History {
        operations: operations.into_iter().map(new).collect(),
        ..History::default()
    };
    let result = check(&history).map(|l| l.found());
    result.map_err(|e| e.to_string())
}

#[test]
fn checker_accepts_only_linearizable_histories() {
    let nothing = || Response::Range(RangeResponse::new(Revision(1), vec![]));
    let good = check_operations(vec![
        (put("a"), 1, Some((5, done(2)))),
        (read(), 2, Some((3, nothing()))),
        (read(), 2, Some((4, found(2, "a", 2)))),
    ]);
    assert_eq!(
        good,
        Ok(0),
        "a write may be visible before it is acknowledged"
    );
    let stale = check_operations(vec![
        (put("a"), 1, Some((2, done(2)))),
        (read(), 3, Some((4, nothing()))),
    ]);
    assert!(stale.is_err(), "a stale read was accepted");
    let back = check_operations(vec![
        (put("a"), 1, Some((9, done(2)))),
        (read(), 2, Some((3, found(2, "a", 2)))),
        (read(), 4, Some((5, nothing()))),
    ]);
    assert!(back.is_err(), "a non-monotonic read was accepted");
    let early = check_operations(vec![
        (read(), 1, Some((2, found(2, "a", 2)))),
        (put("a"), 3, Some((4, done(2)))),
    ]);
    assert!(early.is_err(), "a read before its write was accepted");
    let wrong = check_operations(vec![
        (put("a"), 1, Some((2, done(2)))),
        (read(), 3, Some((4, found(2, "b", 2)))),
    ]);
    assert!(
        wrong.is_err(),
        "a value that was never written was accepted"
    );
    let both = check_operations(vec![
        (put("a"), 1, Some((2, done(2)))),
        (put("b"), 1, Some((2, done(2)))),
    ]);
    assert!(both.is_err(), "two writes at one revision were accepted");
}

#[test]
fn write_with_unknown_outcome_takes_effect_at_most_once() {
    let after = |response| {
        check_operations(vec![
            (put("a"), 1, None),
            (put("b"), 1, None),
            (read(), 3, Some((4, response))),
        ])
    };
    assert_eq!(after(found(2, "b", 2)), Ok(1));
    let again = |revision| {
        let kv = KeyValue::new("k", "a", Revision(revision));
        let kv = kv.with_history(Revision(2), revision - 1);
        Response::Range(RangeResponse::new(Revision(revision), vec![kv]))
    };
    assert_eq!(after(again(3)), Ok(2), "both writes may have taken effect");
    assert!(after(again(4)).is_err(), "a write took effect twice");
    let rejected = Error::new(ErrorKind::Unavailable, "write");
    let rejected = check_operations(vec![
        (put("a"), 1, Some((2, Response::Refused(rejected)))),
        (read(), 3, Some((4, found(2, "a", 2)))),
    ]);
    assert!(rejected.is_err(), "a rejected write took effect");
    let late = check_operations(vec![
        (read(), 1, Some((2, found(2, "a", 2)))),
        (put("a"), 3, None),
    ]);
    assert!(late.is_err(), "a read before its write was accepted");
}

/// Returns a history, with its watch items, that writes `a` and `b` together, then updates and
/// deletes `a`.
fn changes() -> (History, Vec<Changes>) {
    let two = Txn::new().then(Put::new("a", "1")).then(Put::new("b", "1"));
    let both = TxnResponse::new(true, Revision(2), vec![OpResponse::Put(None); 2]);
    let again = Txn::new().then(Put::new("a", "2"));
    let gone = Txn::new().then(Delete::new(KeyRange::one("a")));
    let deleted = TxnResponse::new(true, Revision(4), vec![OpResponse::Delete(1, vec![])]);
    let call = |began, txn, response| {
        Operation::new("c", began, Request::Txn(txn)).with_answer(began + 1, response)
    };
    let history = History {
        operations: vec![
            call(1, two, Response::Txn(both)),
            call(3, again, done(3)),
            call(5, gone, Response::Txn(deleted)),
        ],
        ..History::default()
    };
    let first = |key: &'static str| KeyValue::new(key, "1", Revision(2));
    let second = KeyValue::new("a", "2", Revision(3)).with_history(Revision(2), 2);
    let seen = vec![
        Changes::new(
            Revision(2),
            vec![Event::put(first("a"), None), Event::put(first("b"), None)],
        ),
        Changes::new(
            Revision(3),
            vec![Event::put(second.clone(), Some(first("a")))],
        ),
        Changes::new(
            Revision(4),
            vec![Event::delete("a".into(), Revision(4), Some(second))],
        ),
        Changes::new(Revision(4), vec![]),
    ];
    (history, seen)
}

fn watched(change: impl FnOnce(&mut Vec<Changes>)) -> Result<(), Violation> {
    let (mut history, mut seen) = changes();
    change(&mut seen);
    let request = WatchRequest::new(KeyRange::all())
        .with_prev()
        .with_progress();
    let mut watch = WatchHistory::new("w", request.with_after(Revision(1)));
    watch.seen = seen
        .into_iter()
        .map(|c| (9, Observation::Changes(c)))
        .collect();
    history.watched.push(watch);
    check(&history).map(drop)
}

#[test]
fn checker_rejects_missing_duplicate_reordered_and_split_watch_items() {
    assert_eq!(watched(|_| {}), Ok(()));
    assert_eq!(
        watched(|seen| seen.truncate(2)),
        Ok(()),
        "a prefix is valid"
    );
    let faults: [(&str, fn(&mut Vec<Changes>)); 9] = [
        ("left out", |seen| drop(seen.remove(1))),
        ("left out before progress", |seen| drop(seen.remove(2))),
        ("twice", |seen| seen.insert(1, seen[0].clone())),
        ("out of order", |seen| seen.swap(1, 2)),
        ("half a revision", |seen| drop(seen[0].events.pop())),
        ("in two parts", |seen| {
            let b = seen[0].events.split_off(1);
            seen.insert(1, Changes::new(Revision(2), b));
        }),
        ("no previous value", |seen| seen[1].events[0].prev = None),
        ("progress too early", |seen| {
            seen.insert(1, Changes::new(Revision(3), vec![]));
        }),
        ("progress beyond all", |seen| {
            seen.push(Changes::new(Revision(5), vec![]));
        }),
    ];
    for (fault, change) in faults {
        assert!(watched(change).is_err(), "{fault}");
    }
}

#[test]
fn watch_may_fail_only_after_a_requested_compaction() {
    let rejected = |asked: Vec<(u64, Revision)>| {
        let (mut history, seen) = changes();
        history.compactions = asked;
        let request = WatchRequest::new(KeyRange::all()).with_after(Revision(1));
        let mut watch = WatchHistory::new("w", request);
        let last = seen[2].revision;
        watch.seen = vec![(9, Observation::Compacted(Revision(3), last))];
        history.watched.push(watch);
        check(&history)
    };
    assert!(rejected(vec![(8, Revision(3))]).is_ok());
    assert!(
        rejected(vec![(8, Revision(2))]).is_err(),
        "the compaction did not reach that revision"
    );
    assert!(
        rejected(vec![(10, Revision(3))]).is_err(),
        "the compaction was requested later"
    );
}

#[test]
fn a_previous_value_tells_which_write_of_unknown_outcome_happened() {
    let with_previous = |value: &'static str| {
        let kv = KeyValue::new("k", "c", Revision(3)).with_history(Revision(2), 2);
        let event = Event::put(kv, Some(KeyValue::new("k", value, Revision(2))));
        let mut watch = WatchHistory::new(
            "w",
            WatchRequest::new("k").with_prev().with_after(Revision(2)),
        );
        watch.seen = vec![(
            5,
            Observation::Changes(Changes::new(Revision(3), vec![event])),
        )];
        let [a, b, c] = ["a", "b", "c"].map(|value| Operation::new("c", 1, put(value)));
        let operations = vec![a, b, c.with_answer(4, done(3))];
        check(&History {
            operations,
            watched: vec![watch],
            ..History::default()
        })
        .is_ok()
    };
    assert_eq!(["a", "b", "x"].map(with_previous), [true, true, false]);
}

#[test]
fn write_without_a_new_revision_is_a_violation() {
    assert!(check_operations(vec![(put("a"), 1, Some((2, done(1))))]).is_err());
}

#[test]
fn read_may_be_rejected_only_for_a_compacted_revision() {
    let may_be_refused = |at| {
        let mut history = changes().0;
        let oldest = Revision(3);
        let read = Request::Range(RangeRequest::new("a").with_revision(Revision(at)));
        let rejected = Response::Refused(Error::new(ErrorKind::Compacted { oldest }, "range"));
        history.compactions.push((7, oldest));
        history
            .operations
            .push(Operation::new("c", 8, read).with_answer(9, rejected));
        check(&history).is_ok()
    };
    assert_eq!([2, 3].map(may_be_refused), [true, false]);
}
