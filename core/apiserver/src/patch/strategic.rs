//! Strategic merge patch: a merge patch that follows the schema's patch strategies.
//!
//! Lists with the merge strategy are merged item by item, matched by a key. Directives express what
//! a plain merge cannot: `$patch` (replace, delete, merge), `$retainKeys`,
//! `$setElementOrder/FIELD`, `$deleteFromPrimitiveList/FIELD`.

use std::collections::{BTreeMap, BTreeSet};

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
        let (index, mut removed) = (FieldIndex::new(object, at), Vec::new());
        for (name, value) in patch.fields(from) {
            if name == RETAIN_KEYS || name.starts_with(ORDER) || ordered.contains(name) {
                continue;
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
                    self.take(object, new, value);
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
                    if list.merge {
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
        let (fields, sent_fields) = (FieldIndex::new(object, at), FieldIndex::new(patch, from));
        for (directive, order) in patch.fields(from) {
            let Some(name) = directive.strip_prefix(ORDER) else {
                continue;
            };
            let (there, sent) = (fields.get(object, name), sent_fields.get(patch, name));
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
            let list = self.list(of.and_then(|of| self.schema.field(of, name)));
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
                    self.take(object, new, sent);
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
        let mut wanted = patch.items(order);
        let kept = patch
            .items(sent)
            .filter(|item| patch.field_str(*item, DIRECTIVE).as_deref() != Some("delete"));
        for item in kept {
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

    /// Merges items of the patch into a list: scalars as a set, objects by their key.
    fn merge_list(
        &self,
        object: &mut Tree,
        at: NodeId,
        list: List<'_>,
        items: &[NodeId],
        deletes: bool,
    ) -> Result<()> {
        let patch = self.patch;
        let before: Vec<NodeId> = object.items(at).collect();
        self.check_kinds(object, &before, items)?;
        let objects = before
            .first()
            .map(|item| object.kind(*item))
            .or(items.first().map(|item| patch.kind(*item)));
        if objects != Some(Kind::Object) {
            if deletes {
                let sent = self.positions(patch, items, None)?;
                self.remove_items(object, at, None, |key| sent.contains_key(key))?;
                return Ok(());
            }
            let mut known = self.positions(object, &before, None)?;
            for item in items {
                if identity(patch, *item, None).is_some_and(|key| known.insert(key, 0).is_none()) {
                    object.push_copy(at, patch, *item);
                }
            }
            return self.reorder(object, at, None, &before, items);
        }
        let Some(key) = list.key else {
            return Err(untyped("cannot merge lists without merge key for slice"));
        };
        let mut replaces = false;
        let (mut plain, mut deleted) = (Vec::new(), BTreeSet::new());
        for item in items {
            let Some(directive) = patch.get(*item, DIRECTIVE) else {
                plain.push(*item);
                continue;
            };
            match patch.str(directive).as_deref() {
                Some("delete") => {
                    let value = identity(patch, *item, Some(key));
                    deleted.insert(value.ok_or_else(|| self.no_key(*item, key))?);
                }
                Some("replace") => replaces = true,
                Some("merge") => {
                    return Err(untyped(
                        "merging lists cannot yet be specified in the patch",
                    ));
                }
                _ => return Err(self.unknown_directive(directive, *item)),
            }
        }
        if replaces {
            object.clear(at);
        }
        if !deleted.is_empty() {
            self.remove_items(object, at, Some(key), |key| deleted.contains(key))?;
        }
        let mut current: Vec<NodeId> = object.items(at).collect();
        let mut positions = self.positions(object, &current, Some(key))?;
        for item in &plain {
            let value = identity(patch, *item, Some(key)).ok_or_else(|| self.no_key(*item, key))?;
            let there = current.get(*positions.entry(value).or_insert(current.len()));
            // A replacement may repeat a key, as the addresses of a dual-stack node do.
            match there.filter(|_| !replaces) {
                Some(there) => self.map(object, *there, list.item, *item)?,
                None => {
                    let new = object.push(at, ());
                    self.take(object, new, *item);
                    current.push(new);
                }
            }
        }
        match replaces {
            true => Ok(()),
            false => self.reorder(object, at, Some(key), &before, &plain),
        }
    }

    /// Returns [`identity`], and charges it to the budget.
    fn identify(&self, tree: &Tree, item: NodeId, key: Option<&str>) -> Result<Option<Vec<u8>>> {
        let found = identity(tree, item, key);
        // The identity of a number can be far shorter than the text that was parsed for it.
        let value = key.map_or(Some(item), |key| tree.get(item, key));
        let digits = value.and_then(|at| tree.number(at)).map_or(0, str::len);
        let bytes = digits + found.as_ref().map_or(0, Vec::len);
        self.budget.spend(INDEX_STEPS + tree.len(item) + bytes)?;
        Ok(found)
    }

    /// Returns the position of the first item with each identity.
    fn positions(
        &self,
        tree: &Tree,
        items: &[NodeId],
        key: Option<&str>,
    ) -> Result<BTreeMap<Vec<u8>, usize>> {
        let mut positions = BTreeMap::new();
        for (position, item) in items.iter().enumerate() {
            if let Some(identity) = self.identify(tree, *item, key)? {
                positions.entry(identity).or_insert(position);
            }
        }
        Ok(positions)
    }

    fn remove_items(
        &self,
        object: &mut Tree,
        at: NodeId,
        key: Option<&str>,
        is_deleted: impl Fn(&Vec<u8>) -> bool,
    ) -> Result<()> {
        let mut deleted = Vec::new();
        for item in object.items(at) {
            if self
                .identify(object, item, key)?
                .as_ref()
                .is_some_and(&is_deleted)
            {
                deleted.push(item);
            }
        }
        object.unlink_all(at, deleted);
        Ok(())
    }

    fn check_kinds(&self, object: &Tree, before: &[NodeId], items: &[NodeId]) -> Result<()> {
        let kinds = before
            .iter()
            .map(|item| object.kind(*item))
            .chain(items.iter().map(|item| self.patch.kind(*item)));
        let kinds: Vec<Kind> = kinds.collect();
        if kinds.contains(&Kind::Array) {
            return Err(untyped("lists of lists are not supported"));
        }
        if kinds.windows(2).all(|pair| pair[0] == pair[1]) {
            return Ok(());
        }
        let print = |tree: &Tree, items: &[NodeId]| {
            let items: Vec<_> = items.iter().map(|item| go_text(tree, *item)).collect();
            format!("[{}]", items.join(" "))
        };
        let (before, items) = (print(object, before), print(self.patch, items));
        Err(untyped(format!(
            "list element types are not identical: [{before} {items}]"
        )))
    }

    /// Sorts the items that the patch names into its order. The others keep their relative
    /// positions.
    fn reorder(
        &self,
        object: &mut Tree,
        at: NodeId,
        key: Option<&str>,
        before: &[NodeId],
        wanted: &[NodeId],
    ) -> Result<()> {
        let positions = self.positions(self.patch, wanted, key)?;
        let (mut sent, mut others) = (Vec::new(), Vec::new());
        for item in object.items(at) {
            match self
                .identify(object, item, key)?
                .and_then(|key| positions.get(&key))
            {
                Some(place) => sent.push((*place, item)),
                None => others.push(item),
            }
        }
        sent.sort_by_key(|(place, _)| *place);
        let before: BTreeMap<NodeId, usize> = before.iter().copied().zip(0..).collect();
        let was = |item: NodeId| before.get(&item);
        let (mut sent, mut others) = (
            sent.into_iter().map(|(_, item)| item).peekable(),
            others.into_iter().peekable(),
        );
        let mut order = Vec::new();
        loop {
            let other_first = match (others.peek(), sent.peek()) {
                (Some(other), Some(item)) => {
                    matches!((was(*other), was(*item)), (Some(a), Some(b)) if a < b)
                }
                (Some(_), None) => true,
                (None, Some(_)) => false,
                (None, None) => break,
            };
            order.extend(if other_first {
                others.next()
            } else {
                sent.next()
            });
        }
        object.reorder(at, &order);
        Ok(())
    }

    /// Copies a value that the object did not have from the patch, without merge directives.
    fn take(&self, object: &mut Tree, at: NodeId, from: NodeId) {
        let patch = self.patch;
        match patch.kind(from) {
            Kind::Object => {
                object.replace(at, Value::Object);
                for (name, value) in patch.fields(from) {
                    if !name.starts_with('$') && !patch.is_null(value) {
                        let child = object.append_field(at, name);
                        self.take(object, child, value);
                    }
                }
            }
            Kind::Array => {
                object.replace(at, Value::Array);
                for item in patch.items(from) {
                    if patch.field_str(item, DIRECTIVE).as_deref() != Some("delete") {
                        let child = object.push(at, ());
                        self.take(object, child, item);
                    }
                }
            }
            _ => object.replace_with(at, patch, from),
        }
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
