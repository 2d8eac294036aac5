//! Computes the difference between two objects as sets of paths.
//!
//! Source: `vendor/sigs.k8s.io/structured-merge-diff/v6/typed/compare.go`.

use super::entries::Entry;
use super::scope::{Scope, strip};
use super::set::{Element, Set};
use super::{Relation, TypedValue, element, field_type, relation};
use crate::kinds::Kind;
use crate::schema::{ListKind, Schema, TypeId};
use crate::tree::{FieldIndex, Kind as Form, NodeId, Tree};

/// A type, and whether its field overrides it with granular ownership.
type Typed = (TypeId, bool);
/// A list item with its key.
type Keyed<'a> = (Element<'a>, TypedValue<'a>);

/// The paths in which two values differ.
#[derive(Debug, Default)]
pub(super) struct Changes<'a> {
    /// The paths that were added or modified.
    pub(super) written: Set<'a>,
    pub(super) removed: Set<'a>,
}

impl<'a> Changes<'a> {
    /// Computes the changes from one object to another.
    pub(super) fn between(kind: &Kind, old: &'a Tree, new: &'a Tree) -> Self {
        compare(
            &kind.schema,
            (kind.root, false),
            TypedValue::root(old),
            TypedValue::root(new),
        )
    }

    /// Computes the changes that affect ownership, in a write through `subresource`.
    pub(super) fn owned(kind: &Kind, subresource: &str, old: &'a Tree, new: &'a Tree) -> Self {
        let mut changes = Self::between(kind, old, new);
        let scope = Scope::of(kind, subresource);
        for set in [&mut changes.written, &mut changes.removed] {
            scope.restrict(set);
            strip(set);
        }
        changes
    }

    /// Takes the changed paths from an entry.
    pub(super) fn release(&self, entry: &mut Entry<'_>) {
        for paths in [&self.written, &self.removed] {
            if let Some(set) = entry.set_near(paths) {
                set.subtract(paths);
            }
        }
    }

    fn push(&mut self, element: Element<'a>, inner: Self) {
        if !inner.removed.is_empty() {
            self.removed.push(element.clone(), inner.removed);
        }
        self.written.push(element, inner.written);
    }
}

fn compare<'a>(
    schema: &Schema,
    typed: Typed,
    old: TypedValue<'a>,
    new: TypedValue<'a>,
) -> Changes<'a> {
    let form = match (old.form(), new.form()) {
        (Form::Null, form) | (form, Form::Null) => form,
        (was, is) if was == is => is,
        _ => {
            let removed = Set {
                member: false,
                ..paths(schema, typed, old)
            };
            return Changes {
                written: paths(schema, typed, new),
                removed,
            };
        }
    };
    let has_parts = !(old.is_empty() && new.is_empty());
    match relation(schema, typed.0, typed.1, form) {
        Relation::Fields(others) if has_parts => compare_fields(schema, typed.0, others, old, new),
        _ if old.equal(new) => Changes::default(),
        Relation::Items(item, list) if has_parts => compare_items(schema, item, list, old, new),
        _ => Changes {
            written: Set::leaf(),
            removed: Set::default(),
        },
    }
}

fn compare_fields<'a>(
    schema: &Schema,
    of: TypeId,
    others: Option<TypeId>,
    old: TypedValue<'a>,
    new: TypedValue<'a>,
) -> Changes<'a> {
    let mut changes = Changes::default();
    let mut in_old = Finder::new(old);
    let mut shared = 0;
    for at in new.tree.members(new.at) {
        let is = TypedValue { at, ..new };
        let was = in_old.find(is);
        shared += usize::from(was.is_some());
        if !was.is_some_and(|was| old.tree.has_same_text(was.at, new.tree, at))
            && let Some(typed) = field_type(schema, of, others, is)
        {
            let element = Element::field(new.tree.key(at));
            match was {
                Some(was) => changes.push(element, compare(schema, typed, was, is)),
                None => changes.written.push(element, paths(schema, typed, is)),
            }
        }
    }
    if shared < old.tree.len(old.at) {
        let mut in_new = Finder::new(new);
        for (name, was) in old.fields() {
            if in_new.find(was).is_none()
                && let Some(typed) = field_type(schema, of, others, was)
            {
                changes
                    .removed
                    .push(Element::field(name), paths(schema, typed, was));
            }
        }
    }
    changes.written.sort();
    changes.removed.sort();
    changes
}

