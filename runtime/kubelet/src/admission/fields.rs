//! Checks a pod against the table of fields and the runtime's capabilities.

use super::{
    UNSUPPORTED, ids,
    table::{Row, Support, TABLE, When},
};
use crate::{
    admission::PodChecks,
    agent::{directories::Directories, pod_manager::PodManager, qos, volume_plugin::VolumeSource},
    spec::{
        containers::{ContainerRole, PodContainer, pod_containers},
        is_host_program, is_projected,
        rejection::Rejection,
        security::{self, APP_ARMOR_ANNOTATION},
        volumes,
    },
    volumes::added_plugin,
};
use k8s_openapi::api::core::v1::Pod;
use luthier_runtime::{AppArmor, ErrorKind, Feature};
use serde_json::{Value, json};
use std::{collections::BTreeMap, fmt::Write, sync::LazyLock};

/// The table's rows by type and field.
pub(super) static ROWS: LazyLock<BTreeMap<&str, BTreeMap<&str, Vec<&Row>>>> = LazyLock::new(|| {
    let mut all: BTreeMap<_, BTreeMap<_, Vec<_>>> = BTreeMap::new();
    for section in TABLE {
        for type_name in section.types.split(' ') {
            let fields = all.entry(type_name).or_default();
            for row in section.rows {
                for field in row.0.split(' ') {
                    fields.entry(field).or_default().push(row);
                }
            }
        }
    }
    all
});

/// The row for fields that the table lacks, such as those of a newer API version.
const UNKNOWN: Row = Row(
    "",
    When::Set,
    Support::Refused,
    "this node does not support the field",
);

/// Checks the pod and all but its ephemeral containers. Returns warnings about fields that have no
/// effect here.
pub(super) fn check_pod(checks: PodChecks<'_>, pod: &Pod) -> Result<Vec<String>, Rejection> {
    let found = findings(checks.directories, checks.pods, pod);
    let mut warnings = Vec::new();
    for pod_container in pod_containers(pod)
        .iter()
        .filter(|m| m.role != ContainerRole::Ephemeral)
    {
        warnings.extend(check(checks, pod, pod_container, &found)?);
    }
    warnings.sort();
    warnings.dedup();
    Ok(warnings)
}

/// Checks one container and the pod's fields that apply to it. Containers are added and images
/// change after admission, and pods outlive the settings of the agent that admitted them.
pub(crate) fn check_container(
    checks: PodChecks<'_>,
    pod: &Pod,
    pod_container: &PodContainer<'_>,
) -> Result<(), Rejection> {
    checks
        .handlers
        .check(pod)
        .map_err(|why| Rejection::new(UNSUPPORTED, why))?;
    check(
        checks,
        pod,
        pod_container,
        &findings(checks.directories, checks.pods, pod),
    )
    .map(drop)
}

/// A field that is set and is not simply implemented.
struct Finding {
    /// The field path, such as `spec.containers[web].securityContext.privileged`.
    path: String,
    /// The container's name, or `None` for a pod-level field.
    container: Option<String>,
    row: &'static Row,
}

fn check(
    checks: PodChecks<'_>,
    pod: &Pod,
    pod_container: &PodContainer<'_>,
    found: &[Finding],
) -> Result<Vec<String>, Rejection> {
    let image = pod_container.container.image.as_deref().unwrap_or_default();
    let handler = checks.handlers.get(pod);
    let runtime = |path: &str, feature: Option<Feature>| {
        let checked = handler.capabilities.check(image, feature);
        checked.map_err(|kind| {
            let reason = match feature {
                Some(Feature::AppArmor) => "AppArmor",
                Some(Feature::StrictGroups) => "SupplementalGroupsPolicyNotSupported",
                Some(Feature::PodLimits) => "PodLevelResourcesNotSupported",
                _ => UNSUPPORTED,
            };
            rejection(reason, path, kind)
        })
    };
    let subject = format!("container {}", pod_container.name());
    runtime(&subject, None)?;
    // A `host:` program may run under the machine's IDs, and its runtime checks those
    if let Some(mapped) = &handler.capabilities.mapped_ids
        && !is_host_program(pod_container)
    {
        ids::check(mapped, pod, &pod_container.container)
            .map_err(|kind| rejection(UNSUPPORTED, &subject, kind))?;
    }
    if checks.pods.config.pod_max_pids > Some(0) {
        runtime(
            "the node's limit on the processes of a pod",
            Some(Feature::PidsLimit),
        )?;
    }
    if let Some(volume) = volumes(pod).find(|volume| volume.image.is_some())
        && checks.directories.root.is_some()
        && !handler.images.is_some_and(|images| images.can_mount())
    {
        let message = format!(
            "spec.volumes[{}].image: the runtime cannot mount images",
            volume.name
        );
        return Err(Rejection::new(UNSUPPORTED, message));
    }
    let mut warnings = Vec::new();
    let applies = |f: &&Finding| {
        f.container
            .as_deref()
            .is_none_or(|c| c == pod_container.name())
    };
    for Finding { path, row, .. } in found.iter().filter(applies) {
        let Row(_, _, support, note) = row;
        match *support {
            Support::Refused => return Err(Rejection::new(UNSUPPORTED, format!("{path}: {note}"))),
            Support::NeedsDra if checks.pods.config.devices.prepares_claims() => {}
            Support::Warned | Support::NeedsDra => warnings.push(format!("{path}: {note}")),
            Support::Needs(Feature::SeLinux) if !checks.policy.selinux => {
                warnings.push(format!("{path}: the host has no SELinux"));
            }
            Support::Needs(feature) if is_needed(feature, pod, pod_container) => {
                runtime(path, Some(feature))?;
            }
            _ => {}
        }
    }
    Ok(warnings)
}

