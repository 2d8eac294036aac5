//! A watch whose events can lag or get lost, and which can expire.

use super::{
    BoxError, Traffic,
    exchange::{Chunks, failure_status},
    rule::Actor,
    traffic::EventVerdict,
};
use crate::process::jitter;
use bytes::{Bytes, BytesMut};
use futures::{StreamExt, future::OptionFuture, stream};
use luthier_apiserver::request::Info;
use luthier_env::{MonotonicTime, Rng};
use serde_json::{Value, json};
use std::{collections::VecDeque, pin::pin, sync::Arc};

/// Beyond this many lagging events, the server's stream is not read.
const MAX_QUEUED_EVENTS: usize = 10_000;

pub(super) struct Watch {
    traffic: Arc<Traffic>,
    actor: Actor,
    info: Info,
    jitter: Option<Rng>,
    /// The number of rules when the watch opened.
    older_rules: usize,
    /// The server's stream, until it ends or expires.
    source: Option<Chunks>,
    /// Bytes that do not make a whole line yet, or that the rules have not seen.
    unread: BytesMut,
    /// Events with the time from which each may be delivered.
    queue: VecDeque<(MonotonicTime, Result<Bytes, BoxError>)>,
}

impl Watch {
    pub(super) fn open(
        traffic: Arc<Traffic>,
        actor: Actor,
        info: Info,
        jitter: Option<Rng>,
        source: Chunks,
    ) -> Chunks {
        let older_rules = traffic.lock().rules.len();
        let watch = Self {
            traffic,
            actor,
            info,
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

    /// Queues the whole lines that have arrived, until the watch expires.
    fn apply_rules(&mut self) {
        while self.source.is_some() {
            if self
                .traffic
                .expires(&self.actor, &self.info, self.older_rules)
            {
                return self.expire(MonotonicTime::default());
            }
            let Some(end) = self.unread.iter().position(|byte| *byte == b'\n') else {
                return;
            };
            let line = self.unread.split_to(end + 1).freeze();
            let jitter = self.jitter.as_mut().map(jitter).unwrap_or_default();
            let verdict = self.judge(&line);
            let now = self.traffic.env.now();
            match verdict.gap {
                Some(gap) => self.expire(now + gap),
                None => self.queue.push_back((now + verdict.lag + jitter, Ok(line))),
            }
        }
    }

    fn judge(&self, line: &[u8]) -> EventVerdict {
        if !self.traffic.needs_events() {
            return EventVerdict::default();
        }
        let event: Value = serde_json::from_slice(line).unwrap_or_default();
        let metadata = &event["object"]["metadata"];
        // Bookmarks and errors have no name, and only keep their place in the order.
        let Some(name) = metadata["name"].as_str().filter(|name| !name.is_empty()) else {
            return EventVerdict::default();
        };
        let mut info = self.info.clone();
        info.name = name.to_owned();
        info.namespace = metadata["namespace"]
            .as_str()
            .unwrap_or_default()
            .to_owned();
        self.traffic.judge_event(&self.actor, &info)
    }

    fn expire(&mut self, due: MonotonicTime) {
        let status = failure_status(410, "too old resource version: the test expired it");
        let event = json!({ "type": "ERROR", "object": status });
        self.end_with(Ok(format!("{event}\n").into()), due);
    }

    fn end_with(&mut self, last: Result<Bytes, BoxError>, due: MonotonicTime) {
        self.source = None;
        self.queue.push_back((due, last));
    }
}
