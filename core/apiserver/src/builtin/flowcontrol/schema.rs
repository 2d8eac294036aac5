//! FlowSchema.
//!
//! Source: `ValidateFlowSchema` in `pkg/apis/flowcontrol/validation/validation.go`.

use super::defaults;
use crate::{
    tables::Column,
    validation::{Errors, Field, name},
};
use luthier_object::status::{BadValue, FieldError};

pub(super) const COLUMNS: &[Column] = &[
    Column::NAME,
    Column::string("PriorityLevel", |row| {
        row.text("spec.priorityLevelConfiguration.name")
    })
    .like("flowcontrol.v1.PriorityLevelConfigurationReference.name"),
    Column::integer("MatchingPrecedence", |row| {
        row.number("spec.matchingPrecedence")
    })
    .declared_as("string")
    .like("flowcontrol.v1.FlowSchemaSpec.matchingPrecedence"),
    Column::string("DistinguisherMethod", |row| {
        row.or("spec.distinguisherMethod.type", "<none>")
    })
    .like("flowcontrol.v1.FlowSchemaSpec.distinguisherMethod"),
    Column::AGE,
    Column::string("MissingPL", |row| {
        row.condition("Dangling").or("status", "?")
    })
    .about("Whether the priority level does not exist."),
];

const VERBS: [&str; 9] = [
    "create",
    "delete",
    "deletecollection",
    "get",
    "list",
    "patch",
    "proxy",
    "update",
    "watch",
];

pub(super) fn validate(object: &Field<'_>, _: Option<&Field<'_>>, errors: &mut Errors) {
    let (metadata, spec) = (object.get("metadata"), object.get("spec"));
    let precedence = spec.get("matchingPrecedence");
    match precedence.number().unwrap_or(0) {
        n @ ..=0 => errors.invalid_as(&precedence, n, "must be a positive value"),
        1 if metadata.get("name").text() != "exempt" => errors.invalid(
            &precedence,
            "only the schema named 'exempt' may have matchingPrecedence 1",
        ),
        1..=10_000 => {}
        _ => errors.invalid(&precedence, "must not be greater than 10000"),
    }
    let method = spec.get("distinguisherMethod");
    let kind = method.get("type");
    if method.exists() && !matches!(&*kind.text(), "ByNamespace" | "ByUser") {
        let shown = BadValue::plain(format!("{{\"Type\":{}}}", kind.json()));
        let known = ["ByNamespace", "ByUser"];
        errors.push(FieldError::not_supported(kind.path(), shown, &known));
    }
    let level = spec.get("priorityLevelConfiguration");
    let level = level.get("name");
    if level.is_empty() {
        errors.required(&level, "must reference a priority level");
    } else {
        errors.faults(&level, name::subdomain(&level.text()));
    }
    for rule in spec.get("rules").items() {
        validate_rule(&rule, errors);
    }
    let name = object.peek("metadata.name").text();
    if defaults::mandatory_spec(&defaults::SCHEMAS, &name).is_some_and(|fixed| !fixed.same(&spec)) {
        errors.invalid(
            &spec,
            format!("spec of '{name}' must equal the fixed value"),
        );
    }
}

