//! Immutable snapshots of the cache. A clone copies only a few pointers.

use super::Object;
use imbl::OrdMap;
use std::{ops::Bound, sync::Arc};

/// A snapshot of all objects at one revision.
#[derive(Clone, Debug, Default)]
pub struct View {
    revision: u64,
    resources: OrdMap<Arc<str>, Collection>,
}

/// All objects of one resource, as of one revision, in key order.
#[derive(Clone, Debug, Default)]
pub struct Collection {
    changed: u64,
    objects: OrdMap<Arc<str>, Arc<Object>>,
    /// Pods by `NODE/KEY`, because each kubelet lists its own.
    by_node: OrdMap<Arc<str>, Arc<Object>>,
}

static NOTHING: std::sync::LazyLock<Collection> = std::sync::LazyLock::new(Collection::default);

impl View {
    /// Returns the revision of the snapshot.
    pub fn revision(&self) -> u64 {
        self.revision
    }

    /// Returns the objects of a resource.
    pub fn resource(&self, group: &str, plural: &str) -> &Collection {
        self.collection(&format!("{group}/{plural}"))
    }

    /// Returns the objects of a resource called `GROUP/PLURAL`.
    pub fn collection(&self, resource: &str) -> &Collection {
        self.resources.get(resource).unwrap_or(&NOTHING)
    }

    /// Looks up an object. `namespace` is empty for a cluster-scoped one.
    pub fn get(
        &self,
        group: &str,
        plural: &str,
        namespace: &str,
        name: &str,
    ) -> Option<&Arc<Object>> {
        self.resource(group, plural).get(namespace, name)
    }

    pub(super) fn set_revision(&mut self, revision: u64) {
        self.revision = revision;
    }

    /// Forgets a resource that has no objects.
    pub(super) fn forget(&mut self, resource: &str) {
        if self.collection(resource).is_empty() {
            self.resources.remove(resource);
        }
    }

    /// Writes or deletes an object, and returns its previous state.
    pub(super) fn change(
        &mut self,
        resource: &Arc<str>,
        key: &str,
        revision: u64,
        new: Option<Arc<Object>>,
    ) -> Option<Arc<Object>> {
        let all = self.resources.entry(resource.clone()).or_default();
        all.changed = revision;
        let old = match &new {
            Some(new) => all.objects.insert(new.key().clone(), new.clone()),
            None => all.objects.remove(key),
        };
        if &**resource == "/pods" {
            let place = |o: &Object| match &*o.field("spec.nodeName") {
                "" => None,
                node => Some(Arc::<str>::from(format!("{node}/{}", o.key()))),
            };
            if let Some(place) = old.as_deref().and_then(place) {
                all.by_node.remove(&place);
            }
            if let Some((place, new)) = new.as_ref().and_then(|o| Some((place(o)?, o))) {
                all.by_node.insert(place, new.clone());
            }
        }
        old
    }

    /// Returns all resources by name, `GROUP/PLURAL`.
    pub fn resources(&self) -> impl Iterator<Item = (&Arc<str>, &Collection)> {
        self.resources.iter()
    }
}

impl Collection {
    /// Returns the revision of the last change to the collection. Data derived from the collection
    /// stays valid until this changes.
    pub fn changed(&self) -> u64 {
        self.changed
    }

    /// Returns the number of objects.
    pub fn len(&self) -> usize {
        self.objects.len()
    }

    /// Returns whether the collection has no objects.
    pub fn is_empty(&self) -> bool {
        self.objects.is_empty()
    }

    /// Looks up an object. `namespace` is empty for a cluster-scoped one.
    pub fn get(&self, namespace: &str, name: &str) -> Option<&Arc<Object>> {
        if namespace.is_empty() {
            return self.objects.get(name);
        }
        self.objects.get(format!("{namespace}/{name}").as_str())
    }

    /// Returns the object called `NAMESPACE/NAME` or `NAME`.
    pub fn get_key(&self, key: &str) -> Option<&Arc<Object>> {
        self.objects.get(key)
    }

    /// Iterates over all objects in key order.
    pub fn iter(&self) -> impl Iterator<Item = &Arc<Object>> {
        self.objects.values()
    }

    /// Iterates over the objects in a namespace, or over all if `namespace` is empty.
    pub fn namespace<'a>(
        &'a self,
        namespace: &str,
    ) -> impl Iterator<Item = &'a Arc<Object>> + use<'a> {
        self.after(namespace, "")
    }

    /// Iterates like [`namespace`](Self::namespace), starting at the key `start` (inclusive).
    pub fn after<'a>(
        &'a self,
        namespace: &str,
        start: &str,
    ) -> impl Iterator<Item = &'a Arc<Object>> + use<'a> {
        within(&self.objects, namespace, start)
    }

    /// Iterates over the pods bound to `node`.
    pub fn node<'a>(&'a self, node: &str) -> impl Iterator<Item = &'a Arc<Object>> + use<'a> {
        within(&self.by_node, node, "")
    }
}

/// Iterates over the objects whose key begins with `folder/`, from `start` on.
fn within<'a>(
    map: &'a OrdMap<Arc<str>, Arc<Object>>,
    folder: &str,
    start: &str,
) -> impl Iterator<Item = &'a Arc<Object>> + use<'a> {
    let prefix = match folder {
        "" => String::new(),
        folder => format!("{folder}/"),
    };
    let start = start.max(prefix.as_str());
    map.range::<_, str>((Bound::Included(start), Bound::Unbounded))
        .take_while(move |(place, _)| place.starts_with(&prefix))
        .map(|(_, object)| object)
}
