use super::Fault;
use luthier_store::{
    Changes, Compare, Error, Event, EventKind, KeyRange, Op, OpResponse, RangeRequest,
    RangeResponse, Revision, Txn, TxnResponse, WatchRequest,
};
use std::{
    fmt,
    hash::{DefaultHasher, Hash, Hasher},
};

/// What the clients of a store saw, and what was done to its members.
///
/// Moments are counted, not measured: of two, the later one has the larger number. As text: a line for each event, in order.
#[derive(Clone, Debug, Default)]
#[non_exhaustive]
pub struct History {
    /// Transactions and ranges.
    pub operations: Vec<Operation>,
    /// Watches.
    pub watched: Vec<WatchHistory>,
    /// Compactions that were asked for, by the moment: nothing before may have been compacted.
    pub compactions: Vec<(u64, Revision)>,
    /// The faults that were injected.
    pub faults: Vec<Fault>,
    /// What happened to the members, in words.
    pub notes: Vec<(u64, String)>,
    /// What must never happen: a member that cannot read what it wrote, or one that does not recover.
    pub failures: Vec<(u64, String)>,
}

/// One call of a client.
#[derive(Clone, Debug)]
#[non_exhaustive]
pub struct Operation {
    /// Who called; in a simulation, the member that was called.
    pub client: String,
    /// When it began.
    pub began: u64,
    /// What was asked.
    pub request: Request,
    /// When it ended, and with what. `None`: the client never learned.
    pub ended: Option<(u64, Response)>,
}

/// What a client asked.
#[derive(Clone, Debug)]
#[non_exhaustive]
pub enum Request {
    /// A transaction.
    Txn(Txn),
    /// A linearizable range.
    Range(RangeRequest),
}

/// What a client was told.
#[derive(Clone, Debug)]
#[non_exhaustive]
pub enum Response {
    /// The transaction was done.
    Txn(TxnResponse),
    /// The range was read.
    Range(RangeResponse),
    /// It was refused, and nothing was done.
    Refused(Error),
}

/// What one watcher saw, over all its resumptions.
#[derive(Clone, Debug)]
#[non_exhaustive]
pub struct WatchHistory {
    /// Who watched.
    pub watcher: String,
    /// What was asked, with the revision of its beginning.
    pub request: WatchRequest,
    /// What came.
    pub seen: Vec<(u64, Observation)>,
}

/// What came to a watcher.
#[derive(Clone, Debug)]
#[non_exhaustive]
pub enum Observation {
    /// An item of the stream.
    Changes(Changes),
    /// The history was compacted up to there; the watcher began again after the second revision.
    Compacted(Revision, Revision),
}

impl History {
    /// A hash of when operations began and ended, and at which revisions. Histories that differ in it are distinct.
    pub fn fingerprint(&self) -> u64 {
        let mut hasher = DefaultHasher::new();
        for o in &self.operations {
            (o.began, o.ended.as_ref().map(|(at, _)| at), o.revision()).hash(&mut hasher);
        }
        hasher.finish()
    }
}

impl Operation {
    /// The revision in its answer, if it succeeded.
    pub fn revision(&self) -> Option<Revision> {
        match &self.ended.as_ref()?.1 {
            Response::Txn(t) => Some(t.revision),
            Response::Range(r) => Some(r.revision),
            Response::Refused(_) => None,
        }
    }

    /// A call that has begun.
    pub fn new(client: impl Into<String>, began: u64, request: Request) -> Self {
        Self {
            client: client.into(),
            began,
            request,
            ended: None,
        }
    }

    /// Ends it.
    pub fn with_answer(mut self, ended: u64, answer: Response) -> Self {
        self.ended = Some((ended, answer));
        self
    }
}

impl WatchHistory {
    /// A watch that has seen nothing yet. The request has to say after which revision it begins.
    pub fn new(watcher: impl Into<String>, request: WatchRequest) -> Self {
        Self {
            watcher: watcher.into(),
            request,
            seen: vec![],
        }
    }
}

