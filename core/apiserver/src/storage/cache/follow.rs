//! The task that watches the store and updates the cache.

use super::{
    Change, Object,
    draft::{PendingChange, Spare},
    quiet::{self, Quiet},
    view::INDEXED_BY_NODE,
};
use crate::{
    offload,
    storage::{
        Storage,
        keys::{self, ROOT},
        timelines,
    },
};
use bytes::Bytes;
use futures::{FutureExt, StreamExt};
use luthier_env::{Backoff, Impact, error_chain};
use luthier_store::{Changes, EventKind, KeyRange, KeyValue, RangeRequest, Revision, WatchRequest};
use std::{collections::BTreeMap, pin::pin, sync::Arc, time::Duration};
use tokio::sync::oneshot;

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
/// The number of objects that one task decodes when the cache is loaded.
const OBJECTS_PER_TASK: usize = 2048;
const CRDS: &str = "apiextensions.k8s.io/customresourcedefinitions";

/// The way in which a change was detected.
#[derive(Clone, Copy, PartialEq, Eq)]
enum Origin {
    /// By a watch, which delivers every change.
    Watch,
    /// By comparing two lists, which does not reveal the changes between them.
    List,
}

impl Storage {
    /// Fills the cache, signals `ready`, and keeps the cache current. It never returns.
    pub(crate) async fn follow(
        &self,
        ready: oneshot::Sender<()>,
        is_served: &(dyn Fn(&str) -> bool + Sync),
    ) {
        let expire = async {
            loop {
                self.env.sleep(EXPIRY_INTERVAL).await;
                self.cache
                    .update(|state| state.expire(self.env.now(), is_served));
                self.metrics.retain(is_served);
            }
        };
        // One task does both, so the view cannot change between a copy and its publication.
        let ((), ()) = futures::future::join(follow_store(self, ready), expire).await;
    }
}

async fn follow_store(storage: &Storage, ready: oneshot::Sender<()>) {
    let (env, mut ready) = (&storage.env, Some(ready));
    let loading = env.check("store-cache", "reading the store", Impact::Unready);
    let watching = env.check("store-cache", "watching the store", Impact::Unready);
    let mut backoff = Backoff::new(MIN_RELOAD_DELAY, MAX_RELOAD_DELAY);
    loop {
        let revision = match load(storage).await {
            Ok(revision) => revision,
            Err(error) => {
                loading.failed(error_chain(&error));
                env.sleep(MIN_RELOAD_DELAY).await;
                continue;
            }
        };
        loading.passed();
        if let Some(ready) = ready.take() {
            recall_history(storage, revision).await;
            let _ = ready.send(());
        }
        let mut watch = pin!(changes(storage, revision));
        let early_end = env.timeout(MIN_WATCH_DURATION, watch.as_mut()).await;
        let end = match early_end {
            Ok(end) => end,
            Err(_) => {
                watching.passed();
                backoff.reset();
                watch.await
            }
        };
        tracing::info!(error = %end, "the watch of the store ended; reloading the cache");
        watching.failed(error_chain(&end));
        env.sleep(backoff.next_delay()).await;
    }
}

/// Lets the watches of a large cluster resume from before the first load, where they miss nothing.
async fn recall_history(storage: &Storage, loaded: Revision) {
    let objects: usize = storage.view().resources().map(|(_, all)| all.len()).sum();
    if objects >= quiet::MIN_OBJECTS {
        let quiet = Quiet::read(&storage.env, &*storage.store, loaded).await;
        storage.cache.lock().quiet = quiet;
    }
}

