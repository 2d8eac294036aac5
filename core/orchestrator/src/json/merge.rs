//! Applies a typed change to stored JSON, and keeps what the type does not know.

use super::{
    Fields, fields_of, items, items_of, object,
    probe::{Meaning, Probe},
};
use std::{
    collections::{BTreeMap, BTreeSet},
    fmt,
};

/// A change that would lose unknown fields, or give them to the wrong owner.
#[derive(Debug)]
pub(crate) enum MergeError {
    /// The items of the list at this path cannot be told apart.
    AmbiguousItems(String),
    /// The type reads the value at this path in one form, and writes it in another.
    Converted(String),
    /// With the unknown fields, the result would not decode to the new value.
    Incompatible,
}

/// Applies the change from `before` to `after` to `stored`. Unless it `trusts_places`, a list item
/// that changes beyond recognition in its place is ambiguous.
pub(crate) fn merge(
    stored: &str,
    before: &str,
    after: &str,
    meaning: Meaning,
    trusts_places: bool,
) -> Result<String, MergeError> {
    let mut merger = Merger::new(stored, meaning);
    merger.trusts_places = trusts_places;
    for resolves_aliases in [false, true] {
        merger.resolves_aliases = resolves_aliases;
        let merged = merger.value("$", stored, before, after)?;
        if merged == after || meaning(&merged) == meaning(after) {
            return Ok(merged);
        }
    }
    if merger.probe.has_unknown(stored, before) {
        return Err(MergeError::Incompatible);
    }
    Ok(after.to_owned())
}

/// Adds the fields to `stored` that only `known`, its encoding by the type, has.
#[cfg(feature = "fleet")]
pub(crate) fn with_defaults(stored: &str, known: &str) -> String {
    let merged = Merger::new(stored, &|_| None).value("$", stored, known, known);
    merged.unwrap_or_else(|_| stored.to_owned())
}

struct Merger<'a> {
    probe: Probe<'a>,
    trusts_places: bool,
    /// Aliases are rare and cost probes, so they are sought only after a merge has failed.
    resolves_aliases: bool,
    /// The roles of the fields by an object's path and names, which the items of a list share.
    roles: BTreeMap<String, BTreeMap<String, Role>>,
}

/// The role of a stored field that the type does not write.
#[derive(Clone)]
enum Role {
    Unknown,
    AliasOf(String),
    /// The type reads it, and then skips it or writes it in another form.
    Consumed,
}

impl<'a> Merger<'a> {
    fn new(stored: &'a str, meaning: Meaning<'a>) -> Self {
        Self {
            probe: Probe::new(stored, meaning),
            trusts_places: false,
            resolves_aliases: false,
            roles: BTreeMap::new(),
        }
    }

    fn value(
        &mut self,
        path: &str,
        stored: &str,
        before: &str,
        after: &str,
    ) -> Result<String, MergeError> {
        if stored == before {
            return Ok(after.to_owned());
        }
        let texts = [stored, before, after];
        if let [Some(fields), Some(before), Some(after)] = texts.map(fields_of) {
            return self.fields(path, stored, &fields, &before, &after);
        }
        if let [Some(stored), Some(before), Some(after)] = texts.map(items_of)
            && (stored.len() == before.len() || before != after)
        {
            match self.items(path, &stored, &before, &after) {
                // An unchanged list needs no pairing. It only goes without the type's defaults.
                Err(MergeError::AmbiguousItems(_)) if before == after => {}
                merged => return merged,
            }
        }
        if before == after {
            return Ok(stored.to_owned());
        }

        let is_converted = stored.trim_start().bytes().next() != before.bytes().next();
        if is_converted && after != "null" && self.probe.has_unknown(stored, "") {
            return Err(MergeError::Converted(path.to_owned()));
        }
        Ok(after.to_owned())
    }