fn rejection(reason: &str, path: &str, kind: ErrorKind) -> Rejection {
    let why = match kind {
        ErrorKind::Unsupported(why) => why,
        other => other.to_string(),
    };
    Rejection::new(reason, format!("{path}: {why}"))
}

/// Returns false if the container overrides or does not use a field that asks for `feature`.
fn is_needed(feature: Feature, pod: &Pod, pod_container: &PodContainer<'_>) -> bool {
    let container = &pod_container.container;
    match feature {
        Feature::Seccomp => security::seccomp_profile(pod, container).is_some(),
        Feature::AppArmor => {
            security::app_armor(pod, container).unwrap_or_default() != AppArmor::Unconfined
        }
        Feature::SeLinux => security::se_linux(pod, container).is_some(),
        Feature::HugepageLimits => {
            let own = container.resources.as_ref().and_then(|r| r.limits.as_ref());
            let mut limits = qos::huge_pages(own).chain(qos::huge_pages(qos::pod_limits(pod)));
            limits.any(|(_, bytes)| bytes > 0)
        }
        // `host:` programs already share the host's PID namespace.
        Feature::SharedPids => {
            !is_host_program(pod_container)
                || (pod_container.role != ContainerRole::Ephemeral
                    && !pod_containers(pod).iter().all(is_host_program))
        }
        Feature::ReadOnlyMounts => container.volume_mounts.iter().flatten().any(|mount| {
            volumes(pod).any(|v| {
                let claim = v.persistent_volume_claim.as_ref();
                let read_only = [mount.read_only, claim.and_then(|c| c.read_only)];
                v.name == mount.name && !is_projected(v) && read_only.contains(&Some(true))
            })
        }),
        _ => true,
    }
}

fn findings(directories: &Directories, pods: &PodManager, pod: &Pod) -> Vec<Finding> {
    let mut walk = Walk {
        has_volumes: directories.root.is_some(),
        path: "spec".to_owned(),
        found: Vec::new(),
    };
    let mut spec = json!(pod.spec);
    for (index, volume) in volumes(pod).enumerate() {
        if added_plugin(&pods.config, VolumeSource::new(volume, None)).is_some() {
            spec["volumes"][index] = Value::Null;
        }
    }
    walk.object("PodSpec", &spec, None);
    for (key, value) in pod.metadata.annotations.iter().flatten() {
        if let Some(container) = key.strip_prefix(APP_ARMOR_ANNOTATION) {
            walk.path = format!("metadata.annotations[{key}]");
            walk.field(
                "annotations",
                APP_ARMOR_ANNOTATION,
                &json!(value),
                Some(container),
            );
        }
    }
    walk.found
}

/// A traversal of a pod spec that collects its [`Finding`]s.
struct Walk {
    /// False for an agent without a root directory, whose pods mount nothing.
    has_volumes: bool,
    path: String,
    found: Vec<Finding>,
}

impl Walk {
    fn object<'v>(&mut self, type_name: &str, value: &'v Value, mut container: Option<&'v str>) {
        match type_name {
            "Volume" | "VolumeMount" if !self.has_volumes => return,
            "Container" | "EphemeralContainer" => container = value["name"].as_str(),
            _ => {}
        }
        let length = self.path.len();
        for (field, value) in value.as_object().into_iter().flatten() {
            self.path.extend([".", field]);
            self.field(type_name, field, value, container);
            self.path.truncate(length);
        }
    }

    fn field(&mut self, type_name: &str, field: &str, value: &Value, container: Option<&str>) {
        let rows = ROWS.get(type_name).and_then(|fields| fields.get(field));
        for &row in rows.map_or(&[&UNKNOWN][..], Vec::as_slice) {
            match (row.2, value) {
                _ if !holds(row.1, value) => {}
                (Support::Implemented | Support::Elsewhere, _) => {}
                (Support::Fields(inner), Value::Array(items)) => {
                    let length = self.path.len();
                    for (index, item) in items.iter().enumerate() {
                        let _ = match item["name"].as_str() {
                            Some(name) => write!(self.path, "[{name}]"),
                            None => write!(self.path, "[{index}]"),
                        };
                        self.object(inner, item, container);
                        self.path.truncate(length);
                    }
                }
                (Support::Fields(inner), _) => self.object(inner, value, container),
                _ => self.found.push(Finding {
                    path: self.path.clone(),
                    container: container.map(str::to_owned),
                    row,
                }),
            }
        }
    }
}

fn holds(when: When, value: &Value) -> bool {
    let text = match value {
        Value::Null => return false,
        Value::Array(items) if items.is_empty() => return false,
        Value::String(text) if text.is_empty() => return false,
        Value::String(text) => text,
        Value::Bool(true) => "true",
        Value::Bool(false) => "false",
        _ => "",
    };
    match when {
        When::Set => true,
        When::Is(wanted) => text == wanted,
        When::IsNot(other) => text != other,
        When::HasPrefix(prefix) => value
            .as_object()
            .is_some_and(|map| map.keys().any(|key| key.starts_with(prefix))),
        When::Has(key) => value.get(key).is_some_and(|inner| *inner != json!({})),
    }
}
