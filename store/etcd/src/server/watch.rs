//! The Watch service.

mod progress;

use super::{
    ServerState,
    feeds::{Item, Reader, Topic},
    frames,
    inflight::SMALL_MESSAGE_BYTES,
};
use crate::{
    codec,
    proto::{
        WatchCreateRequest, WatchRequest, WatchResponse, watch_create_request::FilterType,
        watch_request::RequestUnion,
    },
    status::{COMPACTED, TOO_MANY_REQUESTS, to_status},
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

/// The watch ID of a response that applies to all watches of the stream, or to none.
const ALL_WATCHES: i64 = -1;
/// The fixed cost of a watch. See [`ServerOptions::watches`](crate::ServerOptions::watches).
const WATCH_OVERHEAD_BYTES: usize = 2 << 10;

/// A response and its already encoded events.
type Reply = (WatchResponse, Bytes);

/// Handles the Watch RPC, which multiplexes any number of watches on one stream.
pub(super) fn serve(core: Arc<ServerState>, requests: Body) -> http::Response<Body> {
    let state = WatchStream {
        requests: Streaming::new_request(
            codec::decoder(),
            requests,
            None,
            Some(SMALL_MESSAGE_BYTES),
        ),
        requests_open: true,
        stream_error: None,
        readers: SelectAll::new(),
        watches: BTreeMap::new(),
        next_id: 0,
        ready: VecDeque::new(),
        progress_call: None,
        repeat_progress_call: false,
        waiting: 0,
        min_reported: None,
        max_revision: Revision(0),
        tick: core.env.sleep(core.options.progress),
        core,
    };
    frames::many(stream::try_unfold(Box::new(state), WatchStream::next))
}

/// The state of one Watch RPC. It pulls from the store only while the client reads responses.
struct WatchStream {
    core: Arc<ServerState>,
    requests: Streaming<WatchRequest>,
    /// Whether the client's request stream is still open.
    requests_open: bool,
    /// The error that ends the stream once `ready` has been sent.
    stream_error: Option<Status>,
    readers: SelectAll<BoxStream<'static, (i64, Item)>>,
    watches: BTreeMap<i64, WatchState>,
    /// The next watch ID to assign.
    next_id: i64,
    ready: VecDeque<Reply>,
    /// The pending call to [`Store::progress`].
    progress_call: Option<BoxFuture<'static, store::Result<()>>>,
    /// Whether to call it again when the pending call completes.
    repeat_progress_call: bool,
    /// The number of watches that have not yet reported for the client's progress request.
    waiting: usize,
    /// The lowest revision among the watches that have reported.
    min_reported: Option<Revision>,
    /// The highest revision that any watch has reached. Progress below it would make the client
    /// resume that watch too early.
    max_revision: Revision,
    tick: BoxFuture<'static, ()>,
}

/// The settings and progress state of one watch.
struct WatchState {
    topic: Topic,
    abort: AbortHandle,
    fragment: bool,
    /// Whether the client asked for periodic progress notifications.
    progress_notify: bool,
    /// Whether events were sent since the last progress interval.
    sent_events: bool,
    /// The revision after which the watch starts, if that was in the future when last checked.
    future_start: Option<Revision>,
    progress_reason: ProgressReason,
    _permit: OwnedSemaphorePermit,
}

/// The reason that a watch's next progress notification is needed.
#[derive(Copy, Clone, PartialEq, Eq)]
enum ProgressReason {
    NotNeeded,
    /// The client sent a progress request, which covers the whole stream.
    Stream,
    /// The watch was idle for a whole progress interval.
    Idle,
}

fn starts_after(r: &WatchCreateRequest, now: Revision) -> Revision {
    match r.start_revision {
        0 => now,
        first => Revision(wire::unsigned(first.saturating_sub(1))),
    }
}

fn topic(r: &WatchCreateRequest) -> Topic {
    Topic {
        // Copied, because a slice would keep the network buffer alive.
        key: Bytes::copy_from_slice(if r.key.is_empty() { &[0] } else { &r.key }),
        range_end: Bytes::copy_from_slice(&r.range_end),
        prev: r.prev_kv,
        no_puts: r.filters().any(|f| f == FilterType::Noput),
        no_deletes: r.filters().any(|f| f == FilterType::Nodelete),
    }
}

impl ServerState {
    fn reserve_watch(&self, topic: &Topic) -> Option<OwnedSemaphorePermit> {
        let bytes = WATCH_OVERHEAD_BYTES + 3 * (topic.key.len() + topic.range_end.len());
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

impl WatchStream {
    async fn next(mut self: Box<Self>) -> Result<Option<(Reply, Box<Self>)>, Status> {
        loop {
            if let Some(response) = self.ready.pop_front() {
                return Ok(Some((response, self)));
            }
            self.stream_error.take().map_or(Ok(()), Err)?;
            let progress_call = async {
                match &mut self.progress_call {
                    Some(progress_call) => progress_call.await,
                    None => std::future::pending().await,
                }
            };
            luthier_env::select! {
                request = self.requests.message(), if self.requests_open => match request? {
                    Some(request) => Box::pin(self.handle_request(request)).await,
                    None => self.requests_open = false,
                },
                Some((id, item)) = self.readers.next() => match item {
                    Item::Events(revision, events) => self.send_events(id, revision, events),
                    Item::Progress(at) => self.on_progress(id, at),
                    Item::Dropped(after) => Box::pin(self.resume(id, after)).await,
                    Item::Failed(error) => self.fail(id, &error),
                },
                result = progress_call => self.on_progress_call_done(result),
                () = &mut self.tick => {
                    self.tick = self.core.env.sleep(self.core.options.progress);
                    self.notify_idle_watches();
                }
            }
        }
    }

    async fn handle_request(&mut self, request: WatchRequest) {
        match request.request_union {
            Some(RequestUnion::CreateRequest(r)) => self.create(r).await,
            Some(RequestUnion::CancelRequest(r)) => {
                if let Some(watch) = self.remove_watch(r.watch_id) {
                    watch.abort.abort();
                    let now = self.core.store.status().await.unwrap_or_default().revision;
                    self.send(WatchResponse {
                        canceled: true,
                        ..self.response(r.watch_id, now)
                    });
                    // The progress request may have been waiting only for this watch.
                    self.send_stream_progress();
                }
            }
            Some(RequestUnion::ProgressRequest(_)) => {
                if !self.all_have_started().await {
                    return; // Ignored, as in etcd: the response would move that watch backwards.
                }
                self.request_stream_progress();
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
        // Read the revision first, since a client resumes from it after a connection loss.
        let (now, opened) = match core.store.status().await.map(|s| s.revision) {
            Ok(now) => (now, core.open_watch(&topic, starts_after(&r, now)).await),
            Err(e) => (Revision(0), Err(e)),
        };
        if opened
            .as_ref()
            .is_err_and(|e| self.end_stream_if_unavailable(e))
        {
            return;
        }
        let admitted = match (&opened, core.reserve_watch(&topic)) {
            _ if r.start_revision < 0 => Err(Status::from(COMPACTED).message().to_owned()),
            _ if wire::is_empty(&topic.key, &topic.range_end) => {
                Err("mvcc: watcher range is empty".to_owned())
            }
            (Err(e), _) if compacted(e).is_none() => Err(to_status(e).message().to_owned()),
            (_, None) => Err(Status::from(TOO_MANY_REQUESTS).message().to_owned()),
            (_, Some(permit)) => self
                .new_id(r.watch_id)
                .map(|id| (id, permit))
                .ok_or_else(|| "mvcc: duplicate watch ID provided on the WatchStream".to_owned()),
        };
        let created = WatchResponse {
            created: true,
            ..self.response(admitted.as_ref().map_or(ALL_WATCHES, |(id, _)| *id), now)
        };
        let (id, permit) = match admitted {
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
        let abort = match opened {
            Ok(reader) => self.follow(id, reader),
            // Clients expect the compaction error after a `created` response.
            Err(e) => return self.send(self.canceled_response(id, &e)),
        };
        self.max_revision = self.max_revision.max(now);
        let future_start = Some(starts_after(&r, now)).filter(|after| *after > now);
        if future_start.is_some() {
            self.cancel_progress();
        }
        let progress_reason = if self.waiting > 0 {
            self.waiting += 1;
            self.request_progress();
            ProgressReason::Stream
        } else {
            ProgressReason::NotNeeded
        };
        let watch = WatchState {
            topic,
            abort,
            fragment: r.fragment,
            progress_notify: r.progress_notify,
            sent_events: false,
            future_start,
            progress_reason,
            _permit: permit,
        };
        self.watches.insert(id, watch);
    }

    /// Returns the requested watch ID, or a new one for 0. Returns `None` if the ID is in use.
    fn new_id(&mut self, wanted: i64) -> Option<i64> {
        if wanted != 0 {
            return (!self.watches.contains_key(&wanted)).then_some(wanted);
        }
        while self.watches.contains_key(&self.next_id) {
            self.next_id += 1;
        }
        self.next_id += 1;
        Some(self.next_id - 1)
    }

    fn send(&mut self, response: WatchResponse) {
        self.ready.push_back((response, Bytes::new()));
    }

    fn follow(&mut self, id: i64, reader: Reader) -> AbortHandle {
        let (items, abort) = stream::abortable(reader.map(move |item| (id, item)));
        self.readers.push(items.boxed());
        abort
    }

    /// Reopens a watch that was dropped from its feed.
    async fn resume(&mut self, id: i64, after: Revision) {
        let Some(topic) = self.watches.get(&id).map(|watch| watch.topic.clone()) else {
            return;
        };
        let abort = match self.core.clone().open_watch(&topic, after).await {
            Ok(reader) => self.follow(id, reader),
            Err(error) => return self.fail(id, &error),
        };
        let watch = self
            .watches
            .get_mut(&id)
            .expect("the watch was looked up above");
        watch.abort = abort;
        if watch.progress_reason != ProgressReason::NotNeeded {
            self.request_progress(); // The progress notification may be in the feed that it left.
        }
    }

    fn send_events(&mut self, id: i64, revision: Revision, mut events: Bytes) {
        let mut response = self.response(id, revision);
        let limit = self.core.options.request;
        let Some(watch) = self.watches.get_mut(&id) else {
            return; // The watch has been canceled.
        };
        watch.sent_events = true;
        self.max_revision = self.max_revision.max(revision);
        let limit = if watch.fragment { limit } else { usize::MAX };
        while !events.is_empty() {
            let part = fragment(&mut events, limit);
            response.fragment = !events.is_empty();
            self.ready.push_back((response.clone(), part));
        }
    }

    /// Ends the stream if another member may succeed, and returns whether it is ending. Clients
    /// resume after that, but treat a canceled watch or "no leader" as final.
    fn end_stream_if_unavailable(&mut self, error: &store::Error) -> bool {
        if *error.kind() == ErrorKind::Unavailable {
            self.stream_error = Some(Status::unavailable(error.to_string()));
        }
        self.stream_error.is_some()
    }

    fn fail(&mut self, id: i64, error: &store::Error) {
        if self.end_stream_if_unavailable(error) {
            return;
        }
        self.remove_watch(id);
        self.send(self.canceled_response(id, error));
        self.send_stream_progress();
    }

    fn canceled_response(&self, id: i64, error: &store::Error) -> WatchResponse {
        let oldest = compacted(error);
        let reason =
            oldest.map_or_else(|| to_status(error).message().to_owned(), |_| String::new());
        WatchResponse {
            canceled: true,
            compact_revision: oldest.unwrap_or(0),
            cancel_reason: reason,
            ..self.response(id, Revision(0))
        }
    }

    fn remove_watch(&mut self, id: i64) -> Option<WatchState> {
        let watch = self.watches.remove(&id)?;
        self.waiting -= usize::from(watch.progress_reason == ProgressReason::Stream);
        Some(watch)
    }
}

/// Returns the oldest revision that can be watched, if `error` is a compaction error.
fn compacted(error: &store::Error) -> Option<i64> {
    match error.kind() {
        ErrorKind::Compacted { oldest } => Some(wire::signed(oldest.next().0)),
        _ => None,
    }
}

/// Splits off as many encoded events as fit in `limit` bytes, and at least one.
fn fragment(events: &mut Bytes, limit: usize) -> Bytes {
    let mut taken = if events.len() <= limit {
        events.len()
    } else {
        0
    };
    // Each event is a one-byte tag, a length and the payload.
    while let Some(mut rest) = events.get(taken + 1..) {
        let length =
            prost::decode_length_delimiter(&mut rest).expect("the feed encoded these events");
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
    fn fragments_split_at_event_boundaries() {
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
