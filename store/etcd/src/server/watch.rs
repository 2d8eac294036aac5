mod progress;

use super::{
    Core,
    feeds::{Item, Reader, Topic},
    flight::SMALL,
    frames,
};
use crate::{
    codec,
    proto::{
        WatchCreateRequest, WatchRequest, WatchResponse, watch_create_request::FilterType,
        watch_request::RequestUnion,
    },
    status::{COMPACTED, TOO_MANY_REQUESTS, refuse},
    wire,
};
use bytes::Bytes;
use futures::{
    StreamExt,
    future::BoxFuture,
    stream::{self, AbortHandle, BoxStream, SelectAll},
};
use luthier_store::{self as store, ErrorKind, Revision, Store};
use std::{
    collections::{BTreeMap, VecDeque},
    sync::Arc,
};
use tokio::sync::OwnedSemaphorePermit;
use tonic::{Status, Streaming, body::Body};

/// Stands for no watch, or for all of a stream.
const ALL: i64 = -1;
/// See [`ServerOptions::watches`](crate::ServerOptions::watches).
const OVERHEAD: usize = 2 << 10;

/// A response, and events of it that are encoded already.
type Reply = (WatchResponse, Bytes);

/// Answers the one method of the watch service: any number of watches on one stream.
pub(super) fn serve(core: Arc<Core>, requests: Body) -> http::Response<Body> {
    let talk = Talk {
        requests: Streaming::new_request(codec::decoder(), requests, None, Some(SMALL)),
        more: true,
        broken: None,
        watches: SelectAll::new(),
        known: BTreeMap::new(),
        next: 0,
        ready: VecDeque::new(),
        asking: None,
        again: false,
        waiting: 0,
        seen_by_all: None,
        furthest: Revision(0),
        tick: core.env.sleep(core.options.progress),
        core,
    };
    frames::many(stream::try_unfold(Box::new(talk), Talk::next))
}

/// One stream. It moves when its responses are read: while nobody reads, nothing is taken from the store.
struct Talk {
    core: Arc<Core>,
    requests: Streaming<WatchRequest>,
    /// The client may still send.
    more: bool,
    /// Why the stream ends once what is ready has been sent.
    broken: Option<Status>,
    watches: SelectAll<BoxStream<'static, (i64, Item)>>,
    known: BTreeMap<i64, Known>,
    /// The next id to give.
    next: i64,
    ready: VecDeque<Reply>,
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
    topic: Topic,
    end: AbortHandle,
    fragment: bool,
    /// It is to hear from time to time that nothing happened.
    notify: bool,
    /// Something happened since the last time.
    told: bool,
    /// It begins after this revision, which was still to come when last looked at.
    ahead: Option<Revision>,
    report: Report,
    _room: OwnedSemaphorePermit,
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

fn topic(r: &WatchCreateRequest) -> Topic {
    Topic {
        // copied: a slice would keep the network's buffer
        key: Bytes::copy_from_slice(if r.key.is_empty() { &[0] } else { &r.key }),
        range_end: Bytes::copy_from_slice(&r.range_end),
        prev: r.prev_kv,
        no_puts: r.filters().any(|f| f == FilterType::Noput),
        no_deletes: r.filters().any(|f| f == FilterType::Nodelete),
    }
}

impl Core {
    fn room_for(&self, topic: &Topic) -> Option<OwnedSemaphorePermit> {
        let bytes = OVERHEAD + 3 * (topic.key.len() + topic.range_end.len());
        self.watches
            .clone()
            .try_acquire_many_owned(bytes.try_into().ok()?)
            .ok()
    }

