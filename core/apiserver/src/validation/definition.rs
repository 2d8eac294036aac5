//! Validates CustomResourceDefinitions: names, versions and conversion.

mod version;

use super::{
    field::{Errors, Field},
    name, structural, webhook,
};
use crate::{
    custom::{self, Patterns},
    status::FieldError,
};

/// Validates a definition, on its own or as an update of `old`.
pub(super) fn definition(new: &Field<'_>, old: Option<&Field<'_>>, errors: &mut Errors) {
    let spec = new.get("spec");
    if old.is_none() {
        let names = spec.get("names");
        let wanted = format!(
            "{}.{}",
            names.get("plural").text(),
            spec.get("group").text()
        );
        let metadata = new.get("metadata");
        if metadata.get("name").text() != wanted {
            errors.invalid(
                &metadata.get("name"),
                "must be spec.names.plural+\".\"+spec.group",
            );
        }
    }
    // A definition that was stored under laxer rules can still get labels and lose finalizers.
    if old.is_none_or(|old| !old.get("spec").same(&spec)) {
        check_spec(&spec, errors);
    }
    if let Some(old) = old {
        let before = old.get("spec");
        let is_established = |condition: Field<'_>| {
            condition.get("type").text() == "Established"
                && condition.get("status").text() == "True"
        };
        if old
            .get("status")
            .get("conditions")
            .items()
            .any(is_established)
        {
            errors.unchanged(&spec.get("scope"), &before.get("scope"));
            errors.unchanged(
                &spec.get("names").get("kind"),
                &before.get("names").get("kind"),
            );
        }
        errors.unchanged(&spec.get("group"), &before.get("group"));
        errors.unchanged(
            &spec.get("names").get("plural"),
            &before.get("names").get("plural"),
        );
    }
    stored_versions(new, old.is_some(), errors);
    let approval = custom::check_approval(new.position().0, old.map(|old| old.position().0));
    errors.0.extend(approval);
    let preserves = spec.get("preserveUnknownFields");
    let preserved = old.is_some_and(|old| old.get("spec").get("preserveUnknownFields").flag());
    if preserves.flag() && !preserved {
        let why = "cannot set to true, set x-kubernetes-preserve-unknown-fields to true in \
                   spec.versions[*].schema instead";
        errors.invalid(&preserves, why);
    }
}

fn check_spec(spec: &Field<'_>, errors: &mut Errors) {
    let group = spec.get("group");
    match &*group.text() {
        "" => errors.required(&group, ""),
        text => {
            let faults = name::subdomain(text);
            if faults.is_empty() && !text.contains('.') {
                errors.invalid(&group, "should be a domain with at least one dot");
            }
            errors.faults(&group, faults);
        }
    }
    let scope = spec.get("scope");
    match &*scope.text() {
        "" => errors.required(&scope, ""),
        "Cluster" | "Namespaced" => {}
        _ => errors.not_supported(&scope, &["Cluster", "Namespaced"]),
    }
    versions(&spec.get("versions"), errors);
    names(&spec.get("names"), errors);
    conversion(&spec.get("conversion"), errors);
}

