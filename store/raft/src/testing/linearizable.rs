use super::{
    history::{History, Observation, Operation, Request, Response},
    model::Model,
};
use luthier_store::{ErrorKind, Event, OpResponse, Revision, TxnResponse, WatchRequest};
use std::{collections::BTreeMap, fmt};

/// The order in which everything can have happened.
#[derive(Clone, Debug)]
pub struct Linearization {
    pub(super) model: Model,
    /// Writes of unknown outcome that must have happened.
    pub(super) found: usize,
}

impl Linearization {
    /// How many revisions there were.
    pub fn revisions(&self) -> u64 {
        self.model.revision().0
    }

    /// How many operations of unknown outcome had happened after all.
    pub fn found(&self) -> usize {
        self.found
    }
}

/// What cannot have happened.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Violation(pub(super) String);

impl fmt::Display for Violation {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(&self.0)
    }
}

impl std::error::Error for Violation {}

/// The search goes back so often at most. Then the history counts as wrong: it is never passed unexplained.
const BACKTRACKS: usize = 10_000;

/// Revisions give the order of the writes: so there is no search, but for the revisions that nobody reports, each of which a write
/// of unknown outcome must have made.
pub(super) fn check(history: &History) -> Result<Linearization, Violation> {
    let order = Order::new(history)?;
    let mut stand = Stand {
        model: Model::new(),
        newest: 0,
        used: vec![],
    };
    let mut choices: Vec<Choice> = vec![];
    let mut worst: Option<(Revision, Violation)> = None;
    let mut backtracks = 0..BACKTRACKS;
    order.reads(&mut stand)?;
    while stand.model.revision() < order.last {
        let before = (stand.model.revision(), stand.newest, stand.used.len());
        let step = match order.writers.get(&before.0.next()) {
            Some(writer) => order.place(&mut stand, *writer),
            None => order.choose(&mut stand, 0).map(|next| {
                choices.push(Choice { before, next });
            }),
        };
        let step = step.and_then(|()| order.reads(&mut stand));
        let Err(why) = step else { continue };
        if worst.as_ref().is_none_or(|(at, _)| *at <= before.0) {
            worst = Some((before.0, why));
        }
        // another write may have made an earlier revision
        loop {
            let Some(choice) = backtracks.next().and(choices.pop()) else {
                return Err(worst.expect("it was just set").1);
            };
            let (at, newest, used) = choice.before;
            stand.model.rewind(at);
            stand.newest = newest;
            stand.used.truncate(used);
            if let Ok(next) = order.choose(&mut stand, choice.next) {
                let before = choice.before;
                choices.push(Choice { before, next });
                if order.reads(&mut stand).is_ok() {
                    break;
                }
            }
        }
    }
    Ok(Linearization {
        model: stand.model,
        found: stand.used.len(),
    })
}

/// How far the order has come.
struct Stand {
    model: Model,
    /// When the latest of the operations so far began: none that had ended by then can come now.
    newest: u64,
    /// Writes of unknown outcome that were needed.
    used: Vec<usize>,
}

/// A revision that nobody reported: how all stood before it, and the next write to try for it.
struct Choice {
    before: (Revision, u64, usize),
    next: usize,
}

struct Order<'a> {
    operations: &'a [Operation],
    /// Who made a revision.
    writers: BTreeMap<Revision, usize>,
    /// Who saw one and changed nothing.
    readers: BTreeMap<Revision, Vec<usize>>,
    /// Transactions that may have happened.
    unknown: Vec<usize>,
    /// What watchers were told.
    events: BTreeMap<Revision, Vec<(&'a WatchRequest, &'a [Event])>>,
    last: Revision,
}

