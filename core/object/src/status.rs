//! API errors: `Status` of `meta.k8s.io/v1`, with Kubernetes' messages.
//!
//! ```
//! use luthier_object::status::{FieldError, Status};
//!
//! let gone = Status::not_found("", "pods", "web");
//! assert_eq!(gone.message, r#"pods "web" not found"#);
//! let error = FieldError::invalid("spec.replicas", -1, "must be greater than or equal to 0");
//! let refused = Status::invalid("apps", "Deployment", "web", vec![error]);
//! assert_eq!((refused.code, refused.reason), (422, "Invalid"));
//! ```
//!
//! Source: `k8s.io/apimachinery/pkg/api/errors/errors.go`.

mod field_error;

pub use field_error::{BadValue, FieldError, FieldErrorKind};

use crate::limit_values::{MAX_CAUSES, abridged};
use serde_json::{Map, Value, json};
use std::{collections::BTreeSet, fmt};

/// The longest message in a response, and the most text in all of its causes.
const MAX_MESSAGE_BYTES: usize = 64 << 10;

/// The result of an operation that can fail with a [`Status`].
pub type Result<T> = std::result::Result<T, Status>;

/// An API error, as returned to the client.
#[derive(Clone, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub struct Status {
    /// The HTTP status code.
    pub code: u16,
    /// The machine-readable reason, such as `NotFound`; empty for an unclassified error.
    pub reason: &'static str,
    /// The human-readable description.
    pub message: String,
    /// The affected object and the causes. Absent in some responses and empty (`{}`) in others.
    pub details: Option<Box<Details>>,
    /// The continue token with which an expired list can resume.
    pub next: String,
    /// The reason in the response if `reason` is empty.
    custom_reason: Box<str>,
}

/// The details of a [`Status`]: the affected object and the causes.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
#[non_exhaustive]
pub struct Details {
    /// The object's name.
    pub name: String,
    /// The API group.
    pub group: String,
    /// The resource (`pods`); for invalid objects the kind (`Pod`).
    pub kind: String,
    /// The object's uid.
    pub uid: String,
    /// The individual causes of the error.
    pub causes: Vec<Cause>,
    /// The seconds to wait before a retry; 0 omits the hint.
    pub retry_after_seconds: u32,
}

/// One cause of a [`Status`].
#[derive(Clone, Debug, Default, PartialEq, Eq)]
#[non_exhaustive]
pub struct Cause {
    /// The machine-readable reason, such as `FieldValueInvalid`.
    pub reason: String,
    /// The human-readable description.
    pub message: String,
    /// Path of the field, such as `spec.ports[0].port`.
    pub field: String,
}

impl Cause {
    /// Creates a cause.
    pub fn new(
        reason: impl Into<String>,
        message: impl Into<String>,
        field: impl Into<String>,
    ) -> Self {
        Self {
            reason: reason.into(),
            message: message.into(),
            field: field.into(),
        }
    }
}

impl Status {
    /// Creates a status without details.
    pub fn new(code: u16, reason: &'static str, message: impl Into<String>) -> Self {
        Self {
            code,
            reason,
            message: message.into(),
            details: None,
            next: String::new(),
            custom_reason: Box::default(),
        }
    }

    fn about(mut self, group: &str, resource: &str, name: &str) -> Self {
        self.details = Some(Box::new(Details {
            name: name.to_owned(),
            group: group.to_owned(),
            kind: resource.to_owned(),
            ..Details::default()
        }));
        self
    }

    /// Sets a reason that is known only at run time, such as a webhook's. The response has it if
    /// `reason` is empty.
    #[must_use]
    pub fn with_custom_reason(mut self, reason: &str) -> Self {
        self.custom_reason = reason.into();
        self
    }

    /// Adds a cause.
    #[must_use]
    pub fn with_cause(mut self, cause: Cause) -> Self {
        let causes = &mut self.details.get_or_insert_default().causes;
        if causes.len() < MAX_CAUSES {
            causes.push(cause);
        }
        self
    }

    /// Sets the seconds that the client should wait before a retry.
    #[must_use]
    pub fn with_retry_after(mut self, seconds: u32) -> Self {
        self.details.get_or_insert_default().retry_after_seconds = seconds;
        self
    }

    /// Adds empty details (`{}`), which some Kubernetes responses have.
    #[must_use]
    pub fn with_empty_details(mut self) -> Self {
        self.details.get_or_insert_default();
        self
    }

    /// Sets the continue token with which the list can resume.
    #[must_use]
    pub fn with_continue(mut self, token: String) -> Self {
        self.next = token;
        self
    }

