//! Merges an applied configuration into an object, and removes what it no longer has.
//!
//! Sources: `vendor/sigs.k8s.io/structured-merge-diff/v6/typed/merge.go` and
//! `vendor/sigs.k8s.io/structured-merge-diff/v6/typed/remove.go`.

use std::collections::{BTreeMap, BTreeSet};

use super::set::{Element, Set};
use super::{Relation, TypedValue, element, field_type, relation};
use crate::schema::{Field, ListKind, Schema, TypeId};
use crate::tree::{FieldIndex, Kind as Form, NodeId, Tree};

/// Merges a configuration into an object. Its fields replace the object's; other fields stay.
pub(super) fn merge(schema: &Schema, of: TypeId, object: &mut Tree, config: &Tree) {
    let at = object.root();
    merge_at(schema, of, false, object, at, TypedValue::root(config));
}

fn merge_at(
    schema: &Schema,
    of: TypeId,
    granular: bool,
    object: &mut Tree,
    at: NodeId,
    config: TypedValue<'_>,
) {
    if object.has_same_text(at, config.tree, config.at) {
        return;
    }
    // `null` lists no fields or items, so it leaves those that are there, as `{}` and `[]` do.
    let has_parts = !matches!(
        relation(schema, of, granular, object.kind(at)),
        Relation::Leaf
    );
    if config.form() == Form::Null && has_parts && !object.is_empty(at) {
        return;
    }
    let same_form = object.kind(at) == config.form();
    match relation(schema, of, granular, config.form()) {
        Relation::Fields(others) if same_form && config.form() == Form::Object => {
            let index = FieldIndex::new(object, at);
            for (name, value) in config.fields() {
                let child = index.get_or_append(object, at, name);
                match field_type(schema, of, others, value) {
                    Some((of, granular)) => merge_at(schema, of, granular, object, child, value),
                    None => object.replace_with(child, value.tree, value.at),
                }
            }
        }
        Relation::Items(item, list) if same_form => {
            merge_items(schema, item, list, object, at, config);
        }
        _ => object.replace_with(at, config.tree, config.at),
    }
}

/// Merges list items by their keys. Items only in the object keep their position; items in both
/// follow the configuration's order.
fn merge_items(
    schema: &Schema,
    item: TypeId,
    list: &ListKind,
    object: &mut Tree,
    at: NodeId,
    config: TypedValue<'_>,
) {
    let key_of = |value: TypedValue<'_>| element(schema, item, list, value);
    let live = Vec::from_iter(
        TypedValue { tree: object, at }
            .items()
            .map(|value| (key_of(value), value.at)),
    );
    let applied = Vec::from_iter(config.items().map(|value| (key_of(value), value)));
    // Live items that share a key are replaced, not merged.
    let mut by_key = BTreeMap::new();
    for (key, at) in &live {
        by_key
            .entry(key)
            .and_modify(|only| *only = None)
            .or_insert(Some(*at));
    }
    let applied_keys = BTreeSet::from_iter(applied.iter().map(|(key, _)| key));
    let mut shared = applied
        .iter()
        .map(|(key, _)| key)
        .filter(|key| by_key.contains_key(key))
        .peekable();
    let (mut left, mut right) = (live.iter().peekable(), applied.iter().peekable());
    let mut order = Vec::with_capacity(live.len() + applied.len());
    while left.peek().is_some() || right.peek().is_some() {
        if let Some((key, there)) = left.peek() {
            if !applied_keys.contains(key) {
                order.push(*there);
                left.next();
                continue;
            }
            match shared.peek() {
                Some(due) if *due != key => {
                    left.next();
                    continue;
                }
                // New items that precede it in the configuration come first.
                Some(_) if right.peek().is_some_and(|(next, _)| next != key) => {}
                _ => _ = left.next(),
            }
        }
        if let Some((key, value)) = right.next() {
            let there = by_key
                .get(key)
                .copied()
                .flatten()
                .unwrap_or_else(|| object.push(at, ()));
            merge_at(schema, item, false, object, there, *value);
            order.push(there);
            shared.next_if_eq(&key);
        }
    }
    object.reorder(at, &order);
}

/// Removes from an object what a manager applied before, unless it is in `owned`, which all
/// managers own now.
pub(super) fn prune(
    schema: &Schema,
    of: TypeId,
    object: &mut Tree,
    last: &Set<'_>,
    owned: &Set<'_>,
) {
    let at = object.root();
    prune_at(schema, of, false, object, at, last, Some(owned));
}

fn prune_at(
    schema: &Schema,
    of: TypeId,
    granular: bool,
    object: &mut Tree,
    at: NodeId,
    last: &Set<'_>,
    owned: Option<&Set<'_>>,
) {
    let mut gone = Vec::new();
    let mut next = object.first(at);
    let relation = relation(schema, of, granular, object.kind(at));
    while let Some(child) = next {
        next = object.next(child);
        let value = TypedValue {
            tree: object,
            at: child,
        };
        let (element, inner, field): (_, _, Option<&Field>) = match relation {
            Relation::Leaf => return,
            Relation::Fields(others) => {
                let name = object.key(child);
                let Some(inner) = field_type(schema, of, others, value) else {
                    continue;
                };
                (
                    Element::Field(name.to_owned().into()),
                    inner,
                    schema.field(of, name),
                )
            }
            Relation::Items(item, list) => {
                let Some(element) = element(schema, item, list, value) else {
                    continue;
                };
                (element.into_owned(), (item, false), None)
            }
        };
        let Some(last) = last.get(&element) else {
            continue;
        };
        let owned = owned.and_then(|owned| owned.get(&element));
        // A known field counts as applied, and as owned, when something in it is.
        let within = |set: &Set<'_>| set.member || field.is_some() && !set.children.is_empty();
        // A value without paths, such as an empty list of items, cannot be owned or released.
        let has_paths = |object: &Tree| {
            field.is_none()
                || has_paths(
                    schema,
                    inner,
                    TypedValue {
                        tree: object,
                        at: child,
                    },
                )
        };
        let is_released = within(last) && has_paths(object);
        if is_released && !owned.is_some_and(within) {
            gone.push(child);
            continue;
        }
        prune_at(schema, inner.0, inner.1, object, child, last, owned);
        if is_released && !has_paths(object) {
            gone.push(child);
        }
    }
    object.unlink_all(at, gone);
}

/// Returns whether applying a known field with this value would own anything.
fn has_paths(schema: &Schema, (of, granular): (TypeId, bool), value: TypedValue<'_>) -> bool {
    match (relation(schema, of, granular, value.form()), value.form()) {
        (Relation::Items(..), Form::Array) => !value.is_empty(),
        (Relation::Fields(_), _) if !value.is_empty() => value.fields().any(|(name, child)| {
            let field = schema.field(of, name);
            field.is_none_or(|field| has_paths(schema, (field.of, field.granular), child))
        }),
        _ => true,
    }
}
