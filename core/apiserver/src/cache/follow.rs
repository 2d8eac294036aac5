//! The task that follows the store.

use super::{Cache, Change, Object, View};
use crate::{hooks, server::Server};
use bytes::Bytes;
use futures::{FutureExt, StreamExt};
use luthier_env::Mono;
use luthier_store::{Changes, EventKind, KeyValue, Keys, RangeRequest, Revision, WatchRequest};
use std::{collections::BTreeMap, sync::Arc, time::Duration};

/// Where all objects are kept in the store.
const ROOT: &str = "/registry/";
/// So many commits are published at once at most.
const BATCH: usize = 256;
const CRDS: &str = "apiextensions.k8s.io/customresourcedefinitions";

/// What happened to a key, read but not yet published.
struct News {
    resource: Arc<str>,
    key: String,
    revision: u64,
    new: Option<Arc<Object>>,
}

/// How news was learned.
#[derive(Clone, Copy, PartialEq, Eq)]
enum Origin {
    /// Change by change.
    Watch,
    /// By comparing two states, which does not tell what happened between them.
    List,
}

/// Fills the cache, tells `ready`, and keeps it up to date for as long as the store can be read.
pub(crate) async fn follow(server: Arc<Server>, ready: tokio::sync::oneshot::Sender<()>) {
    let mut ready = Some(ready);
    loop {
        match load(&server).await {
            Ok(revision) => {
                if let Some(ready) = ready.take() {
                    let _ = ready.send(());
                }
                let end = changes(&server, revision).await;
                tracing::info!(%end, "reading everything anew");
            }
            Err(error) => tracing::warn!(%error, "the store cannot be read"),
        }
        server.env.sleep(Duration::from_millis(100)).await;
    }
}

async fn changes(server: &Server, after: Revision) -> luthier_store::Error {
    let request = WatchRequest::new(Keys::all())
        .with_after(after)
        .with_progress();
    let gone = || luthier_store::Error::new(luthier_store::ErrorKind::Unavailable, "watch");
    let mut stream = match server.store.watch(request).await {
        Ok(stream) => stream,
        Err(error) => return error,
    };
    loop {
        let mut next = stream.next().await;
        let (mut news, mut revision) = (Vec::new(), 0);
        for left in (0..BATCH).rev() {
            match next {
                Some(Ok(changes)) => {
                    revision = changes.revision.0;
                    read(server, changes, &mut news);
                }
                end => {
                    publish(server, news, revision, Origin::Watch);
                    return end.and_then(Result::err).unwrap_or_else(gone);
                }
            }
            if left == 0 {
                break; // what was taken from the stream now would be lost
            }
            match stream.next().now_or_never() {
                Some(more) => next = more,
                None => break,
            }
        }
        let behind = news.len() >= BATCH;
        publish(server, news, revision, Origin::Watch);
        if behind {
            tokio::task::yield_now().await; // or a backlog would overrun the watchers
        }
    }
}

fn read(server: &Server, changes: Changes, news: &mut Vec<News>) {
    for event in changes.events {
        let deleted = event.kind == EventKind::Delete;
        news.extend(parse(server, &event.kv, deleted));
    }
}

fn parse(server: &Server, kv: &KeyValue, deleted: bool) -> Option<News> {
    let path = std::str::from_utf8(&kv.key).ok()?.strip_prefix(ROOT)?;
    let (group, rest) = path.split_once('/')?;
    let (plural, key) = rest.split_once('/')?;
    let group = if group == "core" { "" } else { group };
    let resource: Arc<str> = format!("{group}/{plural}").into();
    let revision = kv.modified.0;
    let new = match deleted {
        true => None,
        false => match object(server, &resource, key, kv) {
            Ok(object) => Some(Arc::new(object)),
            Err(error) => {
                tracing::error!(key = path, %error, "unreadable object in the store");
                return None;
            }
        },
    };
    Some(News {
        resource,
        key: key.to_owned(),
        revision,
        new,
    })
}

