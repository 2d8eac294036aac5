//! Event fan-out: identical watches share one store watch, whose events are encoded once.
//!
//! A feed buffers each entry until all its readers have consumed it. A reader that lags too far is
//! dropped from the feed with its last revision, and resumes from the store's history without
//! blocking the others.
//!
//! A response costs both sides as much as many events. So a feed with many readers pauses after
//! catching up with the store, and batches the events that arrive meanwhile. The first event after
//! an idle period is not delayed.

use super::inflight::{InflightBudget, SMALL_MESSAGE_BYTES};
use crate::proto::Event;
use bytes::Bytes;
use futures::{FutureExt, Stream, StreamExt, future::BoxFuture};
use luthier_env::{Env, lock};
use luthier_store::{Error, ErrorKind, EventKind, Revision, WatchStream};
use std::{
    collections::{BTreeMap, VecDeque},
    ops::Range,
    pin::Pin,
    sync::{
        Arc, Mutex, Weak,
        atomic::{AtomicUsize, Ordering},
    },
    task::{Context, Poll, Wake, Waker},
    time::Duration,
};
use tokio::sync::Notify;

/// The protobuf field number of `WatchResponse.events`.
const EVENTS_FIELD: u32 = 11;
/// Maximum bytes pulled from the store at a time.
const MAX_PULL_BYTES: usize = 128 << 10;
/// Maximum revisions pulled from the store at a time.
const MAX_PULL_REVISIONS: usize = 1000;
/// Maximum bytes buffered for slow readers in one feed.
const MAX_FEED_BYTES: usize = 4 << 20;
/// Maximum bytes buffered for slow readers in all feeds.
const MAX_TOTAL_BYTES: usize = 64 << 20;
/// The batching pause per reader of a feed, for 2 to 20 ms in total.
const PAUSE_PER_READER: Duration = Duration::from_micros(100);
/// A feed with fewer readers does not pause.
const MIN_PAUSE_READERS: usize = 20;
/// Readers beyond this number do not lengthen the pause.
const MAX_PAUSE_READERS: usize = 200;

/// The parameters of a watch except its start revision. Watches with equal topics can share a feed.
#[derive(Clone, Debug, Default, PartialEq, Eq, PartialOrd, Ord)]
pub(super) struct Topic {
    pub(super) key: Bytes,
    pub(super) range_end: Bytes,
    pub(super) prev: bool,
    pub(super) no_puts: bool,
    pub(super) no_deletes: bool,
}

/// The feeds of a server.
#[derive(Debug)]
pub(super) struct Feeds {
    env: Env,
    /// The budget that large revisions count against until the last reader has sent them. Small
    /// revisions are concatenated only while the result stays small.
    replies: InflightBudget,
    /// The newest feed of each topic.
    open: Mutex<BTreeMap<Topic, Weak<Mutex<Feed>>>>,
    bytes: AtomicUsize,
    flush: Arc<Notify>,
}

/// A watch's subscription to a feed.
pub(super) struct Reader {
    feed: Arc<Mutex<Feed>>,
    id: u64,
}

/// An item yielded by a [`Reader`].
#[derive(Clone, Debug)]
pub(super) enum Item {
    /// Whole revisions up to this one, encoded as fields of a `WatchResponse`.
    Events(Revision, Bytes),
    /// A progress notification: all events up to this revision have been yielded.
    Progress(Revision),
    /// The reader lagged and must resume from the store after this revision. Ends the stream.
    Dropped(Revision),
    /// The store's watch failed. Ends the stream.
    Failed(Error),
}

struct Feed {
    feeds: Arc<Feeds>,
    topic: Topic,
    changes: Result<WatchStream, Error>,
    /// Everything after this revision is in `entries`, or still in `changes`.
    floor: Revision,
    entries: VecDeque<Entry>,
    /// The sequence number of the first entry.
    first: usize,
    bytes: usize,
    cursors: BTreeMap<u64, Cursor>,
    /// The resume revision of each dropped reader that has not been polled since.
    dropped: BTreeMap<u64, Revision>,
    next_reader: u64,
    waiting: Arc<Waiting>,
    pause: Option<BoxFuture<'static, ()>>,
    /// The last concatenation of entries, cached by sequence numbers for the next reader.
    joined: (Range<usize>, Bytes),
}

struct Entry {
    revision: Revision,
    /// The encoded events, or empty for a progress notification.
    events: Bytes,
    /// The number of readers that have not consumed this entry.
    unread: usize,
}

#[derive(Copy, Clone)]
struct Cursor {
    /// The sequence number of the next entry to read.
    entry: usize,
    /// The revision after which the reader started.
    after: Revision,
}

/// The wakers of the readers that have consumed all entries.
#[derive(Default)]
struct Waiting(Mutex<BTreeMap<u64, Waker>>);

impl Wake for Waiting {
    fn wake(self: Arc<Self>) {
        let all = std::mem::take(&mut *lock(&self.0));
        all.into_values().for_each(Waker::wake);
    }
}