    fn fields(
        &mut self,
        path: &str,
        part: &str,
        stored: &Fields,
        before: &Fields,
        after: &Fields,
    ) -> Result<String, MergeError> {
        let roles = self.roles(
            path,
            part,
            stored,
            before.keys().chain(after.keys()).collect(),
        );
        let mut merged = BTreeMap::from_iter(
            after
                .iter()
                .map(|(name, value)| (name, (*value).to_owned())),
        );

        for (stored_name, &value) in stored {
            let path = format!("{path}.{stored_name}");
            let name = match roles.get(stored_name) {
                Some(Role::AliasOf(name)) => name,
                Some(Role::Consumed) if !self.probe.has_unknown(value, "") => continue,
                _ => stored_name,
            };
            let kept = match (before.get(name), after.get(name)) {
                (None, None) => value.to_owned(),
                (Some(before), Some(after)) => self.value(&path, value, before, after)?,
                // A type may skip a struct whose known fields have their defaults.
                (None, Some(after)) if value.starts_with('{') => {
                    self.value(&path, value, "{}", after)?
                }
                (Some(before), None) if value.starts_with('{') && before.starts_with('{') => {
                    let rest = self.value(&path, value, before, "{}")?;
                    if rest == "{}" || !self.probe.is_default(part, stored, stored_name, &rest) {
                        continue;
                    }
                    rest
                }
                _ => continue,
            };
            merged.insert(name, kept);
        }
        Ok(object(merged))
    }

    fn roles(
        &mut self,
        path: &str,
        part: &str,
        stored: &Fields,
        written: BTreeSet<&String>,
    ) -> BTreeMap<String, Role> {
        if !self.resolves_aliases {
            return BTreeMap::new();
        }
        let role = |name: &str| {
            if !self.probe.reads(part, stored, name) {
                return Role::Unknown;
            }
            let mut missing = written
                .iter()
                .copied()
                .filter(|other| !stored.contains_key(*other));
            let alias = missing.find(|other| self.probe.is_alias(part, stored, name, other));
            alias.cloned().map_or(Role::Consumed, Role::AliasOf)
        };

        let unwritten = stored.keys().filter(|name| !written.contains(name));
        let roles = self
            .roles
            .entry(format!("{path} {:?} {written:?}", stored.keys()));
        roles
            .or_insert_with(|| unwritten.map(|name| (name.clone(), role(name))).collect())
            .clone()
    }

    fn items(
        &mut self,
        path: &str,
        stored: &[&str],
        before: &[&str],
        after: &[&str],
    ) -> Result<String, MergeError> {
        let is_encoding =
            |old: usize, new: usize| self.probe.is_written_as(stored[old], before[new]);
        let is_set = || self.probe.is_set(path, stored);
        let decoded = items::decoded(stored, before, is_encoding, is_set);
        let changed = items::changed(before, after, self.trusts_places);
        let source = |old: usize| decoded.origins[old].map(|at| stored[at]);

        let has_unknown = |old: &usize| {
            source(*old).is_some_and(|item| self.probe.has_unknown(item, before[*old]))
        };
        let are_confused = |twins: &Vec<usize>| {
            twins.iter().any(|old| source(*old) != source(twins[0]))
                && twins.iter().any(has_unknown)
        };
        let is_ambiguous = changed.doubtful.iter().any(has_unknown)
            || changed.twins.iter().any(are_confused)
            || decoded
                .doubtful
                .iter()
                .any(|at| self.probe.has_unknown(stored[*at], ""));
        if is_ambiguous && !after.is_empty() {
            return Err(MergeError::AmbiguousItems(path.to_owned()));
        }

        let path = format!("{path}[*]");
        let mut merged = vec![];
        for (&item, origin) in after.iter().zip(changed.origins) {
            merged.push(match origin.zip(origin.and_then(source)) {
                Some((old, stored)) => self.value(&path, stored, before[old], item)?,
                None => item.to_owned(),
            });
        }
        Ok(format!("[{}]", merged.join(",")))
    }
}

impl fmt::Display for MergeError {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("the stored value has fields that this program does not know, and ")?;
        match self {
            Self::AmbiguousItems(path) => write!(
                f,
                "it is unclear which items of {path} they now belong to; \
                 change, add and remove items in separate updates, keep the values that \
                 identify an item, or upgrade the program"
            ),
            Self::Converted(path) => write!(
                f,
                "it writes {path} in a form without them; upgrade the program"
            ),
            Self::Incompatible => {
                f.write_str("they would alter the new value; upgrade the program")
            }
        }
    }
}

impl std::error::Error for MergeError {}
