use super::Core;
use crate::{
    proto::{
        Event, WatchCreateRequest, WatchRequest, WatchResponse, watch_create_request::FilterType,
        watch_request::RequestUnion, watch_server::Watch,
    },
    status::refuse,
    wire,
};
use futures::{
    Stream, StreamExt,
    future::BoxFuture,
    stream::{self, AbortHandle, Abortable, BoxStream, SelectAll},
};
use luthier_store::{self as store, ErrorKind, EventKind, Revision, Store, WatchStream};
use prost::Message;
use std::{
    collections::{BTreeMap, VecDeque},
    pin::Pin,
    sync::Arc,
    task::{Context, Poll},
};
use tonic::{Request, Response, Status, Streaming};

/// Stands for no watch, or for all of a stream.
const ALL: i64 = -1;
/// One response takes so many events while more are ready, or so many bytes.
const GATHER: (usize, usize) = (1000, 256 << 10);

/// Watches: any number on one stream.
#[derive(Clone, Debug)]
pub(super) struct WatchService(pub(super) Arc<Core>);

#[tonic::async_trait]
impl Watch for WatchService {
    type WatchStream = BoxStream<'static, Result<WatchResponse, Status>>;

    async fn watch(
        &self,
        r: Request<Streaming<WatchRequest>>,
    ) -> Result<Response<Self::WatchStream>, Status> {
        let talk = Talk {
            requests: r.into_inner(),
            more: true,
            watches: SelectAll::new(),
            known: BTreeMap::new(),
            next: 0,
            ready: VecDeque::new(),
            asking: None,
            again: false,
            waiting: 0,
            seen_by_all: None,
            furthest: Revision(0),
            tick: self.0.env.sleep(self.0.options.progress),
            core: self.0.clone(),
        };
        let responses = stream::try_unfold(Box::new(talk), Talk::next);
        Ok(Response::new(responses.boxed()))
    }
}

/// One stream. It moves when its responses are read: while nobody reads, nothing is taken from the store.
struct Talk {
    core: Arc<Core>,
    requests: Streaming<WatchRequest>,
    /// The client may still send.
    more: bool,
    watches: SelectAll<Watching>,
    known: BTreeMap<i64, Known>,
    /// The next id to give.
    next: i64,
    ready: VecDeque<WatchResponse>,
    /// The store is being asked to report progress.
    asking: Option<BoxFuture<'static, store::Result<()>>>,
    /// It is to be asked once more after that.
    again: bool,
    /// So many watches have yet to report what the client wants to know of all.
    waiting: usize,
    /// What those that have reported have all seen.
    seen_by_all: Option<Revision>,
    /// How far any watch has come. Progress before that would lead it back when the client resumes.
    furthest: Revision,
    tick: BoxFuture<'static, ()>,
}

/// What is remembered of a watch beside its changes.
struct Known {
    end: AbortHandle,
    fragment: bool,
    /// It is to hear from time to time that nothing happened.
    notify: bool,
    /// Something happened since the last time.
    told: bool,
    /// It begins after this revision, which was still to come when last looked at.
    ahead: Option<Revision>,
    report: Report,
}

/// For what it matters how far a watch has seen.
#[derive(Copy, Clone, PartialEq, Eq)]
enum Report {
    Nothing,
    /// The client asked about all watches of the stream.
    Stream,
    /// The watch has been quiet for long.
    Quiet,
}

fn begins_after(r: &WatchCreateRequest, now: Revision) -> Revision {
    match r.start_revision {
        0 => now,
        first => Revision(wire::unsigned(first.saturating_sub(1))),
    }
}

impl Core {
    /// Registers with the store. The revision is read before, since a client that lost its connection goes on from there.
    async fn open_watch(&self, r: &WatchCreateRequest) -> (Revision, store::Result<WatchStream>) {
        let now = match self.store.status().await {
            Ok(status) => status.revision,
            Err(e) => return (Revision(0), Err(e)),
        };
        let key = if r.key.is_empty() {
            vec![0].into()
        } else {
            r.key.clone()
        };
        let keys = wire::keys(key, r.range_end.clone());
        let mut request = store::WatchRequest::new(keys)
            .with_after(begins_after(r, now))
            .with_progress();
        request.prev = r.prev_kv;
        (now, self.store.watch(request).await)
    }
}

