//! The test of whether a process needs a right that RBAC refused.
//!
//! An operator may probe for kinds that it does not use, and take a 403 for "none". So a run without
//! the right is compared with one that has it. Both have all other rights, since a second refusal
//! could stop the operator at the same place.

use super::{
    candidates::{RequestKind, has_effect, kind_of},
    judge::Baseline,
    rights::{self, Names},
    runner::{Ending, Outcome, Record, Run},
    step::Step,
    symptom::Symptom,
};
use crate::Failure;
use std::{collections::BTreeSet, mem::discriminant, sync::Arc};

impl Baseline<'_> {
    /// Returns those of the `refused` rights that make no difference to a run of `plan`.
    pub(super) fn tolerated(
        &self,
        plan: &[Step],
        record: &Record,
        refused: &[Symptom],
    ) -> Vec<Symptom> {
        if !self.explorer.allows_tolerated_refusals || refused.is_empty() {
            return vec![];
        }
        // A write or a watch is no probe.
        let requests = record.trace.requests.iter();
        let lost = requests.filter(|it| has_effect(it) || it.info.verb == "watch");
        let needed = Names::from_iter(lost.filter_map(rights::lacked_by).map(|right| right.name));
        let mut candidates = refused.to_vec();
        candidates.retain(|right| !needed.contains(&right.name));
        if candidates.is_empty() {
            return candidates;
        }

        let granted = self.run_without(plan, &[]);
        let are_tolerated =
            |rights: &[Symptom]| self.are_alike(plan, &granted, &self.run_without(plan, rights));
        if candidates.len() == 1 || !are_tolerated(&candidates) {
            candidates.retain(|right| are_tolerated(std::slice::from_ref(right)));
        }
        candidates
    }

    /// Makes a run that is long enough to show the retries of an operator with a slow backoff.
    fn run_without(&self, plan: &[Step], withheld: &[Symptom]) -> (Outcome, Record) {
        let run = Run {
            withheld_rights: Some(rights::names(withheld)),
            ..self.prepare(plan, Ending::Patient(Arc::new(|_| false)))
        };
        run.execute()
    }

    fn are_alike(
        &self,
        plan: &[Step],
        (expected, granted): &(Outcome, Record),
        (outcome, refused): &(Outcome, Record),
    ) -> bool {
        let mut ends = expected.ends.iter().zip(&outcome.ends);
        expected.failure.as_ref().map(Failure::kind) == outcome.failure.as_ref().map(Failure::kind)
            && granted.verdict.as_ref().map(discriminant)
                == refused.verdict.as_ref().map(discriminant)
            && effects(granted).is_subset(&effects(refused))
            && refused.loops.len() <= granted.loops.len()
            && !clearly_exceeds(count_events(refused), count_events(granted))
            && !retries_refusal(granted, refused)
            && ends
                .next_back()
                .is_none_or(|(expected, end)| self.differences(plan, expected, end).is_empty())
    }
}

/// Returns the kinds of writes and watches that succeeded. The end state does not show them all.
fn effects(record: &Record) -> BTreeSet<RequestKind> {
    let succeeded = record.trace.requests.iter().filter(|it| it.is_success());
    succeeded
        .filter(|it| has_effect(it) || it.info.verb == "watch")
        .map(kind_of)
        .collect()
}

/// Returns whether a refused request is repeated clearly more often than resyncs explain.
pub(super) fn retries_refusal(granted: &Record, refused: &Record) -> bool {
    let requests = refused.trace.requests.iter();
    let kinds = BTreeSet::from_iter(
        requests
            .filter(|it| rights::lacked_by(it).is_some())
            .map(kind_of),
    );
    // The number of early reconciles depends on timing, but a full trace lacks the late ones.
    let start = (!refused.trace.is_full()).then_some(refused.duration / 3);
    let [usual, attempts] = [granted, refused].map(|record| {
        let requests = record.trace.requests.iter();
        let late = requests.filter(|it| start.is_none_or(|start| it.time >= start));
        late.filter(|it| kinds.contains(&kind_of(it))).count()
    });
    clearly_exceeds(attempts, usual)
}

fn count_events(record: &Record) -> usize {
    let requests = record.trace.requests.iter();
    requests.filter(|it| it.is_event && it.is_write).count()
}

/// Compares two counts, with a margin for the timing of reconciles.
fn clearly_exceeds(count: usize, usual: usize) -> bool {
    count > usual + usual.div_ceil(2)
}