    /// Returns 404 for a path that matches no resource.
    pub fn no_such_resource() -> Self {
        let message = "the server could not find the requested resource";
        Self::new(404, "NotFound", message).with_empty_details()
    }

    /// Returns 405 for a verb that the resource does not support.
    pub fn method_not_allowed() -> Self {
        let message = "the server does not allow this method on the requested resource";
        Self::new(405, "MethodNotAllowed", message).with_empty_details()
    }

    /// Returns 404 `NotFound` for a missing object.
    pub fn not_found(group: &str, resource: &str, name: &str) -> Self {
        let message = format!(
            "{} {} not found",
            qualified(group, resource),
            go_quote(name)
        );
        Self::new(404, "NotFound", message).about(group, resource, name)
    }

    /// Returns 409 `AlreadyExists` for a create.
    pub fn already_exists(group: &str, resource: &str, name: &str) -> Self {
        let message = format!(
            "{} {} already exists",
            qualified(group, resource),
            go_quote(name)
        );
        Self::new(409, "AlreadyExists", message).about(group, resource, name)
    }

    /// Returns 409 `Conflict` for an update.
    pub fn conflict(group: &str, resource: &str, name: &str, why: impl fmt::Display) -> Self {
        let message = format!(
            "Operation cannot be fulfilled on {} {}: {why}",
            qualified(group, resource),
            go_quote(name)
        );
        Self::new(409, "Conflict", message).about(group, resource, name)
    }

    /// Returns 403 `Forbidden`.
    pub fn forbidden(group: &str, resource: &str, name: &str, why: impl fmt::Display) -> Self {
        let message = match (group, resource, name) {
            ("", "", _) => format!("forbidden: {why}"),
            (.., "") => format!("{} is forbidden: {why}", qualified(group, resource)),
            _ => {
                let resource = qualified(group, resource);
                format!("{resource} {} is forbidden: {why}", go_quote(name))
            }
        };
        Self::new(403, "Forbidden", message).about(group, resource, name)
    }

    /// Returns 401 `Unauthorized`.
    pub fn unauthorized() -> Self {
        Self::new(401, "Unauthorized", "Unauthorized")
    }

    /// Returns 400 `BadRequest`.
    pub fn bad_request(message: impl Into<String>) -> Self {
        Self::new(400, "BadRequest", message)
    }

    /// Returns 500 for an internal error.
    pub fn internal(why: impl fmt::Display) -> Self {
        let message = format!("Internal error occurred: {why}");
        Self::new(500, "InternalError", message).with_cause(Cause {
            message: why.to_string(),
            ..Cause::default()
        })
    }

    /// Returns 429 `TooManyRequests`.
    pub fn too_many_requests(message: impl Into<String>, retry_after_seconds: u32) -> Self {
        Self::new(429, "TooManyRequests", message).with_retry_after(retry_after_seconds)
    }

    /// Returns 422 `Invalid` with the validation errors of an object of `kind`.
    pub fn invalid(group: &str, kind: &str, name: &str, mut errors: Vec<FieldError>) -> Self {
        errors.truncate(MAX_CAUSES);
        let all = aggregate(errors.iter().map(ToString::to_string));
        let mut message = format!("{} {} is invalid", qualified(group, kind), go_quote(name));
        if !errors.is_empty() {
            message = format!("{message}: {all}");
        }
        let mut status = Self::new(422, "Invalid", message).about(group, kind, name);
        status.details.get_or_insert_default().causes = errors
            .into_iter()
            .map(|e| Cause::new(e.kind().reason(), e.body(), e.field()))
            .collect();
        status
    }

    /// Returns the status as a response body.
    pub fn to_json(&self) -> Value {
        let mut out =
            json!({"kind": "Status", "apiVersion": "v1", "metadata": {}, "status": "Success"});
        if self.code >= 400 {
            out["status"] = "Failure".into();
            out["message"] = abridged(&self.message, MAX_MESSAGE_BYTES).into();
            out["code"] = self.code.into();
        }
        if self.code == 201 {
            out["code"] = 201.into();
        }
        if !self.next.is_empty() {
            out["metadata"]["continue"] = self.next.as_str().into();
        }
        if !self.reason.is_empty() {
            out["reason"] = self.reason.into();
        } else if !self.custom_reason.is_empty() {
            out["reason"] = abridged(&self.custom_reason, MAX_MESSAGE_BYTES).into();
        }
        if let Some(details) = &self.details {
            out["details"] = details.to_json();
        }
        out
    }
}

