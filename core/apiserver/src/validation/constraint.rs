//! Constraints on bounds, uniqueness and change.

use super::{Errors, Field};
use luthier_object::schema::quantity;
use std::collections::BTreeSet;

impl Errors {
    /// Rejects a number below `min`. An absent one passes.
    pub(crate) fn at_least(&mut self, field: &Field<'_>, min: i64) {
        if field.number().is_some_and(|number| number < min) {
            self.invalid(field, format!("must be at least {min}"));
        }
    }

    /// Rejects a number above `max`. An absent one passes.
    pub(crate) fn at_most(&mut self, field: &Field<'_>, max: i64) {
        if field.number() > Some(max) {
            self.invalid(field, format!("must be at most {max}"));
        }
    }

    /// Rejects a list of more than `max` items.
    pub(crate) fn max_items(&mut self, list: &Field<'_>, max: usize) {
        if list.len() > max {
            self.too_many(list, max);
        }
    }

    /// Returns the items of a list. If it has more than `max`, rejects it and returns none.
    pub(crate) fn bounded<'a>(&mut self, list: &'a Field<'a>, max: usize) -> Vec<Field<'a>> {
        if list.len() > max {
            self.too_many(list, max);
            return Vec::new();
        }
        list.items().collect()
    }

    /// Rejects a string that is in `seen`, and adds it.
    pub(crate) fn unique(&mut self, field: &Field<'_>, seen: &mut BTreeSet<String>) {
        if !seen.insert(field.string()) {
            self.duplicate(field);
        }
    }

    /// Rejects an update that changes, adds or removes a field at one of the dotted `paths`.
    pub(crate) fn immutable(&mut self, new: &Field<'_>, old: Option<&Field<'_>>, paths: &[&str]) {
        let Some(old) = old else { return };
        for path in paths {
            let (new, old) = (new.dig(path), old.dig(path));
            if new.exists() != old.exists() || !new.same(&old) {
                self.invalid_as(&new, new.shown_or_null(), "field is immutable");
            }
        }
    }
}

impl Field<'_> {
    /// Returns a copy of the string; empty if there is none.
    pub(crate) fn string(&self) -> String {
        self.text().into_owned()
    }

    /// Returns a quantity in billionths.
    pub(crate) fn nano(&self) -> Option<i128> {
        quantity::parse(&self.present()?.text()).map(|amount| amount.nano())
    }

    /// Returns whether two objects are equal outside the `ignored` fields.
    pub(crate) fn same_except(&self, other: &Field<'_>, ignored: &[&str]) -> bool {
        let is_same = |name: &str| {
            ignored.contains(&name)
                || self.get(name).exists() == other.get(name).exists()
                    && self.get(name).same(&other.get(name))
        };
        self.entries()
            .chain(other.entries())
            .all(|(name, _)| is_same(name))
    }
}
