//! The annotation that a definition needs in a group of the Kubernetes project (KEP-2337).
//!
//! Sources: `k8s.io/apiextensions-apiserver/pkg/controller/apiapproval` and
//! `k8s.io/apiextensions-apiserver/pkg/apihelpers/helpers.go`.

use luthier_cel::formats;
use luthier_object::status::{FieldError, go_quote};
use luthier_object::tree::Tree;

pub(super) const ANNOTATION: &str = "api-approved.kubernetes.io";
const POLICY_URL: &str = "https://github.com/kubernetes/enhancements/pull/1111";

/// The state of a definition's annotation.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Approval {
    Approved,
    Bypassed,
    Missing,
    Invalid,
}

impl Approval {
    /// Returns the state and its explanation; `None` if the definition's group is not protected.
    pub(super) fn of(definition: &Tree) -> Option<(Self, String)> {
        let group = definition.text(definition.root(), &["spec", "group"]);
        let is_under = |domain| {
            let prefix = group.strip_suffix(domain);
            prefix.is_some_and(|prefix| prefix.is_empty() || prefix.ends_with('.'))
        };
        if !is_under("k8s.io") && !is_under("kubernetes.io") {
            return None;
        }
        let value = annotation(definition);
        let demand = format!("protected groups must have approval annotation \"{ANNOTATION}\"");
        Some(if value.is_empty() {
            (Self::Missing, format!("{demand}, see {POLICY_URL}"))
        } else if value.starts_with("unapproved") {
            let message = format!("not approved: {}", go_quote(&value));
            (Self::Bypassed, message)
        } else if formats::uri_host(&value).is_some_and(|host| !host.is_empty()) {
            (Self::Approved, format!("approved in {value}"))
        } else {
            let form = "with either a URL or a reason starting with \"unapproved\"";
            (Self::Invalid, format!("{demand} {form}, see {POLICY_URL}"))
        })
    }

    /// Returns the reason of the condition `KubernetesAPIApprovalPolicyConformant`.
    pub(super) fn reason(self) -> &'static str {
        match self {
            Self::Approved => "ApprovedAnnotation",
            Self::Bypassed => "UnapprovedAnnotation",
            Self::Missing => "MissingAnnotation",
            Self::Invalid => "InvalidAnnotation",
        }
    }
}

/// Checks the annotation. An update that leaves its state as it was passes, so that a definition
/// that was stored without it can still be changed.
pub(crate) fn check_approval(new: &Tree, old: Option<&Tree>) -> Option<FieldError> {
    let (state, message) = Approval::of(new)?;
    if old.and_then(Approval::of).is_some_and(|old| old.0 == state) {
        return None;
    }
    let field = format!("metadata.annotations[{ANNOTATION}]");
    match state {
        Approval::Approved | Approval::Bypassed => None,
        Approval::Missing => Some(FieldError::required(field, message)),
        Approval::Invalid => Some(FieldError::invalid(field, &*annotation(new), message)),
    }
}

fn annotation(definition: &Tree) -> std::borrow::Cow<'_, str> {
    definition.text(definition.root(), &["metadata", "annotations", ANNOTATION])
}
