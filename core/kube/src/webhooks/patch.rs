//! The patch of a mutating webhook.
//!
//! A Rust type drops the fields that it does not know, and may add nulls and defaults. Only what
//! the webhook's function has changed may reach the object.

use serde_json::{Value, json};

/// Returns the JSON patch that makes in `sent` the changes from `before` to `after`, if any.
pub(super) fn between(sent: &Value, before: &Value, after: Value) -> Option<String> {
    let patch = json_patch::diff(sent, &merge(sent, before, after));
    (!patch.is_empty()).then(|| json!(patch).to_string())
}

fn merge(sent: &Value, before: &Value, after: Value) -> Value {
    if *before == after {
        return sent.clone();
    }
    match (sent, before, after) {
        (Value::Object(fields), Value::Object(known), Value::Object(after)) => {
            let mut merged = fields.clone();
            merged.retain(|name, _| after.contains_key(name) || !known.contains_key(name));
            for (name, value) in after {
                if value == before[&name] {
                    continue;
                }
                match merge(&sent[&name], &before[&name], value) {
                    Value::Null => merged.remove(&name),
                    value => merged.insert(name, value),
                };
            }
            merged.into()
        }
        (Value::Array(sent), Value::Array(before), Value::Array(after))
            if sent.len() == before.len() =>
        {
            let items = origins(before, &after).into_iter().zip(after);
            let merged = items.map(|(origin, item)| match origin {
                Some(index) if item.is_object() => merge(&sent[index], &before[index], item),
                _ => item,
            });
            merged.collect()
        }
        (_, _, after) => after,
    }
}

/// Returns for each item of `after` the index in `before` of the item that it was: an equal one,
/// else one of its name, else a nameless one at its position.
fn origins(before: &[Value], after: &[Value]) -> Vec<Option<usize>> {
    let rules: [&dyn Fn(usize, usize) -> bool; 3] = [
        &|old, new| before[old] == after[new],
        &|old, new| after[new]["name"].is_string() && before[old]["name"] == after[new]["name"],
        &|old, new| old == new && before[old]["name"].is_null(),
    ];

    let mut origins = vec![None; after.len()];
    let mut unmatched = Vec::from_iter(0..before.len());
    for matches in rules {
        for (new, origin) in origins.iter_mut().enumerate() {
            if origin.is_none() {
                let found = unmatched.iter().position(|old| matches(*old, new));
                *origin = found.map(|position| unmatched.remove(position));
            }
        }
    }
    origins
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_the_changes_of_the_function_reach_the_object() {
        let sent = json!({ "unknown": 1, "removed": 1, "cleared": 1 });
        let before = json!({ "removed": 1, "cleared": 1, "default": 0, "unset": null });
        let after = json!({ "cleared": null, "default": 0, "unset": null, "new": 1 });
        assert_eq!(between(&sent, &before, before.clone()), None);
        assert_eq!(
            merge(&sent, &before, after),
            json!({ "unknown": 1, "new": 1 })
        );
    }

    #[test]
    fn unknown_fields_move_with_their_item() {
        let sent = json!([{ "name": "a", "unknown": 1 }, { "name": "b", "unknown": 2 }]);
        let before = json!([{ "name": "a" }, { "name": "b" }]);
        let after = json!([{ "name": "c" }, { "name": "a", "new": 1 }]);
        let merged = json!([{ "name": "c" }, { "name": "a", "new": 1, "unknown": 1 }]);
        assert_eq!(merge(&sent, &before, after), merged);
    }
}