impl Talk {
    async fn next(mut self: Box<Self>) -> Result<Option<(WatchResponse, Box<Self>)>, Status> {
        loop {
            if let Some(response) = self.ready.pop_front() {
                return Ok(Some((response, self)));
            }
            let asking = async {
                match &mut self.asking {
                    Some(asking) => asking.await,
                    None => std::future::pending().await,
                }
            };
            luthier_env::select! {
                request = self.requests.message(), if self.more => match request? {
                    Some(request) => Box::pin(self.take(request)).await,
                    None => self.more = false,
                },
                Some(seen) = self.watches.next() => self.tell(seen),
                asked = asking => self.asked(asked),
                () = &mut self.tick => {
                    self.tick = self.core.env.sleep(self.core.options.progress);
                    self.remind();
                }
            }
        }
    }

    async fn take(&mut self, request: WatchRequest) {
        match request.request_union {
            Some(RequestUnion::CreateRequest(r)) => self.create(r).await,
            Some(RequestUnion::CancelRequest(r)) => {
                if let Some(known) = self.forget(r.watch_id) {
                    known.end.abort();
                    let now = self.core.store.status().await.unwrap_or_default().revision;
                    self.ready.push_back(WatchResponse {
                        canceled: true,
                        ..self.response(r.watch_id, now)
                    });
                    self.answer_progress(); // it may have been the last one waited for
                }
            }
            Some(RequestUnion::ProgressRequest(_)) => {
                if !self.all_have_begun().await {
                    return; // as with etcd: the answer would lead that watch back
                }
                self.ask_all();
            }
            None => {}
        }
    }

    fn response(&self, watch_id: i64, revision: Revision) -> WatchResponse {
        WatchResponse {
            header: self.core.header(revision),
            watch_id,
            ..WatchResponse::default()
        }
    }

    async fn create(&mut self, r: WatchCreateRequest) {
        let (now, opened) = self.core.clone().open_watch(&r).await;
        let id = match &opened {
            Err(e) if compacted(e).is_none() => Err(refuse(e).message().to_owned()),
            _ => self
                .new_id(r.watch_id)
                .ok_or_else(|| "mvcc: duplicate watch ID provided on the WatchStream".to_owned()),
        };
        let created = WatchResponse {
            created: true,
            ..self.response(id.as_ref().copied().unwrap_or(ALL), now)
        };
        let id = match id {
            Ok(id) => id,
            Err(cancel_reason) => {
                return self.ready.push_back(WatchResponse {
                    canceled: true,
                    cancel_reason,
                    ..created
                });
            }
        };
        self.ready.push_back(created);
        let changes = match opened {
            Ok(changes) => changes,
            // clients expect it of a watch that is there
            Err(e) => return self.ready.push_back(self.ended(id, now, &e)),
        };
        let (end, ended) = AbortHandle::new_pair();
        let wants = |not: FilterType| !r.filters().any(|f| f == not);
        self.watches.push(Watching {
            id,
            changes: Abortable::new(changes, ended),
            puts: wants(FilterType::Noput),
            deletes: wants(FilterType::Nodelete),
        });
        self.furthest = self.furthest.max(now);
        let ahead = Some(begins_after(&r, now)).filter(|after| *after > now);
        if ahead.is_some() {
            self.give_up_progress();
        }
        let report = if self.waiting > 0 {
            self.waiting += 1;
            self.ask();
            Report::Stream
        } else {
            Report::Nothing
        };
        let known = Known {
            end,
            fragment: r.fragment,
            notify: r.progress_notify,
            told: false,
            ahead,
            report,
        };
        self.known.insert(id, known);
    }

