//! Immutable snapshots of the cache. A clone copies one pointer.

use super::{
    Object, Scope,
    index::{Index, Term},
};
use imbl::OrdMap;
use std::{ops::Bound, sync::Arc};

/// A snapshot of all objects at one revision.
#[derive(Clone, Debug, Default)]
pub struct View(Arc<Snapshot>);

#[derive(Clone, Debug, Default)]
struct Snapshot {
    revision: u64,
    /// The number of changes so far. Unlike a revision, it does not repeat after a restore.
    generation: u64,
    stored_bytes: usize,
    resources: OrdMap<Arc<str>, Arc<Collection>>,
}

/// All objects of one resource, as of one revision, in key order.
#[derive(Clone, Debug, Default)]
pub struct Collection {
    changed: u64,
    /// The generation of the view at the last change.
    generation: u64,
    /// The number of objects in each namespace.
    counts: OrdMap<Arc<str>, usize>,
    objects: OrdMap<Arc<str>, Arc<Object>>,
    index: Index,
    stored_bytes: usize,
}

/// The resource whose lists and watches use the index by `spec.nodeName`.
pub(super) const INDEXED_BY_NODE: &str = "/pods";

static NOTHING: std::sync::LazyLock<Collection> = std::sync::LazyLock::new(Collection::default);

impl View {
    /// Returns the revision of the snapshot.
    pub fn revision(&self) -> u64 {
        self.0.revision
    }

    pub(in crate::storage) fn generation(&self) -> u64 {
        self.0.generation
    }

    /// Returns the size of all objects.
    pub(super) fn stored_bytes(&self) -> usize {
        self.0.stored_bytes
    }

    /// Returns the objects of a resource.
    pub fn resource(&self, group: &str, plural: &str) -> &Collection {
        self.collection(&[group, "/", plural].concat())
    }

    /// Returns the objects of a resource called `GROUP/PLURAL`.
    pub fn collection(&self, resource: &str) -> &Collection {
        self.0.resources.get(resource).map_or(&NOTHING, |all| all)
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
        Arc::make_mut(&mut self.0).revision = revision;
    }

    /// Forgets a resource that has no objects.
    pub(super) fn forget(&mut self, resource: &str) {
        if self.collection(resource).is_empty() {
            Arc::make_mut(&mut self.0).resources.remove(resource);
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
        let snapshot = Arc::make_mut(&mut self.0);
        snapshot.generation += 1;
        let added_bytes = stored_bytes(new.as_deref());
        let generation = snapshot.generation;
        let apply = |all: &mut Arc<Collection>| {
            let all = Arc::make_mut(all);
            all.changed = revision;
            all.generation = generation;
            all.change(key, new)
        };
        let old = match snapshot.resources.get_mut(&**resource) {
            Some(all) => apply(all),
            None => apply(snapshot.resources.entry(resource.clone()).or_default()),
        };
        snapshot.stored_bytes += added_bytes;
        snapshot.stored_bytes -= stored_bytes(old.as_deref());
        old
    }

    /// Returns all resources by name, `GROUP/PLURAL`.
    pub fn resources(&self) -> impl Iterator<Item = (&Arc<str>, &Collection)> {
        self.0.resources.iter().map(|(name, all)| (name, &**all))
    }
}

impl Collection {
    /// Returns the revision of the last change to the collection. Data derived from the collection
    /// stays valid until this changes.
    pub fn changed(&self) -> u64 {
        self.changed
    }

    pub(in crate::storage) fn generation(&self) -> u64 {
        self.generation
    }

    /// Returns the size of all objects.
    pub(super) fn stored_bytes(&self) -> usize {
        self.stored_bytes
    }

    /// Returns the number of objects in a namespace, or of all if `namespace` is empty.
    pub(crate) fn count(&self, namespace: &str) -> usize {
        match namespace {
            "" => self.len(),
            _ => self.counts.get(namespace).copied().unwrap_or(0),
        }
    }

