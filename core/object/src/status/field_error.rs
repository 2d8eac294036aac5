//! Validation errors of single fields.
//!
//! Source: `k8s.io/apimachinery/pkg/util/validation/field/errors.go`.

use super::{MAX_MESSAGE_BYTES, go_quote};
use crate::limit_values::{MAX_PATH_BYTES, abridged};
use crate::tree::{NodeId, Tree};
use std::fmt;

/// The longest value that an error shows; the middle of a longer one is left out.
const MAX_SHOWN_BYTES: usize = 16 << 10;

/// A validation error for one field.
///
/// ```
/// use luthier_object::status::FieldError;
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
    #[doc(hidden)]
    pub fn omitted_bytes(&self) -> usize {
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
        let detail = if all.is_empty() {
            String::new()
        } else {
            format!("supported values: {}", all.join(", "))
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

    /// Returns whether the error shows `value` as the bad value.
    #[doc(hidden)]
    pub fn has_value(&self, value: impl Into<BadValue>) -> bool {
        self.value == Some(value.into().0)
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
    if text.len() > max_bytes {
        abridged(&text, max_bytes).into_owned()
    } else {
        text
    }
}