fn validate_rule(rule: &Field<'_>, errors: &mut Errors) {
    let subjects = rule.get("subjects");
    if subjects.is_empty() {
        errors.required(&subjects, "subjects must contain at least one value");
    }
    for subject in subjects.items() {
        validate_subject(&subject, errors);
    }
    let (resources, paths) = (rule.get("resourceRules"), rule.get("nonResourceRules"));
    if resources.is_empty() && paths.is_empty() {
        errors.required(
            rule,
            "at least one of resourceRules and nonResourceRules has to be non-empty",
        );
    }
    for rule in resources.items() {
        validate_verbs(&rule.get("verbs"), errors);
        for (field, one) in [("apiGroups", "api group"), ("resources", "resource")] {
            let list = rule.get(field);
            if list.is_empty() {
                let detail = format!("resource rules must supply at least one {one}");
                errors.required(&list, &detail);
            } else {
                only_wildcard(&list, &format!("{one}s"), errors);
            }
        }
        let namespaces = rule.get("namespaces");
        if namespaces.is_empty() && !rule.get("clusterScope").flag() {
            errors.required(
                &namespaces,
                "resource rules that are not cluster scoped must supply at least one namespace",
            );
        } else if !only_wildcard(&namespaces, "namespaces", errors) {
            for item in namespaces.items() {
                for fault in name::label(&item.text()) {
                    let start = "each member of this list must be '*' or a DNS-1123 label; ";
                    errors.invalid(&item, format!("{start}{fault}"));
                }
            }
        }
    }
    for rule in paths.items() {
        validate_verbs(&rule.get("verbs"), errors);
        let urls = rule.get("nonResourceURLs");
        if urls.is_empty() {
            errors.required(&urls, "nonResourceURLs must contain at least one value");
        } else if !only_wildcard(&urls, "non-resource URLs", errors) {
            for url in urls.items() {
                if let Some(fault) = url_fault(&url.text()) {
                    errors.invalid(&url, fault);
                }
            }
        }
    }
}

fn url_fault(url: &str) -> Option<&'static str> {
    let faults = [
        (url.is_empty(), "must not be empty"),
        (!url.starts_with('/'), "must start with slash"),
        (url.contains(' '), "must not contain white-space"),
        (url.contains("//"), "must not contain double slash"),
        (
            url.strip_suffix("/*").unwrap_or(url).contains('*'),
            "wildcard can only do suffix matching",
        ),
    ];
    faults
        .into_iter()
        .find_map(|(applies, fault)| applies.then_some(fault))
}

/// Returns whether the list has `*`, which makes others pointless.
fn only_wildcard(list: &Field<'_>, of: &str, errors: &mut Errors) -> bool {
    let found = list.texts().iter().any(|t| t == "*");
    if found && list.len() > 1 {
        let detail = format!("if '*' is present, must not specify other {of}");
        errors.invalid(list, detail);
    }
    found
}

fn validate_verbs(verbs: &Field<'_>, errors: &mut Errors) {
    if verbs.is_empty() {
        errors.required(verbs, "verbs must contain at least one value");
    } else if !only_wildcard(verbs, "verbs", errors)
        && !verbs.texts().iter().all(|v| VERBS.contains(&&**v))
    {
        errors.not_supported(verbs, &VERBS);
    }
}

fn validate_subject(subject: &Field<'_>, errors: &mut Errors) {
    let kinds = [
        ("ServiceAccount", "serviceAccount"),
        ("User", "user"),
        ("Group", "group"),
    ];
    let kind = subject.get("kind");
    let Some((kind, field)) = kinds.iter().find(|(k, _)| *k == kind.text()) else {
        return errors.not_supported(&kind, &["Group", "ServiceAccount", "User"]);
    };
    let own = subject.get(field);
    if !own.exists() {
        let detail = format!("{field} is required when subject kind is '{kind}'");
        errors.required(&own, &detail);
    } else {
        let (called, namespace) = (own.get("name"), own.get("namespace"));
        if called.is_empty() {
            errors.required(&called, "");
        } else if *kind == "ServiceAccount" && called.text() != "*" {
            errors.faults(&called, name::subdomain(&called.text()));
        }
        if *kind == "ServiceAccount" {
            if namespace.is_empty() {
                errors.required(&namespace, "must specify namespace for service account");
            } else {
                errors.faults(&namespace, name::label(&namespace.text()));
            }
        }
    }
    for (other, field) in kinds.iter().filter(|(k, _)| k != kind) {
        if subject.get(field).exists() {
            let detail = format!("{field} is forbidden when subject kind is not '{other}'");
            errors.forbidden(&subject.get(field), detail);
        }
    }
}
