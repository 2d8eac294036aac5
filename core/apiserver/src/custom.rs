//! Custom resources: kinds that a CustomResourceDefinition adds at run time.
//!
//! [`kinds`] turns a definition into entries of the [table of kinds](crate::kinds), one for each
//! served version. Their schemas have the same form as those of built-in kinds, so all code that
//! walks a schema works for both. This module has the differences: unknown fields are pruned
//! according to the schema ([`decode`]), and values are checked against the schema's rules
//! ([`validate`]) instead of Go types.

mod approval;
mod catalog;
mod check;
mod embedded;
mod format;
mod names;
mod pattern;
mod prune;
mod reserved;
mod scale;
mod structure;
mod warnings;

pub(crate) use approval::check_approval;
pub(crate) use catalog::{Catalog, Entry};
pub(crate) use check::check_default;
pub use names::{Names, accepted};
pub(crate) use pattern::Patterns;
pub use prune::decode;
pub(crate) use warnings::definition_warnings;

use std::collections::BTreeMap;
use std::sync::Arc;

use base64::Engine;

use crate::kinds::{BUILTIN, Kind, Strategy, Subresource, Table, Verbs};
use crate::schema::{Name, TypeId};
use crate::status::{FieldError, Result, Status};
use crate::tables::{Cell, Column, Description, JsonPath};
use crate::tree::{Kind as Form, NodeId, Tree};

use check::Check;

/// The part of a [`Kind`] that only custom resources have.
#[derive(Debug, Clone)]
pub struct Definition {
    /// The compiled value validations.
    check: Check,
    /// The type of `metadata`, also in embedded resources.
    metadata: TypeId,
    /// The fields behind the scale subresource, if it is enabled.
    pub scale: Option<ScalePaths>,
    /// The fields that selectors can use besides `metadata.name` and `metadata.namespace`, such as
    /// `.spec.color`.
    pub selectable: Vec<String>,
    /// Whether the definition has changed since its creation. If so, stored objects may not match
    /// the schema.
    pub changed: bool,
    /// The warning for clients, if this version is deprecated.
    pub warning: Option<String>,
    storage_version: String,
    webhook: bool,
    /// Versions that are not served, but that objects may be stored in.
    unserved: Vec<Arc<Kind>>,
}

impl Definition {
    pub(crate) fn has_conversion_webhook(&self) -> bool {
        self.webhook
    }

    pub(crate) fn storage_version(&self) -> &str {
        &self.storage_version
    }

    /// Returns another version of `kind`, which has this definition. It need not be served.
    pub(crate) fn version(&self, table: &Table, kind: &Kind, name: &str) -> Option<Arc<Kind>> {
        let unserved = self.unserved.iter().find(|other| other.version == name);
        let found = unserved.or_else(|| table.resource(&kind.group, name, &kind.plural));
        found.cloned()
    }
}

/// The versions of one generation of a definition.
#[derive(Debug)]
struct Compiled {
    served: Vec<Arc<Kind>>,
    unserved: Vec<Arc<Kind>>,
}

/// The paths of the fields that a custom resource's scale subresource exposes.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct ScalePaths {
    /// The path of the desired replica count.
    pub spec: Vec<String>,
    /// The path of the current replica count.
    pub status: Vec<String>,
    /// The path of the serialized label selector; empty if there is none.
    pub selector: Vec<String>,
}

/// Returns one [`Kind`] for each version that a definition serves.
pub fn kinds(definition: &Tree) -> Vec<Kind> {
    let served = Compiled::new(definition).served.into_iter();
    served.map(Arc::unwrap_or_clone).collect()
}

impl Compiled {
    fn storage(&self) -> Option<&Arc<Kind>> {
        self.served.iter().chain(&self.unserved).find(|kind| {
            let definition = kind.definition.as_ref();
            definition.is_some_and(|definition| definition.storage_version == kind.version)
        })
    }

