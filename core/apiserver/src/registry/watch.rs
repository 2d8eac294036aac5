//! The verb `watch`: the initial objects, if requested, then every change.

use super::{Call, Selector, definitions::Redefinition, events};
use crate::{
    cache::{Change, Collection, Lagged, Object, Scope, Watcher},
    hooks,
    http::{
        ApiResponse, Body, Charge, Media, Shape,
        websocket::{self, Handshake},
    },
    status::{Result, Status},
    tree::Tree,
};
use bytes::Bytes;
use futures::{StreamExt, stream};
use luthier_env::MonotonicTime;
use std::{sync::Arc, time::Duration};

/// The minimum size of the chunks in which the initial objects are sent.
const MIN_CHUNK_BYTES: usize = 64 << 10;
/// The maximum number of changes in one chunk.
const MAX_CHUNK_CHANGES: usize = 64;
/// The interval between bookmarks on an idle watch.
const BOOKMARK_INTERVAL: Duration = Duration::from_secs(60);
/// The time before a watch's end at which it sends a last bookmark, for the next watch to resume
/// from.
const FINAL_BOOKMARK_LEAD: Duration = Duration::from_secs(2);
const MIN_DEFAULT_TIMEOUT_SECONDS: u64 = 1800;

/// The state of a running watch.
struct Watch {
    call: Arc<Call>,
    selector: Selector,
    phase: Phase,
    bookmarks: bool,
    bookmark_at: MonotonicTime,
    end_at: MonotonicTime,
    columns_sent: bool,
    /// Changes up to this revision are skipped.
    since: u64,
    redefinition: Option<Redefinition>,
    /// Counts the watch among its user's streams.
    _slot: Charge,
}

enum Phase {
    /// The watch sends the initial objects, from this key on.
    Initial(Collection, String, u64, Watcher),
    Live(Watcher),
    /// The watch sends this error and ends.
    Failed(Status),
    Over,
}

impl Call {
    pub(super) async fn watch(self: &Arc<Self>) -> Result<ApiResponse> {
        let options = self.list_options(true)?;
        let headers = &self.request.headers;
        let protocol = websocket::protocols(headers).next();
        let handshake = websocket::is_requested(headers)
            .then(|| Handshake::new(headers, self.upgrade.clone(), protocol))
            .transpose()?;
        let account = self.server.flow.account(&self.request.identity);
        let slot = account.open_stream()?;
        let scope = self.scope(&options.selector);
        let env = &self.server.env;
        let life = options.timeout.unwrap_or_else(|| {
            let mut rng = env.rng(&format!("apiserver/watch/{:?}", env.now()));
            MIN_DEFAULT_TIMEOUT_SECONDS + rng.below(MIN_DEFAULT_TIMEOUT_SECONDS)
        });
        let cache = &self.server.cache;
        let redefinition = Redefinition::of(self);
        let mut since = 0;
        let phase = match options.version {
            version if options.initial => {
                match version {
                    None => self.server.fresh().await?,
                    Some(v) => self.server.reached(v).await?,
                };
                let (view, watcher) = cache.watch_from_now(&self.resource, scope);
                let all = view.collection(&self.resource).clone();
                Phase::Initial(all, String::new(), view.revision(), watcher)
            }
            None => Phase::Live(cache.watch_from_now(&self.resource, scope).1),
            version => {
                since = version.unwrap_or(0);
                match cache.watch_after(&self.resource, scope, since) {
                    Ok(watcher) => Phase::Live(watcher),
                    Err(lagged) => Phase::Failed(too_old(since, lagged)),
                }
            }
        };
        let now = env.now();
        let watch = Watch {
            call: self.clone(),
            selector: options.selector,
            phase,
            bookmarks: options.bookmarks,
            bookmark_at: now + BOOKMARK_INTERVAL,
            end_at: now + Duration::from_secs(life),
            columns_sent: false,
            since,
            redefinition,
            _slot: slot,
        };
        let pieces = stream::unfold(watch, |mut watch| async {
            let piece = watch.next().await?;
            Some((piece, watch))
        });
        let media = self.format.media;
        if let Some(handshake) = handshake {
            let pieces = account.metered(pieces);
            let messages =
                pieces.flat_map(move |piece| stream::iter(events::messages(media, &piece)));
            return Ok(handshake.send(env, self.closing.clone(), messages));
        }
        let media = match media {
            Media::Protobuf => "application/vnd.kubernetes.protobuf;stream=watch",
            media => media.name(),
        };
        Ok(ApiResponse::new(200, media, Body::stream(pieces)))
    }

