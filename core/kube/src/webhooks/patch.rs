//! The patch of a mutating webhook.

use super::Denial;
use luthier_merge::{Edit, Reencode};
use serde::Serialize;
use serde_json::{Value, json};

/// Encodes the function's view of an object. A `Value` would add digits to an `f32`.
pub(super) fn encode(object: &impl Serialize) -> Result<String, Denial> {
    serde_json::to_string(object).map_err(|e| Denial::forbidden(e.into()))
}

/// Returns the JSON patch that makes in `sent` the changes from `before` to `after`, if any.
///
/// A Rust type drops the fields that it does not read, and may add nulls and defaults. Only what
/// the webhook's function has changed may reach the object.
pub(super) fn between(
    sent: &Value,
    before: &str,
    after: &str,
    reencode: Reencode,
) -> Result<Option<String>, Denial> {
    if before == after {
        return Ok(None);
    }
    let sent = sent.to_string();
    let patched = Edit::new(&sent, before, after, reencode)
        .patch()
        .map_err(|cause| {
            let message = format!("{cause}, or take the object as a `serde_json::Value`");
            Denial::forbidden(message.into())
        })?;

    // Both texts are parsed, so that a number which is rounded on the way does not count as changed.
    let parse = |text| serde_json::from_str::<Value>(text).map_err(|e| Denial::forbidden(e.into()));
    let patch = json_patch::diff(&parse(&sent)?, &parse(&patched)?);
    Ok((!patch.is_empty()).then(|| json!(patch).to_string()))
}

#[cfg(test)]
mod tests {
    use super::*;
    use k8s_openapi::api::core::v1::{PodSpec, Toleration};
    use luthier_merge::reencode;

    fn patch(sent: &Value, change: impl FnOnce(&mut PodSpec)) -> Result<Value, String> {
        let mut spec: PodSpec = serde_json::from_value(sent.clone()).unwrap();
        let before = encode(&spec).ok().unwrap();
        change(&mut spec);
        let patch = between(
            sent,
            &before,
            &encode(&spec).ok().unwrap(),
            &reencode::<PodSpec>,
        );
        let patch = patch.map_err(|denial| denial.message)?;
        Ok(patch.map_or(Value::Null, |text| serde_json::from_str(&text).unwrap()))
    }

    #[test]
    fn patch_has_only_the_changes_of_the_function() {
        let sent = json!({ "hostname": "a", "nodeName": null, "unknown": 1 });
        assert_eq!(patch(&sent, |_| {}), Ok(Value::Null));
        assert_eq!(
            patch(&sent, |spec| spec.hostname = None),
            Ok(json!([{ "op": "remove", "path": "/hostname" }]))
        );
    }

    #[test]
    fn edit_of_a_keyless_item_is_denied_only_if_it_has_an_unknown_field() {
        let replace = |spec: &mut PodSpec| spec.tolerations = Some(vec![Toleration::default()]);

        let known = json!({ "tolerations": [{ "operator": "Exists", "effect": null }] });
        assert!(patch(&known, replace).is_ok());

        let unknown = json!({ "tolerations": [{ "operator": "Exists", "unknown": 1 }] });
        let message = patch(&unknown, replace).unwrap_err();
        for part in ["$.tolerations[*]", "\"unknown\"", "flatten", "Value"] {
            assert!(message.contains(part), "{message}");
        }
    }
}