    fn new(definition: &Tree) -> Self {
        let text = |path: &[&str]| {
            definition
                .path(path)
                .and_then(|at| definition.str(at))
                .unwrap_or_default()
                .into_owned()
        };
        let list = |path: &[&str]| {
            let items = definition
                .path(path)
                .into_iter()
                .flat_map(|at| definition.items(at));
            items
                .filter_map(|at| definition.str(at))
                .map(|text| Name::Owned(text.into_owned()))
                .collect::<Vec<_>>()
        };
        let group = text(&["spec", "group"]);
        let kind = text(&["spec", "names", "kind"]);
        let versions = definition
            .path(&["spec", "versions"])
            .into_iter()
            .flat_map(|at| definition.items(at));
        let versions: Vec<Version<'_>> = versions.map(|at| Version { definition, at }).collect();
        let stored = versions
            .iter()
            .find(|version| version.flag("storage"))
            .map(Version::name)
            .unwrap_or_default();
        let newest = versions
            .iter()
            .filter(|version| version.flag("served") && !version.flag("deprecated"));
        let newest = newest
            .max_by_key(|version| priority(&version.name()))
            .map(Version::name);
        let generation = definition.path(&["metadata", "generation"]);
        let changed = generation.and_then(|at| definition.i64(at)) > Some(1);
        let webhook = has_conversion_webhook(definition);
        let mut patterns = Patterns::default();
        let mut compile = |version: &Version<'_>, unserved: &[Arc<Kind>]| {
            let name = version.name();
            let schema = version.get(&["schema", "openAPIV3Schema"]);
            let structure = structure::read(definition, schema);
            let scale = version
                .get(&["subresources", "scale"])
                .map(|at| scale_paths(definition, at));
            let warning = version.flag("deprecated").then(|| {
                let own = definition
                    .field_str(version.at, "deprecationWarning")
                    .map(|text| text.into_owned());
                own.unwrap_or_else(|| match &newest {
                    Some(newest) => {
                        format!("{group}/{name} {kind} is deprecated; use {group}/{newest} {kind}")
                    }
                    None => format!("{group}/{name} {kind} is deprecated"),
                })
            });
            Arc::new(Kind {
                group: group.clone().into(),
                kind: kind.clone().into(),
                list_kind: text(&["spec", "names", "listKind"]).into(),
                plural: text(&["spec", "names", "plural"]).into(),
                singular: text(&["spec", "names", "singular"]).into(),
                short_names: list(&["spec", "names", "shortNames"]),
                categories: list(&["spec", "names", "categories"]),
                namespaced: text(&["spec", "scope"]) == "Namespaced",
                verbs: Verbs::new([
                    "create",
                    "delete",
                    "deletecollection",
                    "get",
                    "list",
                    "patch",
                    "update",
                    "watch",
                ]),
                subresources: subresources(version, &group, &name, &kind, scale.is_some()),
                storage_hash: hash(&group, &stored, &kind).into(),
                schema: Arc::new(structure.schema),
                root: structure.root,
                behaviour: Strategy {
                    generation: true,
                    ..Strategy::default()
                },
                custom: true,
                columns: columns(version),
                definition: Some(Arc::new(Definition {
                    check: schema
                        .map(|at| Check::read(definition, at, &mut patterns))
                        .unwrap_or_default(),
                    metadata: structure.metadata,
                    scale,
                    changed,
                    selectable: version.selectable(),
                    warning,
                    storage_version: stored.clone(),
                    webhook,
                    unserved: unserved.to_vec(),
                })),
                version: name.into(),
            })
        };
        let (served, unserved): (Vec<&Version<'_>>, Vec<&Version<'_>>) =
            versions.iter().partition(|v| v.flag("served"));
        let unserved = unserved
            .into_iter()
            .filter(|v| webhook || v.flag("storage"));
        let unserved: Vec<_> = unserved.map(|version| compile(version, &[])).collect();
        let served = served
            .into_iter()
            .map(|version| compile(version, &unserved));
        Self {
            served: served.collect(),
            unserved,
        }
    }
}

/// Returns whether a definition converts between its versions by a webhook.
pub(crate) fn has_conversion_webhook(definition: &Tree) -> bool {
    definition.text(definition.root(), &["spec", "conversion", "strategy"]) == "Webhook"
}

/// Returns the error for an object in `api_version` that is needed in the version of `to`. It has
/// the code of a conversion webhook that cannot be reached.
pub(crate) fn needs_webhook(to: &Kind, api_version: &str) -> Status {
    let storage = to.definition.as_ref().map_or("", |d| d.storage_version());
    Status::internal(format!(
        "conversion webhook for {api_version}, Kind={} failed: Luthier does not call conversion \
         webhooks, so the object cannot be converted to {}; write objects in the storage version \
         {storage}, and read them in the version that they are stored in",
        to.kind,
        to.api_version(),
    ))
}

