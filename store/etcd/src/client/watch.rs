use super::{Channel, Shared};
use crate::{
    proto::{
        WatchCreateRequest, WatchProgressRequest, WatchRequest as Ask, WatchResponse,
        watch_client::WatchClient, watch_create_request::FilterType, watch_request::RequestUnion,
    },
    status::{TOO_MANY_REQUESTS, understand},
    wire,
};
use futures::{future::BoxFuture, stream};
use luthier_store::{
    Changes, Error, ErrorKind, Event, EventKind, KeyValue, Keys, RangeRequest, Result, Revision,
    WatchRequest, WatchStream,
};
use std::{
    collections::VecDeque,
    sync::{
        Arc,
        atomic::{AtomicU64, Ordering},
    },
    time::Duration,
};
use tokio::sync::{Notify, mpsc};
use tonic::{Request, Status, Streaming, metadata::MetadataValue};

/// After a lost connection the next attempt waits so long, and twice as long each time, up to the second.
const AGAIN: (Duration, Duration) = (Duration::from_millis(50), Duration::from_secs(2));
/// etcd does not answer a question for progress while it is catching up: so it is asked again.
const ASK: Duration = Duration::from_millis(50);

/// The progress that somebody wants to hear of.
#[derive(Debug, Default)]
pub(super) struct Wanted {
    revision: AtomicU64,
    changed: Notify,
}

impl Wanted {
    pub(super) fn want(&self, revision: Revision) {
        self.revision.fetch_max(revision.0, Ordering::AcqRel);
        self.changed.notify_one();
    }
}

/// A watch that outlives its connections.
struct Watch {
    shared: Arc<Shared>,
    request: WatchRequest,
    /// Everything up to here has been taken from a server.
    seen: Revision,
    stream: Option<Open>,
    ready: VecDeque<Changes>,
    wanted: Arc<Wanted>,
    /// Up to where progress was reported.
    reported: Revision,
    /// Whether etcd has had the revision `seen`. A watch may begin after one that is still to come.
    has_begun: bool,
    /// The last put that was seen, unless its key was deleted since.
    last_put: Option<KeyValue>,
}

struct Open {
    asks: mpsc::Sender<Ask>,
    responses: Streaming<WatchResponse>,
}

pub(super) async fn watch(shared: Arc<Shared>, request: WatchRequest) -> Result<WatchStream> {
    // The revision is ours from the beginning, so that a connection lost before the first change loses none.
    let after = match request.after {
        Some(after) => after,
        None => shared.range(probe(&request)).await?.revision,
    };
    let mut watch = Watch::new(shared, request, after);
    watch.connect().await?;
    if watch.request.progress {
        let mut all = watch.shared.watches();
        if all.len() == all.capacity() {
            all.retain(|other| other.strong_count() > 0);
        }
        all.push(Arc::downgrade(&watch.wanted));
    }
    let items = stream::unfold(Some(watch), |watch| async {
        let mut watch = watch?;
        match watch.next().await {
            Ok(changes) => Some((Ok(changes), Some(watch))),
            Err(e) => Some((Err(watch.shared.complete(e).await), None)),
        }
    });
    Ok(Box::pin(items))
}

/// A read that costs nothing, and that whoever may watch is allowed.
fn probe(watch: &WatchRequest) -> RangeRequest {
    let (first, _) = wire::range_of(watch.keys.clone());
    let key = if first.is_empty() { "\0".into() } else { first };
    RangeRequest::new(Keys::One(key)).with_count_only()
}

/// Opens a watch at a server. It is registered when this returns.
async fn open(channel: Channel, create: WatchCreateRequest) -> Result<Open, Status> {
    let (asks, mut taken) = mpsc::channel(4);
    let create = Ask {
        request_union: Some(RequestUnion::CreateRequest(create)),
    };
    let sent = asks.send(create).await;
    sent.map_err(|_| Status::internal("nobody takes requests"))?;
    let mut request = Request::new(stream::poll_fn(move |cx| taken.poll_recv(cx)));
    // a member that has lost the others ends the watch, and another one takes it over
    let leader = MetadataValue::from_static("true");
    request.metadata_mut().insert("hasleader", leader);
    let mut client = WatchClient::new(channel).max_decoding_message_size(usize::MAX);
    let mut responses = client.watch(request).await?.into_inner();
    let created = responses.message().await?;
    let created = created.ok_or_else(|| Status::unavailable("the server closed the stream"))?;
    let busy = Status::from(TOO_MANY_REQUESTS);
    if created.cancel_reason == busy.message() {
        return Err(busy);
    }
    if created.canceled || !created.created {
        return Err(Status::invalid_argument(created.cancel_reason));
    }
    Ok(Open { asks, responses })
}

