//! Finds out which stored fields a type reads, by decoding variations of the stored text.
//!
//! Serde does not reveal aliases or skipped fields. But a type that reads a field decodes to
//! another value without it, or rejects it when it occurs twice.

use super::{Fields, fields_of, items_of, object};
use serde_json::Value;
use std::{
    cell::{Cell, OnceCell, RefCell},
    collections::BTreeMap,
};

/// The bytes that all probes of one write may decode. Further fields count as unknown.
const MAX_DECODED_BYTES: usize = 64 << 20;
/// The same for the pairing of items, which must not use up the bytes for fields.
const MAX_PAIRING_BYTES: usize = 16 << 20;

/// Returns what the type makes of a text, or `None` if it does not decode.
pub(super) type Meaning<'a> = &'a dyn Fn(&str) -> Option<Value>;

/// Each `part` that a method takes must be a slice of the stored text.
pub(super) struct Probe<'a> {
    stored: &'a str,
    meaning: Meaning<'a>,
    /// The meaning of the stored text, unless it varies, as with a default that reads a clock.
    original: OnceCell<Option<Value>>,
    decoded_bytes: Cell<usize>,
    pairing_bytes: Cell<usize>,
    /// Whether the lists at each path are sets.
    sets: RefCell<BTreeMap<String, bool>>,
}

impl<'a> Probe<'a> {
    pub(super) fn new(stored: &'a str, meaning: Meaning<'a>) -> Self {
        Self {
            stored,
            meaning,
            original: OnceCell::new(),
            decoded_bytes: Cell::new(0),
            pairing_bytes: Cell::new(0),
            sets: RefCell::default(),
        }
    }

    /// Returns whether the type reads the field `name` of the object `part`.
    pub(super) fn reads(&self, part: &str, fields: &Fields, name: &str) -> bool {
        self.can_tell()
            && !(self.is_same(part, &respelled(fields, name, &[]))
                && self.is_same(part, &respelled(fields, name, &[name, name])))
    }

    /// Returns whether a field that the type reads as `name` is the one that it writes as `other`.
    pub(super) fn is_alias(&self, part: &str, fields: &Fields, name: &str, other: &str) -> bool {
        let is_same_as = |names: &[&str]| self.is_same(part, &respelled(fields, name, names));
        // A default value means the same under any name, but collides only with its own.
        is_same_as(&[other]) && !(is_same_as(&[]) && is_same_as(&[name, other]))
    }

    /// Returns whether the field `name` with `value` means the same as its absence.
    pub(super) fn is_default(&self, part: &str, fields: &Fields, name: &str, value: &str) -> bool {
        if !self.can_tell() {
            return false;
        }
        let mut fields = fields.clone();
        fields.insert(name.to_owned(), value);
        let absent = self.meaning_with(part, &respelled(&fields, name, &[]));
        absent.is_some() && absent == self.meaning_with(part, &object(fields))
    }

    /// Returns whether `part`, which the type writes as `known`, has a field that it does not read.
    pub(super) fn has_unknown(&self, part: &str, known: &str) -> bool {
        if part == known {
            return false;
        }
        if let Some(items) = items_of(part) {
            let known = items_of(known)
                .unwrap_or_default()
                .into_iter()
                .chain(std::iter::repeat(""));
            return items
                .iter()
                .zip(known)
                .any(|(item, known)| self.has_unknown(item, known));
        }

        let fields = fields_of(part).unwrap_or_default();
        let known = fields_of(known).unwrap_or_default();
        fields.iter().any(|(name, value)| match known.get(name) {
            Some(known) => self.has_unknown(value, known),
            None => !self.reads(part, &fields, name) || self.has_unknown(value, ""),
        })
    }

    /// Returns whether the type writes the item `part` as `known`, or `None` if that is unclear.
    pub(super) fn is_written_as(&self, part: &str, known: &str) -> Option<bool> {
        let spent = self.pairing_bytes.get();
        if spent >= MAX_PAIRING_BYTES {
            return None;
        }
        self.pairing_bytes.set(spent + self.stored.len());
        let original = self.original().as_ref()?;
        Some((self.meaning)(&self.replaced(part, known))? == *original)
    }

    /// Returns whether the type drops a repeated item of the list at `path`, which has `items`.
    pub(super) fn is_set(&self, path: &str, items: &[&str]) -> bool {
        let Some(first) = items.first() else {
            return false;
        };
        if let Some(known) = self.sets.borrow().get(path) {
            return *known;
        }

        // Sizes are compared, because a default that reads a clock changes the values.
        let size_of = |text: &str| (self.meaning)(text).as_ref().map(size);
        let repeated = size_of(&self.replaced(first, &format!("{first},{first}")));
        let is_set = repeated.is_some() && repeated == size_of(self.stored);
        self.sets.borrow_mut().insert(path.to_owned(), is_set);
        is_set
    }

    fn can_tell(&self) -> bool {
        self.decoded_bytes.get() < MAX_DECODED_BYTES && self.original().is_some()
    }

    fn original(&self) -> &Option<Value> {
        self.original.get_or_init(|| {
            let first = (self.meaning)(self.stored)?;
            (self.meaning)(self.stored).filter(|second| *second == first)
        })
    }

    fn is_same(&self, part: &str, replacement: &str) -> bool {
        self.meaning_with(part, replacement) == *self.original()
    }

    fn meaning_with(&self, part: &str, replacement: &str) -> Option<Value> {
        let text = self.replaced(part, replacement);
        self.decoded_bytes
            .set(self.decoded_bytes.get() + text.len());
        (self.meaning)(&text)
    }

    fn replaced(&self, part: &str, replacement: &str) -> String {
        let start = part.as_ptr().addr() - self.stored.as_ptr().addr();
        let mut text = self.stored.to_owned();
        text.replace_range(start..start + part.len(), replacement);
        text
    }
}

/// Returns the object with the value of `name` under each of `names` instead.
fn respelled(fields: &Fields, name: &str, names: &[&str]) -> String {
    let others = fields.iter().map(|(own, value)| (own.as_str(), *value));
    let others = others.filter(|(own, _)| *own != name);
    object(others.chain(names.iter().map(|new| (*new, fields[name]))))
}

/// Returns the number of values in `value`, itself included.
fn size(value: &Value) -> usize {
    match value {
        Value::Array(items) => 1 + items.iter().map(size).sum::<usize>(),
        Value::Object(fields) => 1 + fields.values().map(size).sum::<usize>(),
        _ => 1,
    }
}
