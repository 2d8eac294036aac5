//! The differences between two end states.

use super::{end_state::Objects, variation::Place};
use serde_json::Value;
use std::collections::BTreeSet;

const MAX_LINES: usize = 12;
/// The number of characters that are shown on each side of the first difference in a value.
const CONTEXT_CHARS: usize = 60;

/// The name of the scenario's return value, in place of an object's.
pub(super) const RESULT: &str = "the scenario's result";

#[derive(Clone, Debug)]
pub(crate) struct Difference {
    /// The kind and path, such as `Pod default/web`.
    pub(crate) object: String,
    /// A JSON pointer, which is empty for the whole object.
    pub(crate) pointer: String,
    pub(crate) change: Change,
    /// The lines that differ, if both values are texts with equally many.
    pub(super) lines: Option<BTreeSet<usize>>,
    /// The line for a report.
    pub(super) text: String,
}

/// The way in which the second state departs from the first.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Change {
    Missing,
    Extra,
    Value,
}

impl Difference {
    /// Each result is given in its short form, and in one with a line for each value.
    pub(super) fn of_results(short: [String; 2], long: [String; 2]) -> Self {
        Self {
            object: RESULT.to_owned(),
            pointer: String::new(),
            change: Change::Value,
            lines: differing_lines(&long[0], &long[1]),
            text: format!("{RESULT}: {}", texts(&short[0], &short[1])),
        }
    }

    pub(crate) fn is_of_result(&self) -> bool {
        self.object == RESULT
    }

    pub(crate) fn kind(&self) -> &str {
        self.object.split(' ').next().unwrap_or_default()
    }

    pub(crate) fn name(&self) -> &str {
        self.object.rsplit([' ', '/']).next().unwrap_or_default()
    }

    /// Returns whether one of the two lies within the other.
    pub(crate) fn overlaps(&self, other: &Self) -> bool {
        self.object == other.object && overlap(&self.pointer, &other.pointer)
    }

    pub(super) fn place(&self) -> Place {
        (self.object.clone(), self.pointer.clone())
    }

    pub(super) fn parent(&self) -> Option<(&str, &str)> {
        Some((&self.object, self.pointer.rsplit_once('/')?.0))
    }
}

impl Change {
    fn of_counts(before: usize, after: usize) -> Self {
        if after < before {
            Self::Missing
        } else {
            Self::Extra
        }
    }
}

/// Returns whether two JSON pointers name the same field, or one a field inside the other's.
pub(crate) fn overlap(one: &str, other: &str) -> bool {
    one.split('/').zip(other.split('/')).all(|(a, b)| a == b)
}

/// Returns the pointer of the field `key` of the object at `pointer`.
pub(crate) fn below(pointer: &str, key: &str) -> String {
    format!("{pointer}/{}", key.replace('~', "~0").replace('/', "~1"))
}

/// Returns each object that is missing or added, and each field that differs.
pub(super) fn objects(left: &Objects, right: &Objects) -> Vec<Difference> {
    let mut found = vec![];
    for key in left.keys().chain(right.keys()).collect::<BTreeSet<_>>() {
        let [left, right] = [left, right].map(|all| all.get(key).map_or(&[][..], Vec::as_slice));
        let text = match (left.len(), right.len()) {
            (1, 0) => format!("{key}: exists -> absent"),
            (0, 1) => format!("{key}: absent -> exists"),
            (before, after) if before != after => format!("{key}: {before} -> {after} objects"),
            _ => {
                pairs(key, left, right, &mut found);
                continue;
            }
        };
        found.push(Difference {
            object: key.clone(),
            pointer: String::new(),
            change: Change::of_counts(left.len(), right.len()),
            lines: None,
            text,
        });
    }
    found
}

/// Compares equally many objects that share a key, each with the most similar one.
fn pairs(key: &str, left: &[Value], right: &[Value], found: &mut Vec<Difference>) {
    let mut missing = vec![];
    let mut added = Vec::from_iter(right);
    for object in left {
        match added.iter().position(|other| *other == object) {
            Some(index) => drop(added.remove(index)),
            None => missing.push(object),
        }
    }

    for object in missing {
        let compared = added.iter().map(|other| {
            let mut differences = vec![];
            fields(key, "", Some(object), Some(other), &mut differences);
            differences
        });
        if let Some((index, fewest)) = compared.enumerate().min_by_key(|(_, all)| all.len()) {
            added.remove(index);
            found.extend(fewest);
        }
    }
}

/// Adds the differences below `pointer`.
fn fields(
    object: &str,
    pointer: &str,
    left: Option<&Value>,
    right: Option<&Value>,
    found: &mut Vec<Difference>,
) {
    let change = match (left, right) {
        _ if left == right => return,
        (Some(Value::Object(left)), Some(Value::Object(right))) => {
            for key in left.keys().chain(right.keys()).collect::<BTreeSet<_>>() {
                fields(
                    object,
                    &below(pointer, key),
                    left.get(key),
                    right.get(key),
                    found,
                );
            }
            return;
        }
        (Some(Value::Array(left)), Some(Value::Array(right))) if left.len() == right.len() => {
            for (index, (left, right)) in left.iter().zip(right).enumerate() {
                fields(
                    object,
                    &format!("{pointer}/{index}"),
                    Some(left),
                    Some(right),
                    found,
                );
            }
            return;
        }
        (Some(Value::Array(left)), Some(Value::Array(right))) => {
            Change::of_counts(left.len(), right.len())
        }
        (None, _) => Change::Extra,
        (_, None) => Change::Missing,
        (_, Some(value)) if value == "" || value.is_null() => Change::Missing,
        _ => Change::Value,
    };

    let strings = left
        .and_then(Value::as_str)
        .zip(right.and_then(Value::as_str));
    let [left, right] = [left, right].map(|v| v.map_or("absent".into(), Value::to_string));
    found.push(Difference {
        object: object.to_owned(),
        pointer: pointer.to_owned(),
        change,
        lines: strings.and_then(|(left, right)| differing_lines(left, right)),
        text: format!("{object}: {pointer}: {}", texts(&left, &right)),
    });
}

fn differing_lines(left: &str, right: &str) -> Option<BTreeSet<usize>> {
    let pairs = left.lines().zip(right.lines()).enumerate();
    let differing = pairs.filter(|(_, (a, b))| a != b).map(|(index, _)| index);
    (left.lines().count() == right.lines().count()).then(|| differing.collect())
}

/// Shows two texts around their first difference.
fn texts(left: &str, right: &str) -> String {
    let common = left
        .chars()
        .zip(right.chars())
        .take_while(|(a, b)| a == b)
        .count();
    let start = common.saturating_sub(CONTEXT_CHARS);
    let [left, right] = [left, right].map(|text| {
        let mut chars = text.chars().skip(start);
        let shown: String = chars
            .by_ref()
            .take(common - start + CONTEXT_CHARS)
            .collect();
        let dots = |is_cut| if is_cut { "..." } else { "" };
        format!("{}{shown}{}", dots(start > 0), dots(chars.next().is_some()))
    });
    format!("{left} -> {right}")
}

/// Indents and joins the first lines.
pub(crate) fn shorten(differences: &[Difference]) -> String {
    let mut lines = Vec::from_iter(differences.iter().map(|found| found.text.clone()));
    if lines.len() > MAX_LINES {
        let more = lines.split_off(MAX_LINES).len();
        lines.push(format!("and {more} more"));
    }
    format!("  {}", lines.join("\n  "))
}