    async fn open_watch(&self, topic: &Topic, after: Revision) -> store::Result<Reader> {
        let keys = wire::keys(topic.key.clone(), topic.range_end.clone());
        let mut request = store::WatchRequest::new(keys)
            .with_after(after)
            .with_progress();
        (request.prev, request.at_compaction) = (topic.prev, true);
        Ok(self
            .feeds
            .read(topic, after, self.store.watch(request).await?))
    }
}

impl Talk {
    async fn next(mut self: Box<Self>) -> Result<Option<(Reply, Box<Self>)>, Status> {
        loop {
            if let Some(response) = self.ready.pop_front() {
                return Ok(Some((response, self)));
            }
            self.broken.take().map_or(Ok(()), Err)?;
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
                Some((id, item)) = self.watches.next() => match item {
                    Item::Events(revision, events) => self.tell(id, revision, events),
                    Item::Progress(at) => self.progressed(id, at),
                    Item::Dropped(after) => Box::pin(self.resume(id, after)).await,
                    Item::Failed(why) => self.fail(id, &why),
                },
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
                    self.send(WatchResponse {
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
        let (core, topic) = (self.core.clone(), topic(&r));
        // the revision first, since a client that lost its connection goes on from there
        let (now, opened) = match core.store.status().await.map(|s| s.revision) {
            Ok(now) => (now, core.open_watch(&topic, begins_after(&r, now)).await),
            Err(e) => (Revision(0), Err(e)),
        };
        if opened.as_ref().is_err_and(|e| self.breaks(e)) {
            return;
        }
        let admitted = match (&opened, core.room_for(&topic)) {
            _ if r.start_revision < 0 => Err(Status::from(COMPACTED).message().to_owned()),
            _ if wire::is_empty(&topic.key, &topic.range_end) => {
                Err("mvcc: watcher range is empty".to_owned())
            }
            (Err(e), _) if compacted(e).is_none() => Err(refuse(e).message().to_owned()),
            (_, None) => Err(Status::from(TOO_MANY_REQUESTS).message().to_owned()),
            (_, Some(room)) => self
                .new_id(r.watch_id)
                .map(|id| (id, room))
                .ok_or_else(|| "mvcc: duplicate watch ID provided on the WatchStream".to_owned()),
        };
        let created = WatchResponse {
            created: true,
            ..self.response(admitted.as_ref().map_or(ALL, |(id, _)| *id), now)
        };
        let (id, room) = match admitted {
            Ok(admitted) => admitted,
            Err(cancel_reason) => {
                return self.send(WatchResponse {
                    canceled: true,
                    cancel_reason,
                    ..created
                });
            }
        };
        self.send(created);
        let end = match opened {
            Ok(reader) => self.follow(id, reader),
            // clients expect it of a watch that is there
            Err(e) => return self.send(self.ended(id, &e)),
        };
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
            topic,
            end,
            fragment: r.fragment,
            notify: r.progress_notify,
            told: false,
            ahead,
            report,
            _room: room,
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

    fn send(&mut self, response: WatchResponse) {
        self.ready.push_back((response, Bytes::new()));
    }

    fn follow(&mut self, id: i64, reader: Reader) -> AbortHandle {
        let (items, end) = stream::abortable(reader.map(move |item| (id, item)));
        self.watches.push(items.boxed());
        end
    }

    /// Goes on with a watch that has lost its place in a feed.
    async fn resume(&mut self, id: i64, after: Revision) {
        let Some(topic) = self.known.get(&id).map(|known| known.topic.clone()) else {
            return;
        };
        let end = match self.core.clone().open_watch(&topic, after).await {
            Ok(reader) => self.follow(id, reader),
            Err(why) => return self.fail(id, &why),
        };
        let known = self.known.get_mut(&id).expect("it was just found");
        known.end = end;
        if known.report != Report::Nothing {
            self.ask(); // the answer may be in the feed that it left
        }
    }

    fn tell(&mut self, id: i64, revision: Revision, mut events: Bytes) {
        let (mut response, limit) = (self.response(id, revision), self.core.options.request);
        let Some(known) = self.known.get_mut(&id) else {
            return; // canceled meanwhile
        };
        known.told = true;
        self.furthest = self.furthest.max(revision);
        let limit = if known.fragment { limit } else { usize::MAX };
        while !events.is_empty() {
            let part = fragment(&mut events, limit);
            response.fragment = !events.is_empty();
            self.ready.push_back((response.clone(), part));
        }
    }

    /// Ends the stream if another member may do better. Clients resume after that, but take a canceled watch or "no leader" as final.
    fn breaks(&mut self, why: &store::Error) -> bool {
        if *why.kind() == ErrorKind::Unavailable {
            self.broken = Some(Status::unavailable(why.to_string()));
        }
        self.broken.is_some()
    }

    fn fail(&mut self, id: i64, why: &store::Error) {
        if self.breaks(why) {
            return;
        }
        self.forget(id);
        self.send(self.ended(id, why));
        self.answer_progress();
    }

    fn ended(&self, id: i64, error: &store::Error) -> WatchResponse {
        let oldest = compacted(error);
        let reason = oldest.map_or_else(|| refuse(error).message().to_owned(), |_| String::new());
        WatchResponse {
            canceled: true,
            compact_revision: oldest.unwrap_or(0),
            cancel_reason: reason,
            ..self.response(id, Revision(0))
        }
    }

    fn forget(&mut self, id: i64) -> Option<Known> {
        let known = self.known.remove(&id)?;
        self.waiting -= usize::from(known.report == Report::Stream);
        Some(known)
    }
}

/// The first revision that can still be watched, if that is what the error is about.
fn compacted(error: &store::Error) -> Option<i64> {
    match error.kind() {
        ErrorKind::Compacted { oldest } => Some(wire::signed(oldest.next().0)),
        _ => None,
    }
}

/// Takes as many encoded events as have room in `limit` bytes, and at least one.
fn fragment(events: &mut Bytes, limit: usize) -> Bytes {
    let mut taken = if events.len() <= limit {
        events.len()
    } else {
        0
    };
    // each is a tag of one byte, a length, and so many bytes
    while let Some(mut rest) = events.get(taken + 1..) {
        let length = prost::decode_length_delimiter(&mut rest).expect("this server has encoded it");
        let end = events.len() - rest.len() + length;
        if taken > 0 && end > limit {
            break;
        }
        taken = end;
    }
    events.split_to(taken)
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::proto::{Event, KeyValue};
    use prost::Message;

    #[test]
    fn a_response_is_cut_between_events() {
        let event = |n: usize| Event {
            kv: Some(KeyValue {
                value: vec![0; n].into(),
                ..KeyValue::default()
            }),
            ..Event::default()
        };
        let whole = WatchResponse {
            events: [10, 500, 2000, 20, 30].map(event).into(),
            ..WatchResponse::default()
        };
        for (limit, counts) in [(1000, &[2, 1, 2][..]), (1 << 20, &[5])] {
            let mut rest = Bytes::from(whole.encode_to_vec());
            let parts =
                std::iter::repeat_with(|| fragment(&mut rest, limit)).take_while(|p| !p.is_empty());
            let parts: Vec<_> = parts
                .map(|p| WatchResponse::decode(p).unwrap().events)
                .collect();
            assert!(parts.iter().map(Vec::len).eq(counts.iter().copied()));
            assert_eq!(parts.concat(), whole.events);
        }
    }
}
