//! A short description of the differences between two end states.

use super::end_state::Objects;
use serde_json::Value;
use std::collections::BTreeSet;

const MAX_LINES: usize = 12;
/// The number of characters that are shown on each side of the first difference in a value.
const CONTEXT_CHARS: usize = 60;

/// Returns one line for each object that is missing or added, and for each field that differs.
pub(super) fn objects(left: &Objects, right: &Objects) -> Vec<String> {
    let mut lines = vec![];
    for key in left.keys().chain(right.keys()).collect::<BTreeSet<_>>() {
        let [left, right] = [left, right].map(|all| all.get(key).map_or(&[][..], Vec::as_slice));
        match (left.len(), right.len()) {
            (1, 0) => lines.push(format!("{key}: exists -> absent")),
            (0, 1) => lines.push(format!("{key}: absent -> exists")),
            (before, after) if before != after => {
                lines.push(format!("{key}: {before} -> {after} objects"));
            }
            _ => {
                let (mut missing, mut added) = (vec![], right.iter().collect::<Vec<_>>());
                for object in left {
                    match added.iter().position(|other| *other == object) {
                        Some(index) => drop(added.remove(index)),
                        None => missing.push(object),
                    }
                }
                for (left, right) in missing.into_iter().zip(added) {
                    fields(&format!("{key}: "), Some(left), Some(right), &mut lines);
                }
            }
        }
    }
    lines
}

/// Adds the differences below `path`, which ends in a JSON pointer.
fn fields(path: &str, left: Option<&Value>, right: Option<&Value>, lines: &mut Vec<String>) {
    match (left, right) {
        _ if left == right => {}
        (Some(Value::Object(left)), Some(Value::Object(right))) => {
            for key in left.keys().chain(right.keys()).collect::<BTreeSet<_>>() {
                let path = format!("{path}/{}", key.replace('~', "~0").replace('/', "~1"));
                fields(&path, left.get(key), right.get(key), lines);
            }
        }
        (Some(Value::Array(left)), Some(Value::Array(right))) if left.len() == right.len() => {
            for (index, (left, right)) in left.iter().zip(right).enumerate() {
                fields(&format!("{path}/{index}"), Some(left), Some(right), lines);
            }
        }
        _ => {
            let [left, right] = [left, right].map(|v| v.map_or("absent".into(), Value::to_string));
            lines.push(format!("{path}: {}", texts(&left, &right)));
        }
    }
}

/// Shows two texts around their first difference.
pub(super) fn texts(left: &str, right: &str) -> String {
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
pub(crate) fn shorten(mut lines: Vec<String>) -> String {
    if lines.len() > MAX_LINES {
        let more = lines.split_off(MAX_LINES).len();
        lines.push(format!("and {more} more"));
    }
    format!("  {}", lines.join("\n  "))
}
