//! Validates RBAC roles and bindings.

use super::{
    field::{Errors, Field},
    internal, name,
    reference::segment,
    selector::label_selector,
};
use crate::status::BadValue;

const GROUP: &str = "rbac.authorization.k8s.io";

/// Validates a Role, or a ClusterRole.
pub(super) fn role(object: &Field<'_>, in_namespace: bool, errors: &mut Errors) {
    for rule in object.get("rules").items() {
        let verbs = rule.get("verbs");
        if verbs.is_empty() {
            errors.required(&verbs, "verbs must contain at least one value");
        }
        let paths = rule.get("nonResourceURLs");
        let (groups, resources) = (rule.get("apiGroups"), rule.get("resources"));
        if !paths.is_empty() {
            if in_namespace {
                let detail = "namespaced rules cannot apply to non-resource URLs";
                errors.invalid(&paths, detail);
            }
            let names = rule.get("resourceNames");
            if [&groups, &resources, &names].iter().any(|l| !l.is_empty()) {
                let detail = "rules cannot apply to both regular resources and non-resource URLs";
                errors.invalid(&paths, detail);
            }
            continue;
        }
        if groups.is_empty() {
            let detail = "resource rules must supply at least one api group";
            errors.required(&groups, detail);
        }
        if resources.is_empty() {
            let detail = "resource rules must supply at least one resource";
            errors.required(&resources, detail);
        }
    }
    let aggregation = object.get("aggregationRule");
    if !aggregation.exists() {
        return;
    }
    let selectors = aggregation.get("clusterRoleSelectors");
    if selectors.is_empty() {
        errors.required(
            &selectors,
            "at least one clusterRoleSelector required if aggregationRule is non-nil",
        );
    }
    for selector in selectors.items() {
        let before = errors.0.len();
        label_selector(&selector, errors);
        if errors.0.len() > before {
            errors.invalid_as(
                &selector,
                BadValue::plain("null"),
                "invalid label selector.",
            );
        }
    }
}

/// Validates a RoleBinding, or a ClusterRoleBinding.
pub(super) fn binding(
    new: &Field<'_>,
    old: Option<&Field<'_>>,
    in_namespace: bool,
    errors: &mut Errors,
) {
    let role = new.get("roleRef");
    let (group, kind) = (role.get("apiGroup"), role.get("kind"));
    if group.text() != GROUP {
        errors.not_supported(&group, &[GROUP]);
    }
    let kinds: &[&str] = match in_namespace {
        true => &["Role", "ClusterRole"],
        false => &["ClusterRole"],
    };
    if !kinds.contains(&&*kind.text()) {
        errors.not_supported(&kind, kinds);
    }
    segment(&role.get("name"), errors);
    for subject in new.get("subjects").items() {
        let (called, group) = (subject.get("name"), subject.get("apiGroup"));
        if called.is_empty() {
            errors.required(&called, "");
        }
        let kind = subject.get("kind");
        match &*kind.text() {
            "ServiceAccount" => {
                if !called.is_empty() {
                    errors.faults(&called, name::subdomain(&called.text()));
                }
                if !group.is_empty() {
                    errors.not_supported(&group, &[""]);
                }
                let namespace = subject.get("namespace");
                if !in_namespace && namespace.is_empty() {
                    errors.required(&namespace, "");
                }
            }
            "User" | "Group" if group.text() != GROUP => errors.not_supported(&group, &[GROUP]),
            "User" | "Group" => {}
            _ => errors.not_supported(&kind, &["ServiceAccount", "User", "Group"]),
        }
    }
    if old.is_some_and(|old| !old.get("roleRef").same(&role)) {
        let shown = internal::show(&role, "rbac.RoleRef");
        errors.invalid_as(&role, shown, "cannot change roleRef");
    }
}
