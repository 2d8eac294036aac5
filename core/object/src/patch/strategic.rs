//! Strategic merge patch: a merge patch that follows the schema's patch strategies.
//!
//! Lists with the merge strategy are merged item by item, matched by a key. Directives express what
//! a plain merge cannot: `$patch` (replace, delete, merge), `$retainKeys`,
//! `$setElementOrder/FIELD`, `$deleteFromPrimitiveList/FIELD`.
//!
//! Source: `k8s.io/apimachinery/pkg/util/strategicpatch/patch.go`.

mod list;

use std::collections::BTreeSet;

use super::merge::{drop_null_fields, remove_all};
use super::{budget::Budget, go_text};
use crate::schema::{Field, Schema, Shape, TypeId};
use crate::status::{Result, Status};
use crate::tree::{FieldIndex, Kind, NodeId, Tree, Value};

const DIRECTIVE: &str = "$patch";
const RETAIN_KEYS: &str = "$retainKeys";
const DELETE_FROM: &str = "$deleteFromPrimitiveList/";
const ORDER: &str = "$setElementOrder/";
/// Indexing a field or an item costs about this many steps.
const INDEX_STEPS: usize = 128;

/// Applies a strategic merge patch.
///
/// # Errors
/// 400 for a `$retainKeys` that leaves out what the patch sets, 413 for too much work; 500 for
/// other patches that cannot be applied, as Kubernetes has it.
pub fn strategic(schema: &Schema, root: TypeId, object: &mut Tree, patch: &Tree) -> Result<()> {
    let at = object.root();
    let budget = Budget::default();
    Merge {
        schema,
        patch,
        budget,
    }
    .map(object, at, Some(root), patch.root())
}

struct Merge<'a> {
    schema: &'a Schema,
    patch: &'a Tree,
    budget: Budget,
}

/// The merge parameters of a list.
#[derive(Clone, Copy)]
struct List<'a> {
    item: Option<TypeId>,
    merge: bool,
    key: Option<&'a str>,
}

impl<'a> Merge<'a> {
    /// Merges a map of the patch into one of the object.
    fn map(&self, object: &mut Tree, at: NodeId, of: Option<TypeId>, from: NodeId) -> Result<()> {
        let patch = self.patch;
        if let Some(directive) = patch.get(from, DIRECTIVE) {
            object.replace(at, Value::Object);
            match patch.str(directive).as_deref() {
                Some("replace") => {
                    for (name, value) in patch.fields(from).filter(|(name, _)| *name != DIRECTIVE) {
                        let child = object.append_field(at, name);
                        object.replace_with(child, patch, value);
                    }
                }
                Some("delete") => {}
                _ => return Err(self.unknown_directive(directive, from)),
            }
            return Ok(());
        }
        self.budget.spend(object.len(at) * INDEX_STEPS)?;
        self.retain_keys(object, at, from)?;
        let ordered = self.ordered_lists(object, at, of, from)?;
        let index = FieldIndex::new(object, at);
        let mut removed = Vec::new();
        for (name, value) in patch.fields(from) {
            if name == RETAIN_KEYS || name.starts_with(ORDER) || ordered.contains(name) {
                continue;
            }
            if name == ORDER.trim_end_matches('/') {
                return Err(Status::bad_request(
                    "invalid patch format of setElementOrder list",
                ));
            }
            if name == DELETE_FROM.trim_end_matches('/') {
                return Err(Status::bad_request(
                    "invalid patch format of primitive list",
                ));
            }
            let (name, deletes) = match name.strip_prefix(DELETE_FROM) {
                Some(name) => (name, true),
                None => (name, false),
            };
            if patch.is_null(value) {
                removed.extend(index.get(object, name));
                continue;
            }
            let field = of.and_then(|of| self.schema.field(of, name));
            let there = index
                .get(object, name)
                .filter(|there| object.kind(*there) == patch.kind(value));
            match (there, patch.kind(value)) {
                (None, _) if deletes => {}
                (None, _) => {
                    let new = index.get_or_append(object, at, name);
                    object.replace_with(new, patch, value);
                    drop_null_fields(object, new);
                    drop_directives(object, new);
                    removed.extend(object.get(new, DIRECTIVE).map(|_| new));
                }
                (Some(there), Kind::Object) => {
                    if field.is_some_and(|field| field.patch.replace) {
                        object.replace_with(there, patch, value);
                    } else {
                        let inner = field.map(|field| field.of).or_else(|| self.value_of(of));
                        self.map(object, there, inner, value)?;
                    }
                }
                (Some(there), Kind::Array) => {
                    let list = self.list(field);
                    if list.merge || deletes {
                        let items: Vec<NodeId> = patch.items(value).collect();
                        self.merge_list(object, there, list, &items, deletes)?;
                    } else {
                        object.replace_with(there, patch, value);
                    }
                }
                (Some(there), _) => object.replace_with(there, patch, value),
            }
        }
        object.unlink_all(at, removed);
        Ok(())
    }

