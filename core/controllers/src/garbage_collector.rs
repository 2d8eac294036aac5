//! The garbage collector: deletes objects whose owners are gone, and carries out foreground and
//! orphaning deletions.
//!
//! It has a cache of every kind that can be deleted. The caches only identify candidates.
//! Before it acts, the collector confirms with the API server that an owner is gone or waiting for
//! its dependents, or that it has no dependents left.
//!
//! Source: `pkg/controller/garbagecollector/garbagecollector.go`.

mod caches;
mod decision;
mod finalize;
mod kinds;
mod owners;
mod recent;
mod writes;

use crate::{
    discovery,
    error::{Error, Result},
    writer::Writer,
};
use decision::{
    Decision, ORPHAN, Owner, decide, has_finalizer, is_deleting_dependents, is_orphaning,
};
use finalize::FinalizationState;
use futures::{
    StreamExt,
    stream::{self, BoxStream},
};
use kinds::{Kinds, Object, has_same_gc_fields};
use luthier_core::{ControlLoop, Ctx, Next, Retry, Sources};
use luthier_env::lock;
use luthier_kube::{Informers, ObjectKey, Recorder};
use luthier_macros::async_impl;
use owners::{Coordinates, Lookups};
use recent::RecentSet;
use std::{
    sync::{
        Arc, Mutex,
        atomic::{AtomicBool, AtomicUsize, Ordering::Relaxed},
    },
    time::Duration,
};
use tokio::sync::mpsc;

/// The interval of discovery and of the sweep.
const RESYNC_INTERVAL: Duration = Duration::from_secs(30);
/// The retry delay for a change that a cache or discovery does not show yet.
const LAG_INTERVAL: Duration = Duration::from_secs(2);

#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub(crate) enum Key {
    /// A run of API discovery.
    Kinds,
    /// A check of the suspects: the objects for which no event may follow, because an owner was
    /// created and deleted unobserved, or is of a kind that cannot be watched.
    Sweep,
    /// An object of the kind with this number.
    Object(u32, ObjectKey),
    /// The owners in this namespace that no cached dependent blocks any longer.
    Finalize(String),
}

type Keys = BoxStream<'static, Vec<Key>>;

#[derive(Debug)]
pub(crate) struct GarbageCollector {
    writer: Writer,
    recorder: Recorder,
    informers: Informers,
    kinds: Kinds,
    /// The owners found absent, so that many dependents cost one request.
    absent: RecentSet<Coordinates>,
    lookups: Lookups,
    /// The UIDs of the dependents that have got the event `OwnerRefInvalidNamespace`.
    reported: RecentSet<String>,
    finalizing: FinalizationState,
    /// Whether a CustomResourceDefinition has changed since the last discovery.
    definitions_changed: Arc<AtomicBool>,
    /// The number of references to unserved kinds at the last sweep.
    unresolved: AtomicUsize,
    /// The channel for sources that are added while the controller runs. It buffers 64.
    new_sources: Mutex<Option<mpsc::Sender<Keys>>>,
}

#[async_impl]
impl ControlLoop for GarbageCollector {
    type Key = Key;
    type Error = Error;

    fn name(&self) -> &'static str {
        "garbage-collector-controller"
    }

    fn sources(&self, s: &mut Sources<Key>) {
        let (sender, mut receiver) = mpsc::channel(64);
        *lock(&self.new_sources) = Some(sender);
        s.once(Key::Kinds).once(Key::Sweep);
        s.stream(stream::poll_fn(move |cx| receiver.poll_recv(cx)).flatten_unordered(None));
    }

    async fn reconcile(&self, cx: &Ctx, key: &Key) -> Result<Next> {
        match key {
            Key::Kinds => self.discover(cx).await,
            Key::Sweep => Ok(self.sweep().await),
            Key::Finalize(namespace) => self.finalize(cx, namespace).await,
            Key::Object(number, key) => match self.kinds.suspect(*number, key) {
                Some(owner)
                    if is_orphaning(owner.meta()) || is_deleting_dependents(owner.meta()) =>
                {
                    self.prepare(owner).await
                }
                Some(dependent) => self.collect(cx, &dependent).await,
                None => Ok(Next::Done),
            },
        }
    }

    fn on_error(&self, key: &Key, _: &Error) -> Retry {
        match key {
            // A backoff for one owner would delay all others in its namespace.
            Key::Finalize(_) => Retry::After(LAG_INTERVAL),
            _ => Retry::Backoff,
        }
    }
}

