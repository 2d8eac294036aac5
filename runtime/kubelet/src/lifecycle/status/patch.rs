//! Compares pod statuses, and builds the patch from one to another.
//!
//! Source: `pkg/util/pod/pod.go`.

use super::{RESIZE_IN_PROGRESS, RESIZE_PENDING};
use k8s_openapi::api::core::v1::{PodCondition, PodStatus};
use serde_json::{Map, Value, json};

macro_rules! fields {
    ($($field:ident $name:literal),*) => {
        fn same_fields(old: &PodStatus, new: &PodStatus) -> bool {
            $(old.$field == new.$field)&&*
        }
        fn changed_fields(old: &PodStatus, new: &PodStatus) -> Map<String, Value> {
            let mut patch = Map::new();
            $(if old.$field != new.$field {
                let mut value = json!(new.$field);
                if value.is_object() {
                    clear_removed_keys(&json!(old.$field), &mut value);
                }
                patch.insert($name.to_owned(), value);
            })*
            patch
        }
    };
}
fields!(
    phase "phase", reason "reason", message "message", start_time "startTime",
    observed_generation "observedGeneration", qos_class "qosClass",
    host_ip "hostIP", pod_ip "podIP", resources "resources", allocated_resources "allocatedResources",
    container_statuses "containerStatuses",
    init_container_statuses "initContainerStatuses",
    ephemeral_container_statuses "ephemeralContainerStatuses"
);

/// Adds a null for each key that only `old` has, because a patch merges maps.
fn clear_removed_keys(old: &Value, new: &mut Value) {
    if let (Value::Object(old), Value::Object(new)) = (old, new) {
        for (key, old) in old {
            clear_removed_keys(old, new.entry(key).or_insert(Value::Null));
        }
    }
}

/// Returns whether `old` matches `new` in all fields and conditions that the kubelet owns.
pub(crate) fn has_status(old: Option<&PodStatus>, new: &PodStatus) -> bool {
    old.is_some_and(|old| {
        same_fields(old, new)
            && old.host_ips == new.host_ips
            && old.pod_ips == new.pod_ips
            && new
                .conditions
                .iter()
                .flatten()
                .all(|c| has_condition(old, c))
            && obsolete(old, new).next().is_none()
    })
}

/// Returns the types of the resize conditions that only `old` has.
fn obsolete(old: &PodStatus, new: &PodStatus) -> impl Iterator<Item = &'static str> {
    let has = |s: &PodStatus, type_: &str| s.conditions.iter().flatten().any(|c| c.type_ == type_);
    let types = [RESIZE_PENDING, RESIZE_IN_PROGRESS].into_iter();
    types.filter(move |type_| has(old, type_) && !has(new, type_))
}

fn has_condition(old: &PodStatus, condition: &PodCondition) -> bool {
    old.conditions.iter().flatten().any(|o| o == condition)
}

/// Returns the strategic merge patch that turns `old` into `new`. Fields that the kubelet does not
/// own are left unchanged.
pub(crate) fn status_patch(old: Option<&PodStatus>, new: &PodStatus) -> Value {
    let nothing = PodStatus::default();
    let old = old.unwrap_or(&nothing);
    let mut patch = changed_fields(old, new);
    // These lists merge by address, so removing an entry needs `$patch: replace`. The directive is
    // only valid if the list already exists.
    let replaced = |old: Value, new: Value| match old {
        Value::Null => new,
        _ => {
            let mut list = vec![json!({"$patch": "replace"})];
            list.extend(new.as_array().cloned().unwrap_or_default());
            Value::Array(list)
        }
    };
    if old.host_ips != new.host_ips {
        let list = replaced(json!(old.host_ips), json!(new.host_ips));
        patch.insert("hostIPs".into(), list);
    }
    if old.pod_ips != new.pod_ips {
        let list = replaced(json!(old.pod_ips), json!(new.pod_ips));
        patch.insert("podIPs".into(), list);
    }
    let changed: Vec<_> = new
        .conditions
        .iter()
        .flatten()
        .filter(|c| !has_condition(old, c))
        .map(|c| {
            let mut value = json!(c);
            for gone in ["reason", "message"] {
                if value.get(gone).is_none() {
                    value[gone] = Value::Null; // conditions merge by type: clear the old value
                }
            }
            value
        })
        .chain(obsolete(old, new).map(|type_| json!({"type": type_, "$patch": "delete"})))
        .collect();
    if !changed.is_empty() {
        patch.insert("conditions".into(), Value::Array(changed));
    }
    Value::Object(patch)
}

#[cfg(test)]
mod tests {
    use super::*;

    fn status(value: Value) -> PodStatus {
        serde_json::from_value(value).unwrap()
    }

    #[test]
    fn status_patch_removes_resources_that_are_gone() {
        let resources = json!({"limits": {"cpu": "1"}, "requests": {"cpu": "1", "memory": "1"}});
        let old = status(json!({"resources": resources}));
        let new = status(json!({"resources": {"requests": {"cpu": "1"}}}));
        assert_eq!(
            status_patch(Some(&old), &new),
            json!({"resources": {"limits": null, "requests": {"cpu": "1", "memory": null}}})
        );
    }

    #[test]
    fn status_patch_contains_only_changed_fields() {
        let old = status(json!({
            "phase": "Running", "reason": "X", "podIP": "10.0.0.1", "podIPs": [{"ip": "10.0.0.1"}],
            "conditions": [{"type": "Ready", "status": "False", "reason": "Y"}, {"type": "Mine", "status": "True"}]
        }));
        assert!(has_status(Some(&old), &old));
        assert_eq!(status_patch(Some(&old), &old), json!({}));
        let new = status(json!({
            "phase": "Running", "podIP": "10.0.0.2", "podIPs": [{"ip": "10.0.0.2"}],
            "conditions": [{"type": "Ready", "status": "True"}]
        }));
        assert!(!has_status(Some(&old), &new));
        assert_eq!(
            status_patch(Some(&old), &new),
            json!({
                "reason": null, "podIP": "10.0.0.2",
                "podIPs": [{"$patch": "replace"}, {"ip": "10.0.0.2"}],
                "conditions": [{"type": "Ready", "status": "True", "reason": null, "message": null}]
            })
        );
    }
}
