//! The table of served kinds, built-in and custom.
//!
//! No kind has a handler of its own; the differences between kinds are data. Names, scope, verbs,
//! subresources and schemas come from a file that `cargo xtask kinds` generates from Kubernetes'
//! published API. Each kind's [`Strategy`] comes from a table in this crate.
//!
//! ```
//! use luthier_object::kinds::Table;
//!
//! let table = Table::builtin();
//! let deployments = table.resource("apps", "v1", "deployments").unwrap();
//! assert_eq!(deployments.kind, "Deployment");
//! assert!(deployments.namespaced && deployments.verbs.contains("patch"));
//! assert!(deployments.subresource("scale").is_some());
//! ```

mod definition;
mod derived;
mod pod;
mod pod_view;
mod read;
mod strategy;
mod table;

pub use definition::{Definition, ScalePaths};
pub use pod::container_totals;
pub use pod_view::{PodView, is_sidecar};
pub use strategy::Strategy;
pub use table::Table;

use std::any::Any;
use std::sync::{Arc, LazyLock};

use crate::schema::{Name, Schema, TypeId};

/// The annotation that counts the changes of a DaemonSet's template.
#[doc(hidden)]
pub const TEMPLATE_GENERATION: &str = "deprecated.daemonset.template.generation";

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
    /// Data that the server keeps with the kind, such as compiled validation rules.
    #[doc(hidden)]
    pub attachment: Option<Arc<dyn Any + Send + Sync>>,
    /// The data specific to a custom resource; `None` for a built-in kind.
    pub definition: Option<Arc<Definition>>,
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
/// let verbs = luthier_object::kinds::Verbs::new(["get", "list"]);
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
            [&self.group, "/", &self.version].concat()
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
#[doc(hidden)]
pub static BUILTIN: LazyLock<Table> =
    LazyLock::new(|| read::table(KINDS, include_str!("kinds/defaults.txt")));

/// Returns a published attribute of a type, given its OpenAPI name: `gvk=`
/// (`apps/v1/DeploymentList`) or `unions=` (JSON). `TYPE/FIELD` names a field.
#[doc(hidden)]
pub fn published(name: &str, key: &str) -> Option<&'static str> {
    read::published(KINDS, name, key)
}

/// Iterates over every published `GROUP/VERSION/KIND`, with the OpenAPI name of its type.
pub(crate) fn published_kinds() -> impl Iterator<Item = (&'static str, String)> {
    read::published_kinds(KINDS)
}

/// Returns the kind of the requests and responses of a subresource. One that is never a body, such
/// as `PodExecOptions`, has a schema that accepts any value.
pub fn subresource_kind(parent: &Kind, name: &str) -> Option<Kind> {
    let sub = parent.subresource(name)?;
    if sub.kind == parent.kind && name != "scale" {
        return Some(parent.clone());
    }
    let package = match &*sub.group {
        "" => "core",
        group => group.split('.').next().unwrap_or(group),
    };
    let schema = &BUILTIN.iter().next()?.schema;
    let named = schema.named(&format!(
        "io.k8s.api.{package}.{}.{}",
        sub.version, sub.kind
    ));
    let any = || schema.named("io.k8s.apimachinery.pkg.runtime.RawExtension");
    Some(Kind {
        group: sub.group.clone(),
        version: sub.version.clone(),
        kind: sub.kind.clone(),
        custom: false,
        definition: None,
        attachment: None,
        schema: schema.clone(),
        root: named.or_else(any)?,
        ..parent.clone()
    })
}

#[cfg(test)]
mod tests;
