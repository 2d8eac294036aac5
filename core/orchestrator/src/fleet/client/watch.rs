//! A client's cache of the work or the agents.

use super::link::Link;
use crate::fleet::{
    connection::RETRY_DELAY,
    error::{Error, ErrorKind, Result},
    protocol::{Page, Request, Topic},
    spec::Json,
};
use futures::{
    FutureExt, StreamExt,
    future::{BoxFuture, Shared},
    stream::BoxStream,
};
use luthier_core::{Cache, Delta, MemoryCache};
use luthier_env::{CancelOnDrop, Check, Impact, error_chain};
use std::{
    collections::{BTreeMap, BTreeSet},
    fmt,
    hash::{DefaultHasher, Hasher},
    sync::Arc,
};
use tokio::sync::oneshot;

/// A [`Cache`] of a fleet's [work](super::Client::watch) or [agents](super::Client::watch_agents)
/// by name.
///
/// It can be a source of a control loop: `sources.watch(&work, |work| vec![work.name.clone()])`.
/// Clones share one cache and one connection, until the last clone and subscription are dropped.
///
/// # Guarantees
/// - After the first list, servers send only the items that have changed, also after a failover.
/// - After a restore, or a compaction of changes that it has missed, it lists again and delivers
///   the differences. Only a restore takes it back in time.
/// - While no server responds, and once it has [ended](Self::ended), it keeps its last state and
///   fails the health check `watch`.
///
/// # Caveats
/// It may not yet show a write that has just returned.
pub struct Watch<T> {
    cache: Arc<MemoryCache<String, T>>,
    end: Shared<oneshot::Receiver<Error>>,
    stop: Arc<CancelOnDrop>,
}

/// An item of a [`Watch`].
pub(super) trait Item: Sized + Send + Sync + 'static {
    const TOPIC: Topic;

    fn decode(name: &str, json: &Json) -> Result<Self>;

    /// Returns whether this is another item than the `old` one of its name.
    fn replaces(&self, _old: &Self) -> bool {
        false
    }
}

/// Starts to fill `cache`, in a task of the link's machine.
pub(super) fn start<T: Item>(link: Arc<Link>, cache: MemoryCache<String, T>) -> Watch<T> {
    let (ended, end) = oneshot::channel();
    let watch = Watch {
        cache: Arc::new(cache),
        end: end.shared(),
        stop: Arc::default(),
    };
    let mut follower = Follower {
        cache: watch.cache.clone(),
        hashes: BTreeMap::new(),
        listed: None,
    };
    let env = link.env().clone();
    let check = env.check("watch", T::TOPIC.subject(), Impact::Unhealthy);
    let stop = watch.stop.0.clone();
    let task = async move {
        let error = luthier_env::select! {
            () = stop.cancelled() => return,
            error = follower.follow(&link, &check) => error,
        };
        let _ = ended.send(error); // the watch may have been dropped
        stop.cancelled().await; // the check fails for as long as the cache is in use
    };
    env.spawn("fleet watch", task).detach();
    watch
}

impl<T: Send + Sync + 'static> Watch<T> {
    /// Returns the item called `name`, if any.
    pub fn get(&self, name: &str) -> Option<Arc<T>> {
        self.cache.get(&name.to_owned())
    }

    /// Waits until the first list is complete, however long the servers are unavailable.
    ///
    /// # Errors
    /// The cause, if the watch has [ended](Self::ended).
    pub async fn ready(&self) -> Result<()> {
        luthier_env::select! {
            error = self.ended() => Err(error),
            () = self.cache.ready() => Ok(()),
        }
    }

    /// Waits until the watch ends, and returns the cause. Subscriptions then stay silent.
    ///
    /// The cause is [`Denied`](ErrorKind::Denied) within 2 s of the token's revocation or expiry, and
    /// [`Invalid`](ErrorKind::Invalid) if the servers are of a release without watches.
    pub async fn ended(&self) -> Error {
        let killed = |_| {
            Error::new(
                ErrorKind::Failed,
                "watch",
                "the fleet",
                "its task was killed",
            )
        };
        self.end.clone().await.unwrap_or_else(killed)
    }

    /// Keeps the watch running for as long as `deltas` exists.
    fn watching(&self, deltas: BoxStream<'static, Delta<T>>) -> BoxStream<'static, Delta<T>> {
        let stop = self.stop.clone();
        deltas
            .inspect(move |_| {
                let _held = &stop;
            })
            .boxed()
    }
}