fn versions(versions: &Field<'_>, errors: &mut Errors) {
    let stored = versions
        .items()
        .filter(|version| version.get("storage").flag())
        .count();
    let mut seen: Vec<String> = Vec::new();
    for version in versions.items() {
        let name = version.get("name");
        errors.faults(&name, name::label_1035(&name.text()));
        if seen.iter().any(|seen| *seen == name.text()) {
            errors.invalid_as(
                versions,
                versions.shown_or_null(),
                "must contain unique version names",
            );
        }
        seen.push(name.text().into_owned());
    }
    if stored != 1 {
        let why = "must have exactly one version marked as storage version";
        errors.invalid_as(versions, versions.shown_or_null(), why);
    }
    // Kubernetes reports a part that all versions share once, under its path in v1beta1.
    let is_shared = |part| {
        let first = versions.items().next();
        let mut all = versions.items();
        first.is_some_and(|first| all.all(|other| other.get(part).same(&first.get(part))))
    };
    let parts = [
        ("schema", "spec.validation"),
        ("subresources", "spec.subresources"),
        ("additionalPrinterColumns", "spec.additionalPrinterColumns"),
        ("selectableFields", "spec.selectableFields"),
    ];
    let shared = parts.map(|(part, _)| is_shared(part));
    let has_status = |version: Field<'_>| version.get("subresources").get("status").exists();
    let any_status = versions.items().any(has_status);
    let mut patterns = Patterns::default();
    for (i, one) in versions.items().enumerate() {
        version::deprecation(&one, errors);
        let holder = one.get("schema");
        let schema = holder.get("openAPIV3Schema");
        if !schema.exists() {
            errors.required(&schema, "schemas are required");
        }
        for ((field, shared_path), shared) in parts.into_iter().zip(shared) {
            let part = match (shared, i) {
                (false, _) => one.get(field),
                (true, 0) => one.get(field).called(shared_path),
                (true, _) => continue,
            };
            match field {
                "schema" if schema.exists() => {
                    let status = has_status(one) || shared && any_status;
                    structural::schema(&part.get("openAPIV3Schema"), status, &mut patterns, errors);
                }
                "subresources" => version::subresources(&part, errors),
                "additionalPrinterColumns" => version::columns(&part, errors),
                "selectableFields" => version::selectable_fields(&part, &schema, errors),
                _ => {}
            }
        }
    }
}

fn names(names: &Field<'_>, errors: &mut Errors) {
    for field in ["plural", "singular", "kind", "listKind"] {
        let target = names.get(field);
        let text = target.text();
        if text.is_empty() {
            errors.required(&target, "");
        } else if field.ends_with("ind") {
            // A kind may have capitals, and must otherwise be a DNS label.
            errors.faults(&target, name::label_1035(&text.to_lowercase()));
        } else {
            errors.faults(&target, name::label_1035(&text));
        }
    }
    for field in ["shortNames", "categories"] {
        for item in names.get(field).items() {
            errors.faults(&item, name::label_1035(&item.text()));
        }
    }
    let list = names.get("listKind");
    if !list.is_empty() && list.text() == names.get("kind").text() {
        errors.invalid(&list, "kind and listKind may not be the same");
    }
}

fn conversion(conversion: &Field<'_>, errors: &mut Errors) {
    let strategy = conversion.get("strategy");
    let webhook = conversion.get("webhook");
    let client = webhook.get("clientConfig");
    let client = client.called("spec.conversion.webhookClientConfig");
    let versions = webhook.get("conversionReviewVersions");
    let versions = versions.called("spec.conversion.conversionReviewVersions");
    match &*strategy.text() {
        "Webhook" => {
            if client.exists() {
                webhook::client(&client, errors);
            } else {
                errors.required(&client, "required when strategy is set to Webhook");
            }
            if versions.is_empty() {
                errors.required(&versions, "");
            } else if !versions.texts().iter().any(|v| v == "v1" || v == "v1beta1") {
                errors.invalid(&versions, "must include at least one of v1, v1beta1");
            }
        }
        "None" => {
            for target in [&client, &versions] {
                if !target.is_empty() {
                    let why = "should not be set when strategy is not set to Webhook";
                    errors.forbidden(target, why);
                }
            }
        }
        "" => errors.required(&strategy, ""),
        _ => errors.not_supported(&strategy, &["None", "Webhook"]),
    }
}

fn stored_versions(new: &Field<'_>, updates: bool, errors: &mut Errors) {
    let status = new.get("status");
    let stored = status.get("storedVersions");
    if stored.is_empty() {
        errors.invalid_as(
            &stored,
            stored.shown_or_null(),
            "must have at least one stored version",
        );
    }
    let spec = new.get("spec");
    let versions = spec.get("versions");
    for item in stored.items() {
        let name = item.text();
        if versions
            .items()
            .any(|version| version.get("name").text() == name)
        {
            continue;
        }
        let why = match updates {
            true => format!(
                "missing from spec.versions; {name} was previously a storage version, and must remain in spec.versions until \
                 a storage migration ensures no data remains persisted in {name} and removes {name} from status.storedVersions"
            ),
            false => "must appear in spec.versions".to_owned(),
        };
        errors.push(FieldError::invalid(item.path(), item.shown(), why));
    }
}
