use super::Fault;
use luthier_store::{
    Changes, Compare, Error, Event, EventKind, KeyRange, Op, OpResponse, RangeRequest,
    RangeResponse, Revision, Txn, TxnResponse, WatchRequest,
};
use std::{
    fmt,
    hash::{DefaultHasher, Hash, Hasher},
};

/// The record of all client operations, watches and faults of one run.
///
/// Timestamps are logical: a later event has a larger number. Displays as one line per event, in
/// order.
#[derive(Clone, Debug, Default)]
#[non_exhaustive]
pub struct History {
    /// The transactions and ranges.
    pub operations: Vec<Operation>,
    /// The observations of each watcher.
    pub watched: Vec<WatchHistory>,
    /// The requested compactions, with their timestamps. No other history may have been compacted.
    pub compactions: Vec<(u64, Revision)>,
    /// The injected faults.
    pub faults: Vec<Fault>,
    /// Descriptions of what happened to the members, with their timestamps.
    pub notes: Vec<(u64, String)>,
    /// Fatal failures, such as a member that cannot read its own data or does not recover.
    pub failures: Vec<(u64, String)>,
}

/// One client call.
#[derive(Clone, Debug)]
#[non_exhaustive]
pub struct Operation {
    /// The caller's name. In a simulation, the member that was called.
    pub client: String,
    /// The timestamp of the invocation.
    pub began: u64,
    /// The request that was sent.
    pub request: Request,
    /// The timestamp and content of the response, or `None` if the outcome is unknown.
    pub ended: Option<(u64, Response)>,
}

/// The request of an [`Operation`].
#[derive(Clone, Debug)]
#[non_exhaustive]
pub enum Request {
    /// A transaction.
    Txn(Txn),
    /// A linearizable range.
    Range(RangeRequest),
}

/// The response of an [`Operation`].
#[derive(Clone, Debug)]
#[non_exhaustive]
pub enum Response {
    /// The response to a transaction.
    Txn(TxnResponse),
    /// The response to a range.
    Range(RangeResponse),
    /// The request was rejected and had no effect.
    Refused(Error),
}

/// The observations of one watcher, across all its reconnections.
#[derive(Clone, Debug)]
#[non_exhaustive]
pub struct WatchHistory {
    /// The watcher's name.
    pub watcher: String,
    /// The initial request, including its start revision.
    pub request: WatchRequest,
    /// The observations, with their timestamps.
    pub seen: Vec<(u64, Observation)>,
}

/// One observation of a watcher.
#[derive(Clone, Debug)]
#[non_exhaustive]
pub enum Observation {
    /// An item of the watch stream.
    Changes(Changes),
    /// The watch failed because history was compacted up to the first revision, and resumed after
    /// the second.
    Compacted(Revision, Revision),
}

impl History {
    /// Returns a hash of the timestamps and revisions of all operations. Histories with different
    /// hashes are distinct.
    pub fn fingerprint(&self) -> u64 {
        let mut hasher = DefaultHasher::new();
        for o in &self.operations {
            (o.began, o.ended.as_ref().map(|(at, _)| at), o.revision()).hash(&mut hasher);
        }
        hasher.finish()
    }
}

impl Operation {
    /// Returns the revision in the response, if the operation succeeded.
    pub fn revision(&self) -> Option<Revision> {
        match &self.ended.as_ref()?.1 {
            Response::Txn(t) => Some(t.revision),
            Response::Range(r) => Some(r.revision),
            Response::Refused(_) => None,
        }
    }

    /// Creates an operation that has no response yet.
    pub fn new(client: impl Into<String>, began: u64, request: Request) -> Self {
        Self {
            client: client.into(),
            began,
            request,
            ended: None,
        }
    }

    /// Sets the response and its timestamp.
    pub fn with_answer(mut self, ended: u64, response: Response) -> Self {
        self.ended = Some((ended, response));
        self
    }
}

impl WatchHistory {
    /// Creates an empty watch history. `request` must have a start revision.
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
            let request = match &o.request {
                Request::Txn(t) => txn(t),
                Request::Range(r) => range(r),
            };
            lines.push((o.began, format!("{} #{i} {request}", o.client)));
            if let Some((at, response)) = &o.ended {
                let result = match response {
                    Response::Txn(t) => format!("at {}: {}", t.revision, responses(t)),
                    Response::Range(r) => format!("at {}: {}", r.revision, found(r)),
                    Response::Refused(e) => format!("refused: {e}"),
                };
                lines.push((*at, format!("{} #{i} = {result}", o.client)));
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