    fn value_of(&self, of: Option<TypeId>) -> Option<TypeId> {
        match self.schema.shape(of?) {
            Shape::Map { value, .. } => Some(*value),
            _ => None,
        }
    }

    fn list(&self, field: Option<&'a Field>) -> List<'a> {
        let item = field.and_then(|field| match self.schema.shape(field.of) {
            Shape::List { item, .. } => Some(*item),
            _ => None,
        });
        List {
            item,
            merge: field.is_some_and(|field| field.patch.merge),
            key: field.and_then(|field| field.patch.key.as_deref()),
        }
    }

    /// Removes what `$retainKeys` does not name.
    fn retain_keys(&self, object: &mut Tree, at: NodeId, from: NodeId) -> Result<()> {
        let patch = self.patch;
        let Some(keys) = patch.get(from, RETAIN_KEYS) else {
            return Ok(());
        };
        let kept: BTreeSet<_> = patch.items(keys).filter_map(|key| patch.str(key)).collect();
        let mut set = patch.fields(from).filter(|(name, value)| {
            !patch.is_null(*value)
                && *name != RETAIN_KEYS
                && !name.starts_with(DELETE_FROM)
                && !name.starts_with(ORDER)
        });
        if patch.kind(keys) != Kind::Array || set.any(|(name, _)| !kept.contains(name)) {
            return Err(Status::bad_request("invalid patch format of retainKeys"));
        }
        object.retain(at, |object, child| kept.contains(object.key(child)));
        Ok(())
    }

    /// Merges the lists that `$setElementOrder` names, and returns their names.
    fn ordered_lists(
        &self,
        object: &mut Tree,
        at: NodeId,
        of: Option<TypeId>,
        from: NodeId,
    ) -> Result<BTreeSet<&'a str>> {
        let patch = self.patch;
        let mut done = BTreeSet::new();
        let fields = FieldIndex::new(object, at);
        let sent_fields = FieldIndex::new(patch, from);
        for (directive, order) in patch.fields(from) {
            let Some(name) = directive.strip_prefix(ORDER) else {
                continue;
            };
            let there = fields.get(object, name);
            let sent = sent_fields.get(patch, name);
            for (found, kind) in [
                (go_kind(patch, order), patch.kind(order)),
                there.map_or(("", Kind::Array), |there| {
                    (go_kind(object, there), object.kind(there))
                }),
                sent.map_or(("", Kind::Array), |sent| {
                    (go_kind(patch, sent), patch.kind(sent))
                }),
            ] {
                if kind != Kind::Array {
                    return Err(untyped(format!(
                        "expected a []interface {{}}, but received a {found}"
                    )));
                }
            }
            let field = of.and_then(|of| self.schema.field(of, name));
            if let (Some(of), None) = (of, field) {
                let parent = self
                    .schema
                    .get(of)
                    .name
                    .rsplit('.')
                    .next()
                    .unwrap_or_default();
                return Err(untyped(format!(
                    "unable to find api field in struct {parent} for the json field {name:?}"
                )));
            }
            let list = self.list(field);
            let wanted: Vec<NodeId> = patch.items(order).collect();
            if let Some(sent) = sent {
                self.check_order(list, sent, order)?;
                done.insert(name);
            }
            let (there, before) = match (there, sent) {
                (Some(there), Some(sent)) => {
                    let before: Vec<NodeId> = object.items(there).collect();
                    if list.merge {
                        let items: Vec<NodeId> = patch.items(sent).collect();
                        self.merge_list(object, there, list, &items, false)?;
                    } else {
                        object.replace_with(there, patch, sent);
                    }
                    (there, before)
                }
                (Some(there), None) => (there, object.items(there).collect()),
                (None, Some(sent)) => {
                    let new = object.append_field(at, name);
                    object.replace_with(new, patch, sent);
                    drop_directives(object, new);
                    (new, Vec::new())
                }
                (None, None) => continue,
            };
            self.reorder(object, there, list.key, &before, &wanted)?;
        }
        Ok(done)
    }