fn wrote(answer: &TxnResponse) -> bool {
    answer.responses.iter().any(|r| match r {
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
                    refusal(history, i, *at, e.kind())?;
                    continue;
                }
                (Request::Txn(_), Some((_, Response::Txn(t)))) => (t.revision, wrote(t)),
                (Request::Range(_), Some((_, Response::Range(r)))) => (r.revision, false),
                _ => return Err(Violation(format!("#{i} was answered something else"))),
            };
            if revision < Revision(1 + u64::from(writes)) {
                return Err(Violation(format!("#{i} is from before the first revision")));
            }
            order.last = order.last.max(revision);
            if !writes {
                order.readers.entry(revision).or_default().push(i);
            } else if let Some(other) = order.writers.insert(revision, i) {
                let what = format!("#{other} and #{i} both made revision {revision}");
                return Err(Violation(what));
            }
        }
        for w in &history.watched {
            for (_, seen) in &w.seen {
                if let Observation::Changes(c) = seen {
                    order.last = order.last.max(c.revision);
                    let told = (&w.request, &c.events[..]);
                    if !c.events.is_empty() {
                        order.events.entry(c.revision).or_default().push(told);
                    }
                }
            }
        }
        Ok(order)
    }

    /// Puts an operation next in the order, if it had not ended before one that is there already began.
    fn in_time(&self, stand: &mut Stand, i: usize) -> Result<(), Violation> {
        let o = &self.operations[i];
        if let Some((ended, _)) = &o.ended
            && *ended < stand.newest
        {
            return Err(Violation(format!(
                "#{i} ended at {ended}, and does not know of an operation, or is known to one, that began at {}",
                stand.newest
            )));
        }
        Ok(())
    }

    /// The write that made the next revision.
    fn place(&self, stand: &mut Stand, i: usize) -> Result<(), Violation> {
        self.in_time(stand, i)?;
        let o = &self.operations[i];
        let (Request::Txn(txn), Some((_, Response::Txn(told)))) = (&o.request, &o.ended) else {
            return Err(Violation(format!("#{i} is no write")));
        };
        let right = stand.model.txn(txn);
        if right != *told {
            return Err(Violation(format!(
                "#{i} was told {told:?}\nand should have been told {right:?}"
            )));
        }
        if !self.told(stand, stand.model.revision()) {
            let what = format!("#{i} did something else than watchers were told");
            return Err(Violation(what));
        }
        stand.newest = stand.newest.max(o.began);
        Ok(())
    }

    /// Whether what the newest revision changed, and what was there before, is what watchers were told of it.
    fn told(&self, stand: &Stand, revision: Revision) -> bool {
        let made = stand.model.events.last().map_or(&[][..], |e| &e[..]);
        let mut told = self.events.get(&revision).into_iter().flatten();
        told.all(|(asked, seen)| {
            let made = made.iter().filter(|e| asked.keys.contains(&e.kv.key));
            let made = made.map(|e| (e.kind, &e.kv, e.prev.as_ref().filter(|_| asked.prev)));
            made.eq(seen.iter().map(|e| (e.kind, &e.kv, e.prev.as_ref())))
        })
    }

    /// A write of unknown outcome that can have made the next revision, beginning with the one at `from`; where to go on.
    fn choose(&self, stand: &mut Stand, from: usize) -> Result<usize, Violation> {
        let before = stand.model.revision();
        let revision = before.next();
        for (at, i) in self.unknown.iter().enumerate().skip(from) {
            let Request::Txn(txn) = &self.operations[*i].request else {
                continue;
            };
            if stand.used.contains(i) {
                continue;
            }
            stand.model.txn(txn);
            let made = stand.model.revision() == revision;
            if made && self.told(stand, revision) {
                stand.used.push(*i);
                stand.newest = stand.newest.max(self.operations[*i].began);
                return Ok(at + 1);
            }
            stand.model.rewind(before);
        }
        Err(Violation(format!(
            "nobody can have made revision {revision}"
        )))
    }

    /// Everything that saw the revision at which all stands, and changed nothing.
    fn reads(&self, stand: &mut Stand) -> Result<(), Violation> {
        let mut newest = stand.newest;
        let readers = self.readers.get(&stand.model.revision());
        for i in readers.into_iter().flatten() {
            self.in_time(stand, *i)?;
            let o = &self.operations[*i];
            newest = newest.max(o.began);
            let right = match (&o.request, &o.ended) {
                (Request::Txn(t), Some((_, Response::Txn(told)))) => {
                    let right = stand.model.txn(t);
                    (right != *told)
                        .then(|| format!("{told:?}\nand should have been told {right:?}"))
                }
                (Request::Range(r), Some((_, Response::Range(told)))) => {
                    let right = stand.model.range(r);
                    (right.as_ref() != Some(told))
                        .then(|| format!("{told:?}\nand should have been told {right:?}"))
                }
                _ => None,
            };
            if let Some(wrong) = right {
                return Err(Violation(format!("#{i} was told {wrong}")));
            }
        }
        stand.newest = newest;
        Ok(())
    }
}

/// A refusal must have its reason.
fn refusal(history: &History, i: usize, at: u64, kind: &ErrorKind) -> Result<(), Violation> {
    match kind {
        ErrorKind::Compacted { oldest } => {
            if let Request::Range(r) = &history.operations[i].request
                && r.at.is_none_or(|wanted| wanted >= *oldest)
            {
                return Err(Violation(format!(
                    "#{i} was refused a revision that was kept"
                )));
            }
            let asked = history.compactions.iter();
            let mut asked = asked.filter(|(began, _)| *began < at);
            if asked.any(|(_, to)| to >= oldest) {
                return Ok(());
            }
            let what = format!("#{i} was told of a compaction to {oldest} for which nobody asked");
            Err(Violation(what))
        }
        ErrorKind::Unavailable | ErrorKind::NoSpace => Ok(()),
        other => Err(Violation(format!("#{i} was refused: {other}"))),
    }
}