    /// Returns the narrowest scope that contains every object that the selector matches.
    fn scope(&self, selector: &Selector) -> Scope {
        let namespace = self.namespace();
        let name = match self.name() {
            "" => selector.only("metadata.name").unwrap_or(""),
            name => name,
        };
        if !name.is_empty() && (!namespace.is_empty() || !self.kind.namespaced) {
            return Scope::Object(crate::server::key_of(namespace, name).into());
        }
        if let Some(node) = selector.only("spec.nodeName").filter(|n| !n.is_empty())
            && self.resource == "/pods"
        {
            return Scope::Node(node.into());
        }
        match namespace {
            "" => Scope::All,
            ns => Scope::Namespace(ns.into()),
        }
    }
}

fn too_old(since: u64, lagged: Lagged) -> Status {
    let message = format!("too old resource version: {since} ({})", lagged.oldest);
    Status::new(410, "Expired", message)
}

impl Watch {
    /// Returns the next piece to send; none at the end.
    async fn next(&mut self) -> Option<Bytes> {
        loop {
            let phase = std::mem::replace(&mut self.phase, Phase::Over);
            let (piece, phase) = match phase {
                Phase::Over => return None,
                Phase::Failed(status) => (self.error(&status), Phase::Over),
                Phase::Initial(all, start, revision, watcher) => {
                    self.initial(all, start, revision, watcher).await
                }
                Phase::Live(watcher) => self.live(watcher).await,
            };
            self.phase = phase;
            if !piece.is_empty() {
                return Some(piece.into());
            }
        }
    }

    async fn initial(
        &mut self,
        all: Collection,
        start: String,
        revision: u64,
        watcher: Watcher,
    ) -> (Vec<u8>, Phase) {
        let mut piece = Vec::new();
        let (mut next, mut chosen) = (None, Vec::new());
        let mut size = 0;
        for object in self.call.pick(&all, &self.selector, &start) {
            if size >= MIN_CHUNK_BYTES {
                next = Some(object.key().to_string());
                break;
            }
            if self.is_wanted(object) {
                size += object.stored().len();
                chosen.push(object.clone());
            }
        }
        for object in chosen {
            self.write("ADDED", &object, None, &mut piece).await;
        }
        match next {
            Some(next) => (piece, Phase::Initial(all, next, revision, watcher)),
            None => {
                if self.bookmarks {
                    piece.extend(self.bookmark(revision, true));
                }
                (piece, Phase::Live(watcher))
            }
        }
    }

    async fn live(&mut self, mut watcher: Watcher) -> (Vec<u8>, Phase) {
        let (changes, revision) = match watcher.take(MAX_CHUNK_CHANGES) {
            Ok(taken) => taken,
            Err(lagged) => {
                let status = too_old(self.since, lagged);
                return (Vec::new(), Phase::Failed(status));
            }
        };
        let mut piece = Vec::new();
        // Read after the changes, so that none of a later definition is sent.
        let end = self.redefinition.as_mut().and_then(Redefinition::revision);
        let is_before_end = |revision| end.is_none_or(|end| revision < end);
        for change in changes.iter().filter(|c| is_before_end(c.revision)) {
            self.change(change, &mut piece).await;
        }
        match end {
            Some(_) if is_before_end(revision) => return (piece, Phase::Live(watcher)),
            Some(_) => return (piece, Phase::Over),
            None => {}
        }
        let env = self.call.server.env.clone();
        let now = env.now();
        if changes.is_empty() && now >= self.bookmark_at {
            self.bookmark_at = now + BOOKMARK_INTERVAL;
            if self.bookmarks {
                // A watch that resumed at a lagging server must not move its client's revision
                // back.
                piece.extend(self.bookmark(revision.max(self.since), false));
            }
        }
        if now >= self.end_at {
            return (piece, Phase::Over);
        }
        if !piece.is_empty() || !changes.is_empty() {
            return (piece, Phase::Live(watcher));
        }
        let last = MonotonicTime(self.end_at.0.saturating_sub(FINAL_BOOKMARK_LEAD));
        if last > now {
            self.bookmark_at = self.bookmark_at.min(last);
        }
        let wake = self.bookmark_at.min(self.end_at);
        let closing = self.call.closing.cancelled();
        let redefinition = self.redefinition.as_ref();
        let redefined = async move {
            match redefinition {
                Some(redefinition) => redefinition.wait().await,
                None => std::future::pending().await,
            }
        };
        luthier_env::select! {
            () = watcher.wait() => {}
            () = redefined => {}
            () = closing => return (piece, Phase::Over),
            () = env.sleep_until(wake) => {}
        }
        (piece, Phase::Live(watcher))
    }

