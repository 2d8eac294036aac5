//! Finds out how a type treats a stored value, by decoding variations of it.
//!
//! A variation leaves out what is large and far from that value, wherever the type accepts that.
//! The cost for a whole list therefore grows with its length, and not with the square.

use crate::json::{Fields, Json, entry};
use serde::{Serialize, de::DeserializeOwned};
use std::{
    cell::Cell,
    panic::{AssertUnwindSafe, catch_unwind},
};

/// The bytes that all probes of one edit may decode.
const MAX_DECODED_BYTES: usize = 256 << 20;
/// The cost of one comparison of two values, in those bytes.
const COMPARISON_BYTES: usize = 16;
/// An object with more fields is first tried as a map, whose entries do not need each other.
const MAX_STRUCT_FIELDS: usize = 32;
/// A larger neighbor is abridged.
const MAX_NEIGHBOR_BYTES: usize = 512;
/// A value that hardly any type accepts.
const MALFORMED: &str = "[[null]]";

/// A function that decodes JSON as a type and encodes it again, or returns `None` if it does not
/// decode.
pub type Reencode<'a> = &'a dyn Fn(&str) -> Option<String>;

/// Decodes `json` as a `T` and encodes it again. It is the usual [`Reencode`].
pub fn reencode<T: Serialize + DeserializeOwned>(json: &str) -> Option<String> {
    serde_json::to_string(&serde_json::from_str::<T>(json).ok()?).ok()
}

/// The type, and the count of what it has decoded.
pub(crate) struct Probe<'a> {
    /// Without it, no variation decodes, so every field that is not written counts as unknown.
    reencode: Option<Reencode<'a>>,
    decoded_bytes: Cell<usize>,
}

/// A document with a hole for one value.
#[derive(Clone)]
pub(crate) struct Place<'a> {
    probe: &'a Probe<'a>,
    prefix: String,
    suffix: String,
    /// The path to the value in the type's encoding of the document.
    address: Vec<Step>,
}

#[derive(Clone)]
enum Step {
    Field(String),
    Item(usize),
}

/// An object with a hole for one of its stored fields.
pub(crate) struct FieldPlace<'a, 'b> {
    object: &'b Place<'a>,
    neighbors: Vec<String>,
    name: &'b str,
    value: String,
}

impl<'a> Probe<'a> {
    pub(crate) fn new(reencode: Option<Reencode<'a>>) -> Self {
        Self {
            reencode,
            decoded_bytes: Cell::new(0),
        }
    }

    pub(crate) fn root(&'a self) -> Place<'a> {
        Place {
            probe: self,
            prefix: String::new(),
            suffix: String::new(),
            address: vec![],
        }
    }

    /// Returns whether the bound is reached, after which no result can be trusted.
    pub(crate) fn is_exhausted(&self) -> bool {
        self.decoded_bytes.get() > MAX_DECODED_BYTES
    }

    /// Counts one comparison, and returns whether it is within the bound.
    pub(crate) fn may_compare(&self) -> bool {
        self.decoded_bytes.update(|bytes| bytes + COMPARISON_BYTES);
        !self.is_exhausted()
    }

    fn usable(&self) -> Option<Reencode<'a>> {
        self.reencode.filter(|_| !self.is_exhausted())
    }
}

impl<'a> Place<'a> {
    /// Returns the place of the item `at` of `items`, which are stored here.
    pub(crate) fn item(&self, items: &[Json], at: usize) -> Self {
        if self.probe.usable().is_none() || self.decodes(&format!("[{}]", items[at])) {
            return self.inner("[", "]", Step::Item(0));
        }
        let earlier = String::from_iter(items[..at].iter().map(|item| format!("{item},")));
        let later = String::from_iter(items[at + 1..].iter().map(|item| format!(",{item}")));
        self.inner(&format!("[{earlier}"), &format!("{later}]"), Step::Item(at))
    }

