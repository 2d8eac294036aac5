//! The waits of a client for single works.
//!
//! The first few are each held by a server, which takes a connection. All others share one feed of
//! the names of changed work, and read theirs when it is named.

use super::link::Link;
use crate::fleet::protocol::{Page, Request, Topic};
use luthier_env::{Task, lock};
use std::{
    collections::BTreeMap,
    sync::{Arc, Mutex, Weak},
    time::Duration,
};
use tokio::sync::{Notify, Semaphore, SemaphorePermit};

const MAX_HELD_WAITS: usize = 64;
/// The time between reads while the feed fails, as it does with a server of an earlier release.
const POLL_INTERVAL: Duration = Duration::from_millis(250);

pub(super) struct Waits {
    held: Semaphore,
    feed: Mutex<Weak<Feed>>,
}

/// The feed, which runs for as long as it has a subscription.
struct Feed {
    waiters: Arc<Waiters>,
    task: Task<()>,
}

type Waiters = Mutex<BTreeMap<String, Vec<Arc<Notify>>>>;

/// One wait's share of the feed.
pub(super) struct Subscription {
    feed: Arc<Feed>,
    name: String,
    changed: Arc<Notify>,
}

impl Waits {
    pub(super) fn new() -> Self {
        Self {
            held: Semaphore::new(MAX_HELD_WAITS),
            feed: Mutex::default(),
        }
    }

    /// Returns the permit for a wait that a server holds, if one is left.
    pub(super) fn hold(&self) -> Option<SemaphorePermit<'_>> {
        self.held.try_acquire().ok()
    }

    pub(super) fn subscribe(&self, link: &Arc<Link>, name: &str) -> Subscription {
        let mut shared = lock(&self.feed);
        let feed = shared.upgrade().unwrap_or_else(|| {
            let waiters = Arc::default();
            let following = follow(link.clone(), Arc::clone(&waiters));
            let task = link.env().spawn("fleet waits", following);
            Arc::new(Feed { waiters, task })
        });
        *shared = Arc::downgrade(&feed);

        let changed = Arc::new(Notify::new());
        changed.notify_one();
        lock(&feed.waiters)
            .entry(name.to_owned())
            .or_default()
            .push(changed.clone());
        Subscription {
            feed,
            name: name.to_owned(),
            changed,
        }
    }
}

impl Subscription {
    /// Waits until the work may have changed since the last call returned. The first does not wait.
    pub(super) async fn changed(&self) {
        self.changed.notified().await;
    }
}

async fn follow(link: Arc<Link>, waiters: Arc<Waiters>) {
    let mut bookmark = None;
    loop {
        let request = Request::Watch {
            topic: Topic::Names,
            bookmark: bookmark.take(),
        };
        let Ok(page) = link.call::<Page>(&request).await else {
            // Each wait meets a lasting error in its own read.
            link.env().sleep(POLL_INTERVAL).await;
            wake(lock(&waiters).values());
            continue;
        };

        let waiters = lock(&waiters);
        if page.is_first {
            wake(waiters.values());
        }
        wake(page.items.iter().filter_map(|(name, _)| waiters.get(name)));
        bookmark = Some(page.bookmark);
    }
}

fn wake<'a>(waiters: impl Iterator<Item = &'a Vec<Arc<Notify>>>) {
    waiters.flatten().for_each(|changed| changed.notify_one());
}

impl Drop for Subscription {
    fn drop(&mut self) {
        let mut waiters = lock(&self.feed.waiters);
        if let Some(same) = waiters.get_mut(&self.name) {
            same.retain(|other| !Arc::ptr_eq(other, &self.changed));
            if same.is_empty() {
                waiters.remove(&self.name);
            }
        }
    }
}

impl Drop for Feed {
    fn drop(&mut self) {
        self.task.abort();
    }
}
