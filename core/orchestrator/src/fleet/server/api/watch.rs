//! The requests that wait for a change.
//!
//! A server keeps nothing between them. A caller's [`Bookmark`] is a revision of the store, so any
//! server can continue from it.

use super::{
    agents, changes, json,
    pages::{self, MAX_READ_KEYS, PAGE_BYTES, size},
    work_name, work_of,
};
use crate::fleet::{
    error::{Error, Result},
    grant::Scope,
    protocol::{Bookmark, Page, Sighting, Topic},
    server::records::{AGENTS, TIMELINES, WORK, name_of},
    spec::Json,
    work::Spec,
};
use futures::{FutureExt, future::try_join_all};
use luthier_env::Env;
use luthier_membership::recovery::Timelines;
use luthier_store::{
    Changes, ErrorKind, EventKind, KeyRange, KeyValue, RangeRequest, Revision, Store, WatchRequest,
};
use std::collections::BTreeSet;

/// The events of a page whose items do not have the size of their events.
const PAGE_EVENTS: usize = 64;

/// Returns the work called `name` once its revision is not `seen`, or that it is unchanged.
pub(super) async fn wait<W: Spec>(
    env: &Env,
    store: &dyn Store,
    scope: &Scope,
    name: &str,
    seen: Option<u64>,
) -> Result<Sighting> {
    let key = KeyRange::one(format!("{WORK}{name}"));
    let found = store.range(RangeRequest::new(key.clone())).await;
    let mut found = found.map_err(Error::store)?;
    let Some(mut kv) = found.kvs.pop() else {
        return Ok(Sighting::Missing);
    };
    if Some(kv.modified.0) == seen {
        let changes = next_changes(env, store, key, found.revision, false, |events, _| {
            events >= PAGE_EVENTS
        })
        .await;
        for event in changes.map_err(Error::store)?.events {
            match event.kind {
                EventKind::Put => kv = event.kv,
                EventKind::Delete => return Ok(Sighting::Missing),
            }
        }
    }
    if Some(kv.modified.0) == seen {
        return Ok(Sighting::Unchanged);
    }
    Ok(Sighting::Changed(
        kv.modified.0,
        Box::new(work_of::<W>(scope, &kv)?),
    ))
}

/// Returns the page after `bookmark`, or the first of a new list if that history is gone.
pub(super) async fn page<W: Spec>(
    env: &Env,
    store: &dyn Store,
    scope: &Scope,
    topic: Topic,
    bookmark: Option<&Bookmark>,
) -> luthier_store::Result<Page> {
    // This needs a quorum, so a caller leaves a server that is cut off.
    let (history, head) = Timelines::at(TIMELINES).read(store).await?;
    let restored_at = history.restored_at();
    if let Some(from) = bookmark.filter(|it| it.restored_at == restored_at && it.revision <= head.0)
    {
        let page = match from.listing_after {
            Some(_) => list::<W>(store, scope, topic, from.clone()).await,
            None => follow::<W>(env, store, scope, topic, from.clone(), head).await,
        };
        match page {
            Err(error) if matches!(error.kind(), ErrorKind::Compacted { .. }) => {}
            page => return page,
        }
    }
    let start = Bookmark {
        restored_at,
        revision: head.0,
        listing_after: None,
    };
    list::<W>(store, scope, topic, start).await
}

async fn list<W: Spec>(
    store: &dyn Store,
    scope: &Scope,
    topic: Topic,
    mut bookmark: Bookmark,
) -> luthier_store::Result<Page> {
    let revision = Revision(bookmark.revision);
    let after = bookmark.listing_after.take();
    let prefix = match topic {
        Topic::Work => format!("{WORK}{scope}"),
        Topic::Agents => AGENTS.to_owned(),
        Topic::Names => {
            return Ok(Page {
                is_first: true,
                items: vec![],
                revisions: vec![],
                bookmark,
            });
        }
    };
    let last = format!("{prefix}{}", after.as_deref().unwrap_or_default());
    let keys = KeyRange::prefix(prefix.clone()).after(last.as_bytes());
    let (mut items, has_more) = if let Topic::Agents = topic {
        // An item is made of other keys too, so the size of these does not bound it.
        let request = RangeRequest::new(keys).with_revision(revision);
        let found = store.range(request.with_limit(MAX_READ_KEYS)).await?;
        let names = found.kvs.iter().map(|kv| name_of(&prefix, kv));
        let items = agent_items(store, names.collect(), revision).await?;
        (items, found.more)
    } else {
        let found = pages::read(store, keys, Some(revision)).await?;
        let items = found.kvs.iter().map(|kv| work_item::<W>(scope, kv));
        (items.collect(), found.more)
    };

    let sizes = items
        .iter()
        .map(|(name, json)| name.len() + json.as_ref().map_or(0, |it| it.get().len()));
    let count = pages::fitting(sizes);
    if has_more || count < items.len() {
        items.truncate(count);
        bookmark.listing_after = items.last().map(|(name, _)| name.clone());
    }
    Ok(Page {
        is_first: after.is_none(),
        items,
        revisions: vec![],
        bookmark,
    })
}