    /// Checks that the patch's items are in the order that `$setElementOrder` gives.
    fn check_order(&self, list: List<'_>, sent: NodeId, order: NodeId) -> Result<()> {
        let patch = self.patch;
        if patch.is_empty(order) {
            return Ok(());
        }
        let mut wanted = patch.items(order).peekable();
        let kept = patch
            .items(sent)
            .filter(|item| patch.field_str(*item, DIRECTIVE).as_deref() != Some("delete"));
        for item in kept {
            if patch.get(item, DIRECTIVE).is_some() && wanted.peek().is_some() {
                continue;
            }
            let key = identity(patch, item, list.key);
            if key.is_none() || !wanted.any(|wanted| identity(patch, wanted, list.key) == key) {
                return Err(untyped(format!(
                    "The order in patch list:\n{}\n doesn't match $setElementOrder list:\n{}\n",
                    go_text(patch, sent),
                    go_text(patch, order)
                )));
            }
        }
        Ok(())
    }

    fn unknown_directive(&self, directive: NodeId, map: NodeId) -> Status {
        let (directive, map) = (go_text(self.patch, directive), go_text(self.patch, map));
        untyped(format!("unknown patch type: {directive} in map: {map}"))
    }

    fn no_key(&self, item: NodeId, key: &str) -> Status {
        let item = go_text(self.patch, item);
        untyped(format!(
            "map: {item} does not contain declared merge key: {key}"
        ))
    }
}

/// Removes the objects with a `$patch` from a value that had nothing to be merged with.
fn drop_directives(object: &mut Tree, at: NodeId) {
    remove_all(object, at, |tree, _, child| {
        tree.get(child, DIRECTIVE).is_some()
    });
}

/// Returns the text that identifies an item: that of its field `key`, or its own if there is no
/// key.
fn identity(tree: &Tree, item: NodeId, key: Option<&str>) -> Option<Vec<u8>> {
    let at = key.map_or(Some(item), |key| tree.get(item, key))?;
    Some(match tree.f64(at) {
        // 80.0 is the port 80.
        Some(number) if tree.i64(at).is_none() => number.to_string().into_bytes(),
        _ => tree.bytes_at(at),
    })
}

/// Returns the 500 without a reason that Kubernetes sends for an unclassified patch error.
fn untyped(message: impl Into<String>) -> Status {
    Status::new(500, "", message)
}

/// Returns Go's name for the type of an untyped value.
fn go_kind(tree: &Tree, at: NodeId) -> &'static str {
    match tree.kind(at) {
        Kind::Null => "<nil>",
        Kind::Bool => "bool",
        Kind::Number if tree.i64(at).is_some() => "int64",
        Kind::Number => "float64",
        Kind::String => "string",
        Kind::Array => "[]interface {}",
        Kind::Object | Kind::Raw => "map[string]interface {}",
    }
}
