//! The verb `watch`: the initial objects, if requested, then every change.
//!
//! Sources: `k8s.io/apiserver/pkg/endpoints/handlers/watch.go` and
//! `k8s.io/apiserver/pkg/storage/cacher/cacher.go`.

use super::{Call, Reply, list::ListOptions};
use crate::{
    request::Selector,
    storage::{Change, Collection, Lagged, Object, Watcher},
};
use luthier_env::{Cancel, MonotonicTime};
use luthier_object::status::{Result, Status};
use std::{sync::Arc, time::Duration};

/// The size of the stored objects in one batch of initial events.
const INITIAL_BATCH_BYTES: usize = 128 << 10;
/// The maximum number of changes in one batch.
const MAX_BATCH_CHANGES: usize = 64;
/// The interval between bookmarks on an idle watch.
const BOOKMARK_INTERVAL: Duration = Duration::from_secs(60);
/// The time before a watch's end at which it sends a last bookmark, for the next watch to resume
/// from.
const FINAL_BOOKMARK_LEAD: Duration = Duration::from_secs(2);
const MIN_DEFAULT_TIMEOUT_SECONDS: u64 = 1800;

/// A batch of what a watch delivers.
#[derive(Debug)]
pub(crate) enum Event {
    /// Objects that existed when the watch began.
    Initial(Vec<Arc<Object>>),
    /// The type (`ADDED`, `MODIFIED` or `DELETED`), the object and the revision of each change.
    Changes(Vec<(&'static str, Arc<Object>, u64)>),
    /// Every change up to `revision` has been delivered.
    Bookmark { revision: u64, ends_initial: bool },
}

/// A running watch.
#[derive(Debug)]
pub(crate) struct Watch {
    selector: Selector,
    /// A failure to start is delivered like a later one.
    position: Result<Position>,
    has_bookmarks: bool,
    bookmark_at: MonotonicTime,
    end_at: MonotonicTime,
    /// The last revision to deliver, once the resource is replaced or removed.
    last_revision: Option<u64>,
    /// Whether the cache has reached the revision after which the watch began.
    has_passed_start: bool,
    is_over: bool,
}

#[derive(Debug)]
struct Position {
    /// The initial objects, and the key of the next one.
    initial: Option<(Collection, String)>,
    watcher: Watcher,
    /// Changes up to this revision are skipped.
    since: u64,
}

impl Call {
    pub(crate) async fn watch(&self) -> Result<Reply> {
        let options = self.list_options(true)?;
        let env = &self.cx.env;
        let life = options.timeout.unwrap_or_else(|| {
            let mut rng = env.rng(&format!("apiserver/watch/{:?}", env.now()));
            MIN_DEFAULT_TIMEOUT_SECONDS + rng.below(MIN_DEFAULT_TIMEOUT_SECONDS)
        });
        // A client whose server cannot reach the store gets a status code, and tries another.
        let revision = match options.version {
            Some(revision) => revision,
            None => self.cx.storage.fresh().await?.revision(),
        };
        let now = env.now();
        let position = self.position(&options, revision).await;
        Ok(Reply::Watch(Box::new(Watch {
            position,
            selector: options.selector,
            has_bookmarks: options.bookmarks,
            bookmark_at: now + BOOKMARK_INTERVAL,
            end_at: now + Duration::from_secs(life),
            last_revision: None,
            has_passed_start: false,
            is_over: false,
        })))
    }

    async fn position(&self, options: &ListOptions, revision: u64) -> Result<Position> {
        let storage = &self.cx.storage;
        let resource = &self.resource.collection;
        let scope = self.scope(&options.selector);
        if !options.initial && revision > 0 {
            self.check_not_skipped(revision)?;
            let watcher = storage.cache.watch_after(resource, scope, revision);
            let watcher = watcher.map_err(|lagged| too_old(revision, lagged))?;
            return Ok(Position {
                initial: None,
                watcher,
                since: revision,
            });
        }
        storage.reached(revision).await?;
        let (view, watcher) = storage.cache.watch_from_now(resource, scope);
        let initial = options
            .initial
            .then(|| (view.collection(resource).clone(), String::new()));
        Ok(Position {
            initial,
            watcher,
            since: view.revision(),
        })
    }

    /// Makes a client list again that has seen a state which the store has lost.
    fn check_not_skipped(&self, since: u64) -> Result<()> {
        if self.cx.storage.has_skipped(since) {
            let oldest = self.cx.storage.view().revision();
            return Err(too_old(since, Lagged { oldest }));
        }
        Ok(())
    }

    /// Returns the last revision that this request's resource serves, if the catalog no longer has
    /// it.
    async fn last_revision(&self) -> Result<Option<u64>> {
        let kind = &self.kind;
        let successor = self
            .cx
            .catalog
            .get(&kind.group, &kind.version, &kind.plural);
        let since = match successor {
            Some(same) if Arc::ptr_eq(&same, &self.resource) => return Ok(None),
            Some(other) => other.defined_at,
            None => u64::MAX,
        };
        // The catalog changes before the log has the changes of the same batch.
        Ok(Some(since.min(self.cx.storage.fresh().await?.revision())))
    }

    /// Returns the selected changes. An object that starts or stops matching the selector is added
    /// or deleted.
    async fn select_changes(&self, selector: &Selector, mut changes: Vec<Change>) -> Result<Event> {
        if self.selects_converted(selector) {
            Box::pin(self.convert_changes(&mut changes)).await?;
        }
        let selected =
            |state: Option<Arc<Object>>| state.filter(|object| self.selects(selector, object));
        let events = changes.into_iter().filter_map(|change| {
            match (selected(change.old), selected(change.new)) {
                (None, None) => None,
                (None, Some(new)) => Some(("ADDED", new, change.revision)),
                (Some(_), Some(new)) => Some(("MODIFIED", new, change.revision)),
                (Some(old), None) => Some(("DELETED", old, change.revision)),
            }
        });
        Ok(Event::Changes(events.collect()))
    }

    async fn convert_changes(&self, changes: &mut [Change]) -> Result<()> {
        let mut states = Vec::new();
        for change in &*changes {
            states.extend(change.old.iter().chain(&change.new).cloned());
        }
        self.convert_all(&mut states).await?;

        let places = changes
            .iter_mut()
            .flat_map(|change| change.old.iter_mut().chain(&mut change.new));
        for (place, converted) in places.zip(states) {
            *place = converted;
        }
        Ok(())
    }
}

fn too_old(since: u64, lagged: Lagged) -> Status {
    let message = format!("too old resource version: {since} ({})", lagged.oldest);
    Status::new(410, "Expired", message)
}

impl Watch {
    /// Waits for the next batch, which may be empty. Returns `None` at the end. An error is the last
    /// event.
    pub(crate) async fn next(&mut self, call: &Call, closing: &Cancel) -> Result<Option<Event>> {
        if let Some(event) = self.next_initial(call).await? {
            return Ok(Some(event));
        }
        let env = &call.cx.env;
        let Position { watcher, since, .. } =
            self.position.as_mut().map_err(|status| status.clone())?;
        while !self.is_over {
            if watcher.is_caught_up() && self.last_revision.is_none() {
                let final_bookmark =
                    MonotonicTime(self.end_at.0.saturating_sub(FINAL_BOOKMARK_LEAD));
                if final_bookmark > env.now() {
                    self.bookmark_at = self.bookmark_at.min(final_bookmark);
                }
                let wake_at = self.bookmark_at.min(self.end_at);
                luthier_env::select! {
                    () = watcher.wait() => {}
                    () = closing.cancelled() => break,
                    () = env.sleep_until(wake_at) => {}
                }
            }

            let taken = watcher.take(MAX_BATCH_CHANGES);
            let (mut changes, revision) = taken.map_err(|lagged| too_old(*since, lagged))?;
            // The watch may have begun on a server that did not know of the skip yet.
            if !self.has_passed_start {
                call.check_not_skipped(*since)?;
                self.has_passed_start = revision >= *since;
            }
            // This follows the read, so that no change under a later definition is delivered.
            if call.kind.custom && self.last_revision.is_none() {
                self.last_revision = call.last_revision().await?;
            }
            let now = env.now();
            let last = self.last_revision.unwrap_or(u64::MAX);
            self.is_over = now >= self.end_at || revision >= last;
            if !changes.is_empty() || self.last_revision.is_some() {
                changes.retain(|change| *since < change.revision && change.revision <= last);
                return call.select_changes(&self.selector, changes).await.map(Some);
            }
            if now >= self.bookmark_at {
                self.bookmark_at = now + BOOKMARK_INTERVAL;
                if self.has_bookmarks {
                    // A lagging server must not move its client's revision back.
                    return Ok(Some(Event::Bookmark {
                        revision: revision.max(*since),
                        ends_initial: false,
                    }));
                }
            }
        }
        Ok(None)
    }

    async fn next_initial(&mut self, call: &Call) -> Result<Option<Event>> {
        let Ok(position) = &mut self.position else {
            return Ok(None);
        };
        let Some((all, start)) = &mut position.initial else {
            return Ok(None);
        };
        let mut objects = Vec::new();
        let mut bytes = 0;
        let labels = call.required_labels(&self.selector);
        for object in all.candidates(&call.scope(&self.selector), &labels, start) {
            objects.push(object.clone());
            bytes += object.stored().len();
            if bytes >= INITIAL_BATCH_BYTES {
                break;
            }
        }
        let Some(last) = objects.last() else {
            position.initial = None;
            return Ok(self.has_bookmarks.then_some(Event::Bookmark {
                revision: position.since,
                ends_initial: true,
            }));
        };
        *start = format!("{}\0", last.key());
        call.make_selectable(&self.selector, &mut objects).await?;
        objects.retain(|object| call.selects(&self.selector, object));
        Ok(Some(Event::Initial(objects)))
    }
}
