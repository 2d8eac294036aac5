//! Watches that want the same share one watch of the store, whose events are encoded once.
//!
//! A feed keeps what its first reader has taken until the last one has it. A reader that falls too far behind is dropped from the
//! feed and told where it stands; it goes on from the store's history, and holds up nobody.
//!
//! A response costs both ends as much as many events do. So a feed with many readers pauses after it has caught up with the store, and
//! what happens meanwhile goes out together. The first change after a quiet time waits for nothing.

use super::flight::{Flight, SMALL};
use crate::proto::Event;
use bytes::Bytes;
use futures::{FutureExt, Stream, StreamExt, future::BoxFuture};
use luthier_env::Env;
use luthier_store::{Error, ErrorKind, EventKind, Revision, WatchStream};
use std::{
    collections::{BTreeMap, VecDeque},
    ops::Range,
    pin::Pin,
    sync::{
        Arc, Mutex, MutexGuard, PoisonError, Weak,
        atomic::{AtomicUsize, Ordering},
    },
    task::{Context, Poll, Wake, Waker},
    time::Duration,
};
use tokio::sync::Notify;

/// The field of `WatchResponse.events`.
const EVENTS: u32 = 11;
/// Revisions are taken from the store until they have so many bytes, or so many were looked at.
const GATHER: (usize, usize) = (128 << 10, 1000);
/// Bytes that wait for slow readers: in one feed, in all.
const KEPT: (usize, usize) = (4 << 20, 64 << 20);
/// The pause for each reader of a feed,
const PAUSE: Duration = Duration::from_micros(100);
/// and the least and the most readers that count: 2 to 20 ms.
const CROWD: (usize, usize) = (20, 200);

/// All in which two watches can differ but where they begin.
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
    /// Has large revisions on its account until the last reader has sent them. Others are put together only while they stay small.
    replies: Flight,
    /// The one of each topic that began last.
    open: Mutex<BTreeMap<Topic, Weak<Mutex<Feed>>>>,
    bytes: AtomicUsize,
    hurry: Arc<Notify>,
}

/// One watch's place in a feed.
pub(super) struct Reader {
    feed: Arc<Mutex<Feed>>,
    id: u64,
}

/// What a [`Reader`] gets.
#[derive(Clone, Debug)]
pub(super) enum Item {
    /// Whole revisions up to this one, encoded as fields of a `WatchResponse`.
    Events(Revision, Bytes),
    /// Nothing up to here is still to come.
    Progress(Revision),
    /// The last item: the reader has all up to here, and has to ask the store for the rest.
    Dropped(Revision),
    /// The last item.
    Failed(Error),
}

struct Feed {
    feeds: Arc<Feeds>,
    topic: Topic,
    changes: Result<WatchStream, Error>,
    /// Everything after this revision is in `entries`, or still in `changes`.
    floor: Revision,
    entries: VecDeque<Entry>,
    /// The number of the first entry.
    first: usize,
    bytes: usize,
    places: BTreeMap<u64, Place>,
    /// Those that were too slow, until they have been told.
    dropped: BTreeMap<u64, Revision>,
    next_reader: u64,
    waiting: Arc<Waiting>,
    pause: Option<BoxFuture<'static, ()>>,
    /// The entries that were put together last, by their numbers: the next reader mostly wants the same.
    joined: (Range<usize>, Bytes),
}

struct Entry {
    revision: Revision,
    /// Empty: a report of progress.
    events: Bytes,
    /// So many readers have yet to pass it.
    unread: usize,
}

#[derive(Copy, Clone)]
struct Place {
    /// The number of the next entry.
    entry: usize,
    /// The revision after which it began.
    after: Revision,
}

/// The readers that have seen all entries.
#[derive(Default)]
struct Waiting(Mutex<BTreeMap<u64, Waker>>);

impl Wake for Waiting {
    fn wake(self: Arc<Self>) {
        let all = std::mem::take(&mut *lock(&self.0));
        all.into_values().for_each(Waker::wake);
    }
}

fn lock<T>(mutex: &Mutex<T>) -> MutexGuard<'_, T> {
    mutex.lock().unwrap_or_else(PoisonError::into_inner)
}

impl Feeds {
    pub(super) fn new(env: &Env, replies: Flight) -> Arc<Self> {
        Arc::new(Self {
            env: env.clone(),
            replies,
            open: Mutex::default(),
            bytes: AtomicUsize::new(0),
            hurry: Arc::default(),
        })
    }

    /// Ends all pauses: a report of progress that comes late is of no use.
    pub(super) fn hurry(&self) {
        self.hurry.notify_waiters();
    }

