//! Merges an applied configuration into an object, and computes the fields that it owns.

use std::collections::{BTreeMap, BTreeSet};

use super::set::{Element, Set};
use super::{Relation, TypedValue, element, field_type, relation};
use crate::limits::MAX_PROBLEMS;
use crate::patch::go_text;
use crate::schema::{Field, ListKind, Schema, Shape, TypeId};
use crate::tree::{FieldIndex, Kind as Form, NodeId, Tree};

/// Returns the paths that a configuration owns: its values, and the items of its lists and maps.
///
/// # Errors
/// The schema mismatch, as the text that follows `failed to create typed patch object (..): `.
pub(super) fn owned<'a>(
    schema: &Schema,
    of: TypeId,
    config: TypedValue<'a>,
) -> Result<Set<'a>, String> {
    let mut walk = Owned {
        schema,
        path: Vec::new(),
        errors: Vec::new(),
    };
    let set = walk.value(of, false, config);
    match walk.errors.is_empty() {
        true => Ok(set),
        false => Err(walk.errors.join("\n  ")),
    }
}

struct Owned<'s, 'a> {
    schema: &'s Schema,
    path: Vec<Element<'a>>,
    errors: Vec<String>,
}

impl<'a> Owned<'_, 'a> {
    fn value(&mut self, of: TypeId, granular: bool, value: TypedValue<'a>) -> Set<'a> {
        let mut set = Set::default();
        if value.form() == Form::Null {
            return set;
        }
        if let Some(wanted) = mismatch(self.schema.shape(of), value) {
            self.fail(&wanted);
            return set;
        }
        match relation(self.schema, of, granular, value.form()) {
            Relation::Leaf => return Set::leaf(),
            Relation::Fields(others) => {
                for (name, child) in value.fields() {
                    let element = Element::field(name);
                    self.path.push(element.clone());
                    match field_type(self.schema, of, others, name) {
                        Some((inner, granular)) => {
                            let mut below = self.value(inner, granular, child);
                            let known = self.schema.field(of, name).is_some();
                            let nothing = child.form() == Form::Null
                                || child.form() == Form::Object && child.is_empty();
                            below.member |= !known || nothing;
                            set.push(element, below);
                        }
                        None => self.fail("field not declared in schema"),
                    }
                    self.path.pop();
                }
            }
            Relation::Items(item, list) => {
                let mut seen = BTreeSet::new();
                for (index, child) in value.items().enumerate() {
                    let Some(element) = element(self.schema, item, list, child) else {
                        let ListKind::Map(keys) = list else { continue };
                        let keys = keys
                            .iter()
                            .map(|key| format!("{key:?}"))
                            .collect::<Vec<_>>()
                            .join(" ");
                        self.fail(&format!(
                            "element {index}: associative list with keys has an element that omits all key fields [{keys}] \
                             (and doesn't have default values for any key fields)"
                        ));
                        continue;
                    };
                    if !seen.insert(element.clone()) {
                        self.fail(&format!(
                            "duplicate entries for key [{}]",
                            element.shown_key()
                        ));
                        continue;
                    }
                    self.path.push(element.clone());
                    let mut below = self.value(item, false, child);
                    self.path.pop();
                    below.member = true;
                    set.push(element, below);
                }
            }
        }
        set.sort();
        set
    }

    fn fail(&mut self, why: &str) {
        if self.errors.len() >= MAX_PROBLEMS {
            return;
        }
        let mut inner = Set::leaf();
        for element in self.path.iter().rev() {
            let mut outer = Set::default();
            outer.push(element.clone(), inner);
            inner = outer;
        }
        let path = inner.paths().pop().unwrap_or_default();
        self.errors.push(format!("{path}: {why}"));
    }
}

