//! The kinds that the collector knows, and the ownership graph in their caches.

use super::{
    Key,
    caches::{self, Change, Metadata, MetadataCache},
    decision::{is_deleting_dependents, is_orphaning},
    owners::Coordinates,
    recent::RecentSet,
};
use crate::discovery::{DiscoveryResult, ServedKind, group_of};
use futures::FutureExt;
use k8s_openapi::apimachinery::pkg::apis::meta::v1::{ObjectMeta, OwnerReference};
use luthier_env::{Cancel, HashSet, MonotonicTime, lock};
use luthier_kube::{Informers, ObjectKey};
use std::{
    collections::{BTreeMap, BTreeSet},
    hash::{DefaultHasher, Hash, Hasher},
    sync::{
        Arc, Mutex, PoisonError, RwLock, RwLockReadGuard,
        atomic::{AtomicBool, Ordering::SeqCst},
    },
};

/// The deletion of a dependent enqueues a waiting owner only if it has no more than these left. One
/// with more is checked at intervals, since each check visits all its dependents.
pub(super) const FEW_DEPENDENTS: usize = 32;

#[derive(Debug)]
pub(super) struct Kind {
    /// The kind's id in queue keys. It is never reused, so a queued key cannot refer to another
    /// kind.
    number: u32,
    pub(super) served: Arc<ServedKind>,
    /// The cache, or `None` for a kind that can own objects but is not collected itself.
    pub(super) objects: Option<Box<dyn MetadataCache>>,
    pub(super) watched_since: MonotonicTime,
    /// Stops the kind's event stream when cancelled.
    pub(super) stop: Cancel,
    /// Whether an event has delivered an object that has an owner. Most kinds have none.
    has_owned: AtomicBool,
    /// The hashes of the UIDs of the existing objects that an event has delivered. Only their
    /// deletion is certain to cause an event: that of another may cancel out its creation.
    delivered: Mutex<HashSet<u64>>,
}

impl Kind {
    /// Returns whether a reference names this kind. As in Kubernetes, its version must be served,
    /// and the kind may be written in lower case.
    fn is_named_by(&self, reference: &OwnerReference) -> bool {
        let kind = &self.served.resource.kind;
        (reference.kind == *kind || reference.kind == kind.to_lowercase())
            && self.served.api_versions.contains(&reference.api_version)
    }

    /// Returns the key at which an owner of this kind must be, or `None` for a namespaced owner of
    /// a cluster-scoped object, which is invalid.
    pub(super) fn locate(&self, dependent: &ObjectMeta, name: &str) -> Option<ObjectKey> {
        if self.served.namespaced {
            Some(ObjectKey::new(dependent.namespace.clone()?, name))
        } else {
            Some(ObjectKey::new("", name))
        }
    }

    /// Returns the cached object at `key` if it has this UID.
    pub(super) fn get(&self, key: &ObjectKey, uid: &str) -> Option<Arc<dyn Metadata>> {
        let object = self.objects.as_ref()?.get(key)?;
        (object.metadata().uid.as_deref() == Some(uid)).then_some(object)
    }

    fn has_delivered(&self, uid: &str) -> bool {
        lock(&self.delivered).contains(&hash(uid))
    }

    fn record_delivery(&self, change: &Change) {
        let old = change
            .old
            .as_ref()
            .and_then(|o| o.metadata().uid.as_deref());
        let new = change
            .new
            .as_ref()
            .and_then(|o| o.metadata().uid.as_deref());
        if old == new {
            return;
        }

        let mut delivered = lock(&self.delivered);
        if let Some(uid) = old {
            delivered.remove(&hash(uid));
        }
        delivered.extend(new.map(hash));
    }

    pub(super) fn is_synced(&self) -> bool {
        let ready = self.objects.as_ref().map(|objects| objects.ready());
        ready.is_some_and(|ready| ready.now_or_never().is_some())
    }
}

fn hash(uid: &str) -> u64 {
    let mut hasher = DefaultHasher::new();
    uid.hash(&mut hasher);
    hasher.finish()
}

/// Returns whether objects of a kind are collected. Events are not: they are many, and expire.
pub(super) fn is_collected(served: &ServedKind) -> bool {
    served.supports(&["list", "watch", "delete"])
        && !matches!(&*served.name(), "events." | "events.events.k8s.io")
}