impl Feeds {
    pub(super) fn new(env: &Env, replies: InflightBudget) -> Arc<Self> {
        Arc::new(Self {
            env: env.clone(),
            replies,
            open: Mutex::default(),
            bytes: AtomicUsize::new(0),
            flush: Arc::default(),
        })
    }

    /// Ends all batching pauses, so that progress notifications are not delayed.
    pub(super) fn flush(&self) {
        self.flush.notify_waiters();
    }

    fn pause(&self, readers: usize) -> Option<BoxFuture<'static, ()>> {
        (readers >= MIN_PAUSE_READERS).then(|| {
            let over = self
                .env
                .sleep(PAUSE_PER_READER * readers.min(MAX_PAUSE_READERS) as u32);
            let flush = Box::pin(self.flush.clone().notified_owned());
            futures::future::select(over, flush).map(drop).boxed()
        })
    }

    /// Subscribes to the changes after `after`. Joins an existing feed that still has them, or else
    /// starts one from `own`, a store watch at that revision.
    pub(super) fn read(
        self: &Arc<Self>,
        topic: &Topic,
        after: Revision,
        own: WatchStream,
    ) -> Reader {
        let known = lock(&self.open).get(topic).and_then(Weak::upgrade);
        known
            .and_then(|feed| Reader::join(feed, after))
            .unwrap_or_else(|| {
                let feed = Arc::new(Mutex::new(Feed {
                    feeds: self.clone(),
                    topic: topic.clone(),
                    changes: Ok(own),
                    floor: after,
                    entries: VecDeque::new(),
                    first: 0,
                    bytes: 0,
                    cursors: BTreeMap::new(),
                    dropped: BTreeMap::new(),
                    next_reader: 0,
                    waiting: Arc::default(),
                    pause: None,
                    joined: Default::default(),
                }));
                let reader =
                    Reader::join(feed, after).expect("a new feed starts at the reader's revision");
                lock(&self.open).insert(topic.clone(), Arc::downgrade(&reader.feed));
                reader
            })
    }
}

impl Reader {
    fn join(shared: Arc<Mutex<Feed>>, after: Revision) -> Option<Self> {
        let mut feed = lock(&shared);
        if after < feed.floor || feed.changes.is_err() {
            return None;
        }
        let seen = feed.entries.partition_point(|e| e.revision <= after);
        feed.entries.range_mut(seen..).for_each(|e| e.unread += 1);
        let id = feed.next_reader;
        let entry = feed.first + seen;
        feed.next_reader += 1;
        feed.cursors.insert(id, Cursor { entry, after });
        drop(feed);
        Some(Self { feed: shared, id })
    }
}

impl Stream for Reader {
    type Item = Item;

    fn poll_next(self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<Option<Item>> {
        let mut feed = lock(&self.feed);
        let Some(mut cursor) = feed.cursors.get(&self.id).copied() else {
            return Poll::Ready(feed.dropped.remove(&self.id).map(Item::Dropped));
        };
        if cursor.entry == feed.first + feed.entries.len() {
            lock(&feed.waiting.0).insert(self.id, cx.waker().clone());
            feed.pull();
        }
        let item = feed.take(&mut cursor);
        feed.cursors.insert(self.id, cursor);
        let item = item.or_else(|| feed.end_for(self.id));
        feed.trim();
        match item {
            Some(item) => Poll::Ready(Some(item)),
            None if lock(&feed.waiting.0).contains_key(&self.id) => Poll::Pending,
            None => {
                cx.waker().wake_by_ref(); // The reader skipped entries, and more may be ready.
                Poll::Pending
            }
        }
    }
}

impl Drop for Reader {
    fn drop(&mut self) {
        let mut feed = lock(&self.feed);
        feed.dropped.remove(&self.id);
        feed.leave(self.id);
        feed.trim();
    }
}

impl Feed {
    /// Pulls the changes that the store has ready, up to the pull limits.
    fn pull(&mut self) {
        let all = Waker::from(self.waiting.clone());
        if let Some(pause) = &mut self.pause
            && pause
                .poll_unpin(&mut Context::from_waker(&all))
                .is_pending()
        {
            return;
        }
        self.pause = None;
        let full = self.bytes + MAX_PULL_BYTES;
        let entries = self.entries.len();
        for _ in 0..MAX_PULL_REVISIONS {
            let Ok(changes) = &mut self.changes else {
                break;
            };
            match changes.poll_next_unpin(&mut Context::from_waker(&all)) {
                Poll::Ready(Some(Ok(changes))) => {
                    if let Err(e) = self.push(changes) {
                        self.changes = Err(e);
                    }
                }
                Poll::Ready(Some(Err(e))) => self.changes = Err(e),
                Poll::Ready(None) => {
                    self.changes = Err(Error::new(ErrorKind::Unavailable, "watch"));
                }
                Poll::Pending if entries == self.entries.len() => return,
                Poll::Pending => {
                    self.pause = self.feeds.pause(self.cursors.len());
                    break;
                }
            }
            if self.bytes >= full {
                break;
            }
        }
        all.wake();
    }

