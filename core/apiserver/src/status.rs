//! API errors: `Status` of `meta.k8s.io/v1`, with Kubernetes' messages.
//!
//! ```
//! use luthier_apiserver::status::{FieldError, Status};
//!
//! let gone = Status::not_found("", "pods", "web");
//! assert_eq!(gone.message, r#"pods "web" not found"#);
//! let error = FieldError::invalid("spec.replicas", -1, "must be greater than or equal to 0");
//! let refused = Status::invalid("apps", "Deployment", "web", vec![error]);
//! assert_eq!((refused.code, refused.reason), (422, "Invalid"));
//! ```

use crate::limits::{MAX_CAUSES, MAX_PATH_BYTES, abridged};
use crate::tree::{NodeId, Tree};
use serde_json::{Map, Value, json};
use std::{collections::BTreeSet, fmt};

#[allow(deprecated)]
#[doc(hidden)]
pub use crate::compat::Shown;

/// The longest value that an error shows; the middle of a longer one is left out.
const MAX_SHOWN_BYTES: usize = 16 << 10;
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
            .map(|e| Cause::new(e.kind.reason(), e.body(), e.field))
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

/// A validation error for one field.
///
/// ```
/// use luthier_apiserver::status::FieldError;
///
/// let error = FieldError::invalid("spec.replicas", -1, "must not be negative");
/// assert_eq!(error.to_string(), "spec.replicas: Invalid value: -1: must not be negative");
/// ```
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct FieldError {
    kind: FieldErrorKind,
    field: String,
    value: Option<String>,
    detail: String,
}

/// The type of a [`FieldError`].
#[derive(Copy, Clone, Debug, PartialEq, Eq)]
#[non_exhaustive]
#[expect(missing_docs, reason = "their names are Kubernetes'")]
pub enum FieldErrorKind {
    NotFound,
    Required,
    Duplicate,
    Invalid,
    NotSupported,
    Forbidden,
    TooLong,
    TooShort,
    TooMany,
    TooFew,
    Internal,
    TypeInvalid,
}

impl FieldErrorKind {
    /// Returns the `reason` of the cause.
    pub fn reason(self) -> &'static str {
        self.texts().0
    }

    fn texts(self) -> (&'static str, &'static str) {
        match self {
            Self::NotFound => ("FieldValueNotFound", "Not found"),
            Self::Required => ("FieldValueRequired", "Required value"),
            Self::Duplicate => ("FieldValueDuplicate", "Duplicate value"),
            Self::Invalid => ("FieldValueInvalid", "Invalid value"),
            Self::NotSupported => ("FieldValueNotSupported", "Unsupported value"),
            Self::Forbidden => ("FieldValueForbidden", "Forbidden"),
            Self::TooLong => ("FieldValueTooLong", "Too long"),
            Self::TooShort => ("FieldValueTooShort", "Too short"),
            Self::TooMany => ("FieldValueTooMany", "Too many"),
            Self::TooFew => ("FieldValueTooFew", "Too few"),
            Self::Internal => ("InternalError", "Internal error"),
            Self::TypeInvalid => ("FieldValueTypeInvalid", "Invalid value"),
        }
    }
}

/// The offending value of a [`FieldError`], formatted for its message: strings quoted as in Go,
/// other values as JSON.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct BadValue(String);

impl BadValue {
    /// Uses `text` verbatim.
    pub fn plain(text: impl Into<String>) -> Self {
        Self(text.into())
    }

    /// Returns the number of bytes that an error leaves out of the value.
    pub(crate) fn omitted_bytes(&self) -> usize {
        self.0.len().saturating_sub(MAX_SHOWN_BYTES)
    }

    /// Formats a node of a tree.
    pub fn node(tree: &Tree, at: NodeId) -> Self {
        match tree.str(at) {
            Some(text) => Self(go_quote(&text)),
            None => Self(String::from_utf8_lossy(&tree.bytes_at(at)).into_owned()),
        }
    }
}

impl From<&str> for BadValue {
    fn from(text: &str) -> Self {
        Self(go_quote(text))
    }
}

impl From<&String> for BadValue {
    fn from(text: &String) -> Self {
        Self(go_quote(text))
    }
}

impl From<std::borrow::Cow<'_, str>> for BadValue {
    fn from(text: std::borrow::Cow<'_, str>) -> Self {
        Self(go_quote(&text))
    }
}