    /// Returns the place of the field `name` of `fields`, which are stored here.
    pub(crate) fn field<'b>(&'b self, fields: &Fields, name: &'b str) -> FieldPlace<'a, 'b> {
        let neighbors = || fields.iter().filter(|(other, _)| *other != name);
        let mut place = FieldPlace {
            object: self,
            neighbors: vec![],
            name,
            value: fields[name].to_string(),
        };
        if self.probe.usable().is_none() {
            return place;
        }

        let small = if fields.len() > MAX_STRUCT_FIELDS {
            0
        } else {
            fields.len()
        };
        for kept_fields in [1, MAX_STRUCT_FIELDS] {
            let abridged = |(name, value): (&String, _)| entry(name, abridged(value, kept_fields));
            place.neighbors = neighbors().take(small).map(abridged).collect();
            if self.decodes(&place.with(&[name])) {
                return place;
            }
        }
        place.neighbors = Vec::from_iter(neighbors().map(|(name, value)| entry(name, value)));
        place
    }

    /// Returns how the type writes `value` here, or `None` if it rejects or omits it.
    pub(crate) fn encode(&self, value: &str) -> Option<Json> {
        let mut part = Json::parse(&self.reencode(value)?);
        for step in &self.address {
            part = match (part, step) {
                (Json::Object(mut fields), Step::Field(name)) => fields.swap_remove(name)?,
                (Json::Array(items), Step::Item(at)) => items.into_iter().nth(*at)?,
                _ => return None,
            };
        }
        Some(part)
    }

    /// Returns whether the type makes something else of `b` than of `a`.
    pub(crate) fn differs(&self, a: &str, b: &str) -> bool {
        let meaning = |value| Some(Json::parse(&self.reencode(value)?).unordered_key());
        match (meaning(a), meaning(b)) {
            // A default that reads a clock makes even one text differ from itself.
            (Some(first), Some(second)) => first != second && meaning(a) == Some(first),
            (first, second) => first.is_some() != second.is_some(),
        }
    }

    /// Returns whether `a` and `b` differ at most in the order of sets.
    pub(crate) fn is_same(&self, a: &Json, b: &Json) -> bool {
        // JSON does not show which arrays are sets, but only a set drops repeated items.
        let known = |value: &Json| Some(self.encode(&value.to_string())?.unordered_key());
        a.unordered_key() == b.unordered_key()
            && known(a).is_some_and(|of_a| known(&join_reordered(a, b)) == Some(of_a))
    }

    /// Returns whether the type drops a repeated item of `items` here.
    pub(crate) fn is_set(&self, items: &[Json]) -> bool {
        let repeated = Json::Array([items, items].concat());
        let known = self.encode(&repeated.to_string());
        known.is_some_and(|known| known.items().len() < 2 * items.len())
    }

    fn decodes(&self, value: &str) -> bool {
        self.reencode(value).is_some()
    }

    fn reencode(&self, value: &str) -> Option<String> {
        let reencode = self.probe.usable()?;
        let text = [&self.prefix, value, &self.suffix].concat();
        self.probe.decoded_bytes.update(|bytes| bytes + text.len());

        // A hand-written decoder may panic at a variation.
        catch_unwind(AssertUnwindSafe(|| reencode(&text))).ok()?
    }

    fn inner(&self, prefix: &str, suffix: &str, step: Step) -> Self {
        // Without this, a large document would still be copied for each of its values.
        let outer = if self.probe.usable().is_none() {
            &self.probe.root()
        } else {
            self
        };
        Self {
            probe: self.probe,
            prefix: [&outer.prefix, prefix].concat(),
            suffix: [suffix, &outer.suffix].concat(),
            address: [&outer.address[..], &[step]].concat(),
        }
    }
}