/// Returns every schema of a definition, of all versions and at all depths.
pub(crate) fn schemas(definition: &Tree) -> impl Iterator<Item = NodeId> {
    let versions = definition.path(&["spec", "versions"]).into_iter();
    let mut pending: Vec<NodeId> = versions
        .flat_map(|at| definition.items(at))
        .filter_map(|at| definition.path_from(at, &["schema", "openAPIV3Schema"]))
        .collect();
    std::iter::from_fn(move || {
        let schema = pending.pop()?;
        for (keyword, value) in definition.fields(schema) {
            match keyword {
                "items" | "additionalProperties" | "not" => pending.push(value),
                "allOf" | "anyOf" | "oneOf" => pending.extend(definition.items(value)),
                "properties" => pending.extend(definition.fields(value).map(|(_, at)| at)),
                _ => {}
            }
        }
        Some(schema)
    })
}

/// Rejects an object of another kind or version than that of the path.
///
/// # Errors
/// 422, reported for the object's own kind.
pub(crate) fn check_type(kind: &Kind, object: &Tree) -> Result<()> {
    let text = |path: &[&str]| object.text(object.root(), path);
    let mut errors = Vec::new();
    for (name, wanted) in [("kind", &*kind.kind), ("apiVersion", &*kind.api_version())] {
        let given = text(&[name]);
        if !given.is_empty() && *given != *wanted {
            errors.push(FieldError::invalid(
                name,
                &*given,
                format!("must be {wanted}"),
            ));
        }
    }
    if errors.is_empty() {
        return Ok(());
    }
    let (own, name) = (text(&["kind"]), text(&["metadata", "name"]));
    Err(Status::invalid(&kind.group, &own, &name, errors))
}

/// Validates a custom resource against its schema. Values that an update leaves unchanged are not
/// checked again (ratcheting).
pub fn validate(kind: &Kind, subresource: &str, old: Option<&Tree>, new: &Tree) -> Vec<FieldError> {
    let Some(definition) = &kind.definition else {
        return Vec::new();
    };
    let status_only = subresource == "status";
    let mut errors = definition.check.check(status_only, old, new);
    let duplicates = |tree| structure::duplicates(&kind.schema, kind.root, tree);
    let found = duplicates(new);
    // An object that had duplicates before its lists became sets or maps may keep having them.
    if !found.is_empty() && old.is_none_or(|old| duplicates(old).is_empty()) {
        errors.extend(found);
    }
    if let Some(paths) = &definition.scale {
        let before = old.map(|old| scale::check(paths, status_only, old));
        let found = scale::check(paths, status_only, new).into_iter();
        errors.extend(found.filter(|error| !before.iter().flatten().any(|old| old == error)));
    }
    errors
}

#[derive(Clone, Copy)]
struct Version<'a> {
    definition: &'a Tree,
    at: NodeId,
}

impl Version<'_> {
    fn name(&self) -> String {
        self.definition
            .field_str(self.at, "name")
            .unwrap_or_default()
            .into_owned()
    }

    fn flag(&self, name: &str) -> bool {
        self.get(&[name])
            .and_then(|at| self.definition.bool(at))
            .unwrap_or(false)
    }

    fn get(&self, path: &[&str]) -> Option<NodeId> {
        self.definition
            .path_from(self.at, path)
            .filter(|at| !self.definition.is_null(*at))
    }

    fn selectable(&self) -> Vec<String> {
        let fields = self
            .get(&["selectableFields"])
            .into_iter()
            .flat_map(|at| self.definition.items(at));
        fields
            .filter_map(|at| Some(self.definition.field_str(at, "jsonPath")?.into_owned()))
            .collect()
    }
}

fn scale_paths(definition: &Tree, at: NodeId) -> ScalePaths {
    let path = |name| {
        let text = definition.field_str(at, name).unwrap_or_default();
        text.split('.')
            .filter(|part| !part.is_empty())
            .map(str::to_owned)
            .collect()
    };
    ScalePaths {
        spec: path("specReplicasPath"),
        status: path("statusReplicasPath"),
        selector: path("labelSelectorPath"),
    }
}