    /// Iterates over the objects in a scope, from the key `start` on.
    pub(crate) fn scan<'a>(
        &'a self,
        scope: &Scope,
        start: &str,
    ) -> Box<dyn Iterator<Item = &'a Arc<Object>> + Send + 'a> {
        match scope {
            Scope::All => Box::new(self.after("", start)),
            Scope::Namespace(namespace) => Box::new(self.after(namespace, start)),
            Scope::Object(key) => {
                Box::new(self.get_key(key).filter(|_| **key >= *start).into_iter())
            }
            Scope::Node(node) => Box::new(self.on_node(node.clone(), start)),
        }
    }

    /// Iterates like [`scan`](Self::scan), but may leave out objects that lack one of `labels`.
    pub(crate) fn candidates<'a>(
        &'a self,
        scope: &Scope,
        labels: &[(&str, &str)],
        start: &str,
    ) -> Box<dyn Iterator<Item = &'a Arc<Object>> + Send + 'a> {
        let namespace = match scope {
            Scope::All => "",
            Scope::Namespace(namespace) => &**namespace,
            Scope::Object(_) | Scope::Node(_) => return self.scan(scope, start),
        };
        let Some(term) = self.index.rarest(labels, namespace, start) else {
            return self.scan(scope, start);
        };
        let keys = self.index.keys(term, namespace, start);
        Box::new(keys.filter_map(|key| self.get_key(key)))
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
        self.objects.get([namespace, "/", name].concat().as_str())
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
        self.on_node(node.into(), "")
    }

    fn on_node<'a>(
        &'a self,
        node: Arc<str>,
        start: &str,
    ) -> impl Iterator<Item = &'a Arc<Object>> + use<'a> {
        let keys = self.index.keys(Term::node(&node), "", start);
        keys.filter_map(|key| self.get_key(key))
            .filter(move |object| object.node() == *node)
    }

    fn change(&mut self, key: &str, new: Option<Arc<Object>>) -> Option<Arc<Object>> {
        let old = match &new {
            Some(new) => self.objects.insert(new.key().clone(), new.clone()),
            None => self.objects.remove(key),
        };
        self.index.change(old.as_deref(), new.as_deref());
        self.stored_bytes += stored_bytes(new.as_deref());
        self.stored_bytes -= stored_bytes(old.as_deref());

        if old.is_some() != new.is_some()
            && let Some((namespace, _)) = key.split_once('/')
        {
            match self.counts.get_mut(namespace) {
                Some(count) if new.is_some() => *count += 1,
                Some(1) => _ = self.counts.remove(namespace),
                Some(count) => *count -= 1,
                None => _ = self.counts.insert(namespace.into(), 1),
            }
        }
        old
    }
}

fn stored_bytes(object: Option<&Object>) -> usize {
    object.map_or(0, |object| object.stored().len())
}

