//! Keeps the served resources in step with the stored definitions.
//!
//! This runs in the cache's task, so a kind is served as soon as a client can see that it is
//! established. It reads only the changed definition, and compiles neither patterns nor rules.

use super::{
    GROUP, PLURAL, Version, approval,
    conditions::{self, NAMES_ACCEPTED},
    conversion::Webhook,
    json::Json,
    names::{self, ACCEPTED, Held, Names},
    reserved::{self, Reserved},
    version,
};
use crate::{
    dial::Dialer,
    extend::{Catalog, Resource},
    storage::{Object, Observer},
};
use luthier_env::lock;
use luthier_object::tree::Tree;
use std::{
    collections::{BTreeMap, BTreeSet},
    sync::{Arc, Mutex, MutexGuard},
};
use tokio::sync::Notify;

/// The parts of a definition that the controller decides by.
const SUMMARY: [&[&str]; 8] = [
    &["metadata", "name"],
    &["metadata", "generation"],
    &["metadata", "finalizers"],
    &["metadata", "annotations", approval::ANNOTATION],
    &["spec", "group"],
    &["spec", "names"],
    &["spec", "conversion"],
    &["status"],
];

/// All stored definitions.
pub(super) struct Definitions {
    catalog: Arc<Catalog>,
    dialer: Arc<Dialer>,
    pub(super) reserved: Arc<Reserved>,
    /// Notified when a definition needs to be reconciled.
    pub(super) changed: Notify,
    state: Mutex<State>,
}

#[derive(Default)]
struct State {
    entries: BTreeMap<String, Arc<Entry>>,
    held: Held,
    /// The group and name of each definition that waits for a name.
    waiting: BTreeSet<(String, String)>,
    /// The definitions to reconcile, each with the revision that orders them.
    dirty: BTreeMap<String, u64>,
}

/// One revision of a definition.
pub(super) struct Entry {
    pub(super) object: Arc<Object>,
    /// The definition without its versions and most of its metadata.
    pub(super) summary: Tree,
    served: Vec<Arc<Resource>>,
}

impl Definitions {
    pub(super) fn new(catalog: Arc<Catalog>, dialer: Arc<Dialer>) -> Self {
        Self {
            reserved: Arc::new(Reserved::new(&catalog)),
            catalog,
            dialer,
            changed: Notify::new(),
            state: Mutex::default(),
        }
    }

    pub(super) fn get(&self, name: &str) -> Option<Arc<Entry>> {
        self.state().entries.get(name).cloned()
    }

    pub(super) fn decide(&self, definition: &Tree) -> Names {
        self.state().held.decide(definition, self.reserved.kinds())
    }

    /// Returns the definitions to reconcile, oldest change first, so that the first request for a
    /// name gets it.
    pub(super) fn take_dirty(&self) -> Vec<String> {
        let dirty = std::mem::take(&mut self.state().dirty);
        let ordered =
            BTreeSet::from_iter(dirty.into_iter().map(|(name, revision)| (revision, name)));
        ordered.into_iter().map(|(_, name)| name).collect()
    }

    pub(super) fn requeue(&self, name: String) {
        self.state().dirty.entry(name).or_insert(0);
        self.changed.notify_one();
    }

