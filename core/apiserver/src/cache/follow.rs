//! The task that watches the store and updates the cache.

use super::{Cache, Change, Object, View};
use crate::{hooks, server::Server};
use bytes::Bytes;
use futures::{FutureExt, StreamExt};
use luthier_env::{Impact, MonotonicTime, error_chain};
use luthier_store::{Changes, EventKind, KeyRange, KeyValue, RangeRequest, Revision, WatchRequest};
use std::{collections::BTreeMap, pin::pin, sync::Arc, time::Duration};

/// The key prefix of all objects in the store.
const ROOT: &str = "/registry/";
/// The maximum number of commits that are published at once.
const MAX_BATCH_COMMITS: usize = 256;
/// A batch ends at this size, far below that of a log, so that one batch cannot overrun watchers.
const MAX_BATCH_BYTES: usize = 4 << 20;
/// The interval at which old changes are dropped from the logs.
const EXPIRY_INTERVAL: Duration = Duration::from_secs(15);
/// The delay before the store is read again. It doubles for each watch that ends at once.
const MIN_RELOAD_DELAY: Duration = Duration::from_millis(100);
const MAX_RELOAD_DELAY: Duration = Duration::from_secs(2);
/// A watch of the store that lasts this long counts as working.
const MIN_WATCH_DURATION: Duration = Duration::from_secs(1);
const CRDS: &str = "apiextensions.k8s.io/customresourcedefinitions";

/// A change to a key that has been read but not yet published.
struct PendingChange {
    resource: Arc<str>,
    key: String,
    revision: u64,
    new: Option<Arc<Object>>,
}

/// The way in which a change was detected.
#[derive(Clone, Copy, PartialEq, Eq)]
enum Origin {
    /// By a watch, which delivers every change.
    Watch,
    /// By comparing two lists, which does not reveal the changes between them.
    List,
}

/// Fills the cache, signals `ready`, and keeps the cache current for as long as the store can be
/// read.
pub(crate) async fn follow(server: Arc<Server>, ready: tokio::sync::oneshot::Sender<()>) {
    // One task does both, so the view cannot change between a copy and its publication.
    futures::future::join(follow_store(&server, ready), expire_logs(&server)).await;
}

async fn expire_logs(server: &Server) {
    loop {
        server.env.sleep(EXPIRY_INTERVAL).await;
        let kinds = server.kinds();
        let is_served = |resource: &str| {
            let (group, plural) = resource.split_once('/').unwrap_or_default();
            kinds.versions(group, plural).next().is_some()
        };
        server.cache.lock().expire(server.env.now(), is_served);
    }
}

async fn follow_store(server: &Server, ready: tokio::sync::oneshot::Sender<()>) {
    let (env, mut ready) = (&server.env, Some(ready));
    let loading = env.check("store-cache", "reading the store", Impact::Unready);
    let watching = env.check("store-cache", "watching the store", Impact::Unready);
    let mut delay = MIN_RELOAD_DELAY;
    loop {
        let revision = match load(server).await {
            Ok(revision) => revision,
            Err(error) => {
                loading.failed(error_chain(&error));
                env.sleep(MIN_RELOAD_DELAY).await;
                continue;
            }
        };
        loading.passed();
        if let Some(ready) = ready.take() {
            let _ = ready.send(());
        }
        let mut watch = pin!(changes(server, revision));
        let early_end = env.timeout(MIN_WATCH_DURATION, watch.as_mut()).await;
        let end = match early_end {
            Ok(end) => end,
            Err(_) => {
                watching.passed();
                delay = MIN_RELOAD_DELAY;
                watch.await
            }
        };
        tracing::info!(error = %end, "the watch of the store ended; reloading the cache");
        watching.failed(error_chain(&end));
        env.sleep(delay).await;
        delay = MAX_RELOAD_DELAY.min(2 * delay);
    }
}

async fn changes(server: &Server, after: Revision) -> luthier_store::Error {
    let request = WatchRequest::new(KeyRange::all())
        .with_after(after)
        .with_progress();
    let ended = || luthier_store::Error::new(luthier_store::ErrorKind::Unavailable, "watch");
    let mut stream = match server.store.watch(request).await {
        Ok(stream) => stream,
        Err(error) => return error,
    };
    loop {
        let mut next = stream.next().await;
        let (mut pending, mut revision, mut bytes) = (Vec::new(), 0, 0);
        for left in (0..MAX_BATCH_COMMITS).rev() {
            match next {
                Some(Ok(changes)) => {
                    revision = changes.revision.0;
                    bytes += changes
                        .events
                        .iter()
                        .map(|e| e.kv.value.len())
                        .sum::<usize>();
                    read(server, changes, &mut pending);
                }
                end => {
                    publish(server, pending, revision, Origin::Watch);
                    return end.and_then(Result::err).unwrap_or_else(ended);
                }
            }
            if left == 0 || bytes >= MAX_BATCH_BYTES {
                break; // what was taken from the stream now would be lost
            }
            match stream.next().now_or_never() {
                Some(more) => next = more,
                None => break,
            }
        }
        let behind = pending.len() >= MAX_BATCH_COMMITS || bytes >= MAX_BATCH_BYTES;
        publish(server, pending, revision, Origin::Watch);
        if behind {
            tokio::task::yield_now().await; // or a backlog would overrun the watchers
        }
    }
}

