//! The status of a Job. Most rules hold only for a write that changes what they are about, so that
//! a Job that already breaks one can still be updated.
//!
//! Sources: `validateJobStatus` in `pkg/apis/batch/validation/validation.go` and
//! `pkg/registry/batch/job/strategy.go`.

use super::{indexes, job_spec::is_indexed};
use crate::validation::{Errors, Field};
use luthier_object::status::{FieldError, FieldErrorKind};
use std::collections::BTreeSet;

const MET: &str = "SuccessCriteriaMet";
const FAILING: &str = "FailureTarget";

/// Returns whether a status has a condition of this type in this state.
pub(super) fn has(status: &Field<'_>, condition: &str, state: &str) -> bool {
    status
        .get("conditions")
        .items()
        .any(|item| item.get("type").text() == condition && item.get("status").text() == state)
}

pub(super) fn validate(new: &Field<'_>, old: Option<&Field<'_>>, errors: &mut Errors) {
    let change = Change {
        spec: new.get("spec"),
        new: new.get("status"),
        old: old.unwrap_or(new).get("status"),
    };
    change.validate_counts(errors);
    change.validate_conditions(errors);
    change.validate_times(errors);
    change.validate_indexes(errors);
}

struct Change<'a> {
    spec: Field<'a>,
    new: Field<'a>,
    old: Field<'a>,
}

impl Change<'_> {
    fn is(&self, condition: &str) -> bool {
        has(&self.new, condition, "True")
    }

    fn was(&self, condition: &str) -> bool {
        has(&self.old, condition, "True")
    }

    fn flips(&self, condition: &str) -> bool {
        self.is(condition) != self.was(condition)
    }

    fn alters(&self, field: &str) -> bool {
        let (new, old) = (self.new.get(field), self.old.get(field));
        new.exists() != old.exists() || !new.same(&old)
    }

    /// Returns whether this write finishes the Job, or alters `field` in a finished one.
    fn finalizes(&self, field: &str) -> bool {
        let was_finished = self.was("Complete") || self.was("Failed");
        (self.is("Complete") || self.is("Failed")) && (!was_finished || self.alters(field))
    }

    fn validate_counts(&self, errors: &mut Errors) {
        let Self { spec, new, old } = self;
        for count in ["active", "succeeded", "failed", "ready", "terminating"] {
            errors.not_negative(&new.get(count));
        }
        for count in ["active", "terminating"] {
            if new.get(count).int() > 0 && self.finalizes(count) {
                errors.invalid(&new.get(count), "must be 0 in a finished Job");
            }
        }
        let ready = new.get("ready");
        if ready.number() > Some(new.get("active").int())
            && (self.alters("ready") || self.alters("active"))
        {
            errors.invalid(&ready, "must not exceed status.active");
        }
        let is_elastic = is_indexed(spec) && spec.get("completions").same(&spec.get("parallelism"));
        for (name, may_decrease) in [("failed", false), ("succeeded", is_elastic)] {
            let count = new.get(name);
            if !may_decrease && count.int() < old.get(name).int() {
                errors.invalid_as(&count, count.int(), "must not decrease");
            }
        }
        let uncounted = new.get("uncountedTerminatedPods");
        let mut seen = BTreeSet::new();
        let (succeeded, failed) = (uncounted.get("succeeded"), uncounted.get("failed"));
        for uid in succeeded.items().chain(failed.items()) {
            if uid.is_empty() {
                errors.invalid(&uid, "must be the UID of a pod");
            } else {
                errors.unique(&uid, &mut seen);
            }
        }
        if succeeded.len() + failed.len() > 0 && self.finalizes("uncountedTerminatedPods") {
            errors.invalid(&uncounted, "must be empty in a finished Job");
        }
    }

    fn validate_conditions(&self, errors: &mut Errors) {
        let mut reject = |detail| {
            errors.push(FieldError::new(
                FieldErrorKind::Invalid,
                "status.conditions",
                None,
                detail,
            ));
        };
        for success in ["Complete", MET] {
            for failure in ["Failed", FAILING] {
                let is_checked = success == MET || self.flips(success) || self.flips(failure);
                if self.is(success) && self.is(failure) && is_checked {
                    reject(format!("{success} and {failure} cannot both be true"));
                }
            }
        }
        for (end, cause, is_checked) in [
            (
                "Failed",
                FAILING,
                self.flips("Failed") || self.alters("failedIndexes"),
            ),
            ("Complete", MET, self.flips("Complete") || self.flips(MET)),
            ("Complete", MET, self.spec.get("successPolicy").exists()),
        ] {
            if is_checked && self.is(end) && !self.is(cause) {
                reject(format!("{end} can only be true together with {cause}"));
            }
        }
        for condition in ["Failed", "Complete", FAILING, MET] {
            if self.was(condition) && !self.is(condition) {
                reject(format!("{condition} must stay true"));
            }
        }
        if self.was("Complete") && !self.was(MET) && self.is(MET) {
            reject(format!("{MET} cannot become true after Complete"));
        }
    }

    fn validate_times(&self, errors: &mut Errors) {
        let Self { spec, new, old } = self;
        let (start, end) = (new.get("startTime"), new.get("completionTime"));
        let (moves_start, moves_end) = (self.alters("startTime"), self.alters("completionTime"));
        if moves_end || self.flips("Complete") {
            match (end.exists(), self.is("Complete")) {
                (true, false) => errors.invalid(&end, "needs the condition Complete"),
                (false, true) => errors.required(&end, "a complete Job needs it"),
                _ => {}
            }
        }
        // Stored times have one form and zone, so they sort as text.
        if (moves_start || moves_end) && end.exists() && end.text() < start.text() {
            errors.invalid(&end, "must not be before `startTime`");
        }
        if moves_end && end.exists() && old.get("completionTime").exists() {
            errors.invalid(&end, "field is immutable");
        }
        let is_suspended = spec.get("suspend").flag();
        let never_starts = is_suspended && spec.get("completions").number() == Some(0);
        if !start.exists() && !never_starts && self.finalizes("startTime") {
            errors.required(&start, "a finished Job needs it");
        }
        let resumes = self.was("Suspended") && has(new, "Suspended", "False");
        if moves_start && old.get("startTime").exists() && !is_suspended && !resumes {
            errors.invalid(
                &start,
                "field is immutable, unless the Job is suspended or resumed",
            );
        }
    }

    fn validate_indexes(&self, errors: &mut Errors) {
        let completed = self.new.get("completedIndexes");
        let failed = self.new.get("failedIndexes");
        let alters_completed = self.alters("completedIndexes");
        let alters_failed = self.alters("failedIndexes");
        let is_per_index = self.spec.get("backoffLimitPerIndex").exists();
        if alters_completed && !completed.is_empty() && !is_indexed(&self.spec) {
            errors.invalid(&completed, "needs the completion mode Indexed");
        }
        if alters_failed && failed.exists() && !is_per_index {
            errors.invalid(&failed, "needs `backoffLimitPerIndex`");
        }
        let Some(completions) = self.spec.get("completions").number() else {
            return;
        };
        for (set, is_checked) in [
            (completed, alters_completed),
            (failed, alters_failed && is_per_index),
        ] {
            if is_checked && let Err(fault) = indexes::count(&set.text(), completions) {
                errors.invalid(&set, fault);
            }
        }
        if (alters_completed || alters_failed)
            && let Some(index) =
                indexes::first_common([&completed.text(), &failed.text()], completions)
        {
            errors.invalid(&failed, format!("has the completed index {index}"));
        }
    }
}