fn compare_items<'a>(
    schema: &Schema,
    item: TypeId,
    list: &ListKind,
    old: TypedValue<'a>,
    new: TypedValue<'a>,
) -> Changes<'a> {
    let mut changes = Changes::default();
    if old.is_empty() {
        changes.written = item_paths(schema, item, list, new);
        return changes;
    }
    let [old, new] = [old, new].map(|value| {
        let keyed = value
            .items()
            .filter_map(|value| Some((element(schema, item, list, value)?, value)));
        let mut keyed: Vec<Keyed<'a>> = keyed.collect();
        keyed.sort_by(|a, b| a.0.cmp(&b.0));
        keyed
    });
    let (mut old, mut new) = (&old[..], &new[..]);
    while let Some(key) = old
        .first()
        .into_iter()
        .chain(new.first())
        .map(|(key, _)| key)
        .min()
    {
        let count = |items: &[Keyed<'_>]| items.iter().take_while(|item| item.0 == *key).count();
        let (was, is);
        ((was, old), (is, new)) = (old.split_at(count(old)), new.split_at(count(new)));
        if was.len() == is.len() && was.iter().zip(is).all(|(was, is)| was.1.equal(is.1)) {
            continue;
        }
        // Items that share a key are owned together.
        let all = |items: &[Keyed<'a>]| match items {
            [] => Set::default(),
            [(_, only)] => paths(schema, (item, false), *only),
            _ => Set::leaf(),
        };
        let inner = match (was, is) {
            ([(_, was)], [(_, is)]) => compare(schema, (item, false), *was, *is),
            _ => Changes {
                written: all(is),
                removed: all(was),
            },
        };
        changes.push(key.clone(), inner);
    }
    changes
}

/// Returns all paths of a value, its own included.
fn paths<'a>(schema: &Schema, (of, granular): Typed, value: TypedValue<'a>) -> Set<'a> {
    let mut set = Set::leaf();
    match relation(schema, of, granular, value.form()) {
        Relation::Leaf => {}
        Relation::Fields(others) => {
            set.children.reserve_exact(value.tree.len(value.at));
            for (name, child) in value.fields() {
                let typed = (!child.is_empty()).then(|| field_type(schema, of, others, child));
                let inner = typed
                    .flatten()
                    .map_or_else(Set::leaf, |typed| paths(schema, typed, child));
                set.children.push((Element::field(name), inner));
            }
            set.sort();
        }
        Relation::Items(item, list) => {
            set.children = item_paths(schema, item, list, value).children;
        }
    }
    set
}

fn item_paths<'a>(
    schema: &Schema,
    item: TypeId,
    list: &ListKind,
    value: TypedValue<'a>,
) -> Set<'a> {
    let mut set = Set::default();
    set.children.reserve_exact(value.tree.len(value.at));
    for child in value.items() {
        if let Some(key) = element(schema, item, list, child) {
            set.children
                .push((key, paths(schema, (item, false), child)));
        }
    }
    set.sort();
    set.children.dedup_by(|later, first| {
        let is_duplicate = later.0 == first.0;
        if is_duplicate {
            first.1 = Set::leaf();
        }
        is_duplicate
    });
    set
}

/// Finds the fields of an object, fastest in their own order.
struct Finder<'a> {
    object: TypedValue<'a>,
    expected: Option<NodeId>,
    index: Option<FieldIndex>,
}

impl<'a> Finder<'a> {
    fn new(object: TypedValue<'a>) -> Self {
        Self {
            object,
            expected: object.tree.members(object.at).next(),
            index: None,
        }
    }

    /// Returns the field with the name of another object's field.
    fn find(&mut self, like: TypedValue<'_>) -> Option<TypedValue<'a>> {
        let TypedValue { tree, at } = self.object;
        let at = match self.expected {
            Some(expected) if tree.same_key(expected, like.tree, like.at) => expected,
            _ => self
                .index
                .get_or_insert_with(|| FieldIndex::new(tree, at))
                .get(tree, like.tree.key(like.at))?,
        };
        self.expected = tree.next(at);
        Some(TypedValue { tree, at })
    }
}