    fn is_wanted(&self, object: &Object) -> bool {
        let name = self.call.name();
        (name.is_empty() || object.name() == name) && self.selector.matches(object)
    }

    /// Appends the event for a change. An object that starts or stops matching the selector is sent
    /// as added or deleted.
    async fn change(&mut self, change: &Change, piece: &mut Vec<u8>) {
        if change.revision <= self.since {
            return;
        }
        let wanted = |o: &Option<Arc<Object>>| o.clone().filter(|o| self.is_wanted(o));
        let (kind, object) = match (wanted(&change.old), wanted(&change.new)) {
            (None, None) => return,
            (None, Some(new)) => ("ADDED", new),
            (Some(_), Some(new)) => ("MODIFIED", new),
            (Some(old), None) => ("DELETED", old),
        };
        self.write(kind, &object, Some(change.revision), piece)
            .await;
    }

    /// Appends an event. `changed` is the revision of the change; an initial event has none.
    async fn write(
        &mut self,
        kind: &str,
        object: &Object,
        changed: Option<u64>,
        piece: &mut Vec<u8>,
    ) {
        let revision = changed.unwrap_or(object.revision());
        if self.call.sends_stored() && !self.call.is_older(object) {
            piece.extend_from_slice(br#"{"type":""#);
            piece.extend_from_slice(kind.as_bytes());
            piece.extend_from_slice(br#"","object":"#);
            object.write_at(revision, piece);
            piece.extend_from_slice(b"}\n");
            return;
        }
        let columns = !std::mem::replace(&mut self.columns_sent, true);
        // A Table depends on the time and on the watcher's parameters.
        let encoded = match changed.is_some() && self.call.format.shape != Shape::Table {
            true => self.call.shared_encoding(object, revision).await,
            false => self
                .call
                .shaped(object, revision, columns)
                .await
                .map(Bytes::from),
        };
        match encoded {
            Ok(object) => events::append(self.call.format.media, kind, &object, piece),
            Err(status) => piece.extend(self.error(&status)),
        }
    }

    fn error(&self, status: &Status) -> Vec<u8> {
        self.event("ERROR", status.to_json().to_string().into_bytes())
    }

    /// Returns an event with an object that is given in JSON.
    fn event(&self, kind: &str, json: Vec<u8>) -> Vec<u8> {
        let (call, mut out) = (&self.call, Vec::new());
        match hooks::encode(&call.server, call.format.media, &call.kind, json) {
            Ok(object) => events::append(call.format.media, kind, &object, &mut out),
            Err(error) => tracing::warn!(%error, kind, "cannot encode a watch event"),
        }
        out
    }

    /// Encodes a bookmark: every change up to `revision` has been sent.
    fn bookmark(&self, revision: u64, initial: bool) -> Vec<u8> {
        let kind = &self.call.kind;
        if self.call.format.shape == Shape::Table {
            return self.table_bookmark(revision, initial);
        }
        let mut tree = Tree::object();
        let root = tree.root();
        let (name, version) = match self.call.format.shape {
            Shape::Metadata => ("PartialObjectMetadata", "meta.k8s.io/v1".to_owned()),
            _ => (&*kind.kind, kind.api_version()),
        };
        tree.set(root, "kind", name);
        tree.set(root, "apiVersion", &version);
        let metadata = tree.object_at(root, "metadata");
        tree.set(metadata, "resourceVersion", &revision.to_string());
        if initial {
            let annotations = tree.object_at(metadata, "annotations");
            tree.set(annotations, "k8s.io/initial-events-end", "true");
        }
        if self.call.format.shape == Shape::Whole && !self.call.kind.custom {
            // Fields that are always written are written here too.
            let _ = hooks::normalise(&self.call.server, kind, &mut tree);
        }
        self.event("BOOKMARK", tree.bytes())
    }
}

impl Watch {
    /// Returns a bookmark for a Table watch: a row with an object that has no name.
    fn table_bookmark(&self, revision: u64, initial: bool) -> Vec<u8> {
        let (kind, mut tree) = (&self.call.kind, Tree::object());
        let root = tree.root();
        tree.set(root, "kind", &*kind.kind);
        tree.set(root, "apiVersion", &kind.api_version());
        let metadata = tree.object_at(root, "metadata");
        tree.set(metadata, "resourceVersion", &revision.to_string());
        if initial {
            let annotations = tree.object_at(metadata, "annotations");
            tree.set(annotations, "k8s.io/initial-events-end", "true");
        }
        let metadata = format!(r#"{{"resourceVersion":"{revision}"}}"#);
        let table = self
            .call
            .table(metadata.as_bytes(), &[tree], !self.columns_sent);
        self.event("BOOKMARK", table)
    }
}
