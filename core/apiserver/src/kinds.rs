//! The table of served kinds, built-in and custom.
//!
//! No kind has a handler of its own; the differences between kinds are data. Names, scope, verbs,
//! subresources and schemas come from a file that `cargo xtask kinds` generates from Kubernetes'
//! published API. Each kind's [`Strategy`] comes from a table in this crate.
//!
//! ```
//! use luthier_apiserver::kinds::Table;
//!
//! let table = Table::builtin();
//! let deployments = table.resource("apps", "v1", "deployments").unwrap();
//! assert_eq!(deployments.kind, "Deployment");
//! assert!(deployments.namespaced && deployments.verbs.contains("patch"));
//! assert!(deployments.subresource("scale").is_some());
//! ```

mod derived;
mod read;
mod strategy;

pub use strategy::Strategy;

#[allow(deprecated)]
#[doc(hidden)]
pub use crate::compat::Behaviour;

use std::collections::BTreeMap;
use std::sync::{Arc, LazyLock};

use crate::schema::{Name, Schema, TypeId};

/// The table of the kinds that a server serves. It is cheap enough to clone for each change.
#[derive(Debug, Clone, Default)]
pub struct Table {
    /// By group, plural and version.
    kinds: BTreeMap<(Name, Name, Name), Arc<Kind>>,
}

/// One version of a kind.
#[derive(Debug, Clone)]
pub struct Kind {
    /// API group; empty for the core group.
    pub group: Name,
    /// The API version.
    pub version: Name,
    /// The kind's name, such as `Pod`.
    pub kind: Name,
    /// The name of its list kind, such as `PodList`.
    pub list_kind: Name,
    /// The resource's name in paths, such as `pods`.
    pub plural: Name,
    /// The singular resource name, such as `pod`.
    pub singular: Name,
    /// Short names, such as `po`.
    pub short_names: Vec<Name>,
    /// Categories, such as `all`.
    pub categories: Vec<Name>,
    /// Whether its objects are namespaced.
    pub namespaced: bool,
    /// The verbs of the resource itself.
    pub verbs: Verbs,
    /// The subresources of its objects.
    pub subresources: Vec<Subresource>,
    /// The `storageVersionHash` in discovery; empty for a kind that is not stored.
    pub storage_hash: Name,
    /// The schema that contains the kind's types.
    pub schema: Arc<Schema>,
    /// The object's own type in [`schema`](Self::schema).
    pub root: TypeId,
    /// The kind's strategy for writes and deletions.
    #[doc(alias = "strategy")]
    pub behaviour: Strategy,
    /// Whether a CustomResourceDefinition defines it.
    pub custom: bool,
    /// The Table columns of a custom kind; empty for built-in kinds, whose columns are in
    /// `columns.txt`.
    pub(crate) columns: Vec<crate::tables::Column>,
    /// The data specific to a custom resource; `None` for a built-in kind.
    pub definition: Option<Arc<crate::custom::Definition>>,
}

/// A subresource of an object, such as `status`.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Subresource {
    /// The name in the path.
    pub name: Name,
    /// The group of its request and response kind.
    pub group: Name,
    /// The version of its request and response kind.
    pub version: Name,
    /// The kind of its requests and responses.
    pub kind: Name,
    /// The verbs that it supports.
    pub verbs: Verbs,
}

/// A set of API verbs.
///
/// ```
/// let verbs = luthier_apiserver::kinds::Verbs::new(["get", "list"]);
/// assert!(verbs.contains("get") && !verbs.contains("delete"));
/// ```
#[derive(Clone, Copy, PartialEq, Eq, Default)]
pub struct Verbs(u8);

/// All verbs, in the order of discovery.
const VERBS: [&str; 8] = [
    "create",
    "delete",
    "deletecollection",
    "get",
    "list",
    "patch",
    "update",
    "watch",
];

