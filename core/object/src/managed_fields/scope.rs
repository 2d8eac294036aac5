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

const ONLY_STATUS: Scope = Scope(&[&["spec"], &["metadata"]]);

/// The resources and subresources for which Kubernetes resets other fields than `spec` or `status`.
const EXCEPTIONS: &[(&str, &str, Scope)] = &[
    ("apiservices", "status", ONLY_STATUS),
    (
        "certificatesigningrequests",
        "",
        Scope(&[&["spec"], &["status"]]),
    ),
    (
        "certificatesigningrequests",
        "approval",
        Scope(&[&["spec"], &["status", "certificate"]]),
    ),
    (
        "certificatesigningrequests",
        "status",
        Scope(&[&["spec"], &["status", "conditions"]]),
    ),
    (
        "deployments",
        "status",
        Scope(&[&["spec"], &["metadata", "labels"]]),
    ),
    ("flowschemas", "status", ONLY_STATUS),
    ("namespaces", "finalize", Scope(&[&["status"]])),
    ("podgroups", "status", ONLY_STATUS),
    (
        "pods",
        "status",
        Scope(&[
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

/// The part of an object that a write through one subresource can own: all but these paths.
#[derive(Clone, Copy)]
pub(super) struct Scope(Paths);

impl Scope {
    pub(super) fn of(kind: &Kind, subresource: &str) -> Self {
        let exception = EXCEPTIONS
            .iter()
            .find(|row| !kind.custom && row.1 == subresource && row.0 == kind.plural);
        match (exception, subresource) {
            (Some(row), _) => row.2,
            (None, "") if kind.subresource("status").is_some() => Self(&[&["status"]]),
            (None, "status") if kind.custom => ONLY_STATUS,
            (None, "status") => Self(&[&["spec"]]),
            (None, _) => Self(&[]),
        }
    }

    /// Returns whether a top-level field is outside as a whole.
    pub(super) fn excludes(self, name: &str) -> bool {
        self.0.contains(&&[name][..])
    }

    /// Removes the paths outside.
    pub(super) fn restrict(self, set: &mut Set<'_>) {
        self.0.iter().for_each(|path| set.remove_below(path));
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
