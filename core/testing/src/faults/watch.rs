//! A watch whose events can lag or get lost, and which can expire.

use super::{
    BoxError, Traffic, exchange::Chunks, expiry::Cursor, frames::Framing, rule::Actor,
    traffic::EventVerdict,
};
use crate::{process::jitter, requests::path_of};
use bytes::{Bytes, BytesMut};
use futures::{StreamExt, future::OptionFuture, stream};
use luthier_apiserver::request::Info;
use luthier_env::{MonotonicTime, Rng};
use std::{collections::VecDeque, pin::pin, sync::Arc};

/// Beyond this many lagging events, the server's stream is not read.
const MAX_QUEUED_EVENTS: usize = 10_000;

pub(super) struct Watch {
    traffic: Arc<Traffic>,
    actor: Actor,
    info: Info,
    cursor: Cursor,
    framing: Framing,
    /// The latest event of the server, whether or not it was dropped.
    latest: Bytes,
    jitter: Option<Rng>,
    /// The number of rules when the watch opened.
    older_rules: usize,
    /// The server's stream, until it ends or expires.
    source: Option<Chunks>,
    /// Bytes that do not make a whole event yet, or that the rules have not seen.
    unread: BytesMut,
    /// Events with the time from which each may be delivered.
    queue: VecDeque<(MonotonicTime, Result<Bytes, BoxError>)>,
}

impl Watch {
    pub(super) fn open(
        traffic: Arc<Traffic>,
        actor: Actor,
        info: Info,
        cursor: Cursor,
        framing: Framing,
        jitter: Option<Rng>,
        source: Chunks,
    ) -> Chunks {
        let older_rules = traffic.lock().rules.len();
        let watch = Self {
            traffic,
            actor,
            info,
            cursor,
            framing,
            latest: Bytes::new(),
            jitter,
            older_rules,
            source: Some(source),
            unread: BytesMut::new(),
            queue: VecDeque::new(),
        };
        let events = stream::unfold(watch, |mut watch| async {
            Some((watch.next().await?, watch))
        });
        events.fuse().boxed()
    }

    async fn next(&mut self) -> Option<Result<Bytes, BoxError>> {
        let traffic = self.traffic.clone();
        loop {
            let mut rules_changed = pin!(traffic.rules_changed.notified());
            rules_changed.as_mut().enable();
            self.apply_rules();
            let due = self.queue.front().map(|(due, _)| *due);
            if due.map_or(self.source.is_none(), |due| due <= traffic.env.now()) {
                return self.queue.pop_front().map(|(_, event)| event);
            }
            let has_room = self.queue.len() < MAX_QUEUED_EVENTS;
            let source = self.source.as_mut().filter(|_| has_room);
            let chunk = OptionFuture::from(source.map(StreamExt::next));
            let timer = OptionFuture::from(due.map(|due| traffic.env.sleep_until(due)));
            luthier_env::select! {
                () = rules_changed => {}
                Some(()) = timer => {}
                Some(chunk) = chunk => match chunk {
                    Some(Ok(bytes)) => self.unread.extend_from_slice(&bytes),
                    Some(Err(error)) => self.end_with(Err(error), MonotonicTime::default()),
                    None => self.source = None,
                },
            }
        }
    }

    /// Queues the whole events that have arrived, until the watch expires.
    fn apply_rules(&mut self) {
        while self.source.is_some() {
            if self
                .traffic
                .expires(&self.actor, &self.info, self.older_rules)
            {
                return self.expire(MonotonicTime::default());
            }
            let Some(frame) = self.framing.split(&mut self.unread) else {
                return;
            };
            self.latest = frame.clone();
            let jitter = self.jitter.as_mut().map(jitter).unwrap_or_default();
            let verdict = self.judge(&frame);
            let now = self.traffic.env.now();
            match verdict.gap {
                Some(gap) => self.expire(now + gap),
                None => self
                    .queue
                    .push_back((now + verdict.lag + jitter, Ok(frame))),
            }
        }
    }

    fn judge(&self, frame: &[u8]) -> EventVerdict {
        if !self.traffic.needs_events() {
            return EventVerdict::default();
        }
        // Bookmarks and errors have no name, and only keep their place in the order.
        let metadata = self.framing.metadata(frame).unwrap_or_default();
        if metadata.name.is_empty() {
            return EventVerdict::default();
        }
        let mut info = self.info.clone();
        info.name = metadata.name;
        info.namespace = metadata.namespace;
        let verdict = self.traffic.judge_event(&self.actor, &info);

        let actor = &self.actor.name;
        let event = || format!("an event of {} {}", info.resource, path_of(&info));
        if verdict.gap.is_some() {
            self.traffic.note(format!("{actor} misses {}", event()));
        } else if !verdict.lag.is_zero() {
            self.traffic
                .note(format!("{actor} gets {} {:?} late", event(), verdict.lag));
        }
        verdict
    }

    fn expire(&mut self, due: MonotonicTime) {
        let latest = self.framing.metadata(&self.latest).unwrap_or_default();
        if let Some(version) = self
            .cursor
            .version
            .max(latest.resource_version.parse().ok())
        {
            let collection = self.cursor.collection.clone();
            self.traffic.lock().expiries.expire(collection, version);
        }
        self.end_with(Ok(self.framing.expiry()), due);
    }

    fn end_with(&mut self, last: Result<Bytes, BoxError>, due: MonotonicTime) {
        self.source = None;
        self.queue.push_back((due, last));
    }
}
