//! Validates updates through subresources. One without a rule here is rejected.

use super::{
    certificate, cluster, data, device,
    field::{Errors, Field},
    job, name, network, node, pod, pod_status, quota, resize, resources, scaler, service, workload,
};
use crate::{kinds::Kind, status::FieldError};
use std::collections::BTreeSet;

const MAX_ATTACHMENT_METADATA_BYTES: usize = 256 << 10;
const MAX_VOLUME_ERROR_BYTES: usize = 1024;

pub(super) fn update(
    kind: &Kind,
    part: &str,
    new: &Field<'_>,
    old: &Field<'_>,
    errors: &mut Errors,
) {
    let status = new.get("status");
    match (&*kind.group, &*kind.plural, part) {
        // `custom::validate` checks these against the schema.
        (_, _, "status" | "scale") if kind.custom => {}
        (_, _, "scale") => errors.not_negative(&new.get("spec").get("replicas")),
        ("", "pods", "status") => pod_status::update(new, old, errors),
        ("", "pods", "ephemeralcontainers") => pod::update_ephemeral(new, old, errors),
        ("", "pods", "resize") => resize::update(new, old, errors),
        ("", "services", "status") => service::service_status(new, errors),
        ("", "namespaces", "finalize") => data::namespace(new, true, errors),
        ("", "namespaces", "status") => data::namespace_status(new, errors),
        ("", "nodes", "status") => node::update(new, old, errors),
        ("", "persistentvolumeclaims", "status") => volume_claim(&status, errors),
        ("", "resourcequotas", "status") => quota::quota_status(new, errors),
        ("apps", plural, "status") | ("", plural @ "replicationcontrollers", "status") => {
            workload::status(plural, new, old, errors);
        }
        ("batch", "jobs", "status") => job::job_status(new, old, errors),
        ("networking.k8s.io", "ingresses", "status") => network::ingress_status(new, errors),
        ("autoscaling", "horizontalpodautoscalers", "status") => scaler::status(new, errors),
        ("policy", "poddisruptionbudgets", "status") => cluster::budget_status(new, errors),
        ("certificates.k8s.io", "certificatesigningrequests", "status" | "approval") => {
            certificate::request(new, Some(old), part, errors);
        }
        ("resource.k8s.io", "resourceclaims", "status") => device::claim_status(new, old, errors),
        ("storage.k8s.io", "volumeattachments", "status") => attachment(&status, errors),
        ("flowcontrol.apiserver.k8s.io", _, "status") => condition_types(&status, errors),
        ("apiregistration.k8s.io", "apiservices", "status") => condition_states(&status, errors),
        ("admissionregistration.k8s.io", "validatingadmissionpolicies", "status")
        | ("scheduling.k8s.io", "podgroups", "status") => {
            condition_types(&status, errors);
            condition_states(&status, errors);
        }
        ("apiextensions.k8s.io", "customresourcedefinitions", "status") => {
            accepted_names(&status.get("acceptedNames"), errors);
        }
        // Kubernetes checks only the metadata of these.
        ("", "persistentvolumes", "status")
        | ("batch", "cronjobs", "status")
        | ("networking.k8s.io", "servicecidrs", "status") => {}
        (_, plural, _) => errors.forbidden(new, format!("{plural}/{part} cannot be updated")),
    }
}

fn volume_claim(status: &Field<'_>, errors: &mut Errors) {
    const STATES: [&str; 5] = [
        "ControllerResizeInProgress",
        "ControllerResizeInfeasible",
        "NodeResizeInProgress",
        "NodeResizeInfeasible",
        "NodeResizePending",
    ];
    for list in ["capacity", "allocatedResources"] {
        for (_, value) in status.get(list).entries() {
            if resources::amount(&value).is_some_and(|amount| amount.nano() < 0) {
                errors.invalid(&value, "must be a valid resource quantity");
            }
        }
    }
    for list in ["allocatedResourceStatuses", "allocatedResources"] {
        let list = status.get(list);
        for (key, _) in list.entries() {
            errors.faults_of(&list, key, name::qualified(key));
            if resources::is_native(key) && key != "storage" {
                errors.push(FieldError::not_supported(list.path(), key, &["storage"]));
            }
        }
    }
    for (_, state) in status.get("allocatedResourceStatuses").entries() {
        errors.one_of(&state, &STATES);
    }
}

fn attachment(status: &Field<'_>, errors: &mut Errors) {
    let metadata = status.get("attachmentMetadata");
    let size: usize = metadata
        .entries()
        .map(|(k, v)| k.len() + v.text().len())
        .sum();
    if size > MAX_ATTACHMENT_METADATA_BYTES {
        errors.too_long(&metadata, MAX_ATTACHMENT_METADATA_BYTES);
    }
    for field in ["attachError", "detachError"] {
        let error = status.get(field);
        let message = error.get("message");
        if message.text().len() > MAX_VOLUME_ERROR_BYTES {
            errors.too_long(&message, MAX_VOLUME_ERROR_BYTES);
        }
        errors.not_negative(&error.get("errorCode"));
    }
}

fn condition_types(status: &Field<'_>, errors: &mut Errors) {
    let mut seen = BTreeSet::new();
    for condition in status.get("conditions").items() {
        let kind = condition.get("type");
        if !seen.insert(kind.text().into_owned()) {
            errors.duplicate(&kind);
        }
        if kind.is_empty() {
            errors.required(&kind, "");
        }
    }
}

fn condition_states(status: &Field<'_>, errors: &mut Errors) {
    for condition in status.get("conditions").items() {
        errors.one_of(&condition.get("status"), &["True", "False", "Unknown"]);
    }
}

/// Validates a definition's accepted names, which become paths and discovery entries.
fn accepted_names(names: &Field<'_>, errors: &mut Errors) {
    for field in ["plural", "singular", "kind", "listKind"] {
        let value = names.get(field);
        if !value.is_empty() {
            errors.faults(&value, name::label_1035(&value.text().to_lowercase()));
        }
    }
    for list in ["shortNames", "categories"] {
        for value in names.get(list).items() {
            errors.faults(&value, name::label_1035(&value.text()));
        }
    }
}
