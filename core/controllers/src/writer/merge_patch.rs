//! JSON merge patches (RFC 7386) that have the effect of an update.

use serde_json::{Map, Value};

/// Returns the patch from `old` to `new`. Like an update, it gets 409 unless `old` is current.
pub(super) fn conditional(old: &Value, new: &Value) -> Value {
    let mut patch = difference(old, new);
    patch["metadata"]["resourceVersion"] = old["metadata"]["resourceVersion"].clone();
    patch
}

fn difference(old: &Value, new: &Value) -> Value {
    let Some((before, after)) = old.as_object().zip(new.as_object()) else {
        return new.clone();
    };
    let mut patch = Map::new();
    for key in before.keys().chain(after.keys()) {
        if old[key] != new[key] && !patch.contains_key(key) {
            patch.insert(key.clone(), difference(&old[key], &new[key]));
        }
    }
    patch.into()
}

#[cfg(test)]
mod tests {
    use super::*;
    use serde_json::json;

    #[test]
    fn patch_has_the_version_and_only_the_changed_fields() {
        let metadata = json!({"name": "a", "resourceVersion": "7"});
        let old = json!({"metadata": metadata, "spec": {"same": 1, "gone": 2, "list": [1, 2]}});
        let new = json!({"metadata": metadata, "spec": {"same": 1, "new": {"a": 3}, "list": [1]}});
        let expected = json!({
            "metadata": {"resourceVersion": "7"},
            "spec": {"gone": null, "new": {"a": 3}, "list": [1]},
        });
        assert_eq!(conditional(&old, &new), expected);
    }
}
