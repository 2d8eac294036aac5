use serde_json::{Value, json};
use std::{error::Error, fmt};

/// The validation errors of a configuration, with field paths and kube-scheduler's wording.
///
/// # Examples
///
/// ```
/// use luthier_sched_kube::Configuration;
///
/// let errors = Configuration::parse("apiVersion: v1\nkind: Pod").unwrap_err();
/// assert!(errors.iter().eq([r#"no kind "Pod" is registered for version "v1""#]));
/// assert_eq!(errors.op(), "validate");
/// ```
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct ValidationErrors(Vec<String>);

/// The category of [`ValidationErrors`].
#[derive(Copy, Clone, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub enum ValidationErrorKind {
    /// The configuration cannot be decoded, or violates a rule.
    InvalidConfig,
}

impl ValidationErrors {
    /// Returns the category, which all the errors share.
    pub fn kind(&self) -> ValidationErrorKind {
        ValidationErrorKind::InvalidConfig
    }

    /// Returns the operation that failed, which is always `validate`.
    pub fn op(&self) -> &'static str {
        "validate"
    }

    /// Returns the object of the operation, which is always `KubeSchedulerConfiguration`. Each
    /// message names its field.
    pub fn subject(&self) -> &str {
        "KubeSchedulerConfiguration"
    }

    /// Iterates over the error messages.
    pub fn iter(&self) -> impl Iterator<Item = &str> {
        self.0.iter().map(|m| &**m)
    }

    pub(super) fn is_empty(&self) -> bool {
        self.0.is_empty()
    }

    pub(super) fn push(&mut self, message: impl Into<String>) {
        self.0.push(message.into());
    }

    pub(super) fn required(&mut self, path: &str, detail: &str) {
        let colon = if detail.is_empty() { "" } else { ": " };
        self.push(format!("{path}: Required value{colon}{detail}"));
    }

    pub(super) fn invalid(&mut self, path: &str, value: impl Into<Value>, detail: &str) {
        self.push(format!("{path}: Invalid value: {}: {detail}", value.into()));
    }

    pub(super) fn forbidden(&mut self, path: &str, detail: &str) {
        self.push(format!("{path}: Forbidden: {detail}"));
    }

    pub(super) fn duplicate(&mut self, path: &str, value: &str) {
        self.push(format!("{path}: Duplicate value: {}", json!(value)));
    }

    pub(super) fn unsupported(&mut self, path: &str, value: &str, known: &[&str]) {
        let known: Vec<_> = known.iter().map(|k| json!(k).to_string()).collect();
        let (value, known) = (json!(value), known.join(", "));
        self.push(format!(
            "{path}: Unsupported value: {value}: supported values: {known}"
        ));
    }
}

impl fmt::Display for ValidationErrors {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match &self.0[..] {
            [one] => f.write_str(one),
            all => write!(f, "[{}]", all.join(", ")),
        }
    }
}

impl Error for ValidationErrors {}
