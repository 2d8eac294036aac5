//! Validates the spec of a definition: names, versions and conversion.
//!
//! Source: `k8s.io/apiextensions-apiserver/pkg/apis/apiextensions/validation/validation.go`.

use super::{json, schema, version};
use crate::{
    builtin::admissionregistration::{client_config, kind_fault, review_versions},
    custom::{
        conditions::is_established, conversion::bundle_fault, json::Json, schemas::schemas,
        version::versions as versions_of,
    },
    validation::{Errors, Field, name},
};
use luthier_cel::pattern::Patterns;
use luthier_object::{status::BadValue, tree::Tree};
use std::collections::BTreeSet;

/// The parts of a version. Kubernetes reports one that all versions share once, under its path in
/// v1beta1.
const PARTS: [(&str, &str); 4] = [
    ("schema", "spec.validation"),
    ("subresources", "spec.subresources"),
    ("additionalPrinterColumns", "spec.additionalPrinterColumns"),
    ("selectableFields", "spec.selectableFields"),
];

pub(super) fn validate(spec: &Field<'_>, old: Option<&Tree>, errors: &mut Errors) {
    let group = spec.get("group");
    let faults = name::subdomain(&group.text());
    if group.is_empty() {
        errors.required(&group, "");
    } else if !faults.is_empty() {
        errors.invalid(&group, faults.join(","));
    } else if !group.text().contains('.') {
        errors.invalid(&group, "should be a domain with at least one dot");
    }
    errors.one_of(&spec.get("scope"), &["Cluster", "Namespaced"]);
    versions(&spec.get("versions"), old, errors);
    let requested = spec.get("names");
    for field in ["plural", "singular", "kind", "listKind"].map(|field| requested.get(field)) {
        if field.is_empty() {
            errors.required(&field, "");
        }
    }
    names(&requested, errors);
    conversion(&spec.get("conversion"), old, errors);
    if !old.is_some_and(|old| Json::root(old).flag("spec.preserveUnknownFields")) {
        pruning(spec, errors);
    }
}

/// Validates the names that are present.
pub(super) fn names(names: &Field<'_>, errors: &mut Errors) {
    for field in ["plural", "singular"].map(|field| names.get(field)) {
        if !field.is_empty() {
            label(&field, errors);
        }
    }
    let (kind, list) = (names.get("kind"), names.get("listKind"));
    for field in [&kind, &list].into_iter().filter(|field| !field.is_empty()) {
        if let Some(fault) = kind_fault(&field.text()) {
            errors.invalid(field, fault);
        }
    }
    names
        .get("shortNames")
        .items()
        .for_each(|item| label(&item, errors));
    if !list.is_empty() && list.text() == kind.text() {
        errors.invalid(&list, "kind and listKind may not be the same");
    }
    names
        .get("categories")
        .items()
        .for_each(|item| label(&item, errors));
}

fn label(field: &Field<'_>, errors: &mut Errors) {
    let faults = name::label_1035(&field.text());
    if !faults.is_empty() {
        errors.invalid(field, faults.join(","));
    }
}