    /// The id asked for, or a new one; `None` if it is taken.
    fn new_id(&mut self, wanted: i64) -> Option<i64> {
        if wanted != 0 {
            return (!self.known.contains_key(&wanted)).then_some(wanted);
        }
        while self.known.contains_key(&self.next) {
            self.next += 1;
        }
        self.next += 1;
        Some(self.next - 1)
    }

    fn tell(&mut self, seen: Seen) {
        let Some(known) = self.known.get_mut(&seen.id) else {
            return; // canceled meanwhile
        };
        if !seen.events.is_empty() {
            known.told = true;
            self.furthest = self.furthest.max(seen.revision);
            let fragment = known.fragment;
            let response = WatchResponse {
                events: seen.events,
                ..self.response(seen.id, seen.revision)
            };
            if fragment {
                self.ready
                    .extend(fragments(response, self.core.options.request));
            } else {
                self.ready.push_back(response);
            }
        }
        if let Some(at) = seen.progress {
            self.progressed(seen.id, at);
        }
        if let Some(error) = seen.end {
            self.forget(seen.id);
            self.ready
                .push_back(self.ended(seen.id, seen.revision, &error));
            self.answer_progress();
        }
    }

    fn ended(&self, id: i64, revision: Revision, error: &store::Error) -> WatchResponse {
        let oldest = compacted(error);
        let reason = oldest.map_or_else(|| refuse(error).message().to_owned(), |_| String::new());
        WatchResponse {
            canceled: true,
            compact_revision: oldest.unwrap_or(0),
            cancel_reason: reason,
            ..self.response(id, revision)
        }
    }

    fn forget(&mut self, id: i64) -> Option<Known> {
        let known = self.known.remove(&id)?;
        self.waiting -= usize::from(known.report == Report::Stream);
        Some(known)
    }

    // ---- progress

    /// Has the store's watches say how far they have seen.
    fn ask(&mut self) {
        if self.asking.is_some() {
            self.again = true;
            return;
        }
        let core = self.core.clone();
        self.asking = Some(Box::pin(async move { core.store.progress().await }));
    }

    fn ask_all(&mut self) {
        for known in self.known.values_mut() {
            known.report = Report::Stream;
        }
        (self.waiting, self.seen_by_all) = (self.known.len(), None);
        self.ask();
    }

    async fn all_have_begun(&mut self) -> bool {
        if let Some(last) = self.known.values().filter_map(|k| k.ahead).max() {
            if !self.core.status().await.is_ok_and(|s| s.revision >= last) {
                return false;
            }
            self.known.values_mut().for_each(|k| k.ahead = None);
        }
        true
    }

    fn give_up_progress(&mut self) {
        let all = self.known.values_mut();
        all.for_each(|k| k.report = Report::Nothing);
        (self.waiting, self.seen_by_all) = (0, None);
    }

    fn asked(&mut self, asked: store::Result<()>) {
        self.asking = None;
        if let Err(error) = asked {
            // the client asks again, or does without
            tracing::debug!(%error, "the store does not report progress");
            self.give_up_progress();
        } else if std::mem::take(&mut self.again) {
            self.ask();
        }
    }

    /// A watch has seen everything up to `at`.
    fn progressed(&mut self, id: i64, at: Revision) {
        let Some(known) = self.known.get_mut(&id) else {
            return;
        };
        match std::mem::replace(&mut known.report, Report::Nothing) {
            Report::Nothing => {} // somebody else wanted to know
            Report::Quiet => self.ready.push_back(self.response(id, at)),
            Report::Stream => {
                self.waiting -= 1;
                self.seen_by_all = Some(self.seen_by_all.map_or(at, |all| all.min(at)));
                self.answer_progress();
            }
        }
    }

    fn answer_progress(&mut self) {
        if self.waiting == 0
            && let Some(at) = self.seen_by_all.take()
        {
            match at < self.furthest {
                true => self.ask_all(),
                false => self.ready.push_back(self.response(ALL, at)),
            }
        }
    }

