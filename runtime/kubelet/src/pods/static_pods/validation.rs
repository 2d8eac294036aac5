//! The part of the API server's validation on which the kubelet relies to run a pod correctly.
//!
//! Source: `ValidatePodSpec` in `pkg/apis/core/validation/validation.go`.

use crate::spec::{containers::pod_containers, environment::namespace, quantity::milli, volumes};
use k8s_openapi::{api::core::v1::Pod, apimachinery::pkg::api::resource::Quantity};
use luthier_apimachinery::name::{is_label, is_subdomain};
use serde_json::{Value, json};
use std::collections::BTreeSet;

/// The fields, at any depth, that name an object in the API.
const REFERENCES: &str = "serviceAccount serviceAccountName serviceAccountToken imagePullSecrets \
    secret secretRef secretKeyRef configMap configMapRef configMapKeyRef resourceClaims \
    persistentVolumeClaim ephemeral csi glusterfs azureFile clusterTrustBundle podCertificate";

/// The ends of field paths, and their values.
const ENUMS: &[(&str, &str)] = &[
    (".restartPolicy", "Always OnFailure Never"),
    (".imagePullPolicy", "Always IfNotPresent Never"),
    (".pullPolicy", "Always IfNotPresent Never"),
    (
        ".dnsPolicy",
        "ClusterFirst ClusterFirstWithHostNet Default None",
    ),
    (".protocol", "TCP UDP SCTP"),
    (".scheme", "HTTP HTTPS"),
    (".mountPropagation", "None HostToContainer Bidirectional"),
    (".recursiveReadOnly", "Disabled IfPossible Enabled"),
    (".supplementalGroupsPolicy", "Merge Strict"),
    ("Profile.type", "RuntimeDefault Localhost Unconfined"),
];

/// Checks a static pod.
///
/// # Errors
/// The first invalid field, with the expected form.
pub(super) fn check(pod: &Pod) -> Result<(), String> {
    let name = pod.metadata.name.as_deref().unwrap_or_default();
    if !is_subdomain(name) {
        return Err(format!(
            "metadata.name: {name:?} is not a lowercase DNS name"
        ));
    }
    unique_labels("metadata.namespace", [namespace(pod)])?;
    if pod.spec.as_ref().is_none_or(|s| s.containers.is_empty()) {
        return Err("spec.containers: required".to_owned());
    }
    let containers = pod_containers(pod);
    unique_labels(
        "spec.containers[].name",
        containers.iter().map(|c| c.name()),
    )?;
    let volumes = unique_labels("spec.volumes[].name", volumes(pod).map(|v| v.name.as_str()))?;
    for c in containers.iter().map(|c| &c.container) {
        let path = format!("spec.containers[{}]", c.name);
        if c.image.as_deref().is_none_or(str::is_empty) {
            return Err(format!("{path}.image: required"));
        }
        for mount in c.volume_mounts.iter().flatten() {
            let name = mount.name.as_str();
            if !volumes.contains(name) {
                return Err(format!(
                    "{path}.volumeMounts: the pod has no volume {name:?}"
                ));
            }
            if mount.mount_path.is_empty() {
                return Err(format!("{path}.volumeMounts[{name}].mountPath: required"));
            }
        }
    }
    check_fields(&json!(pod.spec), "spec")
}

fn check_fields(value: &Value, path: &str) -> Result<(), String> {
    for (index, item) in value.as_array().into_iter().flatten().enumerate() {
        check_fields(item, &format!("{path}[{index}]"))?;
    }
    for (name, field) in value.as_object().into_iter().flatten() {
        let is_free_form =
            ["nodeSelector", "matchLabels", "options", "resizePolicy"].contains(&name.as_str());
        if is_free_form || *field == "" || *field == json!([]) {
            continue;
        }
        let path = format!("{path}.{name}");
        check_field(name, field, value, &path).map_err(|fault| format!("{path}: {fault}"))?;
        check_fields(field, &path)?;
    }
    Ok(())
}

fn check_field(name: &str, field: &Value, parent: &Value, path: &str) -> Result<(), String> {
    if REFERENCES.split(' ').any(|reference| reference == name) {
        return Err("a static pod may not refer to objects in the API".to_owned());
    }
    if let Some((_, values)) = ENUMS.iter().find(|(end, _)| path.ends_with(end))
        && !values.split(' ').any(|value| field == value)
    {
        return Err(format!(
            "{field} is not one of {}",
            values.replace(' ', ", ")
        ));
    }
    let at_most = |max: i64| match field.as_i64() {
        Some(number) if (0..=max).contains(&number) => Ok(()),
        _ => Err(format!("{field} is not between 0 and {max}")),
    };
    let has_handler = || {
        ["exec", "httpGet", "tcpSocket", "grpc"]
            .iter()
            .any(|h| field.get(h).is_some())
    };
    match name {
        "ephemeralContainers" => Err("a static pod cannot have them".to_owned()),
        "runAsUser" | "runAsGroup" | "fsGroup" => at_most(i32::MAX.into()),
        "supplementalGroups" => {
            let mut groups = field.as_array().into_iter().flatten();
            groups.try_for_each(|group| check_field("runAsGroup", group, parent, path))
        }
        "containerPort" | "hostPort" => at_most(u16::MAX.into()),
        "livenessProbe" | "readinessProbe" | "startupProbe" if !has_handler() => {
            Err("expected exec, httpGet, tcpSocket or grpc".to_owned())
        }
        "sizeLimit" => amount(field).map(drop),
        "requests" | "limits" | "overhead" => check_amounts(field, &parent["limits"]),
        _ => Ok(()),
    }
}

fn check_amounts(list: &Value, limits: &Value) -> Result<(), String> {
    for (name, value) in list.as_object().into_iter().flatten() {
        let is_standard = ["cpu", "memory", "ephemeral-storage"].contains(&name.as_str());
        if !is_standard && !name.starts_with("hugepages-") && !name.contains('/') {
            return Err(format!("unknown resource {name:?}"));
        }
        let own = amount(value)?;
        if amount(&limits[name]).is_ok_and(|limit| own > limit) {
            return Err(format!("{name} is above its limit"));
        }
    }
    Ok(())
}

fn amount(value: &Value) -> Result<i64, String> {
    let parsed = value
        .as_str()
        .and_then(|text| milli(&Quantity(text.to_owned())));
    let parsed = parsed.filter(|amount| *amount >= 0);
    parsed.ok_or_else(|| format!("{value} is not a quantity such as 500m or 64Mi"))
}

/// Checks names that become parts of paths on the node.
fn unique_labels<'a>(
    path: &str,
    names: impl IntoIterator<Item = &'a str>,
) -> Result<BTreeSet<&'a str>, String> {
    let mut seen = BTreeSet::new();
    for name in names {
        if !is_label(name) {
            return Err(format!("{path}: {name:?} is not a lowercase DNS label"));
        }
        if !seen.insert(name) {
            return Err(format!("{path}: {name:?} is used twice"));
        }
    }
    Ok(seen)
}
