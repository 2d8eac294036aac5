//! The set of served kinds.

use std::sync::Arc;

use imbl::OrdMap;

use super::{BUILTIN, Kind};
use crate::schema::Name;

/// The table of the kinds that a server serves. A clone takes constant time.
#[derive(Debug, Clone, Default)]
pub struct Table {
    /// By group and plural, sorted by version.
    groups: OrdMap<Name, OrdMap<Name, Vec<Arc<Kind>>>>,
}

impl Table {
    /// Returns a table of all stable kinds of Kubernetes 1.36.
    pub fn builtin() -> Self {
        let mut stable = BUILTIN.clone();
        stable.retain(|kind| !kind.version.contains("alpha"));
        stable
    }

    /// Adds PodGroup of `scheduling.k8s.io/v1alpha2`.
    #[must_use]
    pub fn with_pod_groups(mut self) -> Self {
        let versions = BUILTIN.versions("scheduling.k8s.io", "podgroups");
        versions.for_each(|kind| self.insert(kind.clone()));
        self
    }

    /// Removes the groups for which `keep` is false.
    #[must_use]
    pub fn with_groups(mut self, keep: impl Fn(&str) -> bool) -> Self {
        self.retain(|kind| keep(&kind.group));
        self
    }

    /// Returns the kind served at a resource's path.
    pub fn resource(&self, group: &str, version: &str, plural: &str) -> Option<&Arc<Kind>> {
        self.versions(group, plural)
            .find(|kind| kind.version == version)
    }

    /// Returns all versions of a resource, in no particular order.
    pub fn versions(&self, group: &str, plural: &str) -> impl Iterator<Item = &Arc<Kind>> {
        let versions = self.groups.get(group).and_then(|group| group.get(plural));
        versions.into_iter().flatten()
    }

    /// Looks up an entry by group, version and kind.
    pub fn kind(&self, group: &str, version: &str, kind: &str) -> Option<&Arc<Kind>> {
        let mut entries = self.groups.get(group)?.values().flatten();
        entries.find(|entry| entry.kind == kind && entry.version == version)
    }

    /// Returns all entries, by group, plural and version.
    pub fn iter(&self) -> impl Iterator<Item = &Arc<Kind>> {
        self.groups.values().flat_map(OrdMap::values).flatten()
    }

    /// Adds an entry, replacing any with the same group, plural and version.
    pub fn insert(&mut self, kind: Arc<Kind>) {
        let group = self.groups.entry(kind.group.clone()).or_default();
        let versions = group.entry(kind.plural.clone()).or_default();
        match versions.binary_search_by(|known| known.version.cmp(&kind.version)) {
            Ok(index) => versions[index] = kind,
            Err(index) => versions.insert(index, kind),
        }
    }

    /// Keeps the entries for which `keep` holds.
    pub fn retain(&mut self, keep: impl Fn(&Kind) -> bool) {
        for kind in std::mem::take(self).iter().filter(|kind| keep(kind)) {
            self.insert(kind.clone());
        }
    }

    /// Removes all versions of a resource.
    pub fn remove(&mut self, group: &str, plural: &str) {
        if let Some(resources) = self.groups.get_mut(group) {
            resources.remove(plural);
            if resources.is_empty() {
                self.groups.remove(group);
            }
        }
    }
}