/// An object's metadata and its kind.
#[derive(Clone, Debug)]
pub(super) struct Object {
    pub(super) served: Arc<ServedKind>,
    pub(super) object: Arc<dyn Metadata>,
}

impl Object {
    pub(super) fn meta(&self) -> &ObjectMeta {
        self.object.metadata()
    }

    pub(super) fn key(&self) -> ObjectKey {
        self.object.key()
    }

    pub(super) fn uid(&self) -> &str {
        self.meta().uid.as_deref().unwrap_or_default()
    }

    pub(super) fn owners(&self) -> &[OwnerReference] {
        self.meta().owner_references.as_deref().unwrap_or_default()
    }

    /// Returns whether the foreground deletion of `owner` waits for this object.
    pub(super) fn blocks(&self, owner: &Object) -> bool {
        let namespace = &owner.meta().namespace;
        let blocking = |r: &OwnerReference| r.block_owner_deletion == Some(true);
        (namespace.is_none() || *namespace == self.meta().namespace)
            && (self.owners().iter()).any(|r| r.uid == owner.uid() && blocking(r))
    }
}

#[derive(Clone, Debug, Default)]
pub(super) struct Kinds {
    table: Arc<RwLock<Table>>,
    /// Owners whose deletion a watch has delivered. Once their kind is no longer served, as after
    /// the deletion of its definition, this is the only evidence that they are gone.
    pub(super) deleted: Arc<RecentSet<Coordinates>>,
    /// The objects that the next sweep checks, each with the number of its kind.
    suspects: Arc<Mutex<BTreeSet<(u32, ObjectKey)>>>,
    /// Whether a kind that still had objects is no longer watched. Any object may depend on those.
    has_lost_owners: Arc<AtomicBool>,
}

#[derive(Debug, Default)]
struct Table {
    by_number: BTreeMap<u32, Arc<Kind>>,
    by_group: BTreeMap<String, Vec<Arc<Kind>>>,
    next_number: u32,
}