impl Watch {
    fn new(shared: Arc<Shared>, request: WatchRequest, after: Revision) -> Self {
        Self {
            shared,
            request,
            seen: after,
            stream: None,
            ready: VecDeque::new(),
            wanted: Arc::default(),
            reported: Revision(0),
            has_begun: false,
            last_put: None,
        }
    }

    /// Opens it at any server, after what was seen.
    async fn connect(&mut self) -> Result<()> {
        // etcd lets a watch begin at the compacted revision, without its deletions (etcd#18089) or previous values. This read also
        // renews a token that has expired, which a watch is not told in a way to rely on.
        let probe = probe(&self.request).with_revision(self.seen).with_stale();
        match self.shared.range(probe).await {
            Ok(_) => {
                self.has_begun = true;
                self.verify_history().await?;
            }
            Err(e) if !matches!(e.kind(), ErrorKind::Future { .. }) => return Err(e),
            Err(_) if self.has_begun => {
                // One member may be behind; a linearizable read shows whether the cluster is.
                let current = self
                    .shared
                    .range(self::probe(&self.request))
                    .await?
                    .revision;
                if current < self.seen {
                    return Err(self.lost_history(ErrorKind::Future { current }));
                }
                self.verify_history().await?;
            }
            Err(_) => {}
        }
        let (key, range_end) = wire::range_of(self.request.keys.clone());
        let mut create = WatchCreateRequest {
            key,
            range_end,
            start_revision: wire::signed(self.seen.next().0),
            prev_kv: self.request.prev,
            // so that a quiet one can go on after a compaction
            progress_notify: self.shared.progress,
            ..WatchCreateRequest::default()
        };
        if wire::is_empty(&create.key, &create.range_end) {
            // etcd refuses that: one key, of which nothing is wanted
            create.range_end.clear();
            create.filters = vec![FilterType::Noput.into(), FilterType::Nodelete.into()];
        }
        self.stream = Some(self.shared.ask("watch", create, open).await?);
        Ok(())
    }

    /// Fails if etcd went back and has since passed `seen` again, with other writes.
    async fn verify_history(&self) -> Result<()> {
        let Some(put) = &self.last_put else {
            return Ok(());
        };
        let request = RangeRequest::new(Keys::One(put.key.clone())).with_revision(self.seen);
        let found = self.shared.range(request).await?;
        let is_same = |kv: &KeyValue| kv.modified == put.modified && kv.value == put.value;
        if found.kvs.first().is_some_and(is_same) {
            return Ok(());
        }
        let oldest = Revision::default();
        Err(self.lost_history(ErrorKind::Compacted { oldest }))
    }

    fn lost_history(&self, kind: ErrorKind) -> Error {
        self.shared.compacted.store(0, Ordering::Release);
        let (endpoints, seen) = (self.shared.options.endpoints.join(", "), self.seen);
        let lost = format!("etcd at {endpoints} went back in time and has lost revision {seen}");
        tracing::warn!("{lost}");
        Error::new(kind, "watch").with_subject(format!("({lost})"))
    }

