//! The fields that an update changes, for the log.

use serde_json::Value;
use std::collections::BTreeSet;

/// Returns the paths of the fields that differ. Values are left out, because some are secret.
pub(super) fn changed_fields(old: &Value, new: &Value) -> String {
    let mut paths = Vec::new();
    collect("", old, new, &mut paths);
    paths.join(" ")
}

fn collect(path: &str, old: &Value, new: &Value, paths: &mut Vec<String>) {
    if old == new {
        return;
    }
    let Some((before, after)) = old.as_object().zip(new.as_object()) else {
        return paths.push(path.to_owned());
    };
    for key in BTreeSet::from_iter(before.keys().chain(after.keys())) {
        collect(&format!("{path}.{key}"), &old[key], &new[key], paths);
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use serde_json::json;

    #[test]
    fn changed_fields_are_named_without_their_values() {
        let old = json!({ "data": { "token": "old", "same": 1 }, "gone": 1 });
        let new = json!({ "data": { "token": "new", "same": 1 }, "list": [1] });
        assert_eq!(changed_fields(&old, &new), ".data.token .gone .list");
    }
}