    fn state(&self) -> MutexGuard<'_, State> {
        lock(&self.state)
    }

    fn entry(&self, object: &Arc<Object>, previous: Option<&Entry>) -> Entry {
        let definition = object.tree();
        let reserved = self.reserved.kinds();
        let root = Json::root(&definition);
        let previous = previous.filter(|previous| previous.object.uid() == object.uid());
        if let (None, Some(collision)) = (previous, reserved::collision(&definition, reserved)) {
            tracing::warn!(
                name = object.name(),
                cause = collision.message,
                "a CustomResourceDefinition is not served"
            );
        }
        let named = |mut resource: Resource| {
            resource.kind = Arc::new(names::with_accepted_names(
                &resource.kind,
                &definition,
                reserved,
            ));
            Arc::new(resource)
        };
        let served = match previous.filter(|previous| !previous.served.is_empty()) {
            _ if !names::is_servable(&definition, reserved) => Vec::new(),
            Some(previous) if previous.has_spec_of(object, root) => {
                if root.is_same(ACCEPTED, Json::root(&previous.summary), ACCEPTED) {
                    previous.served.clone()
                } else {
                    previous
                        .served
                        .iter()
                        .map(|resource| named(Resource::clone(resource)))
                        .collect()
                }
            }
            previous => {
                let previous = previous.map(|previous| &*previous.served[0]);
                self.compile(object, &definition, previous)
                    .into_iter()
                    .map(named)
                    .collect()
            }
        };
        Entry {
            object: object.clone(),
            summary: summary(&definition),
            served,
        }
    }

    fn compile(
        &self,
        object: &Object,
        definition: &Tree,
        previous: Option<&Resource>,
    ) -> Vec<Resource> {
        fn stored_form(resource: &Resource) -> (&str, Option<&[u8]>) {
            (
                &resource.stored.version,
                Version::of(&resource.stored).map(|version| version.structure.as_ref()),
            )
        }
        let converter = Webhook::of(definition, &self.dialer);
        let mut resources = version::resources(definition, object.stored(), true);
        // The served versions share the unserved ones.
        let unserved = resources.first().map(|first| first.unserved.clone());
        let mut unserved = unserved.unwrap_or_default();
        for resource in &mut unserved {
            Arc::make_mut(resource).converter.clone_from(&converter);
        }
        for resource in &mut resources {
            resource.unserved.clone_from(&unserved);
            resource.converter.clone_from(&converter);
            resource.defined_at = object.revision();
            resource.current_since = match previous {
                Some(previous) if stored_form(previous) == stored_form(resource) => {
                    previous.current_since
                }
                None if Json::root(definition).integer("metadata.generation") <= Some(1) => 0,
                _ => object.revision(),
            };
        }
        resources
    }
}

impl Observer for Definitions {
    fn observes(&self, resource: &str) -> bool {
        resource.split_once('/') == Some((GROUP, PLURAL))
    }

    fn observe(&self, _: &str, name: &str, _: Option<&Arc<Object>>, new: Option<&Arc<Object>>) {
        let old = self.get(name);
        let new = new.map(|object| Arc::new(self.entry(object, old.as_deref())));
        let [before, after] =
            [&old, &new].map(|entry| entry.as_ref().map_or(&[][..], |entry| &entry.served));
        if before.first().map(Arc::as_ptr) != after.first().map(Arc::as_ptr)
            && let Some(resource) = before.first().or(after.first())
        {
            self.catalog
                .replace(&resource.kind.group, &resource.kind.plural, after.to_vec());
        }
        self.state().replace(name, new);
        self.changed.notify_one();
    }
}

impl State {
    fn replace(&mut self, name: &str, new: Option<Arc<Entry>>) {
        let group_of = |entry: &Entry| Json::root(&entry.summary).text("spec.group").into_owned();
        if let Some(old) = self.entries.remove(name) {
            let group = group_of(&old);
            let before = Json::root(&old.summary);
            self.held.remove(&old.summary);
            self.waiting.remove(&(group.clone(), name.to_owned()));
            if !new
                .as_ref()
                .is_some_and(|new| before.is_same(ACCEPTED, Json::root(&new.summary), ACCEPTED))
            {
                let waiting = self.waiting.range((group.clone(), String::new())..);
                let in_group = waiting.take_while(|(other, _)| *other == group);
                self.dirty
                    .extend(in_group.map(|(_, name)| (name.clone(), 0)));
            }
        }
        if let Some(new) = new {
            self.held.add(&new.summary);
            if conditions::holds(&new.summary, NAMES_ACCEPTED) == Some(false) {
                self.waiting.insert((group_of(&new), name.to_owned()));
            }
            self.dirty
                .entry(name.to_owned())
                .or_insert(new.object.revision());
            self.entries.insert(name.to_owned(), new);
        }
    }
}

impl Entry {
    fn has_spec_of(&self, object: &Object, definition: Json<'_>) -> bool {
        const GENERATION: &str = "metadata.generation";
        // The generation alone can repeat after the store was restored from a backup.
        self.object.member("spec") == object.member("spec")
            || definition.is_same(GENERATION, Json::root(&self.summary), GENERATION)
                && definition.is_same("spec", Json::root(&self.object.tree()), "spec")
    }
}

fn summary(definition: &Tree) -> Tree {
    let mut summary = Tree::object();
    for path in SUMMARY {
        if let (Some(value), Some((name, parents))) = (definition.path(path), path.split_last()) {
            let parent = parents
                .iter()
                .fold(summary.root(), |at, name| summary.object_at(at, name));
            summary.graft(parent, name, definition, value);
        }
    }
    summary
}