impl<'a> FieldPlace<'a, '_> {
    /// Returns the place of the field's value, which the type writes as `written_name`.
    pub(crate) fn value(&self, written_name: &str) -> Place<'a> {
        let neighbors = String::from_iter(self.neighbors.iter().map(|it| format!("{it},")));
        let prefix = format!("{{{neighbors}{}", entry(self.name, ""));
        self.object
            .inner(&prefix, "}", Step::Field(written_name.to_owned()))
    }

    /// Returns whether the type reads the field. If so, a malformed repetition has an effect.
    pub(crate) fn is_read(&self) -> bool {
        let repeated = [entry(self.name, &self.value), entry(self.name, MALFORMED)];
        self.object
            .differs(&self.with(&[self.name]), &self.with_entries(repeated))
    }

    /// Returns the name under which the type writes the field, among those that `is_candidate`.
    pub(crate) fn written_name(&self, is_candidate: impl Fn(&str) -> bool) -> Option<String> {
        let Some(Json::Object(written)) = self.object.encode(&self.with(&[self.name])) else {
            return None;
        };
        let without = self.object.encode(&self.with(&[]));

        // A map writes the entry only if it has read it. A struct rejects a field beside its alias.
        let is_caused = |other: &str| without.as_ref().is_some_and(|it| it.get(other).is_none());
        let is_exclusive = |other: &str| !self.object.decodes(&self.with(&[self.name, other]));
        written.into_keys().find(|other| {
            is_candidate(other)
                && self.object.decodes(&self.with(&[other]))
                && (is_caused(other) || is_exclusive(other))
        })
    }

    /// Returns whether an empty object in this field means the same as its absence.
    pub(crate) fn is_empty_by_default(&self, written_name: &str) -> bool {
        let known = |object: String| Some(self.object.encode(&object)?.get(written_name).cloned());
        known(self.with(&[])).is_some_and(|absent| {
            known(self.with_entries([entry(self.name, "{}")])) == Some(absent)
        })
    }

    /// Returns whether the field has a default value, and is neither an option nor a map's entry.
    pub(crate) fn has_default(&self) -> bool {
        self.object.decodes(&self.with(&[]))
            && !self
                .object
                .decodes(&self.with_entries([entry(self.name, "null")]))
            && !self.object.decodes(&self.with(&[self.name, self.name]))
    }

    /// Returns the object with the field's value under each of `names`.
    fn with(&self, names: &[&str]) -> String {
        self.with_entries(names.iter().map(|name| entry(name, &self.value)))
    }

    fn with_entries(&self, entries: impl IntoIterator<Item = String>) -> String {
        let entries = Vec::from_iter(self.neighbors.iter().cloned().chain(entries));
        format!("{{{}}}", entries.join(","))
    }
}

/// Returns `value` without the most of each large string, array and object.
fn abridged(value: &Json, kept_fields: usize) -> Json {
    match value {
        _ if value.bytes() <= MAX_NEIGHBOR_BYTES => value.clone(),
        Json::Object(fields) => {
            let fields = fields.iter().take(kept_fields);
            let fields = fields.map(|(name, value)| (name.clone(), abridged(value, kept_fields)));
            Json::Object(fields.collect())
        }
        Json::Array(items) => Json::Array(vec![abridged(&items[0], kept_fields)]),
        Json::Scalar(_) => Json::parse(r#""""#),
    }
}

/// Concatenates the arrays that differ in order between two otherwise equal values.
fn join_reordered(a: &Json, b: &Json) -> Json {
    match (a, b) {
        (Json::Array(a), Json::Array(b)) => {
            let keys = |items: &[Json]| Vec::from_iter(items.iter().map(Json::unordered_key));
            if keys(a) == keys(b) {
                Json::Array(a.iter().zip(b).map(|(a, b)| join_reordered(a, b)).collect())
            } else {
                Json::Array([&a[..], b].concat())
            }
        }
        (Json::Object(a), Json::Object(b)) => {
            let joined = a
                .iter()
                .map(|(name, a)| (name.clone(), join_reordered(a, &b[name])));
            Json::Object(joined.collect())
        }
        _ => a.clone(),
    }
}
