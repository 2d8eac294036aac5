//! The fields that a write can own.

use super::set::{Element, Set};
use crate::kinds::Kind;

type Paths = &'static [&'static [&'static str]];

/// The fields of `metadata` that have no owner.
const SYSTEM: [&str; 8] = [
    "name",
    "namespace",
    "uid",
    "generation",
    "resourceVersion",
    "creationTimestamp",
    "managedFields",
    "selfLink",
];

const ONLY_STATUS: Scope = Scope::Without(&[&["spec"], &["metadata"]]);

/// The resources and subresources for which Kubernetes resets other fields than `spec` or `status`.
const EXCEPTIONS: &[(&str, &str, Scope)] = &[
    ("apiservices", "status", ONLY_STATUS),
    (
        "certificatesigningrequests",
        "",
        Scope::Without(&[&["spec"], &["status"]]),
    ),
    (
        "certificatesigningrequests",
        "approval",
        Scope::Without(&[&["spec"], &["status", "certificate"]]),
    ),
    (
        "certificatesigningrequests",
        "status",
        Scope::Without(&[&["spec"], &["status", "conditions"]]),
    ),
    (
        "deployments",
        "status",
        Scope::Without(&[&["spec"], &["metadata", "labels"]]),
    ),
    ("flowschemas", "status", ONLY_STATUS),
    ("namespaces", "finalize", Scope::Without(&[&["status"]])),
    ("podgroups", "status", ONLY_STATUS),
    (
        "pods",
        "ephemeralcontainers",
        Scope::Only(&[&["spec"], &["ephemeralContainers"]]),
    ),
    (
        "pods",
        "resize",
        Scope::Only(&[
            &["spec"],
            &["containers", "initContainers"],
            &[],
            &["resources", "resizePolicy"],
        ]),
    ),
    (
        "pods",
        "status",
        Scope::Without(&[
            &["spec"],
            &["metadata", "deletionTimestamp"],
            &["metadata", "ownerReferences"],
        ]),
    ),
    ("prioritylevelconfigurations", "status", ONLY_STATUS),
    ("resourceclaims", "status", ONLY_STATUS),
    ("servicecidrs", "status", ONLY_STATUS),
    ("validatingadmissionpolicies", "status", ONLY_STATUS),
    ("volumeattachments", "status", ONLY_STATUS),
];

/// The part of an object that a write through one subresource can change.
#[derive(Clone, Copy)]
pub(super) enum Scope {
    /// All but these paths.
    Without(Paths),
    /// For each level, the allowed fields. Every list item is allowed.
    Only(Paths),
}

impl Scope {
    pub(super) fn of(kind: &Kind, subresource: &str) -> Self {
        let exception = EXCEPTIONS
            .iter()
            .find(|row| !kind.custom && row.1 == subresource && row.0 == kind.plural);
        match (exception, subresource) {
            (Some(row), _) => row.2,
            (None, "") if kind.subresource("status").is_some() => Self::Without(&[&["status"]]),
            (None, "status") if kind.custom => ONLY_STATUS,
            (None, "status") => Self::Without(&[&["spec"]]),
            (None, _) => Self::Without(&[]),
        }
    }

    /// Returns whether a top-level field is outside as a whole.
    pub(super) fn excludes(self, name: &str) -> bool {
        match self {
            Self::Without(paths) => paths.contains(&&[name][..]),
            Self::Only(levels) => !levels[0].contains(&name),
        }
    }

    /// Removes the paths outside.
    pub(super) fn restrict(self, set: &mut Set<'_>) {
        match self {
            Self::Without(paths) => paths.iter().for_each(|path| set.remove_below(path)),
            Self::Only([]) => {}
            Self::Only([names, deeper @ ..]) => set.children.retain_mut(|(element, inner)| {
                Self::Only(deeper).restrict(inner);
                !inner.is_empty()
                    && !matches!(element, Element::Field(name) if !names.contains(&&**name))
            }),
        }
    }
}

/// Removes the fields that have no owner.
pub(super) fn strip(set: &mut Set<'_>) {
    set.member = false;
    set.children.retain_mut(|(element, inner)| {
        let Element::Field(name) = element else {
            return true;
        };
        match &**name {
            "apiVersion" | "kind" => return false,
            "metadata" => {
                inner.member = false;
                inner.children.retain(|(element, inner)| match element {
                    Element::Field(name) => !SYSTEM.contains(&&**name) || !inner.member,
                    Element::Item(_) => true,
                });
            }
            _ => {}
        }
        !inner.is_empty()
    });
}