    fn pause(&self, readers: usize) -> Option<BoxFuture<'static, ()>> {
        (readers >= CROWD.0).then(|| {
            let over = self.env.sleep(PAUSE * readers.min(CROWD.1) as u32);
            let hurry = Box::pin(self.hurry.clone().notified_owned());
            futures::future::select(over, hurry).map(drop).boxed()
        })
    }

    /// Reads the changes after a revision: from a feed that still has them, or else from `own`, a watch that begins there.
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
                    places: BTreeMap::new(),
                    dropped: BTreeMap::new(),
                    next_reader: 0,
                    waiting: Arc::default(),
                    pause: None,
                    joined: Default::default(),
                }));
                let reader = Reader::join(feed, after).expect("it begins there");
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
        let (id, entry) = (feed.next_reader, feed.first + seen);
        feed.next_reader += 1;
        feed.places.insert(id, Place { entry, after });
        drop(feed);
        Some(Self { feed: shared, id })
    }
}

impl Stream for Reader {
    type Item = Item;

    fn poll_next(self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<Option<Item>> {
        let mut feed = lock(&self.feed);
        let Some(mut place) = feed.places.get(&self.id).copied() else {
            return Poll::Ready(feed.dropped.remove(&self.id).map(Item::Dropped));
        };
        if place.entry == feed.first + feed.entries.len() {
            lock(&feed.waiting.0).insert(self.id, cx.waker().clone());
            feed.pull();
        }
        let item = feed.take(&mut place);
        feed.places.insert(self.id, place);
        let item = item.or_else(|| feed.end_for(self.id));
        feed.trim();
        match item {
            Some(item) => Poll::Ready(Some(item)),
            None if lock(&feed.waiting.0).contains_key(&self.id) => Poll::Pending,
            None => {
                cx.waker().wake_by_ref(); // it has passed what it did not want, and there may be more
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
    /// Takes what the store has ready, up to a limit.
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
        let (full, entries) = (self.bytes + GATHER.0, self.entries.len());
        for _ in 0..GATHER.1 {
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
                    self.pause = self.feeds.pause(self.places.len());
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
        let length = prost::encoding::message::encoded_len_repeated(EVENTS, &wanted);
        // clients resume after `Unavailable`
        let held = self.feeds.replies.hold_up_to_all(length).map_err(|_| {
            Error::new(ErrorKind::Unavailable, "watch")
                .with_subject("while too many replies wait to be read")
        })?;
        let mut events = Vec::with_capacity(length);
        prost::encoding::message::encode_repeated(EVENTS, &wanted, &mut events);
        if progress || !events.is_empty() {
            let entry = Entry {
                revision: changes.revision,
                events: held.until_sent(events),
                unread: self.places.len(),
            };
            self.bytes += entry.size();
            self.feeds.bytes.fetch_add(entry.size(), Ordering::Relaxed);
            self.entries.push_back(entry);
        }
        Ok(())
    }

    /// What comes next for a reader; `None`: it has passed all entries.
    fn take(&mut self, place: &mut Place) -> Option<Item> {
        let (mut count, mut bytes, mut last) = (0, 0, None);
        for entry in self.entries.range_mut(place.entry - self.first..) {
            let progress = entry.events.is_empty();
            if last.is_some() && (progress || bytes + entry.events.len() >= SMALL) {
                break;
            }
            place.entry += 1;
            entry.unread -= 1;
            if progress && entry.revision >= place.after {
                return Some(Item::Progress(entry.revision));
            }
            if entry.revision > place.after {
                bytes += entry.events.len();
                last = Some(entry.revision);
                count += 1;
            }
        }
        Some(Item::Events(
            last?,
            self.join(place.entry - count..place.entry),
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

    /// The last item of a reader that has passed all entries, if the feed has ended.
    fn end_for(&mut self, id: u64) -> Option<Item> {
        let why = self.changes.as_ref().err()?.clone();
        let after = self.leave(id)?.after;
        Some(match why.kind() {
            // it joined a feed that others had left unread
            ErrorKind::Compacted { oldest } if after >= *oldest && id > 0 => Item::Dropped(after),
            _ => Item::Failed(why),
        })
    }

    fn leave(&mut self, id: u64) -> Option<Place> {
        let place = self.places.remove(&id)?;
        self.entries
            .range_mut(place.entry - self.first..)
            .for_each(|e| e.unread -= 1);
        lock(&self.waiting.0).remove(&id);
        Some(place)
    }

    /// Forgets what all have read, and the slowest readers while too much is kept for them. The foremost one stays.
    fn trim(&mut self) {
        while let Some(oldest) = self.entries.front() {
            let (revision, size) = (oldest.revision, oldest.size());
            if oldest.unread > 0 {
                // without the oldest: one large revision makes nobody slow
                let of_all = self.feeds.bytes.load(Ordering::Relaxed);
                let full = self.bytes - size > KEPT.0 || of_all - size > KEPT.1;
                if !full || oldest.unread == self.places.len() {
                    return;
                }
                let seen = Revision(revision.0 - u64::from(!oldest.events.is_empty()));
                let slowest = self
                    .places
                    .iter()
                    .filter(|(_, place)| place.entry == self.first);
                for (id, after) in slowest
                    .map(|(id, place)| (*id, place.after))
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
