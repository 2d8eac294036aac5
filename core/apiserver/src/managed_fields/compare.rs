//! Computes the difference between two objects as sets of paths.

use super::set::{Element, Set};
use super::{Relation, TypedValue, element, field_type, relation};
use crate::schema::{Schema, TypeId};
use crate::tree::{FieldIndex, Kind as Form};

/// The paths that one object has and another has not, and those whose values differ.
#[derive(Debug, Default)]
pub(super) struct Changes<'a> {
    pub(super) added: Set<'a>,
    pub(super) modified: Set<'a>,
    pub(super) removed: Set<'a>,
}

impl<'a> Changes<'a> {
    /// Computes the changes from one object to another.
    pub(super) fn between(
        schema: &Schema,
        of: TypeId,
        old: TypedValue<'a>,
        new: TypedValue<'a>,
    ) -> Self {
        compare(schema, of, false, Some(old), Some(new))
    }

    pub(super) fn is_empty(&self) -> bool {
        self.added.is_empty() && self.modified.is_empty() && self.removed.is_empty()
    }

    pub(super) fn each(&mut self) -> [&mut Set<'a>; 3] {
        [&mut self.added, &mut self.modified, &mut self.removed]
    }

    fn push(&mut self, element: Element<'a>, inner: Changes<'a>) {
        let Changes {
            added,
            modified,
            removed,
        } = inner;
        let used = [&added, &modified, &removed].map(|set| !set.is_empty());
        match used {
            [false, false, false] => {}
            [true, false, false] => self.added.push(element, added),
            [false, true, false] => self.modified.push(element, modified),
            [false, false, true] => self.removed.push(element, removed),
            _ => {
                self.added.push(element.clone(), added);
                self.modified.push(element.clone(), modified);
                self.removed.push(element, removed);
            }
        }
    }
}

fn compare<'a>(
    schema: &Schema,
    of: TypeId,
    granular: bool,
    old: Option<TypedValue<'a>>,
    new: Option<TypedValue<'a>>,
) -> Changes<'a> {
    let mut changes = Changes::default();
    let form = |value: Option<TypedValue<'_>>| {
        value
            .map(TypedValue::form)
            .filter(|form| *form != Form::Null)
    };
    let both = match (form(old), form(new)) {
        // A value whose JSON type changed counts as a different value.
        (Some(old), Some(new)) if old != new => None,
        (old, new) => new.or(old),
    };
    let relation = both.map_or(Relation::Leaf, |form| relation(schema, of, granular, form));
    let empty = |value: Option<TypedValue<'_>>| value.is_none_or(TypedValue::is_empty);
    match relation {
        Relation::Fields(others) if !(empty(old) && empty(new)) => {
            let (in_old, in_new) = (lookup(old), lookup(new));
            for (name, was) in old.into_iter().flat_map(TypedValue::fields) {
                if let Some((of, granular)) = field_type(schema, of, others, name) {
                    let is = in_new(name);
                    changes.push(
                        Element::field(name),
                        compare(schema, of, granular, Some(was), is),
                    );
                }
            }
            for (name, is) in new.into_iter().flat_map(TypedValue::fields) {
                if let (Some((of, granular)), None) =
                    (field_type(schema, of, others, name), in_old(name))
                {
                    changes.push(
                        Element::field(name),
                        compare(schema, of, granular, None, Some(is)),
                    );
                }
            }
            changes.each().into_iter().for_each(Set::sort);
        }
        Relation::Items(item, list) if !(empty(old) && empty(new)) => {
            let keyed = |value: Option<TypedValue<'a>>| {
                let items = value.into_iter().flat_map(TypedValue::items);
                let keyed =
                    items.filter_map(|value| Some((element(schema, item, list, value)?, value)));
                let mut keyed: Vec<(Element<'a>, TypedValue<'a>)> = keyed.collect();
                keyed.sort_by(|a, b| a.0.cmp(&b.0));
                keyed
            };
            let (old, new) = (keyed(old), keyed(new));
            let (mut was, mut is) = (old.as_slice(), new.as_slice());
            while let Some((key, _)) = match (was.first(), is.first()) {
                (Some(a), Some(b)) => Some(if a.0 <= b.0 { a } else { b }),
                (a, b) => a.or(b),
            } {
                let was_same = was.partition_point(|(known, _)| known <= key);
                let is_same = is.partition_point(|(known, _)| known <= key);
                let inner = match (&was[..was_same], &is[..is_same]) {
                    ([], [(_, is)]) => compare(schema, item, false, None, Some(*is)),
                    ([(_, was)], []) => compare(schema, item, false, Some(*was), None),
                    ([(_, was)], [(_, is)]) => compare(schema, item, false, Some(*was), Some(*is)),
                    (was, is) => duplicates(was, is),
                };
                changes.push(key.clone(), inner);
                (was, is) = (&was[was_same..], &is[is_same..]);
            }
        }
        _ => {
            match (old, new) {
                (None, Some(_)) => changes.added.member = true,
                (Some(_), None) => changes.removed.member = true,
                (Some(old), Some(new)) if !old.equal(new) => changes.modified.member = true,
                _ => {}
            }
            return changes;
        }
    }
    changes.added.member |= old.is_none();
    changes.removed.member |= new.is_none();
    changes
}

/// Returns a function that finds the fields of a value.
fn lookup<'a>(value: Option<TypedValue<'a>>) -> impl Fn(&str) -> Option<TypedValue<'a>> {
    let indexed = value.map(|value| (value.tree, FieldIndex::new(value.tree, value.at)));
    move |name| {
        let (tree, index) = indexed.as_ref()?;
        index.get(tree, name).map(|at| TypedValue { tree, at })
    }
}

/// Handles list items with duplicate keys, which are owned together.
fn duplicates<'a>(
    was: &[(Element<'a>, TypedValue<'a>)],
    is: &[(Element<'a>, TypedValue<'a>)],
) -> Changes<'a> {
    let mut changes = Changes::default();
    let same = was.len() == is.len() && was.iter().zip(is).all(|(was, is)| was.1.equal(is.1));
    match (was.is_empty(), is.is_empty()) {
        _ if same => {}
        (true, _) => changes.added.member = true,
        (_, true) => changes.removed.member = true,
        _ => changes.modified.member = true,
    }
    changes
}