fn read(server: &Server, changes: Changes, pending: &mut Vec<PendingChange>) {
    for event in changes.events {
        let deleted = event.kind == EventKind::Delete;
        pending.extend(parse(server, &event.kv, deleted));
    }
}

fn parse(server: &Server, kv: &KeyValue, deleted: bool) -> Option<PendingChange> {
    let path = std::str::from_utf8(&kv.key).ok()?.strip_prefix(ROOT)?;
    let (group, rest) = path.split_once('/')?;
    let (plural, key) = rest.split_once('/')?;
    let group = if group == "core" { "" } else { group };
    let resource: Arc<str> = format!("{group}/{plural}").into();
    let revision = kv.modified.0;
    let new = match deleted {
        true => None,
        false => match object(server, &resource, key, kv) {
            Ok(object) => {
                if object.is_lossy() {
                    let why = "a stored object has values that clients cannot decode";
                    tracing::warn!(key = path, "{why}; it is served without them");
                }
                Some(Arc::new(object))
            }
            Err(error) => {
                tracing::error!(key = path, %error, "unreadable object in the store");
                return None;
            }
        },
    };
    Some(PendingChange {
        resource,
        key: key.to_owned(),
        revision,
        new,
    })
}

/// Decodes the value stored at a key.
pub(crate) fn object(
    server: &Server,
    resource: &str,
    key: &str,
    kv: &KeyValue,
) -> Result<Object, String> {
    let text: Bytes = hooks::unseal(server, resource, &kv.key, &kv.value)?;
    Object::new(resource, key, text, kv.modified.0)
}

/// Reloads all objects. Watches that have missed changes expire.
async fn load(server: &Server) -> luthier_store::Result<Revision> {
    let (mut kvs, mut at) = (Vec::new(), None);
    let mut keys = KeyRange::prefix(ROOT);
    loop {
        let mut request = RangeRequest::new(keys.clone()).with_limit(10_000);
        if let Some(at) = at {
            request = request.with_revision(at);
        }
        let page = server.store.range(request).await?;
        at.get_or_insert(page.revision);
        kvs.extend(page.kvs);
        match (page.more, kvs.last(), &keys) {
            (true, Some(last), KeyRange::Between(_, end)) => {
                let next = [&last.key[..], &[0]].concat();
                keys = KeyRange::Between(next.into(), end.clone());
            }
            _ => break,
        }
    }
    let revision = at.unwrap_or_default();
    let before = server.cache.view();
    super::rewind::check(&before, &kvs, revision)?;
    server.encodings.clear();
    let mut gone: BTreeMap<(Arc<str>, Arc<str>), u64> = before
        .resources()
        .flat_map(|(r, all)| {
            all.iter()
                .map(|o| ((r.clone(), o.key().clone()), o.revision()))
        })
        .collect();
    let mut pending = Vec::new();
    for kv in &kvs {
        let Some(change) = parse(server, kv, false) else {
            continue;
        };
        let cached = gone.remove(&(change.resource.clone(), change.key.as_str().into()));
        // A store that was restored reuses revisions for other writes.
        let old = before.collection(&change.resource).get_key(&change.key);
        let is_same = old.map(|o| o.stored()) == change.new.as_ref().map(|o| o.stored());
        if cached != Some(change.revision) || !is_same {
            pending.push(change);
        }
    }
    pending.extend(gone.into_keys().map(|(resource, key)| PendingChange {
        resource,
        key: key.to_string(),
        revision: revision.0,
        new: None,
    }));
    pending.sort_by_key(|change| change.revision);
    publish(server, pending, revision.0, Origin::List);
    Ok(revision)
}

fn publish(server: &Server, pending: Vec<PendingChange>, revision: u64, origin: Origin) {
    let mut view = server.cache.view();
    let has_changed = !pending.is_empty();
    let redefined = pending.iter().any(|change| &*change.resource == CRDS);
    let mut logged: BTreeMap<Arc<str>, Vec<Change>> = BTreeMap::new();
    for change in pending {
        hooks::observe(server, &change.resource, &change.key, change.new.as_deref());
        let old = view.change(
            &change.resource,
            &change.key,
            change.revision,
            change.new.clone(),
        );
        if origin == Origin::List || old.is_none() && change.new.is_none() {
            continue;
        }
        logged.entry(change.resource).or_default().push(Change {
            revision: change.revision,
            old,
            new: change.new,
        });
    }
    view.set_revision(match origin {
        Origin::Watch => revision.max(view.revision()),
        Origin::List => revision,
    });
    if redefined {
        server.set_kinds(hooks::kinds(server, &view));
    }
    match origin {
        Origin::Watch => server.cache.publish(view, logged, server.env.now()),
        Origin::List => server.cache.replace(view, has_changed),
    }
    if redefined {
        server.redefined.notify_one();
    }
}

impl Cache {
    fn replace(&self, view: View, has_changed: bool) {
        let (mut state, revision) = (self.lock(), view.revision());
        if has_changed || revision != state.view.revision() {
            state.skip_to(revision);
        }
        state.view = view;
        drop(state);
        self.moved.notify_waiters();
    }

    fn publish(&self, view: View, logged: BTreeMap<Arc<str>, Vec<Change>>, now: MonotonicTime) {
        let mut state = self.lock();
        state.view = view;
        for (resource, changes) in logged {
            state.append(resource, changes, now);
        }
        drop(state);
        self.moved.notify_waiters();
    }
}
