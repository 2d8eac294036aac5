//! Carries a change of a lossy copy of an object over to the object itself.

use serde_json::Value;

/// Returns `whole` with the changes from `before` to `after`. `before` is a copy of `whole` that
/// may lack fields, or have defaults for absent ones.
pub(super) fn changes(whole: &Value, before: &Value, after: &Value) -> Value {
    match (whole, before, after) {
        _ if before == after => whole.clone(),
        (Value::Object(whole), Value::Object(before), Value::Object(after)) => {
            let mut merged = whole.clone();
            merged.retain(|name, _| after.contains_key(name) || !before.contains_key(name));
            for (name, new) in after {
                match (whole.get(name), before.get(name)) {
                    (_, Some(old)) if old == new => None,
                    _ if new.is_null() => merged.remove(name),
                    (Some(own), Some(old)) => merged.insert(name.clone(), changes(own, old, new)),
                    // The copy left out a value that was empty as far as it knew.
                    (Some(own), None) => {
                        let empty = Value::Object(Default::default());
                        merged.insert(name.clone(), changes(own, &empty, new))
                    }
                    (None, _) => merged.insert(name.clone(), new.clone()),
                };
            }
            Value::Object(merged)
        }
        (Value::Array(whole), Value::Array(before), Value::Array(after))
            if whole.len() == before.len() =>
        {
            let item = |(new, origin): (&Value, Option<usize>)| match origin {
                Some(i) => changes(&whole[i], &before[i], new),
                None => new.clone(),
            };
            after.iter().zip(origins(before, after)).map(item).collect()
        }
        _ => after.clone(),
    }
}

/// Returns for each item of `after` the index of the item of `before` that it came from: an equal
/// one, or else the one with its name, or else the one with the most equal fields.
fn origins(before: &[Value], after: &[Value]) -> Vec<Option<usize>> {
    let mut origins = vec![None; after.len()];
    let mut free: Vec<usize> = (0..before.len()).collect();
    let same_length = before.len() == after.len();
    let scores: [&dyn Fn(usize, usize) -> usize; 4] = [
        &|old, new| usize::from(before[old] == after[new]),
        &|old, new| {
            let name = before[old].get("name");
            usize::from(name.is_some() && name == after[new].get("name"))
        },
        // Items of different names are different items.
        &|old, new| match before[old].as_object() {
            Some(fields) if !fields.contains_key("name") => {
                let equal = |(name, value): &(&String, &Value)| after[new].get(name) == Some(value);
                fields.iter().filter(equal).count()
            }
            _ => 0,
        },
        // An item that was edited in place.
        &|old, new| usize::from(same_length && old == new),
    ];
    for score in scores {
        for (new, origin) in origins.iter_mut().enumerate().filter(|(_, o)| o.is_none()) {
            let scored = free.iter().map(|old| (score(*old, new), *old));
            let best = scored.rev().max_by_key(|(score, _)| *score);
            *origin = best.filter(|(score, _)| *score > 0).map(|(_, old)| old);
            free.retain(|old| Some(*old) != *origin);
        }
    }
    origins
}

#[cfg(test)]
mod tests {
    use super::changes;
    use serde_json::json;

    #[test]
    fn unknown_fields_stay_and_defaults_of_the_copy_are_not_written() {
        let whole = json!({"a": 1, "gone": 1, "none": 1, "x": 9, "in": {"x": 9}});
        let before = json!({"a": 1, "gone": 1, "none": 1, "default": 0});
        let after = json!({"a": 2, "none": null, "default": 0, "in": {"b": 1}});
        let expected = json!({"a": 2, "x": 9, "in": {"b": 1, "x": 9}});
        assert_eq!(changes(&whole, &before, &after), expected);
    }

    #[test]
    fn unknown_fields_follow_their_item_when_a_list_changes() {
        let whole = json!([{"name": "a", "x": 1}, {"name": "b", "x": 2}, {"name": "c", "x": 3}]);
        let before = json!([{"name": "a"}, {"name": "b"}, {"name": "c"}]);
        let after = json!([{"name": "new"}, {"name": "c", "v": 1}, {"name": "a"}, {"name": "z"}]);
        let expected = json!([
            {"name": "new"}, {"name": "c", "v": 1, "x": 3}, {"name": "a", "x": 1}, {"name": "z"}
        ]);
        assert_eq!(changes(&whole, &before, &after), expected);

        let whole = json!([{"port": 1, "x": 1}, {"port": 2, "x": 2}]);
        let before = json!([{"port": 1}, {"port": 2}]);
        let edited = changes(&whole, &before, &json!([{"port": 7}, {"port": 8}]));
        assert_eq!(edited, json!([{"port": 7, "x": 1}, {"port": 8, "x": 2}]));
        let shortened = changes(&whole, &before, &json!([{"port": 2, "tls": true}]));
        assert_eq!(shortened, json!([{"port": 2, "tls": true, "x": 2}]));
    }
}
