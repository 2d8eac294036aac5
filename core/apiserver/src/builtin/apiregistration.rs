//! The group `apiregistration.k8s.io`: APIService.
//!
//! Sources: `k8s.io/kube-aggregator/pkg/apis/apiregistration/validation/validation.go` and
//! `k8s.io/kube-aggregator/pkg/registry/apiservice/strategy.go`.

use super::{Rules, maintained::Condition};
use crate::{
    extend::{Context, Extensions, FieldMask, Subresource},
    request::Write,
    tables::{Column, Row},
    validation::{Errors, Field, name},
};
use luthier_object::{status::go_quote, tree::Tree};
use std::sync::Arc;

pub(crate) const GROUP: &str = "apiregistration.k8s.io";

const COLUMNS: &[Column] = &[
    Column::NAME,
    Column::string("Service", service_cell).about("The Service that serves this API."),
    Column::string("Available", available_cell).about("The state of the condition Available."),
    Column::AGE,
];

pub(super) fn install(extensions: &mut Extensions) {
    let status = Subresource::Part(
        FieldMask::STATUS.without_metadata(),
        Arc::new(Rules::new(validate_status)),
    );
    extensions.add_builtin(GROUP, "apiservices", &|kind| {
        Rules::new(validate)
            .with_prepare(prepare)
            .resource(kind, COLUMNS)
            .with_name_rule(name::path_segment)
            .with_subresource("status", status.clone())
    });
}

/// Returns the condition of an API that this server serves itself.
pub(crate) fn local_condition() -> Condition {
    Condition {
        kind: "Available",
        is_true: true,
        reason: "Local",
        message: "Local APIServices are always available".into(),
    }
}

fn prepare(cx: &Context, write: &Write<'_>, new: &mut Tree) {
    if write.old.is_none() && new.path(&["spec", "service"]).is_none() {
        local_condition().set(cx, new);
    }
}

fn validate(object: &Field<'_>, _: Option<&Field<'_>>, errors: &mut Errors) {
    let (metadata, spec) = (object.get("metadata"), object.get("spec"));
    let (group, version) = (spec.get("group"), spec.get("version"));
    let required = format!("{}.{}", version.text(), group.text());
    for given in [metadata.get("generateName"), metadata.get("name")] {
        if !given.is_empty()
            && name::path_segment(&given.text()).is_empty()
            && given.text() != required
        {
            let required = go_quote(&required);
            let detail = format!(r#"must be `spec.version+"."+spec.group`: {required}"#);
            errors.invalid(&given, detail);
        }
    }
    if !group.is_empty() {
        errors.faults(&group, name::subdomain(&group.text()));
    } else if version.text() != "v1" {
        let detail = "only v1 may have an empty group and it better be legacy kube";
        errors.required(&group, detail);
    }
    errors.faults(&version, name::label_1035(&version.text()));
    for (field, most) in [("groupPriorityMinimum", 20_000), ("versionPriority", 1000)] {
        let target = spec.get(field);
        let value = target.number().unwrap_or(0);
        if !(1..=most).contains(&value) {
            let detail = format!("must be positive and less than {most}");
            errors.invalid_as(&target, value, detail);
        }
    }
    let (service, bundle) = (spec.get("service"), spec.get("caBundle"));
    let insecure = spec.get("insecureSkipTLSVerify");
    if !service.exists() {
        if !bundle.is_empty() {
            let size = bundle.text().trim_end_matches('=').len() * 3 / 4;
            let shown = format!("{size} bytes");
            errors.invalid_as(&bundle, &shown, "local APIServices may not have a caBundle");
        }
        if insecure.flag() {
            let detail = "local APIServices may not have insecureSkipTLSVerify";
            errors.invalid(&insecure, detail);
        }
        return;
    }
    for field in ["namespace", "name"] {
        if service.get(field).is_empty() {
            errors.required(&service.get(field), "");
        }
    }
    let port = service.get("port");
    let faults = name::port(port.number().unwrap_or(0));
    if !faults.is_empty() {
        errors.invalid(&port, format!("port is not valid: {}", faults.join(", ")));
    }
    if insecure.flag() && !bundle.is_empty() {
        errors.invalid(&insecure, "may not be true if caBundle is present");
    }
}

fn validate_status(object: &Field<'_>, _: Option<&Field<'_>>, errors: &mut Errors) {
    let states = ["True", "False", "Unknown"];
    for condition in object.dig("status.conditions").items() {
        if !condition.get("status").is_in(&states) {
            errors.not_supported(&condition.get("status"), &states);
        }
    }
}

fn service_cell(row: Row<'_>) -> String {
    if row.has("spec.service") {
        format!(
            "{}/{}",
            row.text("spec.service.namespace"),
            row.text("spec.service.name")
        )
    } else {
        "Local".into()
    }
}

fn available_cell(row: Row<'_>) -> String {
    let condition = row.condition("Available");
    match (condition.or("status", "Unknown"), condition.some("reason")) {
        (status, Some(reason)) if status != "True" => format!("{status} ({reason})"),
        (status, _) => status,
    }
}
