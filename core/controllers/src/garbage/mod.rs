//! The garbage collector: deletes objects whose owners are gone, and carries out foreground and
//! orphaning deletions.
//!
//! It watches the metadata of every kind that can be deleted. The caches only tell it where to
//! look: that an owner is gone or waits, and that an owner has no dependents left, is always
//! confirmed with the API.

mod finalize;
mod kinds;
mod owners;
mod verdict;
mod writes;

use crate::{
    catalog,
    error::{Error, Result},
    sync::lock,
    writer::Writer,
};
use async_trait::async_trait;
use finalize::Finalizing;
use futures::{
    StreamExt,
    stream::{self, BoxStream},
};
use kinds::{Kinds, Object};
use luthier_core::{ControlLoop, Ctx, Delta, Next, Retry, Sources};
use luthier_kube::{Informers, ObjectKey};
use owners::AbsentOwners;
use std::{
    sync::{
        Arc, Mutex,
        atomic::{AtomicBool, AtomicUsize, Ordering::Relaxed},
    },
    time::Duration,
};
use tokio::sync::mpsc;
use verdict::{ORPHAN, Owner, Verdict, has_finalizer, judge, orphans, waits};

/// The interval of discovery and of the sweep.
const RESYNC_INTERVAL: Duration = Duration::from_secs(30);
/// The wait before a second look at what a cache or discovery does not show yet.
const LAG_INTERVAL: Duration = Duration::from_secs(2);

#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub(crate) enum Key {
    /// Discovery.
    Kinds,
    /// A scan of all caches for dependents whose owner is in none. It finds what no event
    /// announces: an owner that came and went unseen, or one of a kind that cannot be watched.
    Sweep,
    /// An object of the kind with this number.
    Object(u32, ObjectKey),
    /// The owners in this namespace whose cached dependents no longer hold them up.
    Finalize(String),
}

type Keys = BoxStream<'static, Vec<Key>>;

#[derive(Debug)]
pub(crate) struct Garbage {
    writer: Writer,
    informers: Informers,
    kinds: Kinds,
    absent: AbsentOwners,
    finalizing: Finalizing,
    /// Whether a CustomResourceDefinition has changed since the last discovery.
    definitions_changed: Arc<AtomicBool>,
    /// The number of references to unserved kinds at the last sweep.
    unresolved: AtomicUsize,
    /// Sources that are added while the loop runs. At most 64 wait to be taken.
    more: Mutex<Option<mpsc::Sender<Keys>>>,
}

#[async_trait]
impl ControlLoop for Garbage {
    type Key = Key;
    type Error = Error;

    fn name(&self) -> &'static str {
        "garbage-collector-controller"
    }

    fn sources(&self, s: &mut Sources<Key>) {
        let (sender, mut receiver) = mpsc::channel(64);
        *lock(&self.more) = Some(sender);
        s.once(Key::Kinds).once(Key::Sweep);
        s.stream(stream::poll_fn(move |cx| receiver.poll_recv(cx)).flatten_unordered(None));
    }

    async fn reconcile(&self, cx: &Ctx, key: &Key) -> Result<Next> {
        match key {
            Key::Kinds => self.discover(cx).await,
            Key::Sweep => Ok(self.sweep().await),
            Key::Finalize(namespace) => self.finalize(cx, namespace).await,
            Key::Object(number, key) => match self.kinds.cached(*number, key) {
                Some(owner) if orphans(owner.meta()) || waits(owner.meta()) => {
                    self.prepare(owner).await.map(|()| Next::Done)
                }
                Some(dependent) => self.collect(cx, &dependent).await,
                None => Ok(Next::Done),
            },
        }
    }

    fn on_error(&self, key: &Key, _: &Error) -> Retry {
        match key {
            // A back-off for one owner would delay all others of its namespace.
            Key::Finalize(_) => Retry::After(LAG_INTERVAL),
            _ => Retry::Backoff,
        }
    }
}

impl Garbage {
    pub(crate) fn new(writer: Writer, informers: Informers) -> Self {
        Self {
            writer,
            informers,
            kinds: Kinds::default(),
            absent: AbsentOwners::default(),
            finalizing: Finalizing::default(),
            definitions_changed: Arc::default(),
            unresolved: AtomicUsize::new(0),
            more: Mutex::default(),
        }
    }

    /// Starts to watch new kinds, and stops watching those that are no longer served.
    async fn discover(&self, cx: &Ctx) -> Result<Next> {
        let definitions_changed = self.definitions_changed.swap(false, Relaxed);
        let catalog = catalog::discover(self.writer.client()).await?;
        let added = self.kinds.update(catalog, &self.informers, cx.env.now());
        for kind in &added {
            let Some(objects) = &kind.objects else {
                continue;
            };
            let defines_kinds =
                kind.served.name() == "customresourcedefinitions.apiextensions.k8s.io";
            let (kinds, changed) = (self.kinds.clone(), self.definitions_changed.clone());
            let deltas = objects.subscribe().take_until(kind.stop.cancelled());
            let kind = kind.clone();
            let keys = deltas.map(move |delta| {
                let mut keys = kinds.affected(&kind, &delta);
                if defines_kinds && !matches!(delta, Delta::Synced) {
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
        Ok(Next::After(match definitions_changed {
            true => LAG_INTERVAL,
            false => RESYNC_INTERVAL,
        }))
    }

    async fn sweep(&self) -> Next {
        let (keys, unresolved) = self.kinds.suspects();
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
        let sender = lock(&self.more).clone();
        if let Some(sender) = sender {
            let _ = sender.send(keys).await; // fails only when the loop is gone
        }
    }

    /// Deletes an object that has no living owner, or removes its references to the others.
    async fn collect(&self, cx: &Ctx, object: &Object) -> Result<Next> {
        let meta = object.meta();
        if meta.deletion_timestamp.is_some() {
            return Ok(Next::Done);
        }
        let mut owners = vec![];
        for reference in object.owners() {
            owners.push(self.owner(cx, object, reference).await?);
        }
        // The caches may not show its dependents yet, so anything but a pod is taken to have some.
        // For pods, which seldom have any, the finalizer would cost too many writes.
        let has_dependents = owners.contains(&Owner::Waits)
            && (!(object.served.name() == "pods." || has_finalizer(meta, ORPHAN))
                || !self.kinds.dependents(object.uid()).is_empty());
        match judge(meta, &owners, has_dependents) {
            Verdict::Keep => {}
            Verdict::Retain(living) => self.retain_owners(object, &living).await?,
            Verdict::Delete(policy) => self.delete(object, policy).await?,
        }
        // An owner that is deleted before its cache has it causes no event.
        Ok(match owners.contains(&Owner::LivesUncached) {
            true => Next::After(LAG_INTERVAL),
            false => Next::Done,
        })
    }
}