    /// Lets those hear from us for which nothing has happened.
    fn remind(&mut self) {
        let mut any = false;
        for known in self.known.values_mut().filter(|k| k.notify) {
            if !std::mem::take(&mut known.told) && known.report == Report::Nothing {
                known.report = Report::Quiet;
                any = true;
            }
        }
        if any {
            self.ask();
        }
    }
}

/// The first revision that can still be watched, if that is what the error is about.
fn compacted(error: &store::Error) -> Option<i64> {
    match error.kind() {
        ErrorKind::Compacted { oldest } => Some(wire::signed(oldest.next().0)),
        _ => None,
    }
}

/// Cuts a response of more than `limit` bytes between its events.
fn fragments(mut whole: WatchResponse, limit: usize) -> Vec<WatchResponse> {
    let events = std::mem::take(&mut whole.events);
    let (mut all, mut size) = (vec![whole.clone()], 0);
    for event in events {
        let length = event.encoded_len();
        let last = all.last_mut().expect("there is always one");
        if size > 0 && size + length > limit {
            last.fragment = true;
            all.push(whole.clone());
            size = 0;
        }
        size += length;
        all.last_mut()
            .expect("there is always one")
            .events
            .push(event);
    }
    all
}

/// One watch of the store.
struct Watching {
    id: i64,
    changes: Abortable<WatchStream>,
    puts: bool,
    deletes: bool,
}

/// What came of it.
struct Seen {
    id: i64,
    /// That of the last change.
    revision: Revision,
    events: Vec<Event>,
    /// Nothing up to here is still to come.
    progress: Option<Revision>,
    end: Option<store::Error>,
}

impl Stream for Watching {
    type Item = Seen;

    /// Takes what is ready, up to a limit.
    fn poll_next(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<Option<Seen>> {
        let mut seen = Seen {
            id: self.id,
            revision: Revision(0),
            events: vec![],
            progress: None,
            end: None,
        };
        let (mut looked, mut bytes) = (0, 0);
        while looked < GATHER.0 && bytes < GATHER.1 && seen.progress.is_none() {
            let changes = match self.changes.poll_next_unpin(cx) {
                Poll::Ready(Some(Ok(changes))) => changes,
                Poll::Ready(Some(Err(e))) => {
                    seen.end = Some(e);
                    break;
                }
                Poll::Ready(None) if seen.events.is_empty() => return Poll::Ready(None),
                Poll::Ready(None) => break,
                Poll::Pending if seen.events.is_empty() => return Poll::Pending,
                Poll::Pending => break,
            };
            if changes.events.is_empty() {
                seen.progress = Some(changes.revision);
                break;
            }
            seen.revision = changes.revision;
            looked += changes.events.len();
            for event in changes.events {
                let wanted = match event.kind {
                    EventKind::Put => self.puts,
                    EventKind::Delete => self.deletes,
                };
                if wanted {
                    bytes += event.kv.value.len();
                    seen.events.push(event.into());
                }
            }
        }
        Poll::Ready(Some(seen))
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::proto::KeyValue;

    #[test]
    fn a_response_is_cut_between_events_and_says_so() {
        let event = |n: usize| Event {
            kv: Some(KeyValue {
                value: vec![0; n].into(),
                ..KeyValue::default()
            }),
            ..Event::default()
        };
        let whole = WatchResponse {
            watch_id: 7,
            events: [10, 500, 2000, 20, 30].map(event).into(),
            ..WatchResponse::default()
        };
        let cut = fragments(whole.clone(), 1000);
        let parts: Vec<_> = cut.iter().map(|r| (r.events.len(), r.fragment)).collect();
        assert_eq!(parts, [(2, true), (1, true), (2, false)]);
        let again: Vec<_> = cut.into_iter().flat_map(|r| r.events).collect();
        assert_eq!(again, whole.events);
        assert_eq!(fragments(whole.clone(), 1 << 20), [whole]);
    }
}