impl Details {
    fn to_json(&self) -> Value {
        let texts = [
            ("name", &self.name),
            ("group", &self.group),
            ("kind", &self.kind),
            ("uid", &self.uid),
        ];
        let mut out = object(&texts);
        if !self.causes.is_empty() {
            let cause = |c: &Cause| {
                object(&[
                    ("reason", &c.reason),
                    ("message", &c.message),
                    ("field", &c.field),
                ])
            };
            let mut bytes = 0;
            let fits = |c: &&Cause| {
                let before = bytes;
                bytes += c.message.len() + c.field.len();
                before < MAX_MESSAGE_BYTES
            };
            out["causes"] = self.causes.iter().take_while(fits).map(cause).collect();
        }
        if self.retry_after_seconds > 0 {
            out["retryAfterSeconds"] = self.retry_after_seconds.into();
        }
        out
    }
}

fn object(texts: &[(&str, &String)]) -> Value {
    let present = texts.iter().filter(|(_, text)| !text.is_empty());
    Value::Object(
        present
            .map(|(name, text)| ((*name).to_owned(), abridged(text, MAX_MESSAGE_BYTES).into()))
            .collect::<Map<_, _>>(),
    )
}

impl fmt::Display for Status {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(&self.message)
    }
}

impl std::error::Error for Status {}

/// Joins messages without duplicates. A single message has no brackets.
///
/// ```
/// use luthier_object::status::aggregate;
///
/// assert_eq!(aggregate(["a", "b", "a"].map(String::from)), "[a, b]");
/// ```
pub fn aggregate(messages: impl IntoIterator<Item = String>) -> String {
    let mut seen = BTreeSet::new();
    let is_new = |message: &String| seen.insert(message.clone());
    let different: Vec<String> = messages.into_iter().filter(is_new).collect();
    match &different[..] {
        [one] => one.clone(),
        all => format!("[{}]", all.join(", ")),
    }
}

/// Returns a group-qualified resource name.
///
/// ```
/// use luthier_object::status::qualified;
///
/// assert_eq!(qualified("", "pods"), "pods");
/// assert_eq!(qualified("apps", "deployments"), "deployments.apps");
/// ```
pub fn qualified(group: &str, resource: &str) -> String {
    match group {
        "" => resource.to_owned(),
        _ => format!("{resource}.{group}"),
    }
}

/// Quotes text like Go's `%q`.
///
/// ```
/// assert_eq!(luthier_object::status::go_quote("a\nb"), r#""a\nb""#);
/// ```
pub fn go_quote(text: &str) -> String {
    let mut out = String::with_capacity(text.len() + 2);
    out.push('"');
    for c in text.chars() {
        match c {
            '"' | '\\' => out.extend(['\\', c]),
            '\n' => out.push_str("\\n"),
            '\t' => out.push_str("\\t"),
            '\r' => out.push_str("\\r"),
            '\x07' => out.push_str("\\a"),
            '\x08' => out.push_str("\\b"),
            '\x0b' => out.push_str("\\v"),
            '\x0c' => out.push_str("\\f"),
            c if c < ' ' || c == '\x7f' => out.push_str(&format!("\\x{:02x}", c as u32)),
            c if c.is_control() || c.is_whitespace() && c != ' ' => {
                out.push_str(&format!("\\u{:04x}", c as u32));
            }
            c => out.push(c),
        }
    }
    out.push('"');
    out
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_multiple_errors_are_bracketed() {
        let a = || FieldError::required("a", "");
        let b = FieldError::not_supported("b", "x", &["y", "z"]);
        assert_eq!(a().to_string(), "a: Required value");
        let text = |errors| Status::invalid("apps", "Deployment", "d", errors).message;
        assert_eq!(
            text(vec![a(), a()]),
            r#"Deployment.apps "d" is invalid: a: Required value"#
        );
        assert_eq!(
            text(vec![a(), b]),
            r#"Deployment.apps "d" is invalid: [a: Required value, b: Unsupported value: "x": supported values: "y", "z"]"#
        );
    }

    #[test]
    fn status_body_omits_empty_fields() {
        let body = Status::forbidden("", "pods", "", "no").to_json();
        let expected = json!({
            "kind": "Status", "apiVersion": "v1", "metadata": {}, "status": "Failure",
            "message": "pods is forbidden: no", "reason": "Forbidden", "details": {"kind": "pods"}, "code": 403
        });
        assert_eq!(body, expected);
    }

    #[test]
    fn text_is_quoted_as_go_does() {
        assert_eq!(go_quote("a\"\\\n\u{1}ä"), "\"a\\\"\\\\\\n\\x01ä\"");
    }
}
