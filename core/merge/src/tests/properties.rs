//! Random edits of random values by older types, checked against the same edits by the newest.
//!
//! The newest type marks each node in its field `x`, which no older one reads. An edit is applied
//! to the marked tree, so the test knows where each mark belongs afterwards.

use crate::{Edit, Error, reencode};
use fastrand::Rng;
use serde::{Deserialize, Serialize, de::DeserializeOwned};
use serde_json::Value;
use std::collections::BTreeMap;

const SEEDS: u64 = 200;

#[derive(Clone, Debug, Default, Serialize, Deserialize)]
struct Newest {
    #[serde(skip_serializing_if = "Option::is_none")]
    x: Option<u32>,
    #[serde(skip_serializing_if = "Option::is_none")]
    name: Option<u32>,
    /// It is unique. An edit that removes a node and adds an equal one has no effect to observe.
    serial: u32,
    level: u32,
    #[serde(skip_serializing_if = "Option::is_none")]
    note: Option<u32>,
    left: Vec<Newest>,
    right: Vec<Newest>,
    map: BTreeMap<u32, Newest>,
}

/// A version that reads all but the marks.
#[derive(Serialize, Deserialize)]
struct Unmarked {
    name: Option<u32>,
    serial: u32,
    level: u32,
    note: Option<u32>,
    left: Vec<Unmarked>,
    right: Vec<Unmarked>,
    map: BTreeMap<u32, Unmarked>,
}

/// A version without keys, which omits what is empty and writes another name.
#[derive(Default, Serialize, Deserialize)]
#[serde(default)]
struct Keyless {
    serial: u32,
    #[serde(skip_serializing_if = "super::is_default")]
    level: u32,
    #[serde(skip_serializing_if = "Option::is_none")]
    note: Option<u32>,
    #[serde(skip_serializing_if = "Vec::is_empty")]
    left: Vec<Keyless>,
    #[serde(rename = "later", alias = "right")]
    right: Vec<Keyless>,
    #[serde(skip_serializing_if = "BTreeMap::is_empty")]
    map: BTreeMap<u32, Keyless>,
}

/// A version that keeps one list sorted.
#[derive(PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
struct Sorted {
    level: u32,
    serial: u32,
    name: Option<u32>,
    note: Option<u32>,
    left: std::collections::BTreeSet<Sorted>,
    right: Vec<Sorted>,
    map: BTreeMap<u32, Sorted>,
}

struct Draw {
    rng: Rng,
    count: u32,
}

impl Draw {
    fn next(&mut self) -> u32 {
        self.count += 1;
        self.count
    }

    fn node(&mut self, depth: u32, is_stored: bool) -> Newest {
        let serial = self.next();
        let mut children = |max: u32| {
            let count = self.rng.u32(0..=if depth == 0 { 0 } else { max });
            Vec::from_iter((0..count).map(|_| self.node(depth - 1, is_stored)))
        };
        let (left, right, entries) = (children(3), children(2), children(1));
        Newest {
            x: (is_stored && self.rng.bool()).then_some(serial),
            name: self.rng.bool().then_some(serial),
            serial,
            level: self.rng.u32(0..2),
            note: None,
            left,
            right,
            map: entries.into_iter().map(|it| (it.serial, it)).collect(),
        }
    }

    /// Edits a random node, and returns whether the rule must accept that whatever the marks are.
    fn edit(&mut self, node: &mut Newest) -> bool {
        let is_inner = self.rng.u8(0..3) == 0;
        if is_inner && let Some(child) = node.left.iter_mut().chain(node.map.values_mut()).last() {
            self.edit(child);
            return false;
        }

        let at = self.rng.usize(0..=node.left.len());
        let has_item = at < node.left.len();
        match self.rng.u8(0..10) {
            0 => node.level += 1,
            1 => self.rng.shuffle(&mut node.right),
            2 => node.left.insert(at, self.node(0, false)),
            3 if has_item => drop(node.left.remove(at)),
            4 if has_item => node.left[at].note = node.left[at].note.or(Some(1)),
            kind if has_item => {
                match kind {
                    5 => node.left[at].level += 1,
                    6 => node.left[at] = self.node(0, false),
                    7 => node.right.push(node.left.remove(at)),
                    8 => drop(node.map.insert(self.next(), node.left.remove(at))),
                    _ => node.left.extend(node.map.pop_first().map(|(_, it)| it)),
                }
                return false;
            }
            _ => {}
        }
        true
    }
}

/// Returns the mark of each node, by its serial number.
fn marks(value: &Value, found: &mut BTreeMap<u64, Option<u64>>) {
    if let Some(serial) = value["serial"].as_u64() {
        found.insert(serial, value["x"].as_u64());
    }
    match value {
        Value::Array(items) => items.iter().for_each(|item| marks(item, found)),
        Value::Object(fields) => fields.values().for_each(|field| marks(field, found)),
        _ => {}
    }
}

fn marks_of(json: &str) -> BTreeMap<u64, Option<u64>> {
    let mut found = BTreeMap::new();
    marks(&serde_json::from_str(json).unwrap(), &mut found);
    found
}

fn check<T: Serialize + DeserializeOwned>() {
    let mut accepted_with_marks = 0;
    let mut refused = 0;
    for seed in 0..SEEDS {
        let rng = Rng::with_seed(seed);
        let mut draw = Draw { rng, count: 0 };
        let depth = if seed % 8 == 0 { 2 } else { 1 };
        let mut tree = draw.node(depth, true);
        let stored = serde_json::to_string(&tree).unwrap();
        let edits = draw.rng.u8(1..=3);
        let is_safe = Vec::from_iter((0..edits).map(|_| draw.edit(&mut tree))) == [true];
        let edited = serde_json::to_string(&tree).unwrap();

        let [before, after] = [&stored, &edited].map(|text| reencode::<T>(text).unwrap());
        let edit = Edit::new(&stored, &before, &after, &reencode::<T>);
        let result = if draw.rng.bool() {
            edit.update().map(|updated| updated.json)
        } else {
            edit.patch()
        };

        let case = format!("seed {seed}: {stored} to {edited}");
        match result {
            Ok(merged) => {
                assert_eq!(marks_of(&merged), marks_of(&edited), "{case}");
                assert_eq!(reencode::<T>(&merged), Some(after), "{case}");
                accepted_with_marks += u64::from(merged.contains("\"x\""));
            }
            Err(error) => {
                assert!(matches!(error, Error::Ambiguous { .. }), "{case}: {error}");
                assert!(!is_safe, "{case}: {error}");
                refused += 1;
            }
        }
    }
    assert!(accepted_with_marks > SEEDS / 3 && refused > SEEDS / 40);
}

#[test]
fn no_unknown_field_changes_or_loses_its_owner_if_the_type_has_keys() {
    check::<Unmarked>();
}

#[test]
fn no_unknown_field_changes_or_loses_its_owner_if_the_type_omits_and_renames() {
    check::<Keyless>();
}

#[test]
fn no_unknown_field_changes_or_loses_its_owner_if_the_type_sorts() {
    check::<Sorted>();
}