impl Kinds {
    fn table(&self) -> RwLockReadGuard<'_, Table> {
        self.table.read().unwrap_or_else(PoisonError::into_inner)
    }

    /// Makes the table match discovery and returns the new kinds. Kinds of a group whose discovery
    /// failed are kept.
    pub(super) fn update(
        &self,
        discovery: DiscoveryResult,
        informers: &Informers,
        now: MonotonicTime,
    ) -> Vec<Arc<Kind>> {
        let mut table = self.table.write().unwrap_or_else(PoisonError::into_inner);
        let mut new: BTreeMap<_, _> = discovery.kinds.iter().map(|s| (s.name(), s)).collect();
        table.by_number.retain(|_, kind| {
            let name = kind.served.name();
            let keep = match new.get(&name) {
                Some(served) => **served == *kind.served,
                None => discovery.is_incomplete(&kind.served.resource.group),
            };
            if keep {
                new.remove(&name);
            } else {
                kind.stop.cancel();
                if !lock(&kind.delivered).is_empty() {
                    self.has_lost_owners.store(true, SeqCst);
                }
                // Other controllers share the watch, so it ends only with its version.
                if new
                    .get(&name)
                    .is_none_or(|s| s.resource != kind.served.resource)
                {
                    informers.forget(&kind.served.resource);
                }
            }
            keep
        });
        let mut added = vec![];
        for served in new.into_values() {
            let kind = Arc::new(Kind {
                number: table.next_number,
                served: Arc::new(served.clone()),
                objects: is_collected(served).then(|| caches::of(informers, &served.resource)),
                watched_since: now,
                stop: Cancel::new(),
                has_owned: AtomicBool::new(false),
                delivered: Mutex::default(),
            });
            table.next_number += 1;
            table.by_number.insert(kind.number, kind.clone());
            added.push(kind);
        }
        let mut by_group = BTreeMap::<_, Vec<_>>::new();
        for kind in table.by_number.values() {
            let group = kind.served.resource.group.clone();
            by_group.entry(group).or_default().push(kind.clone());
        }
        table.by_group = by_group;
        added
    }

    /// Returns a cached object, and lets the sweeps check it until it has settled.
    pub(super) fn suspect(&self, number: u32, key: &ObjectKey) -> Option<Object> {
        let object = self.cached(number, key)?;
        lock(&self.suspects).insert((number, key.clone()));
        Some(object)
    }

    fn cached(&self, number: u32, key: &ObjectKey) -> Option<Object> {
        let kind = self.table().by_number.get(&number)?.clone();
        Some(Object {
            object: kind.objects.as_ref()?.get(key)?,
            served: kind.served.clone(),
        })
    }

    /// Returns the kind that a reference names.
    pub(super) fn resolve(&self, reference: &OwnerReference) -> Option<Arc<Kind>> {
        let table = self.table();
        let kinds = table.by_group.get(group_of(&reference.api_version))?;
        let same_name =
            |k: &&Arc<Kind>| k.served.resource.kind.eq_ignore_ascii_case(&reference.kind);
        let mut candidates = kinds.iter().filter(same_name);
        candidates.find(|k| k.is_named_by(reference)).cloned()
    }

    /// Returns the cached objects that have this UID among their owners, with their keys.
    pub(super) fn dependents(&self, uid: &str) -> Vec<(Key, Object)> {
        self.dependents_among(uid, |_| true)
    }

    fn dependents_among(&self, uid: &str, is_searched: fn(&Kind) -> bool) -> Vec<(Key, Object)> {
        let mut found = vec![];
        for kind in self.table().by_number.values().filter(|k| is_searched(k)) {
            for object in kind.objects.iter().flat_map(|o| o.by_index("owner", uid)) {
                let served = kind.served.clone();
                let key = Key::Object(kind.number, object.key());
                found.push((key, Object { served, object }));
            }
        }
        found
    }

    /// Returns whether `dependent` blocks the foreground deletion of `owner`. It does not if it is
    /// itself waiting for `owner`: the members of a cycle would wait for each other forever.
    pub(super) fn is_blocking(&self, dependent: &Object, owner: &Object) -> bool {
        if !dependent.blocks(owner) {
            return false;
        }
        let (mut open, mut seen) = (vec![dependent.clone()], BTreeSet::new());
        while let Some(object) = open.pop() {
            if object.uid() == owner.uid() {
                return false;
            }
            if is_deleting_dependents(object.meta()) && seen.insert(object.uid().to_owned()) {
                let below = self.dependents(object.uid()).into_iter().map(|(_, d)| d);
                open.extend(
                    below.filter(|d| is_deleting_dependents(d.meta()) && d.blocks(&object)),
                );
            }
        }
        true
    }

    /// Returns the keys that a change of an object of this kind affects.
    pub(super) fn affected(&self, kind: &Kind, change: &Change) -> Vec<Key> {
        kind.record_delivery(change);
        let old = change.old.as_ref().map(|old| old.metadata());
        let Some(object) = &change.new else {
            return old.map(|old| self.removed(kind, old)).unwrap_or_default();
        };

        let new = object.metadata();
        if new.owner_references.is_some() {
            kind.has_owned.store(true, SeqCst);
        }

        // Even if the owners are the old ones: the object may have had others in between, just when
        // the deletion of an owner looked for its dependents.
        let mut keys = vec![];
        if self.needs_attention(new) {
            keys.push(Key::Object(kind.number, object.key()));
        }
        match old {
            // A deletion and a creation under one name can arrive as one change.
            Some(old) if old.uid != new.uid => keys.extend(self.removed(kind, old)),
            Some(old) if old.owner_references != new.owner_references => {
                keys.extend(self.waiting_owners(old));
            }
            _ => {}
        }
        keys
    }

    /// Returns whether an object can give the collector work. Most cannot: their owners have been
    /// delivered, and the event that deletes one enqueues them.
    fn needs_attention(&self, meta: &ObjectMeta) -> bool {
        if meta.deletion_timestamp.is_some() {
            return is_deleting_dependents(meta) || is_orphaning(meta);
        }
        meta.owner_references.iter().flatten().any(|r| {
            let owner = self.cached_owner(meta, r);
            owner.is_none_or(|(kind, owner)| {
                owner.metadata().deletion_timestamp.is_some() || !kind.has_delivered(&r.uid)
            })
        })
    }

    /// Returns the kind of an owner that is cached, and the owner.
    fn cached_owner(
        &self,
        dependent: &ObjectMeta,
        reference: &OwnerReference,
    ) -> Option<(Arc<Kind>, Arc<dyn Metadata>)> {
        let kind = self.resolve(reference)?;
        let key = kind.locate(dependent, &reference.name)?;
        let owner = kind.get(&key, &reference.uid)?;
        Some((kind, owner))
    }

    fn count_dependents(&self, uid: &str) -> usize {
        let table = self.table();
        let caches = table.by_number.values().flat_map(|kind| &kind.objects);
        caches.map(|objects| objects.count("owner", uid)).sum()
    }

    fn removed(&self, kind: &Kind, old: &ObjectMeta) -> Vec<Key> {
        let uid = old.uid.as_deref().unwrap_or_default();
        let mut keys = self.waiting_owners(old);
        // A dependent of another kind has yet to be delivered, and will then lack its owner.
        for (key, dependent) in self.dependents_among(uid, |k| k.has_owned.load(SeqCst)) {
            let namespace = &dependent.meta().namespace;
            let in_scope = old.namespace.is_none() || old.namespace == *namespace;
            for r in dependent.owners().iter().filter(|r| r.uid == uid) {
                if in_scope && old.name.as_ref() == Some(&r.name) && kind.is_named_by(r) {
                    self.deleted.insert(Coordinates::of(dependent.meta(), r));
                }
            }
            keys.push(key);
        }
        keys
    }

    fn waiting_owners(&self, of: &ObjectMeta) -> Vec<Key> {
        let owners = of.owner_references.iter().flatten().filter_map(|r| {
            let (kind, owner) = self.cached_owner(of, r)?;
            let is_due = is_deleting_dependents(owner.metadata())
                && self.count_dependents(&r.uid) <= FEW_DEPENDENTS;
            is_due.then(|| Key::Object(kind.number, owner.key()))
        });
        owners.collect()
    }

    /// Returns the keys of the suspects that are being finalized or whose owner may go without an
    /// event, and a description of each reference to a kind that is not served. The other suspects
    /// have settled, and no further sweep reads them.
    pub(super) fn sweep_candidates(&self) -> (Vec<Key>, Vec<String>) {
        let mut suspects = std::mem::take(&mut *lock(&self.suspects));
        if self.has_lost_owners.swap(false, SeqCst) {
            suspects.extend(self.all_dependents());
        }

        let mut keys = vec![];
        let mut unresolved = vec![];
        for (number, key) in suspects {
            let Some(object) = self.cached(number, &key) else {
                continue;
            };
            let meta = object.meta();
            let mut is_due = is_deleting_dependents(meta) || is_orphaning(meta);
            let unresolved_before = unresolved.len();

            let references = object.owners().iter();
            for r in references.filter(|_| meta.deletion_timestamp.is_none()) {
                let Some(kind) = self.resolve(r) else {
                    let name = object.served.name();
                    unresolved.push(format!("{} {} in {name} {key}", r.api_version, r.kind));
                    continue;
                };
                is_due |= kind.locate(meta, &r.name).is_some_and(|key| {
                    !kind.has_delivered(&r.uid) || kind.get(&key, &r.uid).is_none()
                });
            }

            if is_due {
                keys.push(Key::Object(number, key.clone()));
            }
            if is_due || unresolved.len() > unresolved_before {
                lock(&self.suspects).insert((number, key));
            }
        }
        (keys, unresolved)
    }

    fn all_dependents(&self) -> Vec<(u32, ObjectKey)> {
        let kinds: Vec<_> = self.table().by_number.values().cloned().collect();
        let mut found = vec![];
        for kind in kinds.iter().filter(|kind| kind.has_owned.load(SeqCst)) {
            let objects = kind.objects.iter().flat_map(|objects| objects.list());
            let owned = objects.filter(|object| object.metadata().owner_references.is_some());
            found.extend(owned.map(|object| (kind.number, object.key())));
        }
        found
    }
}

/// Returns whether two versions of an object agree in every field that the collector reads.
pub(super) fn has_same_gc_fields(a: &ObjectMeta, b: &ObjectMeta) -> bool {
    a.uid == b.uid
        && a.owner_references == b.owner_references
        && a.finalizers == b.finalizers
        && a.deletion_timestamp == b.deletion_timestamp
}