impl fmt::Display for History {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let mut lines: Vec<(u64, String)> = vec![];
        for (at, note) in &self.notes {
            lines.push((*at, format!("-- {note}")));
        }
        for (at, failure) in &self.failures {
            lines.push((*at, format!("!! {failure}")));
        }
        for (at, revision) in &self.compactions {
            lines.push((*at, format!("-- compaction to {revision} is asked for")));
        }
        for (i, o) in self.operations.iter().enumerate() {
            let asked = match &o.request {
                Request::Txn(t) => txn(t),
                Request::Range(r) => range(r),
            };
            lines.push((o.began, format!("{} #{i} {asked}", o.client)));
            if let Some((at, answer)) = &o.ended {
                let told = match answer {
                    Response::Txn(t) => format!("at {}: {}", t.revision, responses(t)),
                    Response::Range(r) => format!("at {}: {}", r.revision, found(r)),
                    Response::Refused(e) => format!("refused: {e}"),
                };
                lines.push((*at, format!("{} #{i} = {told}", o.client)));
            }
        }
        for w in &self.watched {
            for (at, seen) in &w.seen {
                let what = match seen {
                    Observation::Changes(c) if c.events.is_empty() => {
                        format!("progress {}", c.revision)
                    }
                    Observation::Changes(c) => {
                        let events: Vec<_> = c.events.iter().map(event).collect();
                        format!("{}: {}", c.revision, events.join(", "))
                    }
                    Observation::Compacted(oldest, again) => {
                        format!("compacted to {oldest}, again after {again}")
                    }
                };
                lines.push((*at, format!("{} sees {what}", w.watcher)));
            }
        }
        lines.sort_by_key(|(at, _)| *at);
        lines
            .iter()
            .try_for_each(|(at, line)| writeln!(f, "{at:>6} {line}"))
    }
}

fn text(bytes: &[u8]) -> String {
    bytes.escape_ascii().to_string()
}

pub(super) fn event(e: &Event) -> String {
    let prev = e
        .prev
        .as_ref()
        .map(|p| format!(" (was {})", text(&p.value)));
    let prev = prev.unwrap_or_default();
    match e.kind {
        EventKind::Put => format!("{}={}{prev}", text(&e.kv.key), text(&e.kv.value)),
        EventKind::Delete => format!("{} gone{prev}", text(&e.kv.key)),
    }
}

fn keys(k: &KeyRange) -> String {
    match k {
        KeyRange::One(k) => text(k),
        KeyRange::Between(a, b) => format!("{}..{}", text(a), text(b)),
        KeyRange::From(a) => format!("{}..", text(a)),
    }
}

fn range(r: &RangeRequest) -> String {
    let at = r.at.map(|at| format!(" as of {at}")).unwrap_or_default();
    format!("reads {}{at}", keys(&r.keys))
}

fn txn(t: &Txn) -> String {
    let when = |c: &Compare| format!("{} {:?} {:?}", keys(&c.keys), c.is, c.with);
    let op = |op: &Op| match op {
        Op::Range(r) => range(r),
        Op::Put(p) => format!("{}={}", text(&p.key), text(&p.value)),
        Op::Delete(d) => format!("deletes {}", keys(&d.keys)),
        Op::Txn(t) => format!("({})", txn(t)),
        other => format!("{other:?}"),
    };
    let ops = |ops: &[Op]| ops.iter().map(op).collect::<Vec<_>>().join(", ");
    let then = ops(&t.then);
    if t.when.is_empty() {
        return then;
    }
    let when: Vec<_> = t.when.iter().map(when).collect();
    let when = when.join(" and ");
    format!("if {when}: {then}; else {}", ops(&t.otherwise))
}

fn found(r: &RangeResponse) -> String {
    let kv = |kv: &luthier_store::KeyValue| {
        let (k, v) = (text(&kv.key), text(&kv.value));
        format!("{k}={v}@{}", kv.modified)
    };
    r.kvs.iter().map(kv).collect::<Vec<_>>().join(" ")
}

fn responses(t: &TxnResponse) -> String {
    let one = |r: &OpResponse| match r {
        OpResponse::Range(r) => found(r),
        OpResponse::Put(_) => "put".to_owned(),
        OpResponse::Delete(n, _) => format!("{n} deleted"),
        OpResponse::Txn(t) => responses(t),
        other => format!("{other:?}"),
    };
    let done = if t.succeeded { "yes" } else { "no" };
    let all: Vec<_> = t.responses.iter().map(one).collect();
    format!("{done}: {}", all.join(", "))
}