/// Reads what the store has at a key.
pub(crate) fn object(
    server: &Server,
    resource: &str,
    key: &str,
    kv: &KeyValue,
) -> Result<Object, String> {
    let text: Bytes = hooks::unseal(server, resource, &kv.key, &kv.value)?;
    Object::new(resource, key, text, kv.modified.0)
}

/// Reads everything; watches that have missed changes expire.
async fn load(server: &Server) -> luthier_store::Result<Revision> {
    let (mut kvs, mut at) = (Vec::new(), None);
    let mut keys = Keys::prefix(ROOT);
    loop {
        let mut request = RangeRequest::new(keys.clone()).with_limit(10_000);
        if let Some(at) = at {
            request = request.with_revision(at);
        }
        let page = server.store.range(request).await?;
        at.get_or_insert(page.revision);
        kvs.extend(page.kvs);
        match (page.more, kvs.last(), &keys) {
            (true, Some(last), Keys::Between(_, end)) => {
                let next = [&last.key[..], &[0]].concat();
                keys = Keys::Between(next.into(), end.clone());
            }
            _ => break,
        }
    }
    let revision = at.unwrap_or_default();
    let before = server.cache.view();
    let mut gone: BTreeMap<(Arc<str>, Arc<str>), u64> = before
        .resources()
        .flat_map(|(r, all)| {
            all.iter()
                .map(|o| ((r.clone(), o.key().clone()), o.revision()))
        })
        .collect();
    let mut news = Vec::new();
    for kv in &kvs {
        let Some(n) = parse(server, kv, false) else {
            continue;
        };
        if gone.remove(&(n.resource.clone(), n.key.as_str().into())) != Some(n.revision) {
            news.push(n);
        }
    }
    news.extend(gone.into_keys().map(|(resource, key)| News {
        resource,
        key: key.to_string(),
        revision: revision.0,
        new: None,
    }));
    news.sort_by_key(|n| n.revision);
    publish(server, news, revision.0, Origin::List);
    Ok(revision)
}

fn publish(server: &Server, news: Vec<News>, revision: u64, origin: Origin) {
    let mut view = server.cache.view();
    let redefined = news.iter().any(|n| &*n.resource == CRDS);
    let mut logged: BTreeMap<Arc<str>, Vec<Change>> = BTreeMap::new();
    for n in news {
        hooks::observe(server, &n.resource, &n.key, n.new.as_deref());
        let old = view.change(&n.resource, &n.key, n.revision, n.new.clone());
        if origin == Origin::List || old.is_none() && n.new.is_none() {
            continue;
        }
        logged.entry(n.resource).or_default().push(Change {
            revision: n.revision,
            old,
            new: n.new,
        });
    }
    view.set_revision(revision.max(view.revision()));
    if redefined {
        server.set_kinds(hooks::kinds(server, &view));
    }
    match origin {
        Origin::Watch => server.cache.publish(view, logged, server.env.now()),
        Origin::List => server.cache.replace(view),
    }
    if redefined {
        server.redefined.notify_one();
    }
}

impl Cache {
    fn replace(&self, view: View) {
        let (mut state, revision) = (self.lock(), view.revision());
        if revision > state.view.revision() {
            state.floor = revision;
            state
                .logs
                .values_mut()
                .for_each(|log| log.skip_to(revision));
        }
        state.view = view;
        drop(state);
        self.moved.notify_waiters();
    }

    fn publish(&self, view: View, logged: BTreeMap<Arc<str>, Vec<Change>>, now: Mono) {
        let mut state = self.lock();
        state.view = view;
        for (resource, changes) in logged {
            let log = state.logs.entry(resource).or_default();
            let count = changes.len();
            changes.into_iter().for_each(|c| log.push(c, now));
            log.wake(count);
        }
        drop(state);
        self.moved.notify_waiters();
    }
}