async fn follow<W: Spec>(
    env: &Env,
    store: &dyn Store,
    scope: &Scope,
    topic: Topic,
    mut bookmark: Bookmark,
    head: Revision,
) -> luthier_store::Result<Page> {
    let keys = match topic {
        Topic::Work | Topic::Names => KeyRange::prefix(format!("{WORK}{scope}")),
        Topic::Agents => agents::keys(),
    };
    let after = Revision(bookmark.revision);
    let is_full = |events, bytes| match topic {
        Topic::Work => bytes >= PAGE_BYTES,
        Topic::Names => events >= PAGE_EVENTS && bytes >= PAGE_BYTES,
        Topic::Agents => events >= PAGE_EVENTS,
    };
    let changes = next_changes(env, store, keys, after, after < head, is_full).await?;
    let kvs = changes.events.iter().map(|event| &event.kv);
    let revisions = match topic {
        Topic::Work => kvs.clone().map(|kv| kv.modified.0).collect(),
        Topic::Names | Topic::Agents => vec![],
    };
    let items = match topic {
        Topic::Work => kvs.map(|kv| work_item::<W>(scope, kv)).collect(),
        Topic::Names => kvs.map(|kv| (work_name(scope, kv), None)).collect(),
        Topic::Agents => {
            let names = kvs.filter_map(agents::owner).collect();
            agent_items(store, names, changes.revision).await?
        }
    };
    bookmark.revision = changes.revision.0;
    Ok(Page {
        is_first: false,
        items,
        revisions,
        bookmark,
    })
}

/// Waits up to a heartbeat for a change of `keys`, and adds the revisions that are ready behind
/// it, until `is_full` holds for the number of events and their bytes.
async fn next_changes(
    env: &Env,
    store: &dyn Store,
    keys: KeyRange,
    after: Revision,
    wants_progress: bool,
    is_full: impl Fn(usize, usize) -> bool,
) -> luthier_store::Result<Changes> {
    let request = WatchRequest::new(keys).with_after(after);
    let Some((mut all, mut watch)) = changes::first(env, store, request, wants_progress).await?
    else {
        return Ok(Changes::new(after, vec![]));
    };
    all.revision = all.revision.max(after);

    let bytes_of = |it: &Changes| it.events.iter().map(|it| size(&it.kv)).sum::<usize>();
    let mut bytes = bytes_of(&all);
    while !is_full(all.events.len(), bytes)
        && let Some(ready) = changes::next(&mut watch).now_or_never().transpose()?
    {
        all.revision = all.revision.max(ready.revision);
        bytes += bytes_of(&ready);
        all.events.extend(ready.events);
    }
    Ok(all)
}

/// A deletion has an empty value. It and a damaged entry, which no list shows, become removals.
fn work_item<W: Spec>(scope: &Scope, kv: &KeyValue) -> (String, Option<Json>) {
    let work = work_of::<W>(scope, kv).and_then(json);
    (work_name(scope, kv), work.ok())
}

async fn agent_items(
    store: &dyn Store,
    names: BTreeSet<String>,
    revision: Revision,
) -> luthier_store::Result<Vec<(String, Option<Json>)>> {
    let items = names.into_iter().map(|name| async move {
        let status = agents::status(store, &name, revision).await?;
        Ok((name, status.and_then(|status| json(status).ok())))
    });
    try_join_all(items).await
}