async fn changes(storage: &Storage, after: Revision) -> luthier_store::Error {
    let request = WatchRequest::new(KeyRange::all())
        .with_after(after)
        .with_progress();
    let ended = || luthier_store::Error::new(luthier_store::ErrorKind::Unavailable, "watch");
    let mut stream = match storage.store.watch(request).await {
        Ok(stream) => stream,
        Err(error) => return error,
    };
    loop {
        let mut next = stream.next().await;
        let mut pending = Vec::new();
        let mut revision = 0;
        let mut bytes = 0;
        for left in (0..MAX_BATCH_COMMITS).rev() {
            match next {
                Some(Ok(changes)) => {
                    revision = changes.revision.0;
                    let commit_bytes = changes
                        .events
                        .iter()
                        .map(|e| e.kv.value.len())
                        .sum::<usize>();
                    bytes += commit_bytes;
                    // The rest of the batch does not wait, so the observers run on the thread too.
                    offload::shared_stage_of(commit_bytes).await;
                    read(storage, changes, &mut pending);
                }
                end => {
                    publish(storage, pending, revision, Origin::Watch);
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
        publish(storage, pending, revision, Origin::Watch);
        if behind {
            tokio::task::yield_now().await; // or a backlog would overrun the watchers
        }
    }
}

fn read(storage: &Storage, changes: Changes, pending: &mut Vec<PendingChange>) {
    for event in changes.events {
        let kv = &event.kv;
        let Some((resource, key)) = keys::split(&kv.key) else {
            continue;
        };
        pending.extend(match event.kind {
            EventKind::Delete => Some(PendingChange {
                resource: resource.into(),
                key: key.into(),
                revision: kv.modified.0,
                new: None,
            }),
            _ => match storage.in_flight.take(kv) {
                Some(object) => Some(PendingChange::put(resource, object)),
                None => decode(kv, storage.unseal(resource, &kv.key, &kv.value)),
            },
        });
    }
}

/// Decodes the plaintext of a stored value. A fault is logged, and affects no other object.
fn decode(kv: &KeyValue, text: Result<Bytes, String>) -> Option<PendingChange> {
    let (resource, key) = keys::split(&kv.key)?;
    let path = || String::from_utf8_lossy(&kv.key[ROOT.len()..]);
    match text.and_then(|text| Object::new(resource, key, text, kv.modified.0)) {
        Ok(object) => {
            if object.is_lossy() {
                let why = "a stored object has values that clients cannot decode";
                tracing::warn!(key = &*path(), "{why}; it is served without them");
            }
            Some(PendingChange::put(resource, object))
        }
        Err(error) => {
            tracing::error!(key = &*path(), %error, "unreadable object in the store");
            None
        }
    }
}

/// Decodes stored values on all cores, and returns them in order.
async fn decode_all(
    storage: &Storage,
    kvs: &[KeyValue],
) -> luthier_store::Result<Vec<PendingChange>> {
    let unseal = |kv: &KeyValue| {
        Some((
            kv.clone(),
            storage.unseal(keys::split(&kv.key)?.0, &kv.key, &kv.value),
        ))
    };
    let tasks = Vec::from_iter(kvs.chunks(OBJECTS_PER_TASK).map(|kvs| {
        let texts = Vec::from_iter(kvs.iter().filter_map(unseal));
        let work =
            async { Vec::from_iter(texts.into_iter().filter_map(|(kv, text)| decode(&kv, text))) };
        storage.env.spawn("apiserver/load", work)
    }));
    let mut all = Vec::with_capacity(kvs.len());
    for task in tasks {
        let stopped =
            |_| luthier_store::Error::new(luthier_store::ErrorKind::Unavailable, "decode");
        all.extend(task.await.map_err(stopped)?);
    }
    Ok(all)
}

/// Reloads all objects. Watches that have missed changes expire.
async fn load(storage: &Storage) -> luthier_store::Result<Revision> {
    let mut kvs = Vec::new();
    let mut at = None;
    let mut keys = KeyRange::prefix(ROOT);
    loop {
        let mut request = RangeRequest::new(keys.clone()).with_limit(10_000);
        if let Some(at) = at {
            request = request.with_revision(at);
        }
        let page = storage.store.range(request).await?;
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
    let before = storage.cache.view();
    super::rewind::check(&before, &kvs, revision)?;
    if revision.0 < before.revision() && timelines::Record::of(&before).is_some() {
        // The store is about to reuse revisions that clients have seen.
        match timelines::begin(&storage.env, &*storage.store).await {
            Err(error) if *error.kind() == luthier_store::ErrorKind::NoSpace => {
                tracing::warn!("cannot record that the store went back: {error}");
            }
            begun => begun?,
        }
    }
    let mut gone: BTreeMap<(Arc<str>, Arc<str>), u64> = before
        .resources()
        .flat_map(|(r, all)| {
            all.iter()
                .map(|o| ((r.clone(), o.key().clone()), o.revision()))
        })
        .collect();
    let mut pending = Vec::new();
    for change in decode_all(storage, &kvs).await? {
        let cached = gone.remove(&(change.resource.clone(), change.key.clone()));
        // A store that was restored reuses revisions for other writes.
        let old = before.collection(&change.resource).get_key(&change.key);
        let is_same = old.map(|o| o.stored()) == change.new.as_ref().map(|o| o.stored());
        if cached != Some(change.revision) || !is_same {
            pending.push(change);
        }
    }
    pending.extend(gone.into_keys().map(|(resource, key)| PendingChange {
        resource,
        key,
        revision: revision.0,
        new: None,
    }));
    // Observers need the order of revisions, except among pods, which are indexed faster in the
    // order of their keys. The newest comes last, because it dates the collection.
    let is_pod = |change: &&PendingChange| &*change.resource == INDEXED_BY_NODE;
    let newest_pod = pending.iter().filter(is_pod).map(|pod| pod.revision).max();
    pending.sort_by_cached_key(|change| {
        Some(change.revision).filter(|at| !is_pod(&change) || Some(*at) == newest_pod)
    });

    // The observer of definitions builds their schemas.
    let definitions = pending.iter().filter(|change| &*change.resource == CRDS);
    let bytes: usize = definitions
        .filter_map(|change| Some(change.new.as_ref()?.stored().len()))
        .sum();
    offload::shared_stage_of(bytes).await;
    publish(storage, pending, revision.0, Origin::List);
    Ok(revision)
}

fn publish(storage: &Storage, pending: Vec<PendingChange>, revision: u64, origin: Origin) {
    let latest = storage.view();
    let spare = storage.cache.lock().spare.take();
    let mut view = spare.map_or_else(|| latest.clone(), Spare::catch_up);
    let has_moved = !pending.is_empty() || revision != latest.revision();
    let mut logged: BTreeMap<Arc<str>, Vec<Change>> = BTreeMap::new();
    let mut observers = Vec::from_iter(storage.observers.iter().map(|observer| (observer, false)));
    let mut redefined = Vec::new();
    for change in &pending {
        let PendingChange {
            resource, key, new, ..
        } = change;
        let old = change.apply(&mut view);
        if old.is_none() && new.is_none() {
            continue;
        }
        for (observer, has_observed) in &mut observers {
            if observer.observes(resource) {
                observer.observe(resource, key, old.as_ref(), new.as_ref());
                *has_observed = true;
            }
        }
        if &**resource == CRDS
            && let Some((plural, group)) = key.split_once('.')
        {
            redefined.push(format!("{group}/{plural}"));
        }
        if origin == Origin::Watch {
            logged.entry(resource.clone()).or_default().push(Change {
                revision: change.revision,
                old,
                new: new.clone(),
            });
        }
    }
    view.set_revision(match origin {
        Origin::Watch => revision.max(latest.revision()),
        Origin::List => revision,
    });
    for (observer, _) in observers.iter().filter(|(_, has_observed)| *has_observed) {
        observer.settle(&view);
    }
    let now = storage.env.now();
    // After a load, the second view comes about node by node, as changes copy them.
    let spare = (origin == Origin::Watch).then_some(Spare {
        view: latest,
        missed: pending,
    });
    storage.cache.update(|state| {
        state.view = view;
        state.spare = spare;
        if origin == Origin::List && has_moved {
            state.skip_to(revision);
        }
        for (resource, changes) in logged {
            state.append(resource, changes, now);
        }
    });
    redefined
        .iter()
        .for_each(|resource| storage.cache.wake(resource));
}
