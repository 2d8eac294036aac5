//! The list of errors that validation finds.
//!
//! Source: `k8s.io/apimachinery/pkg/util/validation/field/errors.go`.

use super::{
    Field,
    name::{self, Faults},
};
use luthier_object::{
    limits::MAX_CAUSES,
    status::{BadValue, FieldError},
};

/// Once the errors have this many bytes of text, no more are collected.
const MAX_ERROR_BYTES: usize = 1 << 20;

/// The errors found so far, up to [`MAX_CAUSES`], and the bytes of their text.
#[derive(Debug, Default)]
pub(crate) struct Errors(pub(crate) Vec<FieldError>, usize);

impl Errors {
    pub(crate) fn push(&mut self, error: FieldError) {
        if !self.is_full() {
            self.1 += error.body().len();
            self.0.push(error);
        }
    }

    /// Returns whether further errors are dropped.
    pub(crate) fn is_full(&self) -> bool {
        self.0.len() >= MAX_CAUSES || self.1 >= MAX_ERROR_BYTES
    }

    /// Records the errors from index `start` on once more.
    pub(crate) fn repeat_from(&mut self, start: usize) {
        for index in start..self.0.len() {
            self.push(self.0[index].clone());
        }
    }

    /// Records the errors that `check` finds in `new` and not in `old`, which has the same path. An
    /// object that was stored under laxer rules thus stays updatable.
    pub(crate) fn ratchet(
        &mut self,
        new: &Field<'_>,
        old: Option<&Field<'_>>,
        check: &dyn Fn(&Field<'_>, &mut Self),
    ) {
        let (mut found, mut known) = (Self::default(), Self::default());
        check(new, &mut found);
        // In a full list, old errors could hide a new one.
        if let Some(old) = old.filter(|_| !found.0.is_empty() && !found.is_full()) {
            check(old, &mut known);
        }
        for error in found.0 {
            match known.0.iter().position(|other| *other == error) {
                Some(index) => drop(known.0.swap_remove(index)),
                None => self.push(error),
            }
        }
    }

    /// Rejects a value that is not in `supported`, even an absent one.
    pub(crate) fn supported(&mut self, field: &Field<'_>, supported: &[&str]) {
        if !field.is_in(supported) {
            self.not_supported(field, supported);
        }
    }

    /// Rejects a field that is present.
    pub(crate) fn forbid(&mut self, field: &Field<'_>, detail: &str) {
        if field.exists() {
            self.forbidden(field, detail);
        }
    }

    /// Rejects an empty field, and returns whether it has a value.
    pub(crate) fn require(&mut self, field: &Field<'_>) -> bool {
        let is_empty = field.is_empty();
        if is_empty {
            self.required(field, "");
        }
        !is_empty
    }

    /// Checks a string against a format of [`name`]. An absent one is checked as empty.
    pub(crate) fn format(&mut self, field: &Field<'_>, rule: fn(&str) -> Faults) {
        self.faults(field, rule(&field.text()));
    }

    /// Checks the format of a string that is present, even if it is empty.
    pub(crate) fn optional_format(&mut self, field: &Field<'_>, rule: fn(&str) -> Faults) {
        if field.exists() {
            self.format(field, rule);
        }
    }

    /// Rejects an empty string, or else checks its format.
    pub(crate) fn required_format(&mut self, field: &Field<'_>, rule: fn(&str) -> Faults) {
        if self.require(field) {
            self.format(field, rule);
        }
    }

    /// Rejects a value that is present and not in `supported`.
    pub(crate) fn optional_one_of(&mut self, field: &Field<'_>, supported: &[&str]) {
        if field.exists() && !field.is_in(supported) {
            self.not_supported(field, supported);
        }
    }

    /// Rejects a number outside of `from..=to`. An absent one passes.
    pub(crate) fn between(&mut self, field: &Field<'_>, from: i64, to: i64) {
        if let Some(number) = field.number() {
            self.faults(field, name::between(number, from, to));
        }
    }

    /// Rejects a string of more than `most` bytes.
    pub(crate) fn max_bytes(&mut self, field: &Field<'_>, most: usize) {
        if field.text().len() > most {
            self.too_long(field, most);
        }
    }

    pub(crate) fn required(&mut self, field: &Field<'_>, detail: &str) {
        self.push(FieldError::required(field.path(), detail));
    }

    pub(crate) fn forbidden(&mut self, field: &Field<'_>, detail: impl Into<String>) {
        self.push(FieldError::forbidden(field.path(), detail));
    }

    /// Records an invalid value.
    pub(crate) fn invalid(&mut self, field: &Field<'_>, detail: impl Into<String>) {
        if !self.is_full() {
            // The whole value is formatted, however little of it the error keeps.
            let shown = field.shown();
            let omitted_bytes = shown.omitted_bytes();
            self.push(FieldError::invalid(field.path(), shown, detail));
            self.1 += omitted_bytes;
        }
    }

    /// Records an invalid field, with `shown` as the value in the message.
    pub(crate) fn invalid_as(
        &mut self,
        field: &Field<'_>,
        shown: impl Into<BadValue>,
        detail: impl Into<String>,
    ) {
        self.push(FieldError::invalid(field.path(), shown, detail));
    }

    /// Records one error for each of the `faults` of the field's value.
    pub(crate) fn faults(&mut self, field: &Field<'_>, faults: Faults) {
        for fault in faults {
            self.invalid(field, fault);
        }
    }

    /// Records one error for each of the `faults` of `value`.
    pub(crate) fn faults_of(&mut self, field: &Field<'_>, value: &str, faults: Faults) {
        for fault in faults {
            self.invalid_as(field, value, fault);
        }
    }

    pub(crate) fn duplicate(&mut self, field: &Field<'_>) {
        if !self.is_full() {
            self.push(FieldError::duplicate(field.path(), field.shown()));
        }
    }

    pub(crate) fn not_found(&mut self, field: &Field<'_>) {
        self.push(FieldError::not_found(field.path(), field.shown()));
    }

    pub(crate) fn not_supported(&mut self, field: &Field<'_>, supported: &[&str]) {
        self.push(FieldError::not_supported(
            field.path(),
            field.shown(),
            supported,
        ));
    }

    pub(crate) fn too_long(&mut self, field: &Field<'_>, most: usize) {
        self.push(FieldError::too_long(field.path(), most));
    }

    pub(crate) fn too_many(&mut self, field: &Field<'_>, most: usize) {
        self.push(FieldError::too_many(field.path(), field.len(), most));
    }

    /// Rejects a negative number.
    pub(crate) fn not_negative(&mut self, field: &Field<'_>) {
        if field.number().is_some_and(|n| n < 0) {
            self.invalid(field, "must be greater than or equal to 0");
        }
    }

    /// Rejects zero or a negative number. An absent value passes.
    pub(crate) fn positive(&mut self, field: &Field<'_>) {
        if field.number().is_some_and(|n| n <= 0) {
            self.invalid(field, "must be greater than zero");
        }
    }

    /// Rejects a value that is missing or not in `supported`.
    pub(crate) fn one_of(&mut self, field: &Field<'_>, supported: &[&str]) {
        if field.is_empty() {
            self.required(field, "");
        } else if !supported.contains(&&*field.text()) {
            self.not_supported(field, supported);
        }
    }

    /// Rejects a change.
    pub(crate) fn unchanged(&mut self, new: &Field<'_>, old: &Field<'_>) {
        if !new.same(old) {
            self.invalid(new, "field is immutable");
        }
    }
}
