//! Renders the parts of documents, and keeps them.

use super::{
    OTHERS, Remote, kinds_at, operations,
    part::{Dialect, Document, Part, Writer},
    path_of,
    schemas::{Schemas, schema_name},
    v2,
};
use crate::descriptions::Descriptions;
use luthier_env::lock;
use luthier_object::kinds::{Kind, Table};
use serde_json::{Map, Value};
use std::{
    collections::{BTreeMap, BTreeSet},
    sync::{Arc, Mutex, Weak},
};

/// The OpenAPI documents of one server.
#[derive(Debug, Default)]
pub(crate) struct Publisher {
    /// By the path of a document for built-in kinds, and by that of its resource for a custom kind.
    parts: Mutex<BTreeMap<(Dialect, String), Cached>>,
}

#[derive(Debug)]
struct Cached {
    kinds: Vec<Weak<Kind>>,
    part: Arc<Part>,
}

impl Publisher {
    /// Returns the v3 document at a path of the index, or the v2 document for the empty path.
    pub(crate) fn document(
        &self,
        table: &Table,
        path: &str,
        dialect: Dialect,
        remote: &Remote,
    ) -> Option<Document> {
        if path.is_empty() != dialect.is_v2() {
            return None;
        }
        let (custom, builtin): (Vec<_>, Vec<_>) = kinds_at(table, path, remote)
            .into_iter()
            .partition(|kind| kind.custom);
        let root = root_operation(table, path, &builtin);
        let mut parts = Vec::new();
        if root.is_some() || dialect.is_v2() {
            parts.push(self.cached(dialect, path.to_owned(), &builtin, &|| {
                builtin_part(table, path, root.as_ref(), &builtin, dialect)
            }));
        }
        let mut defined =
            BTreeSet::from_iter(parts.iter().flat_map(|part| part.defined.iter().cloned()));
        for part in custom
            .into_iter()
            .map(|kind| self.custom_part(table, kind, dialect))
        {
            // A group such as `apps.api.k8s.io` could redefine a built-in schema.
            if part.defined.is_disjoint(&defined) {
                defined.extend(part.defined.iter().cloned());
                parts.push(part);
            }
        }
        let missing = BTreeSet::from_iter(
            parts
                .iter()
                .flat_map(|part| part.missing.difference(&defined)),
        );
        if !missing.is_empty() {
            let mut schemas =
                Schemas::new(table, dialect, Descriptions::new([("autoscaling", "v1")]));
            schemas.done.clone_from(&defined);
            schemas.wanted.extend(missing.into_iter().cloned());
            let shared = schemas.finish(Writer::new(dialect));
            defined.extend(shared.defined.iter().cloned());
            parts.push(Arc::new(shared));
        }
        if dialect.is_v2() && !remote.v2.is_empty() {
            parts.push(Arc::new(v2::aggregated(remote, defined, dialect)));
        }
        let is_served = |cached: &Cached| cached.kinds.iter().all(|kind| kind.strong_count() > 0);
        lock(&self.parts).retain(|_, cached| is_served(cached));
        (!parts.is_empty()).then(|| dialect.join(&parts))
    }

    fn custom_part(&self, table: &Table, kind: &Arc<Kind>, dialect: Dialect) -> Arc<Part> {
        let key = format!("{}/{}", path_of(&kind.group, &kind.version), kind.plural);
        self.cached(dialect, key, &[kind], &|| {
            let mut schemas = Schemas::new(table, dialect, Descriptions::new([]));
            let mut writer = Writer::new(dialect);
            add_paths(&mut schemas, kind, dialect, &mut writer);
            for (name, is_list) in [(&kind.list_kind, true), (&kind.kind, false)] {
                let (name, schema) = (schema_name(kind, name), schemas.custom(kind, is_list));
                schemas.wanted.remove(&name);
                writer.add_schema(name, &schema);
            }
            writer.finish(schemas.wanted)
        })
    }

