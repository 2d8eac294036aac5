//! Comparisons with patterns: partial objects, and text with wildcards.
//!
//! Source: `IsSubset` in kuttl's `internal/utils/subset.go`.

use super::document::child_pointer;
use serde_json::Value;

const MAX_SHOWN_CHARS: usize = 200;

/// Describes the first field of `expected` that `actual` does not have. A mapping may have more
/// keys, but a list must have the same length and order.
pub(super) fn mismatch(expected: &Value, actual: &Value) -> Option<String> {
    mismatch_at("", expected, Some(actual))
}

fn mismatch_at(pointer: &str, expected: &Value, actual: Option<&Value>) -> Option<String> {
    let found = match (expected, actual) {
        (Value::Object(fields), Some(Value::Object(actual))) => {
            return fields.iter().find_map(|(key, value)| {
                mismatch_at(&child_pointer(pointer, key), value, actual.get(key))
            });
        }
        (Value::Array(items), Some(Value::Array(actual))) if items.len() == actual.len() => {
            return items.iter().enumerate().find_map(|(index, item)| {
                mismatch_at(&format!("{pointer}/{index}"), item, actual.get(index))
            });
        }
        (Value::Array(items), Some(Value::Array(actual))) => {
            let length = actual.len();
            return Some(format!(
                "{pointer} has the length {length}, expected {}",
                items.len()
            ));
        }
        // `2.0` and `2` are one number in JSON.
        (Value::Number(left), Some(Value::Number(right)))
            if left.is_f64() != right.is_f64() && left.as_f64() == right.as_f64() =>
        {
            return None;
        }
        (_, Some(actual)) if actual == expected => return None,
        (_, Some(actual)) => shown(actual),
        (_, None) => "missing".to_owned(),
    };
    Some(format!(
        "{pointer} is {found}, expected {}",
        shown(expected)
    ))
}

fn shown(value: &Value) -> String {
    let text = value.to_string();
    match text.char_indices().nth(MAX_SHOWN_CHARS) {
        Some((end, _)) => format!("{}...", &text[..end]),
        None => text,
    }
}

/// Returns whether `text` matches `pattern`, in which `*` stands for any text.
pub(super) fn matches_wildcards(pattern: &str, text: &str) -> bool {
    let mut parts = pattern.split('*');
    let rest = text.strip_prefix(parts.next().unwrap_or_default());
    let Some(suffix) = parts.next_back() else {
        return rest == Some("");
    };
    rest.and_then(|rest| parts.try_fold(rest, |rest, part| Some(rest.split_once(part)?.1)))
        .is_some_and(|rest| rest.ends_with(suffix))
}

#[cfg(test)]
mod tests {
    use super::*;
    use serde_json::json;

    #[test]
    fn mappings_match_in_part_and_lists_in_length_and_order() {
        let actual = json!({ "a/b": 2, "list": [{ "x": 1, "y": 2 }, { "x": 3 }] });
        for (expected, message) in [
            (json!({ "a/b": 2.0, "list": [{ "y": 2 }, {}] }), None),
            (json!({ "a/b": "2" }), Some(r#"/a~1b is 2, expected "2""#)),
            (json!({ "c": null }), Some("/c is missing, expected null")),
            (
                json!({ "list": [{}] }),
                Some("/list has the length 2, expected 1"),
            ),
            (
                json!({ "list": [{ "x": 3 }, {}] }),
                Some("/list/0/x is 1, expected 3"),
            ),
        ] {
            assert_eq!(mismatch(&expected, &actual).as_deref(), message);
        }
    }

    #[test]
    fn wildcard_stands_for_any_text_and_parts_do_not_overlap() {
        for pattern in ["*", "/a/b/c", "/a/*", "*/c", "/*/*/*", "/a/b/c*"] {
            assert!(matches_wildcards(pattern, "/a/b/c"), "{pattern}");
        }
        for pattern in ["", "/a", "/a/b*b/c", "*/b", "*c*a*"] {
            assert!(!matches_wildcards(pattern, "/a/b/c"), "{pattern}");
        }
    }
}
