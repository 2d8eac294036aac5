//! Merging an applied configuration into an object, and what it says it owns.

use std::collections::{BTreeMap, BTreeSet};

use super::set::{Element, Set};
use super::{Relation, Value, element, field_type, relation};
use crate::limits::MAX_PROBLEMS;
use crate::patch::go_text;
use crate::schema::{Field, ListKind, Schema, Shape, TypeId};
use crate::tree::{At, FieldIndex, Kind as Form, Tree};

/// What a configuration owns: its values, and the items of its lists and maps.
///
/// # Errors
/// Where it does not fit the schema, in words that follow `failed to create typed patch object (..): `.
pub(super) fn owned<'a>(schema: &Schema, of: TypeId, config: Value<'a>) -> Result<Set<'a>, String> {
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
    fn value(&mut self, of: TypeId, granular: bool, value: Value<'a>) -> Set<'a> {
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

/// What was expected instead of the value, if it has the wrong form.
fn mismatch(shape: &Shape, value: Value<'_>) -> Option<String> {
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

/// Merges a configuration into an object: what it says replaces, what it does not say stays.
pub(super) fn merge(schema: &Schema, of: TypeId, object: &mut Tree, config: &Tree) {
    let at = object.root();
    merge_at(schema, of, false, object, at, Value::root(config));
}

fn merge_at(
    schema: &Schema,
    of: TypeId,
    granular: bool,
    object: &mut Tree,
    at: At,
    config: Value<'_>,
) {
    // `null` lists no fields or items, so it leaves those that are there, as `{}` and `[]` do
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

/// Merges items by their keys. Items of the object alone keep their place; the order of items that both have is the
/// configuration's.
fn merge_items(
    schema: &Schema,
    item: TypeId,
    list: &ListKind,
    object: &mut Tree,
    at: At,
    config: Value<'_>,
) {
    let ours: Vec<(Option<Element<'static>>, At)> = object
        .items(at)
        .map(|at| {
            (
                element(schema, item, list, Value { tree: object, at }).map(Element::into_owned),
                at,
            )
        })
        .collect();
    let theirs: Vec<_> = config
        .items()
        .map(|value| (element(schema, item, list, value), value))
        .collect();
    // reversed, so that the first item of a key wins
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
    // items that both have come in the configuration's order; `next` is the one that is due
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

/// Removes from an object what a manager applied before, unless it is in `owned`, which all managers own now.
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
    at: At,
    last: &Set<'_>,
    owned: Option<&Set<'_>>,
) {
    let mut gone = Vec::new();
    let mut next = object.first(at);
    let relation = relation(schema, of, granular, object.kind(at));
    while let Some(child) = next {
        next = object.next(child);
        let value = Value {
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
        // a known field counts as applied, and as owned, when something in it is
        let within = |set: &Set<'_>| set.member || field.is_some() && !set.children.is_empty();
        // no configuration can own an empty list of items, so none gives it up either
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
