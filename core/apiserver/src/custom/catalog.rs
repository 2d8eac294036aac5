//! The compiled form of each stored definition.
//!
//! A definition is parsed once for each revision and compiled once for each uid and generation.
//! The cost of a change therefore depends on the size of the changed definition only.

use std::collections::BTreeMap;
use std::sync::{Arc, Mutex, PoisonError};

use super::{Compiled, approval, names, reserved};
use crate::cache::{Collection, Object};
use crate::kinds::Kind;
use crate::tree::Tree;

/// The parts of a definition that decide its status.
const SUMMARY: [&[&str]; 6] = [
    &["metadata", "name"],
    &["metadata", "deletionTimestamp"],
    &["metadata", "annotations", approval::ANNOTATION],
    &["spec", "group"],
    &["spec", "names"],
    &["status"],
];

/// Entries by the name of their definition.
type Entries = Arc<BTreeMap<String, Arc<Entry>>>;

/// All stored definitions.
#[derive(Debug, Default)]
pub(crate) struct Catalog(Mutex<Entries>);

/// One revision of a definition.
#[derive(Debug)]
pub(crate) struct Entry {
    /// The definition without its versions and most of its metadata.
    pub(crate) summary: Tree,
    /// The kinds to serve; none unless it is established and collides with no built-in resource.
    pub(crate) served: Vec<Arc<Kind>>,
    object: Arc<Object>,
    /// The uid and generation that `compiled` was made from.
    source: (String, Option<i64>),
    compiled: Arc<Compiled>,
}

impl Catalog {
    pub(crate) fn entries(&self) -> Entries {
        self.0
            .lock()
            .unwrap_or_else(PoisonError::into_inner)
            .clone()
    }

    /// Replaces the entries by those of `definitions`, and returns them.
    pub(crate) fn update(&self, definitions: &Collection) -> Entries {
        let before = self.entries();
        let entries = definitions.iter().map(|object| {
            let entry = match before.get(object.name()) {
                Some(entry) if Arc::ptr_eq(&entry.object, object) => entry.clone(),
                previous => Arc::new(Entry::new(object, previous.map(|entry| &**entry))),
            };
            (object.name().to_owned(), entry)
        });
        let entries: Entries = Arc::new(entries.collect());
        *self.0.lock().unwrap_or_else(PoisonError::into_inner) = entries.clone();
        entries
    }
}

impl Entry {
    fn new(object: &Arc<Object>, previous: Option<&Self>) -> Self {
        let definition = object.tree();
        let uid = definition.text(definition.root(), &["metadata", "uid"]);
        let generation = definition.path(&["metadata", "generation"]);
        let source = (uid.into(), generation.and_then(|at| definition.i64(at)));
        let compiled = match previous.filter(|previous| previous.source == source) {
            Some(previous) => previous.compiled.clone(),
            None => {
                if let Some(collision) = reserved::collision(&definition) {
                    let (name, cause) = (object.name(), collision.message);
                    tracing::warn!(name, cause, "a CustomResourceDefinition is not served");
                }
                Arc::new(Compiled::new(&definition))
            }
        };
        Self {
            summary: summary(&definition),
            served: served(&definition, &compiled),
            object: object.clone(),
            source,
            compiled,
        }
    }

    pub(crate) fn is_terminating(&self) -> bool {
        let deleted = self.summary.path(&["metadata", "deletionTimestamp"]);
        deleted.is_some()
    }

    /// Returns the kind through which the definition's objects are deleted, served or not. There
    /// is none if the objects under its name belong to another resource.
    pub(crate) fn owned_kind(&self) -> Option<&Arc<Kind>> {
        let storage = self.compiled.storage();
        storage.filter(|_| reserved::has_own_prefix(&self.summary))
    }
}

/// Returns the kinds that a definition contributes to the table, under the names that it was given.
pub(super) fn served(definition: &Tree, compiled: &Compiled) -> Vec<Arc<Kind>> {
    if !names::is_established(definition) || reserved::collision(definition).is_some() {
        return Vec::new();
    }
    let named = |kind| Arc::new(names::with_accepted_names(kind, definition));
    compiled.served.iter().map(|kind| named(kind)).collect()
}

fn summary(definition: &Tree) -> Tree {
    let mut summary = Tree::object();
    for path in SUMMARY {
        if let (Some(value), Some((name, parents))) = (definition.path(path), path.split_last()) {
            let root = summary.root();
            let parents = parents.iter();
            let parent = parents.fold(root, |at, name| summary.object_at(at, name));
            summary.graft(parent, name, definition, value);
        }
    }
    summary
}
