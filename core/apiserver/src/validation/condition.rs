//! Validates the standard conditions of a status.
//!
//! Source: `ValidateConditions` in `k8s.io/apimachinery/pkg/apis/meta/v1/validation/validation.go`.

use super::{Errors, Field, Seen, name};

const MAX_REASON_BYTES: usize = 1024;
const MAX_MESSAGE_BYTES: usize = 32 * 1024;
const STATUSES: [&str; 3] = ["False", "True", "Unknown"];

/// Validates a list of `metav1.Condition`.
pub(crate) fn conditions(conditions: &Field<'_>, errors: &mut Errors) {
    let mut types = Seen::new();
    for condition in conditions.items() {
        if !types.insert(condition.peek("type").text()) {
            errors.duplicate(&condition.get("type"));
        }
        errors.format(&condition.get("type"), name::qualified);
        if !condition.get("status").is_in(&STATUSES) {
            errors.not_supported(&condition.get("status"), &STATUSES);
        }
        errors.not_negative(&condition.get("observedGeneration"));
        errors.require(&condition.get("lastTransitionTime"));
        let reason = condition.get("reason");
        if errors.require(&reason) && !is_reason(&reason.text()) {
            errors.invalid(
                &reason,
                "must match [A-Za-z]([A-Za-z0-9_,:]*[A-Za-z0-9_])?, like `NodeReady`",
            );
        }
        errors.max_bytes(&reason, MAX_REASON_BYTES);
        errors.max_bytes(&condition.get("message"), MAX_MESSAGE_BYTES);
    }
}

fn is_reason(text: &str) -> bool {
    text.starts_with(|c: char| c.is_ascii_alphabetic())
        && !text.ends_with([',', ':'])
        && text
            .bytes()
            .all(|b| b.is_ascii_alphanumeric() || b"_,:".contains(&b))
}
