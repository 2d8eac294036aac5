//! The linearizability checker.
//!
//! Revisions order the writes, so the checker searches only over those with an unknown outcome. The
//! search is bounded, and a history that exceeds the bound fails.

use super::{
    history::{History, Observation, Operation, Request, Response},
    model::Model,
};
use luthier_store::{ErrorKind, Event, OpResponse, Revision, TxnResponse, WatchRequest};
use std::{collections::BTreeMap, fmt};

/// A total order of operations that explains a history.
#[derive(Clone, Debug)]
pub struct Linearization {
    pub(super) model: Model,
    /// The number of writes with an unknown outcome that must have taken effect.
    pub(super) found: usize,
}

impl Linearization {
    /// Returns the number of revisions.
    pub fn revisions(&self) -> u64 {
        self.model.revision().0
    }

    /// Returns the number of operations with an unknown outcome that took effect.
    pub fn found(&self) -> usize {
        self.found
    }
}

/// A description of behaviour that no correct store can show.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Violation(pub(super) String);

impl fmt::Display for Violation {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(&self.0)
    }
}

impl std::error::Error for Violation {}

/// Maximum number of backtracking steps. A history that exceeds it fails, so none passes
/// unexplained.
const MAX_BACKTRACKS: usize = 10_000;

/// Checks that the history is linearizable.
///
/// Revisions determine the order of writes. A search is needed only for revisions that no response
/// reports, each of which a write with an unknown outcome must have created.
pub(super) fn check(history: &History) -> Result<Linearization, Violation> {
    let order = Order::new(history)?;
    let mut search = SearchState {
        model: Model::new(),
        newest: 0,
        used: vec![],
    };
    let mut choices: Vec<Choice> = vec![];
    let mut worst: Option<(Revision, Violation)> = None;
    let mut backtracks = 0..MAX_BACKTRACKS;
    order.reads(&mut search)?;
    while search.model.revision() < order.last {
        let before = (search.model.revision(), search.newest, search.used.len());
        let step = match order.writers.get(&before.0.next()) {
            Some(writer) => order.apply_write(&mut search, *writer),
            None => order.choose(&mut search, 0).map(|next| {
                choices.push(Choice { before, next });
            }),
        };
        let step = step.and_then(|()| order.reads(&mut search));
        let Err(cause) = step else { continue };
        if worst.as_ref().is_none_or(|(at, _)| *at <= before.0) {
            worst = Some((before.0, cause));
        }
        // Backtrack: a different write may have created an earlier revision.
        loop {
            let Some(choice) = backtracks.next().and(choices.pop()) else {
                return Err(worst.expect("a violation was recorded above").1);
            };
            let (at, newest, used) = choice.before;
            search.model.rewind(at);
            search.newest = newest;
            search.used.truncate(used);
            if let Ok(next) = order.choose(&mut search, choice.next) {
                let before = choice.before;
                choices.push(Choice { before, next });
                if order.reads(&mut search).is_ok() {
                    break;
                }
            }
        }
    }
    Ok(Linearization {
        model: search.model,
        found: search.used.len(),
    })
}

/// The state of the search after a prefix of the order.
struct SearchState {
    model: Model,
    /// The latest invocation time in the prefix. No operation that ended before it can follow.
    newest: u64,
    /// The writes with an unknown outcome that are in the prefix.
    used: Vec<usize>,
}

/// A backtracking point for an unreported revision: the search state before it, and the next write
/// to try.
struct Choice {
    before: (Revision, u64, usize),
    next: usize,
}

struct Order<'a> {
    operations: &'a [Operation],
    /// The operation that created each revision.
    writers: BTreeMap<Revision, usize>,
    /// The operations that observed each revision without changing anything.
    readers: BTreeMap<Revision, Vec<usize>>,
    /// The transactions with an unknown outcome.
    unknown: Vec<usize>,
    /// The events that watchers received, by revision.
    events: BTreeMap<Revision, Vec<(&'a WatchRequest, &'a [Event])>>,
    last: Revision,
}

fn wrote(response: &TxnResponse) -> bool {
    response.responses.iter().any(|r| match r {
        OpResponse::Put(_) => true,
        OpResponse::Delete(count, _) => *count > 0,
        _ => false,
    })
}

impl<'a> Order<'a> {
    fn new(history: &'a History) -> Result<Self, Violation> {
        let mut order = Self {
            operations: &history.operations,
            writers: BTreeMap::new(),
            readers: BTreeMap::new(),
            unknown: vec![],
            events: BTreeMap::new(),
            last: Revision(1),
        };
        for (i, o) in history.operations.iter().enumerate() {
            let (revision, writes) = match (&o.request, &o.ended) {
                (Request::Txn(t), None) if t.writes() => {
                    order.unknown.push(i);
                    continue;
                }
                (_, None) => continue,
                (_, Some((at, Response::Refused(e)))) => {
                    check_rejection(history, i, *at, e.kind())?;
                    continue;
                }
                (Request::Txn(_), Some((_, Response::Txn(t)))) => (t.revision, wrote(t)),
                (Request::Range(_), Some((_, Response::Range(r)))) => (r.revision, false),
                _ => return Err(Violation(format!("#{i} has a response of the wrong type"))),
            };
            if revision < Revision(1 + u64::from(writes)) {
                return Err(Violation(format!("#{i} is from before the first revision")));
            }
            order.last = order.last.max(revision);
            if !writes {
                order.readers.entry(revision).or_default().push(i);
            } else if let Some(other) = order.writers.insert(revision, i) {
                let what = format!("#{other} and #{i} both created revision {revision}");
                return Err(Violation(what));
            }
        }
        for w in &history.watched {
            for (_, seen) in &w.seen {
                if let Observation::Changes(c) = seen {
                    order.last = order.last.max(c.revision);
                    let reported = (&w.request, &c.events[..]);
                    if !c.events.is_empty() {
                        order.events.entry(c.revision).or_default().push(reported);
                    }
                }
            }
        }
        Ok(order)
    }