/// Describes the expected form if the value has another.
fn mismatch(shape: &Shape, value: TypedValue<'_>) -> Option<String> {
    let form = value.form();
    let printed = || {
        let text = go_text(value.tree, value.at);
        match form {
            Form::Number | Form::Bool => format!("&value.valueUnstructured{{Value:{text}}}"),
            _ => format!("&{{{text}}}"),
        }
    };
    let go_type = || match form {
        Form::String => "string",
        Form::Bool => "bool",
        Form::Array => "[]interface {}",
        _ => "map[string]interface {}",
    };
    match shape {
        Shape::String | Shape::Bytes if form != Form::String => {
            Some(format!("expected string, got {}", printed()))
        }
        Shape::Int32 | Shape::Int64 | Shape::Double if form != Form::Number => Some(format!(
            "expected numeric (int or float), got {}",
            go_type()
        )),
        Shape::Bool if form != Form::Bool => Some(format!("expected boolean, got {}", printed())),
        Shape::Struct { .. } | Shape::Map { .. } if form != Form::Object => {
            Some(format!("expected map, got {}", printed()))
        }
        Shape::List { .. } if form != Form::Array => {
            Some(format!("expected list, got {}", printed()))
        }
        _ => None,
    }
}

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
        Relation::Fields(others) if same_form => {
            let index = FieldIndex::new(object, at);
            for (name, value) in config.fields() {
                let child = index.get_or_append(object, at, name);
                match field_type(schema, of, others, name) {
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
    let ours: Vec<(Option<Element<'static>>, NodeId)> = object
        .items(at)
        .map(|at| {
            (
                element(schema, item, list, TypedValue { tree: object, at })
                    .map(Element::into_owned),
                at,
            )
        })
        .collect();
    let theirs: Vec<_> = config
        .items()
        .map(|value| (element(schema, item, list, value), value))
        .collect();
    // Reversed, so that the first item of a key wins.
    let first_of_key = ours
        .iter()
        .rev()
        .filter_map(|(key, at)| Some((item_key(key)?, *at)));
    let mut our_keys = BTreeMap::new();
    our_keys.extend(first_of_key);
    let their_keys: BTreeSet<&str> = theirs.iter().filter_map(|(key, _)| item_key(key)).collect();
    let in_ours = |key: &Option<Element<'_>>| our_keys.get(item_key(key)?).copied();
    let in_theirs =
        |key: &Option<Element<'_>>| item_key(key).is_some_and(|key| their_keys.contains(key));
    let mut merged = BTreeSet::new();
    let mut order = Vec::with_capacity(ours.len() + theirs.len());
    // Items that both have come in the configuration's order; `next` is the one that is due.
    let mut shared = theirs.iter().filter(|(key, _)| in_ours(key).is_some());
    let mut next = shared.next();
    let (mut left, mut right) = (ours.iter().peekable(), theirs.iter().peekable());
    loop {
        if let Some((key, there)) = left.peek() {
            let due = |next: &Option<&(Option<Element<'_>>, _)>| {
                next.is_none_or(|(next, _)| same(next, key))
            };
            if !in_theirs(key) {
                order.push(*there);
                left.next();
                continue;
            }
            if merged.contains(there) || right.peek().is_some() && !due(&next) {
                left.next();
                continue;
            }
        }
        let Some((key, value)) = right.next() else {
            break;
        };
        match in_ours(key) {
            Some(there) if merged.insert(there) => {
                merge_at(schema, item, false, object, there, *value);
                order.push(there);
            }
            _ => order.push(object.push_copy(at, value.tree, value.at)),
        }
        if next.is_some_and(|(next, _)| same(next, key)) {
            next = shared.next();
        }
    }
    object.reorder(at, &order);
}

fn item_key<'a>(element: &'a Option<Element<'_>>) -> Option<&'a str> {
    match element {
        Some(Element::Item(key)) => Some(key),
        _ => None,
    }
}

fn same(a: &Option<Element<'_>>, b: &Option<Element<'_>>) -> bool {
    item_key(a).is_some() && item_key(a) == item_key(b)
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
                let Some(inner) = field_type(schema, of, others, name) else {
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
        // No configuration can own an empty list of items, so none can release it either.
        let is_ownable = field.is_none()
            || object.kind(child) != Form::Array
            || !object.is_empty(child)
            || !matches!(
                super::relation(schema, inner.0, inner.1, Form::Array),
                Relation::Items(..)
            );
        if is_ownable && within(last) && !owned.is_some_and(within) {
            gone.push(child);
        } else {
            prune_at(schema, inner.0, inner.1, object, child, last, owned);
        }
    }
    object.unlink_all(at, gone);
}