impl GarbageCollector {
    pub(crate) fn new(writer: Writer, recorder: Recorder, informers: Informers) -> Self {
        Self {
            writer,
            recorder,
            informers,
            kinds: Kinds::default(),
            absent: RecentSet::default(),
            lookups: Lookups::default(),
            reported: RecentSet::default(),
            finalizing: FinalizationState::default(),
            definitions_changed: Arc::default(),
            unresolved: AtomicUsize::new(0),
            new_sources: Mutex::default(),
        }
    }

    /// Starts to watch new kinds, and stops watching those that are no longer served.
    async fn discover(&self, cx: &Ctx) -> Result<Next> {
        let definitions_changed = self.definitions_changed.swap(false, Relaxed);
        let discovery = discovery::discover(self.writer.client()).await?;
        let added = self.kinds.update(discovery, &self.informers, cx.env.now());
        for kind in &added {
            let Some(objects) = &kind.objects else {
                continue;
            };
            let defines_kinds =
                kind.served.name() == "customresourcedefinitions.apiextensions.k8s.io";
            let (kinds, changed) = (self.kinds.clone(), self.definitions_changed.clone());
            let changes = if defines_kinds {
                objects.changes(|_, _| true)
            } else {
                objects.changes(|old, new| !has_same_gc_fields(old, new))
            };
            let changes = changes.take_until(kind.stop.cancelled());
            let kind = kind.clone();
            let keys = changes.map(move |change| {
                let mut keys = kinds.affected(&kind, &change);
                if defines_kinds {
                    changed.store(true, Relaxed);
                    keys.push(Key::Kinds);
                }
                keys
            });
            self.add_source(keys.boxed()).await;
        }
        if !added.is_empty() {
            self.queue(vec![Key::Sweep]).await;
        }
        // Discovery lists a new kind a little after its definition has changed.
        Ok(Next::After(if definitions_changed {
            LAG_INTERVAL
        } else {
            RESYNC_INTERVAL
        }))
    }

    async fn sweep(&self) -> Next {
        let (keys, unresolved) = self.kinds.sweep_candidates();
        if self.unresolved.swap(unresolved.len(), Relaxed) < unresolved.len() {
            tracing::warn!(
                "{} owner references name a kind or version that is not served, and their \
                 objects are not collected; the first: {}",
                unresolved.len(),
                unresolved[0]
            );
        }
        self.queue(keys).await;
        Next::After(RESYNC_INTERVAL)
    }

    async fn queue(&self, keys: Vec<Key>) {
        if !keys.is_empty() {
            self.add_source(stream::iter([keys]).boxed()).await;
        }
    }

    async fn add_source(&self, keys: Keys) {
        let sender = lock(&self.new_sources).clone();
        if let Some(sender) = sender {
            let _ = sender.send(keys).await; // Fails only after the controller has stopped.
        }
    }

    /// Deletes an object that has no existing owner. If some owners exist, removes the references
    /// to the others.
    async fn collect(&self, cx: &Ctx, object: &Object) -> Result<Next> {
        let meta = object.meta();
        if meta.deletion_timestamp.is_some() {
            return Ok(Next::Done);
        }
        if let Some(uid) = self.finalizing.missed_orphaning(object) {
            // This write enqueues the object again if it has other owners.
            return self.remove_owner(object, uid).await.map(|()| Next::Done);
        }
        let mut owners = vec![];
        for reference in object.owners() {
            owners.push(self.owner(cx, object, reference).await?);
        }
        // The caches may not show its dependents yet, so any object but a pod is assumed to have
        // some. Pods seldom do, and the foreground finalizer would cost too many writes.
        let has_dependents = owners.contains(&Owner::WaitingForDependents)
            && (!(object.served.name() == "pods." || has_finalizer(meta, ORPHAN))
                || !self.kinds.dependents(object.uid()).is_empty());
        match decide(meta, &owners, has_dependents) {
            Decision::Keep => {}
            Decision::Retain(existing) => self.retain_owners(object, &existing).await?,
            Decision::Delete(policy) => self.delete(object, policy).await?,
        }
        // An owner that is deleted before its cache has it causes no event.
        Ok(if owners.contains(&Owner::ExistsUncached) {
            Next::After(LAG_INTERVAL)
        } else {
            Next::Done
        })
    }
}