    fn cached(
        &self,
        dialect: Dialect,
        key: String,
        kinds: &[&Arc<Kind>],
        render: &dyn Fn() -> Part,
    ) -> Arc<Part> {
        let key = (dialect, key);
        let kinds = Vec::from_iter(kinds.iter().map(|kind| Arc::downgrade(kind)));
        if let Some(cached) = lock(&self.parts).get(&key)
            && cached
                .kinds
                .iter()
                .map(Weak::as_ptr)
                .eq(kinds.iter().map(Weak::as_ptr))
        {
            return cached.part.clone();
        }
        let part = Arc::new(render());
        lock(&self.parts).insert(
            key,
            Cached {
                kinds,
                part: part.clone(),
            },
        );
        part
    }
}

/// Returns the ID and the response schema of a GET of a v3 document's own path.
pub(super) fn root_operation(
    table: &Table,
    path: &str,
    builtin: &[&Arc<Kind>],
) -> Option<(String, &'static str)> {
    if let Some((_, id, response)) = OTHERS.into_iter().find(|(other, ..)| *other == path) {
        return Some((id.to_owned(), response));
    }
    if let Some(kind) = builtin.first().filter(|_| !path.is_empty()) {
        return Some((
            format!(
                "get{}APIResources",
                operations::camel(&kind.group, &kind.version)
            ),
            "APIResourceList",
        ));
    }
    let group = path.strip_prefix("apis/")?;
    let is_served = table.iter().any(|kind| kind.group == group && !kind.custom);
    is_served.then(|| {
        (
            format!("get{}APIGroup", operations::camel(group, "")),
            "APIGroup",
        )
    })
}

fn builtin_part(
    table: &Table,
    path: &str,
    root: Option<&(String, &str)>,
    kinds: &[&Arc<Kind>],
    dialect: Dialect,
) -> Part {
    let versions = BTreeSet::from_iter(kinds.iter().map(|kind| (&*kind.group, &*kind.version)));
    let mut schemas = Schemas::new(table, dialect, Descriptions::new(versions));
    let only = kinds.first().filter(|_| !dialect.is_v2());
    schemas.of = Some(only.map_or(("", ""), |kind| (&*kind.group, &*kind.version)));
    let mut writer = Writer::new(dialect);
    if let Some((id, response)) = root {
        writer.add_path(
            &format!("/{path}/"),
            &operations::lone(&mut schemas, id, response),
        );
    }
    if dialect.is_v2() && !kinds.is_empty() {
        add_v2_discovery(&mut schemas, table, kinds, &mut writer);
    }
    for kind in kinds {
        add_paths(&mut schemas, kind, dialect, &mut writer);
    }
    schemas.finish(writer)
}

/// Adds the paths of which each v3 document has one: those of groups, versions and the server.
fn add_v2_discovery(
    schemas: &mut Schemas<'_>,
    table: &Table,
    kinds: &[&Arc<Kind>],
    writer: &mut Writer,
) {
    let mut paths = BTreeMap::from(OTHERS.map(|(path, ..)| (path.to_owned(), None)));
    for kind in kinds {
        paths.insert(path_of(&kind.group, &kind.version), Some(*kind));
        if !kind.group.is_empty() {
            paths.insert(format!("apis/{}", kind.group), None);
        }
    }
    for (path, kind) in paths {
        if let Some((id, response)) = root_operation(table, &path, kind.as_slice()) {
            let mut operations = operations::lone(schemas, &id, response);
            v2::convert_path(&mut operations);
            writer.add_path(&format!("/{path}/"), &operations);
        }
    }
}

fn add_paths(schemas: &mut Schemas<'_>, kind: &Kind, dialect: Dialect, writer: &mut Writer) {
    let mut paths = Map::<String, Value>::new();
    operations::of_kind(schemas, kind, &mut paths);
    for (path, mut operations) in paths {
        if dialect.is_v2() {
            v2::convert_path(&mut operations);
        }
        writer.add_path(&path, &operations);
    }
}