fn subresources(
    version: &Version<'_>,
    group: &str,
    name: &str,
    kind: &str,
    scale: bool,
) -> Vec<Subresource> {
    let verbs = Verbs::new(["get", "patch", "update"]);
    let of = |subresource: &'static str, group: &str, version: &str, kind: &str| Subresource {
        name: subresource.into(),
        group: group.to_owned().into(),
        version: version.to_owned().into(),
        kind: kind.to_owned().into(),
        verbs,
    };
    let status = version
        .get(&["subresources", "status"])
        .map(|_| of("status", group, name, kind));
    let scale = scale.then(|| of("scale", "autoscaling", "v1", "Scale"));
    status.into_iter().chain(scale).collect()
}

fn columns(version: &Version<'_>) -> Vec<Column> {
    let definition = version.definition;
    let name = Column {
        name: "Name".into(),
        kind: "string".into(),
        format: "name".into(),
        description: Description::Field("meta", "name"),
        priority: 0,
        cell: Cell::Path(vec!["metadata", "name"], ""),
    };
    let own = version
        .get(&["additionalPrinterColumns"])
        .into_iter()
        .flat_map(|at| definition.items(at));
    let own: Vec<Column> = own
        .filter_map(|at| {
            let text = |name| {
                definition
                    .field_str(at, name)
                    .unwrap_or_default()
                    .into_owned()
            };
            let path = text("jsonPath");
            let described = Some(text("description")).filter(|text| !text.is_empty());
            Some(Column {
                name: text("name"),
                kind: text("type"),
                format: text("format"),
                description: Description::Text(described.unwrap_or_else(|| {
                    format!("Custom resource definition column (in JSONPath format): {path}")
                })),
                priority: definition
                    .get(at, "priority")
                    .and_then(|at| definition.i64(at))
                    .unwrap_or(0),
                cell: Cell::Custom(JsonPath::parse(&path)?),
            })
        })
        .collect();
    let age = || Column {
        name: "Age".into(),
        kind: "date".into(),
        format: String::new(),
        description: Description::Field("meta", "creationTimestamp"),
        priority: 0,
        cell: Cell::Age(vec!["metadata", "creationTimestamp"]),
    };
    let own = if own.is_empty() { vec![age()] } else { own };
    std::iter::once(name).chain(own).collect()
}

/// Returns a version's sort key: stable before beta, beta before alpha, others last, and then by
/// the version's numbers.
pub fn priority(version: &str) -> (u8, u32, u32) {
    let number = |text: &str| text.parse::<u32>().ok().filter(|_| !text.starts_with('0'));
    let parsed = version.strip_prefix('v').and_then(|rest| {
        for (stage, rank) in [("beta", 2), ("alpha", 1)] {
            if let Some((major, minor)) = rest.split_once(stage) {
                return Some((rank, number(major)?, number(minor)?));
            }
        }
        Some((3, number(rest)?, 0))
    });
    parsed.unwrap_or((0, 0, 0))
}

fn hash(group: &str, version: &str, kind: &str) -> String {
    let digest = ring::digest::digest(
        &ring::digest::SHA256,
        format!("{group}/{version}/{kind}").as_bytes(),
    );
    base64::engine::general_purpose::STANDARD.encode(&digest.as_ref()[..8])
}

/// Returns the table with the kinds of these definitions in place of its custom ones. Only
/// established definitions count, and none replaces a built-in kind.
pub fn with_definitions<'a>(
    table: &Table,
    definitions: impl IntoIterator<Item = &'a Tree>,
) -> Table {
    let mut table = table.clone();
    table.retain(|kind| !kind.custom);
    for definition in definitions {
        let served = catalog::served(definition, &Compiled::new(definition));
        served.into_iter().for_each(|kind| table.insert(kind));
    }
    table
}

/// Formats a value for a message: JSON, with the fields of objects sorted.
fn shown(tree: &Tree, at: NodeId) -> String {
    match tree.kind(at) {
        Form::Object => {
            let fields: BTreeMap<&str, String> = tree
                .fields(at)
                .map(|(name, at)| (name, shown(tree, at)))
                .collect();
            let fields: Vec<_> = fields
                .into_iter()
                .map(|(name, value)| format!("{name:?}:{value}"))
                .collect();
            format!("{{{}}}", fields.join(","))
        }
        _ => String::from_utf8_lossy(&tree.bytes_at(at)).into_owned(),
    }
}

#[cfg(test)]
mod tests;