    /// Checks that operation `i` did not end before an operation earlier in the order began.
    fn check_real_time_order(&self, search: &mut SearchState, i: usize) -> Result<(), Violation> {
        let o = &self.operations[i];
        if let Some((ended, _)) = &o.ended
            && *ended < search.newest
        {
            return Err(Violation(format!(
                "#{i} ended at {ended}, but is ordered after an operation that began at {}",
                search.newest
            )));
        }
        Ok(())
    }

    /// Applies operation `i`, the write that created the next revision.
    fn apply_write(&self, search: &mut SearchState, i: usize) -> Result<(), Violation> {
        self.check_real_time_order(search, i)?;
        let o = &self.operations[i];
        let (Request::Txn(txn), Some((_, Response::Txn(reported)))) = (&o.request, &o.ended) else {
            return Err(Violation(format!("#{i} is not a write")));
        };
        let expected = search.model.txn(txn);
        if expected != *reported {
            return Err(Violation(format!(
                "#{i} returned {reported:?}\nbut should have returned {expected:?}"
            )));
        }
        if !self.matches_watch_events(search, search.model.revision()) {
            let what = format!("#{i} does not match the events that watchers received");
            return Err(Violation(what));
        }
        search.newest = search.newest.max(o.began);
        Ok(())
    }

    /// Returns whether the changes of the model's latest revision, with their previous values,
    /// match the events that watchers received.
    fn matches_watch_events(&self, search: &SearchState, revision: Revision) -> bool {
        let made = search.model.events.last().map_or(&[][..], |e| &e[..]);
        let mut reported = self.events.get(&revision).into_iter().flatten();
        reported.all(|(asked, seen)| {
            let made = made.iter().filter(|e| asked.keys.contains(&e.kv.key));
            let made = made.map(|e| (e.kind, &e.kv, e.prev.as_ref().filter(|_| asked.prev)));
            made.eq(seen.iter().map(|e| (e.kind, &e.kv, e.prev.as_ref())))
        })
    }

    /// Applies a write with an unknown outcome that can have created the next revision, searching
    /// from position `from`. Returns the position at which to continue after backtracking.
    fn choose(&self, search: &mut SearchState, from: usize) -> Result<usize, Violation> {
        let before = search.model.revision();
        let revision = before.next();
        for (at, i) in self.unknown.iter().enumerate().skip(from) {
            let Request::Txn(txn) = &self.operations[*i].request else {
                continue;
            };
            if search.used.contains(i) {
                continue;
            }
            search.model.txn(txn);
            let made = search.model.revision() == revision;
            if made && self.matches_watch_events(search, revision) {
                search.used.push(*i);
                search.newest = search.newest.max(self.operations[*i].began);
                return Ok(at + 1);
            }
            search.model.rewind(before);
        }
        Err(Violation(format!(
            "no operation can have created revision {revision}"
        )))
    }

    /// Checks all read-only operations that observed the model's current revision.
    fn reads(&self, search: &mut SearchState) -> Result<(), Violation> {
        let mut newest = search.newest;
        let readers = self.readers.get(&search.model.revision());
        for i in readers.into_iter().flatten() {
            self.check_real_time_order(search, *i)?;
            let o = &self.operations[*i];
            newest = newest.max(o.began);
            let expected = match (&o.request, &o.ended) {
                (Request::Txn(t), Some((_, Response::Txn(reported)))) => {
                    let expected = search.model.txn(t);
                    (expected != *reported)
                        .then(|| format!("{reported:?}\nbut should have returned {expected:?}"))
                }
                (Request::Range(r), Some((_, Response::Range(reported)))) => {
                    let expected = search.model.range(r);
                    (expected.as_ref() != Some(reported))
                        .then(|| format!("{reported:?}\nbut should have returned {expected:?}"))
                }
                _ => None,
            };
            if let Some(wrong) = expected {
                return Err(Violation(format!("#{i} returned {wrong}")));
            }
        }
        search.newest = newest;
        Ok(())
    }
}

/// Checks that the rejection of operation `i` was justified.
fn check_rejection(
    history: &History,
    i: usize,
    at: u64,
    kind: &ErrorKind,
) -> Result<(), Violation> {
    match kind {
        ErrorKind::Compacted { oldest } => {
            if let Request::Range(r) = &history.operations[i].request
                && r.at.is_none_or(|wanted| wanted >= *oldest)
            {
                return Err(Violation(format!(
                    "#{i} was rejected although its revision was not compacted"
                )));
            }
            let asked = history.compactions.iter();
            let mut asked = asked.filter(|(began, _)| *began < at);
            if asked.any(|(_, to)| to >= oldest) {
                return Ok(());
            }
            let what = format!("#{i} reported a compaction to {oldest} that was never requested");
            Err(Violation(what))
        }
        ErrorKind::Unavailable | ErrorKind::NoSpace => Ok(()),
        other => Err(Violation(format!("#{i} was rejected: {other}"))),
    }
}
