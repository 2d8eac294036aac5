//! Validates environment variables, and the references of the downward API.
//!
//! Source: `ValidateEnv` in `pkg/apis/core/validation/validation.go`.

use super::volumes::Volumes;
use crate::{
    builtin::core::{resources::is_huge_pages, volume::source::no_backsteps},
    validation::{Errors, Field, metadata::prefix_faults, name},
};

const VARIABLE_FIELDS: &[&str] = &[
    "metadata.name",
    "metadata.namespace",
    "metadata.uid",
    "spec.nodeName",
    "spec.serviceAccountName",
    "status.hostIP",
    "status.hostIPs",
    "status.podIP",
    "status.podIPs",
];
pub(super) const FILE_FIELDS: &[&str] = &[
    "metadata.annotations",
    "metadata.labels",
    "metadata.name",
    "metadata.namespace",
    "metadata.uid",
];
/// Fields that Kubernetes knows, but offers neither as a variable nor as a file.
const OTHER_FIELDS: &[&str] = &["spec.restartPolicy", "spec.schedulerName", "status.phase"];
const RESOURCES: &[&str] = &[
    "limits.cpu",
    "limits.ephemeral-storage",
    "limits.memory",
    "requests.cpu",
    "requests.ephemeral-storage",
    "requests.memory",
];
const BYTE_DIVISORS: &[&str] = &[
    "1", "1k", "1M", "1G", "1T", "1P", "1E", "1Ki", "1Mi", "1Gi", "1Ti", "1Pi", "1Ei",
];

pub(super) fn validate(container: &Field<'_>, volumes: &Volumes<'_>, errors: &mut Errors) {
    for variable in container.get("env").items() {
        errors.required_format(&variable.get("name"), name::variable);
        let Some(from) = variable.get("valueFrom").present() else {
            continue;
        };
        value_source(&from, volumes, errors);
        if from.len() != 1 {
            errors.invalid_as(&from, "", "needs exactly one of fieldRef, resourceFieldRef, configMapKeyRef, secretKeyRef and fileKeyRef");
        } else if !variable.get("value").is_empty() {
            errors.invalid_as(&from, "", "cannot be combined with `value`");
        }
    }
    let imports = container.get("envFrom");
    for import in imports.items() {
        errors.optional_format(&import.get("prefix"), name::variable);
        let sources = [import.get("configMapRef"), import.get("secretRef")];
        for source in sources.iter().filter(|source| source.exists()) {
            errors.required_format(&source.get("name"), |text| {
                prefix_faults(text, name::subdomain)
            });
        }
        if sources[0].exists() == sources[1].exists() {
            errors.invalid_as(
                &imports,
                "",
                "each item needs exactly one of configMapRef and secretRef",
            );
        }
    }
}

fn value_source(from: &Field<'_>, volumes: &Volumes<'_>, errors: &mut Errors) {
    for (kind, _) in from.entries() {
        let source = from.get(kind);
        match kind {
            "fieldRef" => field_reference(&source, VARIABLE_FIELDS, errors),
            "resourceFieldRef" => resource_reference(&source, false, errors),
            "fileKeyRef" => file_reference(&source, volumes, errors),
            _ => {
                errors.format(&source.get("name"), name::subdomain);
                errors.required_format(&source.get("key"), name::data_key);
            }
        }
    }
}

fn file_reference(source: &Field<'_>, volumes: &Volumes<'_>, errors: &mut Errors) {
    let (volume, path) = (source.get("volumeName"), source.get("path"));
    errors.required_format(&source.get("key"), name::variable);
    errors.required_format(&volume, name::label);
    errors.require(&path);
    no_backsteps(&path, errors);
    match volumes.declared(&volume.text()) {
        None => errors.not_found(&volume),
        Some(found) if !found.get("emptyDir").exists() => {
            errors.invalid(&volume, "must name an emptyDir volume");
        }
        Some(_) => {}
    }
}

/// Validates a reference to one of the `supported` fields of the pod, or to a label or annotation.
pub(super) fn field_reference(reference: &Field<'_>, supported: &[&str], errors: &mut Errors) {
    let (version, path) = (reference.get("apiVersion"), reference.get("fieldPath"));
    if !errors.require(&version) || !errors.require(&path) {
        return;
    }
    let text = path.text();
    let field = if text == "spec.host" {
        "spec.nodeName"
    } else {
        &*text
    };
    match field
        .strip_suffix("']")
        .and_then(|rest| rest.split_once("['"))
    {
        _ if !version.is("v1") => errors.invalid(&path, "the apiVersion of a pod is v1"),
        Some(("metadata.annotations", key)) => {
            errors.faults_of(reference, key, name::qualified(&key.to_lowercase()));
        }
        Some(("metadata.labels", key)) => errors.faults_of(reference, key, name::qualified(key)),
        None if supported.contains(&field) => {}
        None if [VARIABLE_FIELDS, FILE_FIELDS, OTHER_FIELDS]
            .iter()
            .any(|known| known.contains(&field)) =>
        {
            errors.not_supported(&path, supported);
        }
        _ => errors.invalid(
            &path,
            format!(
                "must be metadata.labels['KEY'], metadata.annotations['KEY'] or one of {}",
                supported.join(", ")
            ),
        ),
    }
}

/// Validates a reference to a request or limit. In a volume, it `needs_container`.
pub(super) fn resource_reference(
    reference: &Field<'_>,
    needs_container: bool,
    errors: &mut Errors,
) {
    let (resource, divisor) = (reference.get("resource"), reference.get("divisor"));
    let divisors = match resource.text().split_once('.') {
        Some(("limits" | "requests", "cpu")) => Some(&["1m", "1"][..]),
        Some(("limits" | "requests", rest)) if is_huge_pages(rest) || resource.is_in(RESOURCES) => {
            Some(BYTE_DIVISORS)
        }
        _ => None,
    };
    if (!needs_container || errors.require(&reference.get("containerName")))
        && errors.require(&resource)
        && divisors.is_none()
    {
        errors.not_supported(&resource, RESOURCES);
    }
    if let Some(divisors) = divisors
        && divisor.nano().unwrap_or(0) != 0
        && !divisor.is_in(divisors)
    {
        errors.invalid(&divisor, format!("must be one of {}", divisors.join(", ")));
    }
}