impl Verbs {
    /// Creates a set from verb names. Unknown names are ignored.
    pub fn new<'a>(names: impl IntoIterator<Item = &'a str>) -> Self {
        Self(
            names
                .into_iter()
                .filter_map(Self::bit)
                .fold(0, |all, bit| all | bit),
        )
    }

    /// Returns whether the set contains `verb`.
    pub fn contains(self, verb: &str) -> bool {
        Self::bit(verb).is_some_and(|bit| self.0 & bit != 0)
    }

    /// Iterates over the verb names in sorted order.
    pub fn iter(self) -> impl Iterator<Item = &'static str> {
        VERBS
            .into_iter()
            .enumerate()
            .filter(move |(i, _)| self.0 & 1 << i != 0)
            .map(|(_, verb)| verb)
    }

    /// Returns whether the set is empty.
    pub fn is_empty(self) -> bool {
        self.0 == 0
    }

    fn bit(name: &str) -> Option<u8> {
        VERBS.iter().position(|verb| *verb == name).map(|i| 1 << i)
    }
}

impl std::fmt::Debug for Verbs {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_set().entries(self.iter()).finish()
    }
}

impl Kind {
    /// Returns the `apiVersion`, such as `v1` or `apps/v1`.
    pub fn api_version(&self) -> String {
        if self.group.is_empty() {
            self.version.to_string()
        } else {
            format!("{}/{}", self.group, self.version)
        }
    }

    /// Returns the subresource of this name.
    pub fn subresource(&self, name: &str) -> Option<&Subresource> {
        self.subresources.iter().find(|sub| sub.name == name)
    }

    /// Returns the resource's name in messages, such as `pods` or `deployments.apps`.
    pub fn qualified(&self) -> String {
        if self.group.is_empty() {
            self.plural.to_string()
        } else {
            format!("{}.{}", self.plural, self.group)
        }
    }
}

static KINDS: &str = concat!(
    include_str!("kinds/kinds.txt"),
    include_str!("kinds/alpha.txt")
);

/// All kinds that are built in, alpha ones too. They are read once, when first asked for.
pub(crate) static BUILTIN: LazyLock<Table> =
    LazyLock::new(|| read::table(KINDS, include_str!("kinds/defaults.txt")));

/// Returns a published attribute of a type, given its OpenAPI name: `gvk=`
/// (`apps/v1/DeploymentList`) or `unions=` (JSON).
pub(crate) fn published(name: &str, key: &str) -> Option<&'static str> {
    read::published(KINDS, name, key)
}

/// Iterates over every published `GROUP/VERSION/KIND`, with the OpenAPI name of its type.
pub(crate) fn published_kinds() -> impl Iterator<Item = (&'static str, String)> {
    read::published_kinds(KINDS)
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
        self.kinds.retain(|(group, ..), _| keep(group));
        self
    }

    /// Returns the kind served at a resource's path.
    pub fn resource(&self, group: &str, version: &str, plural: &str) -> Option<&Arc<Kind>> {
        self.versions(group, plural)
            .find(|kind| kind.version == version)
    }

    /// Returns all versions of a resource, in no particular order.
    pub fn versions(&self, group: &str, plural: &str) -> impl Iterator<Item = &Arc<Kind>> {
        let of = |name: &str| Name::Owned(name.to_owned());
        let start = (of(group), of(plural), Name::Borrowed(""));
        let (group, plural) = (start.0.clone(), start.1.clone());
        let same = move |(g, p, _): &(Name, Name, Name)| *g == group && *p == plural;
        self.kinds
            .range(start..)
            .take_while(move |(key, _)| same(key))
            .map(|(_, kind)| kind)
    }

    /// Looks up an entry by group, version and kind.
    pub fn kind(&self, group: &str, version: &str, kind: &str) -> Option<&Arc<Kind>> {
        self.iter()
            .find(|entry| entry.kind == kind && entry.version == version && entry.group == group)
    }

    /// Returns all entries, by group, plural and version.
    pub fn iter(&self) -> impl Iterator<Item = &Arc<Kind>> {
        self.kinds.values()
    }

    /// Adds an entry, replacing any with the same group, plural and version.
    pub fn insert(&mut self, kind: Arc<Kind>) {
        self.kinds.insert(
            (
                kind.group.clone(),
                kind.plural.clone(),
                kind.version.clone(),
            ),
            kind,
        );
    }

    /// Keeps the entries for which `keep` holds.
    pub fn retain(&mut self, keep: impl Fn(&Kind) -> bool) {
        self.kinds.retain(|_, kind| keep(kind));
    }

    /// Removes all versions of a resource.
    pub fn remove(&mut self, group: &str, plural: &str) {
        self.kinds.retain(|(g, p, _), _| g != group || p != plural);
    }
}

#[cfg(test)]
mod tests;
