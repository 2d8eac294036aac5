//! Evidence that the generated CEL expressions and the users decide responses.

use crate::{
    json::fields,
    servers::{Request, Response},
    subject::Subject,
};

/// Parts of the message of a validation rule in `grammar.yaml` that is false or fails.
const RULE_MESSAGES: [&str; 3] = ["failed rule", "evaluating rule", ": wrong"];
/// The fields without a default that the mutations in `grammar.yaml` set.
const MUTATED_FIELDS: [&str; 2] = [
    "/metadata/annotations/text",
    "/spec/template/spec/containers/0/args/1",
];

/// Returns the effect of a rule or a policy that is visible in a response.
pub(crate) fn cel_effect(
    subject: &Subject,
    request: &Request,
    response: &Response,
) -> Option<&'static str> {
    let has = |part: &str| {
        response.message().contains(part)
            || response
                .warning
                .as_ref()
                .is_some_and(|warning| warning.contains(part))
    };
    let is_added = |pointer: &str| {
        response.body.pointer(pointer).is_some() && request.body.pointer(pointer).is_none()
    };
    match &*subject.name {
        "custom" if RULE_MESSAGES.into_iter().any(has) => Some("rejected by a validation rule"),
        "policy" if has("ValidatingAdmissionPolicy") => Some(if response.is_success() {
            "warned by a validating policy"
        } else {
            "rejected under a validating policy"
        }),
        "policy" if has("denied request") => Some("rejected by a mutating policy that failed"),
        "policy" if request.method == "POST" && MUTATED_FIELDS.into_iter().any(is_added) => {
            Some("created with a field from a mutating policy")
        }
        _ => None,
    }
}

/// Returns the outcome of a request that is not the administrator's, and its calls to webhooks.
pub(crate) fn user_effects(request: &Request, response: &Response) -> Vec<&'static str> {
    let outcome = match response.code {
        _ if request.user.is_none() => return Vec::new(),
        200..300 => "user's request accepted",
        403 => "user's request forbidden",
        _ => "user's request failed otherwise",
    };
    let calls = fields(&response.calls).map(|_| "webhook called");
    calls.chain([outcome]).collect()
}