    fn push(&mut self, changes: luthier_store::Changes) -> Result<(), Error> {
        let progress = changes.events.is_empty();
        let wanted = changes.events.into_iter().filter(|event| match event.kind {
            EventKind::Put => !self.topic.no_puts,
            EventKind::Delete => !self.topic.no_deletes,
        });
        let wanted: Vec<_> = wanted.map(Event::from).collect();
        let length = prost::encoding::message::encoded_len_repeated(EVENTS_FIELD, &wanted);
        // Clients resume after `Unavailable`.
        let reservation = self.feeds.replies.reserve_capped(length).map_err(|_| {
            Error::new(ErrorKind::Unavailable, "watch")
                .with_subject("while the budget for unread responses is exhausted")
        })?;
        let mut events = Vec::with_capacity(length);
        prost::encoding::message::encode_repeated(EVENTS_FIELD, &wanted, &mut events);
        if progress || !events.is_empty() {
            let entry = Entry {
                revision: changes.revision,
                events: reservation.until_sent(events),
                unread: self.cursors.len(),
            };
            self.bytes += entry.size();
            self.feeds.bytes.fetch_add(entry.size(), Ordering::Relaxed);
            self.entries.push_back(entry);
        }
        Ok(())
    }

    /// Returns the reader's next item, or `None` if it has consumed all entries.
    fn take(&mut self, cursor: &mut Cursor) -> Option<Item> {
        let (mut count, mut bytes, mut last) = (0, 0, None);
        for entry in self.entries.range_mut(cursor.entry - self.first..) {
            let progress = entry.events.is_empty();
            if last.is_some() && (progress || bytes + entry.events.len() >= SMALL_MESSAGE_BYTES) {
                break;
            }
            cursor.entry += 1;
            entry.unread -= 1;
            if progress && entry.revision >= cursor.after {
                return Some(Item::Progress(entry.revision));
            }
            if entry.revision > cursor.after {
                bytes += entry.events.len();
                last = Some(entry.revision);
                count += 1;
            }
        }
        Some(Item::Events(
            last?,
            self.join(cursor.entry - count..cursor.entry),
        ))
    }

    fn join(&mut self, numbers: Range<usize>) -> Bytes {
        if numbers.len() == 1 {
            return self.entries[numbers.start - self.first].events.clone();
        }
        if self.joined.0 != numbers {
            let entries = self
                .entries
                .range(numbers.start - self.first..numbers.end - self.first);
            let parts: Vec<_> = entries.map(|entry| &entry.events[..]).collect();
            self.joined = (numbers, parts.concat().into());
        }
        self.joined.1.clone()
    }

    /// Returns the final item for a caught-up reader, if the feed has failed.
    fn end_for(&mut self, id: u64) -> Option<Item> {
        let error = self.changes.as_ref().err()?.clone();
        let after = self.leave(id)?.after;
        Some(match error.kind() {
            // The feed lagged behind the compaction, but this reader joined later and did not.
            ErrorKind::Compacted { oldest } if after >= *oldest && id > 0 => Item::Dropped(after),
            _ => Item::Failed(error),
        })
    }

    fn leave(&mut self, id: u64) -> Option<Cursor> {
        let cursor = self.cursors.remove(&id)?;
        self.entries
            .range_mut(cursor.entry - self.first..)
            .for_each(|e| e.unread -= 1);
        lock(&self.waiting.0).remove(&id);
        Some(cursor)
    }

    /// Discards consumed entries, and drops the slowest readers while the buffer is over its limit.
    /// The most advanced reader is never dropped.
    fn trim(&mut self) {
        while let Some(oldest) = self.entries.front() {
            let revision = oldest.revision;
            let size = oldest.size();
            if oldest.unread > 0 {
                // Exclude the oldest entry, so that one large revision does not drop a reader.
                let total_bytes = self.feeds.bytes.load(Ordering::Relaxed);
                let full =
                    self.bytes - size > MAX_FEED_BYTES || total_bytes - size > MAX_TOTAL_BYTES;
                if !full || oldest.unread == self.cursors.len() {
                    return;
                }
                let seen = Revision(revision.0 - u64::from(!oldest.events.is_empty()));
                let slowest = self
                    .cursors
                    .iter()
                    .filter(|(_, cursor)| cursor.entry == self.first);
                for (id, after) in slowest
                    .map(|(id, cursor)| (*id, cursor.after))
                    .collect::<Vec<_>>()
                {
                    self.leave(id);
                    self.dropped.insert(id, after.max(seen));
                }
            }
            self.entries.pop_front();
            self.joined = Default::default();
            self.first += 1;
            self.floor = self.floor.max(revision);
            self.bytes -= size;
            self.feeds.bytes.fetch_sub(size, Ordering::Relaxed);
        }
    }
}

impl Drop for Feed {
    fn drop(&mut self) {
        let mut open = lock(&self.feeds.open);
        if open
            .get(&self.topic)
            .is_some_and(|feed| feed.strong_count() == 0)
        {
            open.remove(&self.topic);
        }
    }
}

impl Entry {
    fn size(&self) -> usize {
        self.events.len() + size_of::<Self>()
    }
}

#[cfg(test)]
mod tests;