struct Follower<T> {
    cache: Arc<MemoryCache<String, T>>,
    /// The hash of each item's JSON, so that a new list wakes no loop for what is unchanged.
    hashes: BTreeMap<String, u64>,
    /// The names in the list that is under way.
    listed: Option<BTreeSet<String>>,
}

impl<T: Item> Follower<T> {
    async fn follow(&mut self, link: &Link, check: &Check) -> Error {
        let mut bookmark = None;
        let mut refusals = 0;
        loop {
            let request = Request::Watch {
                topic: T::TOPIC,
                bookmark: bookmark.clone(),
            };
            let error = match link.call::<Page>(&request).await {
                Ok(page) => {
                    check.passed();
                    refusals = 0;
                    let before = bookmark.replace(page.bookmark.clone());
                    if before.is_some_and(|it| it.revision > page.bookmark.revision) {
                        self.cache.rewind(0);
                    }
                    self.apply(page);
                    continue;
                }
                Err(error) => error,
            };
            check.failed(error_chain(&error));
            match error.kind() {
                ErrorKind::Unavailable | ErrorKind::Failed => {}
                // During an upgrade, another server may know the request.
                ErrorKind::Invalid if link.try_another(refusals) => refusals += 1,
                _ => return error,
            }
            link.env().sleep(RETRY_DELAY).await;
        }
    }

    fn apply(&mut self, page: Page) {
        if page.is_first {
            self.listed = Some(BTreeSet::new());
        }
        for (name, json) in page.items {
            if let Some(listed) = &mut self.listed {
                listed.insert(name.clone());
            }
            match json {
                Some(json) => self.put(name, &json),
                None => {
                    self.hashes.remove(&name);
                    self.cache.remove(&name);
                }
            }
        }
        if page.bookmark.listing_after.is_some() {
            return;
        }
        if let Some(listed) = self.listed.take() {
            self.hashes.retain(|name, _| listed.contains(name));
            self.cache.retain(&listed);
            self.cache.set_synced();
        }
        self.cache.advance(page.bookmark.revision);
    }

    fn put(&mut self, name: String, json: &Json) {
        let mut hasher = DefaultHasher::new();
        hasher.write(json.get().as_bytes());
        let hash = hasher.finish();
        if self.hashes.insert(name.clone(), hash) == Some(hash) {
            return;
        }
        match T::decode(&name, json) {
            Ok(item) => {
                if self.cache.get(&name).is_some_and(|old| item.replaces(&old)) {
                    self.cache.remove(&name);
                }
                self.cache.put(name, item);
            }
            Err(error) => {
                tracing::warn!(?error, "an item is left out of the watch");
                self.cache.remove(&name);
            }
        }
    }
}

impl<T: Send + Sync + 'static> Cache<String, T> for Watch<T> {
    fn get(&self, name: &String) -> Option<Arc<T>> {
        self.cache.get(name)
    }

    fn list(&self) -> Vec<Arc<T>> {
        self.cache.list()
    }

    fn by_index(&self, index: &str, value: &str) -> Vec<Arc<T>> {
        self.cache.by_index(index, value)
    }

    fn count(&self, index: &str, value: &str) -> usize {
        self.cache.count(index, value)
    }

    fn subscribe(&self) -> BoxStream<'static, Delta<T>> {
        self.watching(self.cache.subscribe())
    }

    fn subscribe_index(&self, index: &'static str, value: &str) -> BoxStream<'static, Delta<T>> {
        self.watching(self.cache.subscribe_index(index, value))
    }

    fn ready(&self) -> BoxFuture<'static, ()> {
        self.observed(0)
    }

    /// Waits for a revision of the store. A work's UID is the revision of its creation.
    fn observed(&self, version: u64) -> BoxFuture<'static, ()> {
        let stop = self.stop.clone();
        self.cache
            .observed(version)
            .map(move |()| drop(stop))
            .boxed()
    }
}

impl<T> Clone for Watch<T> {
    fn clone(&self) -> Self {
        Self {
            cache: self.cache.clone(),
            end: self.end.clone(),
            stop: self.stop.clone(),
        }
    }
}

impl<T> fmt::Debug for Watch<T> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "Watch({:?})", self.cache)
    }
}