fn versions(versions: &Field<'_>, old: Option<&Tree>, errors: &mut Errors) {
    let all = Vec::from_iter(versions.items());
    let shared = PARTS.map(|(part, _)| {
        all.iter()
            .skip(1)
            .all(|other| other.get(part).same(&all[0].get(part)))
    });
    let has_status = |version: &Field<'_>| version.get("subresources").get("status").exists();
    let mut patterns = Patterns::default();
    for (index, one) in all.iter().enumerate() {
        let holder = one.get("schema");
        let schema = holder.get("openAPIV3Schema");
        if !schema.exists() {
            errors.required(&schema, "");
        }
        label(&one.get("name"), errors);
        version::deprecation(one, errors);
        let [holder, subresources, columns, selectable] =
            [0, 1, 2, 3].map(|part| match (PARTS[part], shared[part]) {
                ((field, _), false) => Some(one.get(field)),
                ((field, path), true) => (index == 0).then(|| one.get(field).called(path)),
            });
        if let Some(holder) = holder.filter(|_| schema.exists()) {
            let root = holder.get("openAPIV3Schema");
            if has_status(one) || shared[0] && all.iter().any(has_status) {
                schema::validate_with_status(&root, errors);
            }
            // A schema that was stored under laxer rules may stay while the rest changes.
            let mut before = old.into_iter().flat_map(versions_of);
            if !json(one).is_some_and(|new| {
                before.any(|old| {
                    ["name", "schema"]
                        .iter()
                        .all(|part| new.is_same(part, old, part))
                })
            }) {
                schema::validate(&root, &mut patterns, errors);
            }
        }
        if let Some(subresources) = subresources {
            version::subresources(&subresources, errors);
        }
        if let Some(columns) = columns {
            version::columns(&columns, errors);
        }
        // Kubernetes has no schema to check shared fields against. Earlier releases stored such.
        if let Some(fields) = selectable
            .filter(|fields| shared[3] && !shared[0] && !fields.is_empty() && old.is_none())
        {
            errors.invalid_as(
                &fields,
                "",
                "can be the same in all versions only if their schemas are",
            );
        } else if let Some(selectable) =
            selectable.or_else(|| (!shared[0]).then(|| one.get("selectableFields")))
        {
            version::selectable_fields(&selectable, &schema, errors);
        }
    }
    let names = Vec::from_iter(all.iter().map(|one| one.get("name").text().into_owned()));
    let shown = || BadValue::plain(format!("{names:?}"));
    if BTreeSet::from_iter(&names).len() < names.len() {
        errors.invalid_as(versions, shown(), "must contain unique version names");
    }
    if all.iter().filter(|one| one.get("storage").flag()).count() != 1 {
        errors.invalid_as(
            versions,
            shown(),
            "must have exactly one version marked as storage version",
        );
    }
    if let Some(first) = all
        .first()
        .map(|one| one.get("name"))
        .filter(|name| !name.is_empty())
    {
        label(&first.called("spec.version"), errors);
    }
}

fn conversion(conversion: &Field<'_>, old: Option<&Tree>, errors: &mut Errors) {
    let (strategy, webhook) = (conversion.get("strategy"), conversion.get("webhook"));
    let client = webhook
        .get("clientConfig")
        .called("spec.conversion.webhookClientConfig");
    let versions = webhook
        .get("conversionReviewVersions")
        .called("spec.conversion.conversionReviewVersions");
    errors.one_of(&strategy, &["None", "Webhook"]);
    if strategy.text() != "Webhook" {
        for (field, is_set) in [
            (&client, client.exists()),
            (&versions, !versions.is_empty()),
        ] {
            if is_set {
                errors.forbidden(
                    field,
                    "should not be set when strategy is not set to Webhook",
                );
            }
        }
        return;
    }
    if client.exists() {
        client_config(&client, errors);
    } else {
        errors.required(&client, "required when strategy is set to Webhook");
    }
    // A new definition may have a placeholder, and is established once that is replaced.
    if old.is_some_and(|old| is_established(old) && bundle_fault(old).is_none())
        && let Some(fault) = bundle_fault(conversion.position().0)
    {
        errors.invalid(&client.get("caBundle"), fault);
    }
    review_versions(&versions, errors);
}

fn pruning(spec: &Field<'_>, errors: &mut Errors) {
    let (preserves, conversion) = (spec.get("preserveUnknownFields"), spec.get("conversion"));
    if !preserves.flag() {
        return;
    }
    if schemas(spec.position().0).any(|schema| schema.get("default").is_some()) {
        errors.invalid(
            &preserves,
            "must be false in order to use defaults in the schema",
        );
    }
    if conversion.get("strategy").text() != "None" {
        errors.invalid(
            &conversion.get("strategy"),
            "must be None if spec.preserveUnknownFields is true",
        );
    }
    let why = "cannot set to true, set x-kubernetes-preserve-unknown-fields to true in \
               spec.versions[*].schema instead";
    errors.invalid(&preserves, why);
}