    async fn next(&mut self) -> Result<Changes> {
        // only an answer ends the waiting: a server may take a watch and end it at once, again and again
        let mut wait: Option<Duration> = None;
        loop {
            if let Some(changes) = self.ready.pop_front() {
                return Ok(changes);
            }
            let wanted = Revision(self.wanted.revision.load(Ordering::Acquire));
            // etcd says nothing to a watch that begins after its last write
            if self.reported < wanted && wanted <= self.seen && self.request.after <= Some(wanted) {
                self.reported = self.seen;
                return Ok(Changes::new(self.seen, vec![]));
            }
            let Some(open) = &mut self.stream else {
                if let Some(wait) = wait {
                    self.shared.env.sleep(wait).await;
                }
                wait = Some(wait.map_or(AGAIN.0, |wait| AGAIN.1.min(wait * 2)));
                match self.connect().await {
                    Err(e) if *e.kind() == ErrorKind::Unavailable => {
                        tracing::debug!(error = %e, "the watch waits for a server");
                    }
                    connected => connected?,
                }
                continue;
            };
            let late: BoxFuture<'_, ()> = if wanted > self.reported {
                let ask = Ask {
                    request_union: Some(RequestUnion::ProgressRequest(WatchProgressRequest {})),
                };
                let _ = open.asks.try_send(ask); // when full, the questions there are will do
                self.shared.env.sleep(ASK)
            } else {
                Box::pin(self.wanted.changed.notified())
            };
            let response = luthier_env::select! {
                response = open.responses.message() => response,
                () = late => continue,
            };
            match response {
                Ok(Some(response)) => self.take(response, wanted)?,
                Ok(None) => self.stream = None,
                Err(status) => {
                    let e = understand(status, "watch", false);
                    if *e.kind() != ErrorKind::Unavailable {
                        return Err(e);
                    }
                    self.stream = None;
                }
            }
        }
    }

    fn take(&mut self, response: WatchResponse, wanted: Revision) -> Result<()> {
        let lacks_prev = |e: &crate::proto::Event| {
            e.prev_kv.is_none()
                && e.kv
                    .as_ref()
                    .is_some_and(|kv| kv.create_revision != kv.mod_revision)
        };
        if response.compact_revision > 0
            || self.request.prev && response.events.iter().any(lacks_prev)
        {
            let oldest = Revision::default();
            return Err(Error::new(ErrorKind::Compacted { oldest }, "watch")
                .with_key(self.request.keys.start()));
        }
        if response.canceled {
            // the member is shutting down, or wants us elsewhere
            tracing::debug!(reason = response.cancel_reason, "the watch was ended");
            self.stream = None;
            return Ok(());
        }
        if response.events.is_empty() {
            let at = super::requests::revision(response.header);
            self.has_begun |= at >= self.seen;
            self.seen = self.seen.max(at);
            if wanted > self.reported && at >= wanted {
                self.reported = at;
                self.ready.push_back(Changes::new(self.seen, vec![]));
            }
            return Ok(());
        }
        for event in response.events {
            let event: Event = event.into();
            let at = event.kv.modified;
            if at <= self.seen && self.ready.back().is_none_or(|c| c.revision != at) {
                continue; // a server repeats itself
            }
            self.has_begun = true;
            if event.kind == EventKind::Put {
                self.last_put = Some(event.kv.clone());
            } else {
                self.last_put.take_if(|put| put.key == event.kv.key);
            }
            match self.ready.back_mut() {
                Some(changes) if changes.revision == at => changes.events.push(event),
                _ => self.ready.push_back(Changes::new(at, vec![event])),
            }
            self.seen = at;
        }
        Ok(())
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::{ClientOptions, proto::ResponseHeader};
    use luthier_fuzz::{fuzz, join, split};
    use luthier_store::KeyValue;
    use prost::Message;

    /// Whatever a server sends, changes come out in the order of their revisions.
    #[test]
    fn fuzz_events() {
        let (env, options) = (
            luthier_env::Env::simulated(1),
            ClientOptions::new(["http://unused"]),
        );
        let shared = Arc::new(Shared {
            channel: Channel::new(&env, &options.endpoints, None).unwrap(),
            connection: super::super::connection_check(&env, &options),
            env,
            options,
            compacted: AtomicU64::new(0),
            progress: true,
            watches: Default::default(),
        });
        let kv = KeyValue::new("k", "v", Revision(2));
        let events = [
            Event::put(kv.clone(), None),
            Event::delete("k".into(), Revision(3), Some(kv)),
        ];
        let header = Some(ResponseHeader {
            revision: 4,
            ..ResponseHeader::default()
        });
        let response = |events| {
            WatchResponse {
                header,
                events,
                ..WatchResponse::default()
            }
            .encode_to_vec()
        };
        let seed = join([events.map(Into::into).into(), vec![]].map(response));
        fuzz("events", vec![seed], |bytes| {
            let mut watch = Watch::new(shared.clone(), WatchRequest::new("k"), Revision(1));
            for message in split(bytes) {
                let response = Message::decode(message).map_err(|_| "no message")?;
                watch.take(response, Revision(3)).map_err(|_| "compacted")?;
            }
            assert!(watch.ready.iter().is_sorted_by_key(|c| c.revision));
            Ok::<_, &str>(".".repeat(watch.ready.len()))
        });
    }
}
