//! The table of kinds: what the server serves, one entry a kind, built-in or custom.
//!
//! No handler is written for a kind. What differs between kinds is said here as data: names, scope, verbs, subresources
//! and schema come from a file that `cargo xtask kinds` makes from Kubernetes' published API; how each kind behaves when
//! it is written or deleted are rows of our own.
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

mod behaviour;
mod derived;
mod read;

pub use behaviour::Behaviour;

use std::collections::BTreeMap;
use std::sync::{Arc, LazyLock};

use crate::schema::{Name, Schema, TypeId};

/// The kinds of a server. Cloning is cheap enough to publish a new table for each change.
#[derive(Debug, Clone, Default)]
pub struct Table {
    /// By group, plural and version.
    kinds: BTreeMap<(Name, Name, Name), Arc<Kind>>,
}

/// One version of a kind.
#[derive(Debug, Clone)]
pub struct Kind {
    /// API group; empty for the core group
    pub group: Name,
    /// API version
    pub version: Name,
    /// Such as `Pod`
    pub kind: Name,
    /// Such as `PodList`
    pub list_kind: Name,
    /// The resource's name in paths: `pods`
    pub plural: Name,
    /// `pod`
    pub singular: Name,
    /// `po`
    pub short_names: Vec<Name>,
    /// Such as `all`
    pub categories: Vec<Name>,
    /// Whether its objects live in namespaces
    pub namespaced: bool,
    /// What can be done with the resource itself
    pub verbs: Verbs,
    /// Paths below an object
    pub subresources: Vec<Subresource>,
    /// Discovery's hash of the version it is stored in; empty for what is not stored
    pub storage_hash: Name,
    /// Where the types of the kind are described
    pub schema: Arc<Schema>,
    /// The object's own type in [`schema`](Self::schema)
    pub root: TypeId,
    /// How it behaves when written or deleted
    pub behaviour: Behaviour,
    /// Whether a custom resource definition made it
    pub custom: bool,
    /// Columns of its own in Tables; empty for built-in kinds, whose columns are rows of data
    pub(crate) columns: Vec<crate::tables::Column>,
    /// What only custom resources have
    pub definition: Option<Arc<crate::custom::Definition>>,
}

/// A path below an object, such as `status`.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Subresource {
    /// Its name in the path
    pub name: Name,
    /// Group of the kind that it takes and gives
    pub group: Name,
    /// Version of the kind that it takes and gives
    pub version: Name,
    /// The kind that it takes and gives
    pub kind: Name,
    /// What can be done with it
    pub verbs: Verbs,
}

/// A set of verbs.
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
    /// These verbs; words that are none are left out.
    pub fn new<'a>(names: impl IntoIterator<Item = &'a str>) -> Self {
        Self(
            names
                .into_iter()
                .filter_map(Self::bit)
                .fold(0, |all, bit| all | bit),
        )
    }

    /// Whether `verb` is one of them.
    pub fn contains(self, verb: &str) -> bool {
        Self::bit(verb).is_some_and(|bit| self.0 & bit != 0)
    }

    /// Their names, sorted.
    pub fn iter(self) -> impl Iterator<Item = &'static str> {
        VERBS
            .into_iter()
            .enumerate()
            .filter(move |(i, _)| self.0 & 1 << i != 0)
            .map(|(_, verb)| verb)
    }

    /// Whether there is none.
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
    /// `v1`, `apps/v1`
    pub fn api_version(&self) -> String {
        if self.group.is_empty() {
            self.version.to_string()
        } else {
            format!("{}/{}", self.group, self.version)
        }
    }

    /// The subresource of this name.
    pub fn subresource(&self, name: &str) -> Option<&Subresource> {
        self.subresources.iter().find(|sub| sub.name == name)
    }

    /// `pods`, `deployments.apps`: how messages name the resource.
    pub fn qualified(&self) -> String {
        if self.group.is_empty() {
            self.plural.to_string()
        } else {
            format!("{}.{}", self.plural, self.group)
        }
    }
}

static KINDS: &str = concat!(include_str!("kinds.txt"), include_str!("alpha.txt"));

/// All kinds that are built in, alpha ones too. They are read once, when first asked for.
pub(crate) static BUILTIN: LazyLock<Table> =
    LazyLock::new(|| read::table(KINDS, include_str!("defaults.txt")));

/// What is published about a type, by its name in OpenAPI: `gvk=` (`apps/v1/DeploymentList`) or `unions=` (JSON).
pub(crate) fn published(name: &str, key: &str) -> Option<&'static str> {
    read::published(KINDS, name, key)
}

/// Every `GROUP/VERSION/KIND` that is published, with the OpenAPI name of its type.
pub(crate) fn published_kinds() -> impl Iterator<Item = (&'static str, String)> {
    read::published_kinds(KINDS)
}

impl Table {
    /// A table of all stable kinds of Kubernetes 1.36.
    pub fn builtin() -> Self {
        let mut stable = BUILTIN.clone();
        stable.retain(|kind| !kind.version.contains("alpha"));
        stable
    }

    /// The table with PodGroup of `scheduling.k8s.io/v1alpha2`.
    #[must_use]
    pub fn with_pod_groups(mut self) -> Self {
        let versions = BUILTIN.versions("scheduling.k8s.io", "podgroups");
        versions.for_each(|kind| self.insert(kind.clone()));
        self
    }

    /// The table without the groups for which `keep` is false.
    #[must_use]
    pub fn with_groups(mut self, keep: impl Fn(&str) -> bool) -> Self {
        self.kinds.retain(|(group, ..), _| keep(group));
        self
    }

    /// The kind served at a resource's path.
    pub fn resource(&self, group: &str, version: &str, plural: &str) -> Option<&Arc<Kind>> {
        self.versions(group, plural)
            .find(|kind| kind.version == version)
    }

    /// All versions of a resource, in no particular order.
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

    /// The entry of a kind by its own name.
    pub fn kind(&self, group: &str, version: &str, kind: &str) -> Option<&Arc<Kind>> {
        self.iter()
            .find(|entry| entry.kind == kind && entry.version == version && entry.group == group)
    }

    /// All entries, by group, plural and version.
    pub fn iter(&self) -> impl Iterator<Item = &Arc<Kind>> {
        self.kinds.values()
    }

    /// Adds an entry, in place of the one of its group, plural and version.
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