/// Iterates over the objects whose key begins with `folder/`, from `start` on.
fn within<'a>(
    map: &'a OrdMap<Arc<str>, Arc<Object>>,
    folder: &str,
    start: &str,
) -> impl Iterator<Item = &'a Arc<Object>> + use<'a> {
    // `0` is the character after `/`. With an upper bound, the keys need not be read.
    let (first, end) = ([folder, "/"].concat(), [folder, "0"].concat());
    let bounds = match folder {
        "" => Some((Bound::Included(start), Bound::Unbounded)),
        _ if *start >= *end => None,
        _ => Some((Bound::Included(start.max(&first)), Bound::Excluded(&*end))),
    };
    let entries = bounds.map(|bounds| map.range::<_, str>(bounds));
    entries.into_iter().flatten().map(|(_, object)| object)
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::storage::Storage;
    use futures::FutureExt;
    use luthier_env::{Env, Rng};
    use luthier_store::MemoryStore;
    use std::pin::pin;

    fn put(view: &mut View, key: &str, labels: &str, node: &str) {
        let text = format!(
            r#"{{"kind":"Pod","apiVersion":"v1","metadata":{{"labels":{{{labels}}}}},"spec":{{"nodeName":"{node}"}}}}"#
        );
        let pod = Object::new("/pods", key, text.into(), 1).unwrap();
        view.change(&"/pods".into(), key, 1, Some(Arc::new(pod)));
    }

    #[tokio::test(start_paused = true)]
    async fn request_that_waits_for_a_revision_holds_no_view() {
        let env = Env::simulated(1);
        let store = Arc::new(MemoryStore::new(&env));
        let storage = Storage::new(env, store, None, Vec::new());
        let view = storage.view();
        let holders = Arc::strong_count(&view.0);

        let mut waiting = pin!(storage.reached(1));
        assert!(waiting.as_mut().now_or_never().is_none());
        assert_eq!(Arc::strong_count(&view.0), holders);
    }

    #[test]
    fn index_yields_only_the_objects_of_the_rarest_label_or_of_the_node() {
        let mut rng = Rng::new(1);
        let mut view = View::default();
        for _ in 0..2000 {
            let namespace = ["a", "a-b", "a0"][rng.below(3) as usize];
            let key = format!("{namespace}/{}", rng.below(50));
            let labels = format!(r#""all":"","app":"{}""#, rng.below(3));
            match rng.below(4) as usize {
                3 => _ = view.change(&"/pods".into(), &key, 1, None),
                node => put(&mut view, &key, &labels, ["", "m", "n"][node]),
            }
        }

        let pods = view.collection("/pods");
        let sizes = pods.iter().map(|pod| pod.stored().len());
        assert_eq!(pods.stored_bytes(), sizes.sum::<usize>());
        for start in ["", "a/2", "a0/4", "b"] {
            for scope in [Scope::All, Scope::Namespace("a".into())] {
                let found = pods.candidates(&scope, &[("all", ""), ("app", "1")], start);
                let expected = pods
                    .scan(&scope, start)
                    .filter(|o| o.label("app") == Some("1"));
                assert!(found.map(|o| o.key()).eq(expected.map(|o| o.key())));
            }
            let found = pods.scan(&Scope::Node("n".into()), start);
            let expected = pods.after("", start).filter(|o| o.node() == "n");
            assert!(found.map(|o| o.key()).eq(expected.map(|o| o.key())));
        }
    }

    #[test]
    fn object_with_too_many_labels_for_the_index_is_still_a_candidate() {
        let mut view = View::default();
        let labels = Vec::from_iter((0..100).map(|n| format!(r#""l{n}":"""#)));
        put(&mut view, "a/many", &labels.join(","), "");
        put(&mut view, "b/none", "", "");

        let pods = view.collection("/pods");
        let count = |namespace: &str| {
            let scope = Scope::Namespace(namespace.into());
            pods.candidates(&scope, &[("l99", "")], "").count()
        };
        assert_eq!([count("a"), count("b")], [1, 0]);
    }

    #[test]
    fn range_of_a_folder_has_exactly_its_keys_from_the_start_on() {
        let text = r#"{"kind":"K","apiVersion":"v1","metadata":{}}"#;
        let entry = |key: String| {
            let object = Object::new("/things", &key, text.into(), 1).unwrap();
            (object.key().clone(), Arc::new(object))
        };
        let keys = |folder| (0..40).map(move |n| format!("{folder}/{n}"));
        let all = ["b", "b-c", "b0", "d"].into_iter().flat_map(keys);
        let map: OrdMap<Arc<str>, Arc<Object>> = all.map(entry).collect();
        for folder in ["a", "b", "b-", "b-c", "b0", "c", "d", "e"] {
            for start in map
                .keys()
                .map(|key| format!("{key}\0"))
                .chain([String::new()])
            {
                let is_inside = |o: &&Arc<Object>| o.namespace() == folder && **o.key() >= *start;
                let expected = map.values().filter(is_inside).map(|o| o.key());
                let found = within(&map, folder, &start).map(|o| o.key());
                assert!(found.eq(expected), "{folder} from {start}");
            }
        }
    }
}
