//! ResourceClaim and ResourceClaimTemplate.
//!
//! Sources: `pkg/apis/resource/validation/validation.go` and
//! `pkg/registry/resource/resourceclaim/strategy.go`.

use super::{MAX_ITEMS, TAINT_EFFECTS, claim_status, class, distinct, names};
use crate::{
    builtin::{Rules, empty::null_if_empty},
    extend::{FieldMask, Resource},
    tables::{Column, Row},
    validation::{Errors, Field, metadata, name},
};
use luthier_object::kinds::Kind;
use std::{
    collections::{BTreeMap, BTreeSet},
    sync::Arc,
};

const MAX_SUBREQUESTS: usize = 8;

pub(super) fn claims(kind: Arc<Kind>) -> Resource {
    let mask = FieldMask::STATUS.without_metadata();
    Rules::of_spec(validate)
        .with_prepare(|_, write, new| null_if_empty(new, write.old, "spec.devices.requests"))
        .resource(kind, COLUMNS)
        .with_part("status", mask, claim_status::RULES)
}

pub(super) fn templates(kind: Arc<Kind>) -> Resource {
    Rules::of_spec(validate_template)
        .with_prepare(|_, write, new| null_if_empty(new, write.old, "spec.spec.devices.requests"))
        .resource(kind, &[Column::NAME, Column::AGE])
}

const COLUMNS: &[Column] = &[
    Column::NAME,
    Column::string("State", state).about("The state of the allocation."),
    Column::AGE,
];

fn state(row: Row<'_>) -> String {
    let states = [
        ("metadata.deletionTimestamp", "deleted"),
        ("status.allocation", "allocated"),
        ("status.reservedFor", "reserved"),
    ];
    let states = Vec::from_iter(
        states
            .iter()
            .filter_map(|(path, state)| row.has(path).then_some(*state)),
    );
    if states.is_empty() {
        "pending".into()
    } else {
        states.join(",")
    }
}

fn validate_template(spec: &Field<'_>, old: Option<&Field<'_>>, errors: &mut Errors) {
    let template = spec.get("metadata");
    for (name, _) in template.entries() {
        let field = template.get_as(name, if name == "uid" { "uID" } else { name });
        match name {
            "labels" => metadata::labels(&field, errors),
            "annotations" => metadata::annotations(&field, errors),
            _ if field.exists() => errors.forbidden(&field, "cannot be set in a template"),
            _ => {}
        }
    }
    // Stored selectors may exceed the CEL budget of a request, so they are not compiled again.
    if !old.is_some_and(|old| spec.same(old)) {
        validate(&spec.get("spec"), None, errors);
    }
    if let Some(old) = old {
        errors.unchanged(spec, old);
    }
}

fn validate(spec: &Field<'_>, old: Option<&Field<'_>>, errors: &mut Errors) {
    if let Some(old) = old {
        return errors.unchanged(spec, old);
    }
    for request in distinct(
        &spec.dig("devices.requests"),
        MAX_ITEMS,
        Some("name"),
        errors,
    ) {
        validate_request(&request, errors);
    }
    let requests = Requests::of(spec);
    for constraint in errors.bounded(&spec.dig("devices.constraints"), MAX_ITEMS) {
        requests.validate_list(&constraint.get("requests"), errors);
        let attributes = ["matchAttribute", "distinctAttribute"].map(|name| constraint.get(name));
        let Some(attribute) = attributes.into_iter().find(Field::exists) else {
            errors.required(
                &constraint,
                "must have `matchAttribute` or `distinctAttribute`",
            );
            continue;
        };
        names::validate_attribute(&attribute, &attribute.text(), errors);
        if !attribute.text().contains('/') {
            errors.invalid(&attribute, "must have a domain, as in example.com/model");
        }
    }
    for config in errors.bounded(&spec.dig("devices.config"), MAX_ITEMS) {
        requests.validate_list(&config.get("requests"), errors);
        class::validate_config(&config, errors);
    }
}

fn validate_request(request: &Field<'_>, errors: &mut Errors) {
    errors.format(&request.get("name"), name::label);
    let (exactly, alternatives) = (request.get("exactly"), request.get("firstAvailable"));
    let detail = "must have either `exactly` or `firstAvailable`";
    match (exactly.exists(), !alternatives.is_empty()) {
        (false, false) => errors.required(request, detail),
        (true, true) => errors.invalid(request, detail),
        (true, false) => validate_selection(&exactly, errors),
        (false, true) => {
            for alternative in distinct(&alternatives, MAX_SUBREQUESTS, Some("name"), errors) {
                errors.format(&alternative.get("name"), name::label);
                validate_selection(&alternative, errors);
            }
        }
    }
}

fn validate_selection(request: &Field<'_>, errors: &mut Errors) {
    errors.required_format(&request.get("deviceClassName"), name::subdomain);
    class::validate_selectors(&request.get("selectors"), errors);
    let (mode, count) = (request.get("allocationMode"), request.get("count"));
    match &*mode.text() {
        "All" if count.int() != 0 => errors.invalid(&count, "must be absent in the mode All"),
        "ExactCount" => errors.positive(&count),
        _ => errors.optional_one_of(&mode, &["All", "ExactCount"]),
    }
    for toleration in request.get("tolerations").items() {
        errors.optional_format(&toleration.get("key"), name::qualified);
        let (operator, value) = (toleration.get("operator"), toleration.get("value"));
        match &*operator.text() {
            "Exists" if !value.is_empty() => errors.invalid(&value, "must be absent with Exists"),
            "Equal" => errors.format(&value, name::label_value),
            _ => errors.one_of(&operator, &["Equal", "Exists"]),
        }
        errors.optional_one_of(&toleration.get("effect"), &TAINT_EFFECTS);
    }
}

/// The names of a claim's requests, each with those of its subrequests.
pub(super) struct Requests(BTreeMap<String, BTreeSet<String>>);

impl Requests {
    pub(super) fn of(spec: &Field<'_>) -> Self {
        let name = |request: Field<'_>| request.get("name").string();
        let entry = |request: Field<'_>| {
            (
                name(request),
                request.get("firstAvailable").items().map(name).collect(),
            )
        };
        Self(spec.dig("devices.requests").items().map(entry).collect())
    }

    pub(super) fn validate_list(&self, references: &Field<'_>, errors: &mut Errors) {
        for reference in distinct(references, MAX_ITEMS, None, errors) {
            self.validate(&reference, errors);
        }
    }

    pub(super) fn validate(&self, reference: &Field<'_>, errors: &mut Errors) {
        let text = reference.text();
        let parts = Vec::from_iter(text.splitn(3, '/'));
        for part in parts.iter().filter(|_| parts.len() < 3) {
            errors.faults_of(reference, part, name::label(part));
        }
        let exists = match parts[..] {
            [request] => self.0.contains_key(request),
            [request, inner] => self.0.get(request).is_some_and(|all| all.contains(inner)),
            _ => false,
        };
        if !exists {
            errors.invalid(
                reference,
                "must name a REQUEST or REQUEST/SUBREQUEST of this claim",
            );
        }
    }
}
