//! The resources that a server serves.

use super::Resource;
use luthier_object::kinds::Table;
use std::{
    collections::BTreeMap,
    sync::{Arc, PoisonError, RwLock, RwLockReadGuard},
};

/// The served resources. The cost of a change does not depend on their number.
#[derive(Debug, Default)]
pub(crate) struct Catalog(RwLock<Entries>);

#[derive(Debug, Default)]
struct Entries {
    /// The versions of each resource, by group and plural.
    groups: BTreeMap<String, BTreeMap<String, Vec<Arc<Resource>>>>,
    kinds: Arc<Table>,
}

impl Catalog {
    /// Returns the served kinds. While the caller holds them, a change makes a new `Arc`.
    pub(crate) fn kinds(&self) -> Arc<Table> {
        self.read().kinds.clone()
    }

    pub(crate) fn get(&self, group: &str, version: &str, plural: &str) -> Option<Arc<Resource>> {
        let entries = self.read();
        let mut versions = entries.groups.get(group)?.get(plural)?.iter();
        versions
            .find(|found| found.kind.version == version)
            .cloned()
    }

    pub(crate) fn versions(&self, group: &str, plural: &str) -> Vec<Arc<Resource>> {
        let entries = self.read();
        let versions = entries.groups.get(group).and_then(|all| all.get(plural));
        versions.cloned().unwrap_or_default()
    }

    /// Returns the served versions of a resource, and then those that are only defined.
    pub(crate) fn defined_versions(&self, group: &str, plural: &str) -> Vec<Arc<Resource>> {
        let mut all = self.versions(group, plural);
        let unserved = all.first().map(|first| first.unserved.clone());
        all.extend(unserved.unwrap_or_default());
        all
    }

    /// Replaces all versions of a resource. Without any, it is no longer served.
    pub(crate) fn replace(&self, group: &str, plural: &str, versions: Vec<Arc<Resource>>) {
        let entries = &mut *self.0.write().unwrap_or_else(PoisonError::into_inner);
        let kinds = Arc::make_mut(&mut entries.kinds);
        kinds.remove(group, plural);
        for resource in &versions {
            kinds.insert(resource.kind.clone());
        }
        let of_group = entries.groups.entry(group.to_owned()).or_default();
        if versions.is_empty() {
            of_group.remove(plural);
        } else {
            of_group.insert(plural.to_owned(), versions);
        }
        if of_group.is_empty() {
            entries.groups.remove(group);
        }
    }

    fn read(&self) -> RwLockReadGuard<'_, Entries> {
        self.0.read().unwrap_or_else(PoisonError::into_inner)
    }
}
