//! Finds the values that may extend another one, without comparing it with all of them.

use crate::json::Json;
use std::{
    collections::BTreeMap,
    hash::{DefaultHasher, Hash, Hasher},
};

/// The positions of some values, by each of their scalars and its path.
pub(crate) struct Index {
    all: Vec<usize>,
    holders: BTreeMap<u64, Vec<usize>>,
}

impl Index {
    pub(crate) fn new<'a>(values: impl IntoIterator<Item = (usize, &'a Json)>) -> Self {
        let mut all = vec![];
        let mut holders = BTreeMap::<u64, Vec<usize>>::new();
        for (at, value) in values {
            all.push(at);
            for_each_leaf(value, 0, &mut |leaf| {
                holders.entry(leaf).or_default().push(at);
            });
        }
        Self { all, holders }
    }

    /// Returns positions among which are those of all values that [extend](Json::extends) `value`.
    pub(crate) fn candidates(&self, value: &Json) -> &[usize] {
        let mut fewest = &self.all[..];
        for_each_leaf(value, 0, &mut |leaf| {
            let holders = self.holders.get(&leaf).map_or(&[][..], Vec::as_slice);
            if holders.len() < fewest.len() {
                fewest = holders;
            }
        });
        fewest
    }
}

/// Calls `visit` with a hash of each scalar but null, and of its path.
fn for_each_leaf(value: &Json, path: u64, visit: &mut dyn FnMut(u64)) {
    match value {
        Json::Object(fields) => {
            for (name, field) in fields {
                for_each_leaf(field, hash((path, name)), visit);
            }
        }
        Json::Array(items) => {
            for (at, item) in items.iter().enumerate() {
                for_each_leaf(item, hash((path, at)), visit);
            }
        }
        Json::Scalar(_) if value.is_null() => {}
        Json::Scalar(text) => visit(hash((path, text))),
    }
}

fn hash(value: impl Hash) -> u64 {
    let mut hasher = DefaultHasher::new();
    value.hash(&mut hasher);
    hasher.finish()
}
