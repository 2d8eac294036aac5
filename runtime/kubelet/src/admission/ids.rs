//! Checks a pod's users and groups against the IDs of a node that runs in a user namespace.

use k8s_openapi::api::core::v1::{Container, Pod};
use luthier_runtime::{ErrorKind, MappedIds};

/// Rejects an ID that the container or its pod names and that does not exist. The runtime checks
/// the user of the image.
pub(super) fn check(ids: &MappedIds, pod: &Pod, container: &Container) -> Result<(), ErrorKind> {
    let of_pod = pod.spec.as_ref().and_then(|s| s.security_context.as_ref());
    let own = container.security_context.as_ref();

    let user = own.and_then(|s| s.run_as_user);
    let user = user.or_else(|| of_pod?.run_as_user);
    if let Some(id) = user.filter(|id| !u32::try_from(*id).is_ok_and(|id| ids.has_user(id))) {
        return Err(ids.refuse(format_args!("runAsUser {id}")));
    }

    let group = own.and_then(|s| s.run_as_group);
    let group = group.or_else(|| of_pod?.run_as_group);
    let supplemental = of_pod.and_then(|s| s.supplemental_groups.as_ref());
    let supplemental = supplemental.into_iter().flatten();
    let groups = [
        ("runAsGroup", group),
        ("fsGroup", of_pod.and_then(|s| s.fs_group)),
    ];
    let groups = groups.into_iter();
    for (field, id) in groups.chain(supplemental.map(|id| ("supplementalGroups", Some(*id)))) {
        if let Some(id) = id.filter(|id| !u32::try_from(*id).is_ok_and(|id| ids.has_group(id))) {
            return Err(ids.refuse(format_args!("{field} {id}")));
        }
    }
    Ok(())
}

#[cfg(test)]
mod tests {
    use super::*;
    use serde_json::{Value, from_value, json};

    fn checked(map: &str, of_pod: &Value, own: &Value) -> Result<(), String> {
        let pod = from_value(json!({"spec": {"securityContext": of_pod, "containers": []}}));
        let container = from_value(json!({"name": "c", "securityContext": own}));
        check(
            &MappedIds::new(map, map),
            &pod.unwrap(),
            &container.unwrap(),
        )
        .map_err(|kind| kind.to_string())
    }

    #[test]
    fn each_field_with_another_id_needs_subordinate_ids() {
        let none = || json!({});
        for (of_pod, own, field) in [
            (json!({"runAsUser": 7}), none(), "runAsUser 7"),
            (none(), json!({"runAsUser": 7}), "runAsUser 7"),
            (json!({"runAsGroup": 7}), none(), "runAsGroup 7"),
            (none(), json!({"runAsGroup": 7}), "runAsGroup 7"),
            (json!({"fsGroup": 7}), none(), "fsGroup 7"),
            (
                json!({"supplementalGroups": [0, 7]}),
                none(),
                "supplementalGroups 7",
            ),
        ] {
            let error = checked("0 1000 1", &of_pod, &own).unwrap_err();
            assert!(error.contains(field), "{error}");
            assert!(error.contains("/etc/subuid"), "{error}");
            assert_eq!(checked("0 1000 1\n1 100000 65536", &of_pod, &own), Ok(()));
        }
    }

    #[test]
    fn container_that_overrides_the_pods_ids_with_root_needs_no_other() {
        let of_pod = json!({"runAsUser": 7, "runAsGroup": 7, "fsGroup": 0});
        let own = json!({"runAsUser": 0, "runAsGroup": 0});
        assert_eq!(checked("0 1000 1", &of_pod, &own), Ok(()));
    }
}
