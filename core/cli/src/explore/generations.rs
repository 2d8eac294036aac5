//! Patterns that name a generation, such as `observedGeneration: 1`. Their author has counted the
//! changes of an undisturbed run, and a disturbance adds further ones.

use serde_json::Value;

const GENERATION: &str = "/metadata/generation";
const OBSERVED: &str = "observedGeneration";

/// Returns `pattern` with its generations shifted, so that the newest is that of `object`.
/// Returns `None` if either has no generation.
pub(super) fn shifted_to(pattern: &Value, object: &Value) -> Option<Value> {
    let current = object.pointer(GENERATION)?.as_i64()?;
    let mut shifted = pattern.clone();
    let mut generations = vec![];
    for (key, value) in shifted.as_object_mut()? {
        match key.as_str() {
            "metadata" => generations.extend(value.get_mut("generation")),
            "status" => collect_observed(value, &mut generations),
            _ => {}
        }
    }

    let newest = generations.iter().filter_map(|it| it.as_i64()).max()?;
    for generation in generations {
        let lag = newest.checked_sub(generation.as_i64()?)?;
        *generation = current.checked_sub(lag)?.into();
    }
    Some(shifted)
}

fn collect_observed<'a>(value: &'a mut Value, found: &mut Vec<&'a mut Value>) {
    match value {
        Value::Object(fields) => {
            for (key, field) in fields {
                if key == OBSERVED {
                    found.push(field);
                } else {
                    collect_observed(field, found);
                }
            }
        }
        Value::Array(items) => {
            for item in items {
                collect_observed(item, found);
            }
        }
        _ => {}
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use serde_json::json;

    #[test]
    fn generations_keep_their_distance_from_the_newest() {
        let at = |newest: i64| {
            json!({
                "metadata": { "generation": newest },
                "spec": { OBSERVED: 1 },
                "status": { OBSERVED: newest, "conditions": [{ OBSERVED: newest - 1 }] },
            })
        };

        assert_eq!(shifted_to(&at(2), &at(7)), Some(at(7)));
    }

    #[test]
    fn lone_observed_generation_must_be_the_current_one() {
        let outdated = json!({ "metadata": { "generation": 3 }, "status": { OBSERVED: 1 } });
        let pattern = json!({ "status": { OBSERVED: 1 } });

        let shifted = shifted_to(&pattern, &outdated);

        assert_eq!(shifted, Some(json!({ "status": { OBSERVED: 3 } })));
        assert_eq!(shifted_to(&json!({ "status": {} }), &outdated), None);
    }
}
