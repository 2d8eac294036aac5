//! The group `rbac.authorization.k8s.io`. The authorizer checks writes for escalation.
//!
//! Source: `pkg/apis/rbac/validation/validation.go`.

use crate::{
    builtin::{Rules, empty::null_if_empty, rules::is_changed, workload},
    extend::Extensions,
    tables::{Column, Row},
    validation::{Errors, Field, name},
};

const GROUP: &str = "rbac.authorization.k8s.io";

pub(super) fn install(extensions: &mut Extensions) {
    let role = Rules::new(validate_role)
        .with_prepare(|_, write, new| null_if_empty(new, write.old, "rules"));
    let binding = Rules::new(validate_binding);
    for (plural, rules, columns) in [
        ("roles", role, Column::DEFAULT),
        ("clusterroles", role, Column::DEFAULT),
        ("rolebindings", binding, BINDING_COLUMNS),
        ("clusterrolebindings", binding, BINDING_COLUMNS),
    ] {
        extensions.add_builtin(GROUP, plural, &|kind| {
            rules
                .resource(kind, columns)
                .with_name_rule(name::path_segment)
        });
    }
}

const BINDING_COLUMNS: &[Column] = &[
    Column::NAME,
    Column::string("Role", |row| {
        format!("{}/{}", row.text("roleRef.kind"), row.text("roleRef.name"))
    })
    .about("The role that is granted."),
    Column::AGE,
    Column::string("Users", |row| subjects(row, "User"))
        .about("The users that get the role.")
        .wide(),
    Column::string("Groups", |row| subjects(row, "Group"))
        .about("The groups that get the role.")
        .wide(),
    Column::string("ServiceAccounts", |row| subjects(row, "ServiceAccount"))
        .about("The service accounts that get the role.")
        .wide(),
];

fn subjects(row: Row<'_>, kind: &str) -> String {
    let all = row.items("subjects").into_iter();
    let names = all
        .filter(|subject| subject.text("kind") == kind)
        .map(|subject| match kind {
            "ServiceAccount" => format!("{}/{}", subject.text("namespace"), subject.text("name")),
            _ => subject.text("name"),
        });
    Vec::from_iter(names).join(", ")
}

fn is_namespaced(object: &Field<'_>) -> bool {
    !object.dig("metadata.namespace").is_empty()
}

fn validate_role(new: &Field<'_>, _: Option<&Field<'_>>, errors: &mut Errors) {
    for rule in new.get("rules").items() {
        errors.require(&rule.get("verbs"));
        let urls = rule.get("nonResourceURLs");
        if urls.is_empty() {
            errors.require(&rule.get("apiGroups"));
            errors.require(&rule.get("resources"));
            continue;
        }
        if is_namespaced(new) {
            errors.invalid(&urls, "can only be in a ClusterRole");
        }
        if ["apiGroups", "resources", "resourceNames"]
            .iter()
            .any(|list| !rule.get(list).is_empty())
        {
            errors.invalid(&urls, "must not be in one rule with resources");
        }
    }
    if new.get("aggregationRule").exists() {
        let selectors = new.dig("aggregationRule.clusterRoleSelectors");
        errors.require(&selectors);
        for selector in selectors.items() {
            if !workload::is_valid_selector(&selector, errors) {
                errors.invalid(&selector, "is not a valid label selector");
            }
        }
    }
}

fn validate_binding(new: &Field<'_>, old: Option<&Field<'_>>, errors: &mut Errors) {
    let role = new.get("roleRef");
    let kinds: &[&str] = if is_namespaced(new) {
        &["Role", "ClusterRole"]
    } else {
        &["ClusterRole"]
    };
    errors.optional_one_of(&role.get("apiGroup"), &[GROUP]);
    errors.optional_one_of(&role.get("kind"), kinds);
    errors.required_format(&role.get("name"), name::path_segment);
    for subject in new.get("subjects").items() {
        let (kind, group) = (subject.get("kind"), subject.get("apiGroup"));
        let has_name = errors.require(&subject.get("name"));
        match &*kind.text() {
            "ServiceAccount" => {
                if has_name {
                    errors.format(&subject.get("name"), name::subdomain);
                }
                errors.optional_one_of(&group, &[""]);
                if !is_namespaced(new) {
                    errors.require(&subject.get("namespace"));
                }
            }
            "User" | "Group" => errors.optional_one_of(&group, &[GROUP]),
            _ => errors.not_supported(&kind, &["ServiceAccount", "User", "Group"]),
        }
    }
    if old.is_some() && is_changed(new, old, "roleRef") {
        // Deployment tools match on this text.
        errors.invalid(&role, "cannot change roleRef");
    }
}