impl From<i64> for BadValue {
    fn from(n: i64) -> Self {
        Self(n.to_string())
    }
}

impl From<bool> for BadValue {
    fn from(b: bool) -> Self {
        Self(b.to_string())
    }
}

impl FieldError {
    /// Creates an error of the given kind.
    pub fn new(
        kind: FieldErrorKind,
        field: impl Into<String>,
        value: Option<BadValue>,
        detail: impl Into<String>,
    ) -> Self {
        Self {
            kind,
            field: at_most(field.into(), MAX_PATH_BYTES),
            value: value.map(|v| at_most(v.0, MAX_SHOWN_BYTES)),
            detail: at_most(detail.into(), MAX_MESSAGE_BYTES),
        }
    }

    /// Reports a required field that is missing.
    pub fn required(field: impl Into<String>, detail: impl Into<String>) -> Self {
        Self::new(FieldErrorKind::Required, field, None, detail)
    }

    /// Reports a value that is malformed or out of bounds.
    pub fn invalid(
        field: impl Into<String>,
        value: impl Into<BadValue>,
        detail: impl Into<String>,
    ) -> Self {
        Self::new(FieldErrorKind::Invalid, field, Some(value.into()), detail)
    }

    /// Reports a field that may not be set in this context.
    pub fn forbidden(field: impl Into<String>, detail: impl Into<String>) -> Self {
        Self::new(FieldErrorKind::Forbidden, field, None, detail)
    }

    /// Reports a reference to something that does not exist.
    pub fn not_found(field: impl Into<String>, value: impl Into<BadValue>) -> Self {
        Self::new(FieldErrorKind::NotFound, field, Some(value.into()), "")
    }

    /// Reports a duplicate value.
    pub fn duplicate(field: impl Into<String>, value: impl Into<BadValue>) -> Self {
        Self::new(FieldErrorKind::Duplicate, field, Some(value.into()), "")
    }

    /// Reports a value that is not in `supported`. These are printed in the given order; Kubernetes
    /// usually sorts them.
    pub fn not_supported(
        field: impl Into<String>,
        value: impl Into<BadValue>,
        supported: &[&str],
    ) -> Self {
        let all: Vec<String> = supported.iter().map(|s| go_quote(s)).collect();
        let detail = match all.is_empty() {
            true => String::new(),
            false => format!("supported values: {}", all.join(", ")),
        };
        let value = Some(value.into());
        Self::new(FieldErrorKind::NotSupported, field, value, detail)
    }

    /// Reports a value longer than `most` bytes.
    pub fn too_long(field: impl Into<String>, most: usize) -> Self {
        let unit = if most == 1 { "byte" } else { "bytes" };
        let detail = format!("may not be more than {most} {unit}");
        Self::new(FieldErrorKind::TooLong, field, None, detail)
    }

    /// Reports a list or map with more than `most` items.
    pub fn too_many(field: impl Into<String>, count: usize, most: usize) -> Self {
        let unit = if most == 1 { "item" } else { "items" };
        let detail = format!("must have at most {most} {unit}");
        let count = Some(BadValue(count.to_string()));
        Self::new(FieldErrorKind::TooMany, field, count, detail)
    }

    /// Returns the path of the field.
    pub fn field(&self) -> &str {
        &self.field
    }

    /// Returns the type of the error.
    pub fn kind(&self) -> FieldErrorKind {
        self.kind
    }

    /// Returns the message without the field's name.
    pub fn body(&self) -> String {
        let mut out = self.kind.texts().1.to_owned();
        for part in self.value.iter().chain(Some(&self.detail)) {
            if !part.is_empty() {
                out.push_str(": ");
                out.push_str(part);
            }
        }
        out
    }
}

impl fmt::Display for FieldError {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{}: {}", self.field, self.body())
    }
}

fn at_most(text: String, max_bytes: usize) -> String {
    match text.len() > max_bytes {
        true => abridged(&text, max_bytes).into_owned(),
        false => text,
    }
}

/// Joins messages without duplicates. A single message has no brackets.
///
/// ```
/// use luthier_apiserver::status::aggregate;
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
/// use luthier_apiserver::status::qualified;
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
/// assert_eq!(luthier_apiserver::status::go_quote("a\nb"), r#""a\nb""#);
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
