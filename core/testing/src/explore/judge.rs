//! The undisturbed run, and the judgement of each disturbed one by it.

use super::{
    Disturbance, Explorer, Hint, gaps,
    interceptor::Verdict,
    objects::{is_terminating, owner_uids},
    pool, rights,
    runner::{Ending, Outcome, Record, Returned, Run},
    step::{Action, Start, Step},
    symptom::{Namer, Symptom, leading_kind},
    tolerance::retries_refusal,
};
use crate::{
    Builder, Failure, FailureKind,
    crash_points::{
        Change, DerivedValues, Difference, LEARNING_RUNS, Reference, Rollouts, Trial, UNKNOWN_UID,
        Variation, may_be_variation,
    },
    run::with_replay,
};
use luthier_env::lock;
use std::{
    collections::{BTreeMap, BTreeSet},
    ops::ControlFlow,
    sync::{Arc, Mutex, Once, OnceLock},
};

/// In real time, a race shows only by an outcome that repeats, which takes more learning runs.
const REAL_TIME_BATCHES: u32 = 2;

type End = Arc<Trial<Returned>>;

pub(super) struct Baseline<'a> {
    pub(super) explorer: &'a Explorer,
    pub(super) trial: End,
    pub(super) record: Record,
    namer: Namer,
    missing_rights: BTreeSet<String>,
    /// The end of a second run with the same seed.
    again: Trial<Returned>,
    /// The variation between those two. In real time it may come from a race.
    inherent: Arc<Variation>,
    /// That and the variation with other entropy, which costs runs and is learned when first needed.
    learned: OnceLock<Arc<Variation>>,
    derived: DerivedValues,
    /// The end of the same run, continued for as long as one that differs.
    later: OnceLock<Result<End, Failure>>,
    /// The end of the same run, if it deletes each owner late.
    unhurried: OnceLock<Option<End>>,
    /// The ends of the runs with which an early deletion is compared, by their step.
    references: Mutex<BTreeMap<String, Arc<OnceLock<Option<End>>>>>,
}

/// A disturbed run, with the symptoms that the undisturbed one lacks.
pub(super) struct Judged {
    pub(super) symptoms: Vec<Symptom>,
    pub(super) record: Record,
}

impl<'a> Baseline<'a> {
    pub(super) fn new(explorer: &'a Explorer) -> Result<Self, Failure> {
        let run = |transcript| {
            Run {
                transcript,
                ..Run::undisturbed(explorer)
            }
            .execute()
        };
        let first_run = Once::new();
        let (trial, record) = with_replay(|transcript| {
            let (outcome, record) = run(transcript);
            first_run.call_once(|| explorer.show_log(&record));
            let trial = outcome
                .into_end()
                .map_err(|failure| gaps::explain(failure, explorer, &record))?;
            Ok((trial, record))
        })?;

        let again = trial.repeat(|transcript| run(transcript).0.into_end())?;
        let mut inherent = Variation::default();
        inherent.learn(&trial, &again);
        if let Some(first) = trial
            .differences(&again, Rollouts::Ignored, &inherent)
            .first()
        {
            let remedy = if first.is_of_result() {
                "Create mocks inside the scenario, so that each run starts afresh.".to_owned()
            } else {
                explorer.hint(Hint::IgnoreField {
                    kind: first.kind(),
                    pointer: &first.pointer,
                })
            };
            trial.check_equal(&again, &inherent, explorer.builder.crash_seed(), &remedy)?;
        }

        let refused = rights::missing(&record.trace);
        let mut baseline = Self {
            explorer,
            trial: Arc::new(trial),
            namer: Namer::new(&record),
            missing_rights: rights::names(&refused),
            record,
            again,
            inherent: Arc::new(inherent),
            learned: OnceLock::new(),
            derived: DerivedValues::default(),
            later: OnceLock::new(),
            unhurried: OnceLock::new(),
            references: Mutex::default(),
        };
        baseline.record.tolerated_rights = baseline.tolerated(&[], &baseline.record, &refused);
        for right in &baseline.record.tolerated_rights {
            baseline.missing_rights.remove(&right.name);
        }
        Ok(baseline)
    }

    /// Returns one line for each place that a comparison has left out.
    pub(super) fn varying_fields(&self) -> Vec<String> {
        let mut lines = self.derived.describe();
        lines.extend(self.variation().describe());
        lines.into_iter().collect()
    }

    /// Returns what has been learned so far.
    fn variation(&self) -> &Arc<Variation> {
        self.learned.get().unwrap_or(&self.inherent)
    }

    /// Returns the end of the continued run, which the first call makes.
    pub(super) fn later(&self) -> &Result<End, Failure> {
        self.later
            .get_or_init(|| self.run(&[], Ending::Late).0.into_end().map(Arc::new))
    }

    pub(super) fn judge(&self, plan: &[Step]) -> Judged {
        let (symptom, mut record) = self.judge_run(plan, None);
        record.tolerated_rights = self.record.tolerated_rights.clone();
        if matches!(record.verdict, Some(Verdict::Void(_)))
            || symptom.as_ref().is_some_and(Symptom::is_stall)
        {
            let symptoms = Vec::from_iter(symptom);
            return Judged { symptoms, record };
        }

        let mut symptoms = rights::missing(&record.trace);
        symptoms.retain(|right| !self.missing_rights.contains(&right.name));
        // A disturbance can make the operator need a right that it otherwise does without.
        if symptom.is_some() || record.verdict.is_none() && retries_refusal(&self.record, &record) {
            let refused = rights::names(&symptoms);
            record
                .tolerated_rights
                .retain(|right| !refused.contains(&right.name));
        }
        symptoms.retain(|right| !record.tolerates(right));
        let tolerated = self.tolerated(plan, &record, &symptoms);
        record.tolerated_rights.extend(tolerated);
        symptoms.retain(|right| !record.tolerates(right));

        match (symptoms.first_mut(), symptom) {
            (Some(right), Some(other)) if self.is_caused_by_refusal(plan, &other) => {
                right.message = format!("{}\nIn that run, {}", right.message, other.message);
            }
            (_, symptom) => symptoms.extend(symptom),
        }
        Judged { symptoms, record }
    }

    /// Returns whether `symptom` is gone once the rights that only this run lacks are granted.
    fn is_caused_by_refusal(&self, plan: &[Step], symptom: &Symptom) -> bool {
        let (remaining, _) = self.judge_run(plan, Some(self.missing_rights.clone()));
        remaining.is_none_or(|other| other.name != symptom.name)
    }

    /// Makes a run of `plan`, and returns its symptom apart from missing rights.
    fn judge_run(
        &self,
        plan: &[Step],
        withheld_rights: Option<rights::Names>,
    ) -> (Option<Symptom>, Record) {
        let deletion = plan.iter().find_map(Step::references);
        let ending = match deletion {
            Some(_) => Ending::Prompt,
            None => self.until_equal(plan),
        };
        let run = Run {
            withheld_rights,
            ..self.prepare(plan, ending)
        };
        let (outcome, mut record) = run.execute();
        record.triggers = self.namer.triggers(plan, &record);
        let symptom = match (&record.verdict, deletion) {
            (Some(Verdict::Bug(symptom)), _) => Some(symptom.clone()),
            (Some(_), _) => None,
            (None, Some(references)) => {
                self.judge_deletion(plan, &references, outcome, &mut record)
            }
            (None, None) => self.judge_end(plan, outcome, &record),
        };
        (symptom, record)
    }

    /// Returns the ending that continues a run for as long as it differs.
    fn until_equal(&self, plan: &[Step]) -> Ending {
        let expected = self.trial.clone();
        let variation = self.variation().clone();
        let comparison = self.comparison(plan);
        Ending::Patient(Arc::new(move |end| {
            let found = comparison.differences(&expected, end, &variation);
            // The scenario has returned, so time does not change its result.
            found.iter().all(Difference::is_of_result)
        }))
    }

    fn judge_end(&self, plan: &[Step], outcome: Outcome, record: &Record) -> Option<Symptom> {
        let differences = outcome
            .ends
            .iter()
            .map(|end| self.differences(plan, &self.trial, end));
        let mut differences = Vec::from_iter(differences);
        if differences.iter().any(Vec::is_empty) {
            return self.unserved_successor(plan, &outcome.ends[0], record);
        }
        let failed = outcome
            .failure
            .map(|failure| self.namer.failure(plan, &failure, record));
        let Some(found) = differences
            .pop()
            .filter(|_| !failed.as_ref().is_some_and(Symptom::is_stall))
        else {
            return failed;
        };
        if found.iter().all(Difference::is_of_result) {
            return self.namer.difference(plan, &found, record);
        }
        if failed.is_none() && self.is_caused_by_haste(plan, &found, outcome.ends.last()?) {
            return None;
        }

        match self.later() {
            Ok(later) => failed.or_else(|| {
                self.namer.difference(
                    plan,
                    &self.differences(plan, later, outcome.ends.last()?),
                    record,
                )
            }),
            Err(failure) => {
                let mut symptom = self.namer.difference(plan, &found, record)?;
                symptom.message = format!(
                    "{}\nIt may pass with time. That was not checked, because the undisturbed run \
                     fails when it is continued:\n  {}",
                    symptom.message,
                    failure.message().replace('\n', "\n  ")
                );
                Some(symptom)
            }
        }
    }

    /// Returns whether only garbage differs, and only because the scenario deleted an owner that
    /// the operator had not finished with. A garbage collector would have removed those objects.
    fn is_caused_by_haste(
        &self,
        plan: &[Step],
        found: &[Difference],
        end: &Trial<Returned>,
    ) -> bool {
        let is_of_garbage = |difference: &Difference| {
            is_garbage(&self.trial, &difference.object) || is_garbage(end, &difference.object)
        };
        if !found.iter().all(is_of_garbage) {
            return false;
        }
        let Some(expected) = self.unhurried.get_or_init(|| self.run_unhurried(&[])) else {
            return false;
        };
        self.run_unhurried(plan)
            .is_some_and(|end| self.differences(plan, expected, &end).is_empty())
    }

    /// Puts off the scenario's deletions of owners. Returns `None` if it has none, or fails.
    fn run_unhurried(&self, plan: &[Step]) -> Option<End> {
        let owners = self.record.observed.written.owners();
        let writes = owners.iter().flat_map(|owner| &owner.scenario_writes);
        let deletions = writes.filter(|write| write.is_deletion);
        let delayed_phases = Vec::from_iter(deletions.map(|write| write.phase));
        if delayed_phases.is_empty() {
            return None;
        }
        let run = Run {
            plan: plan.to_vec(),
            undisturbed: self.record.observed.clone(),
            delayed_phases,
            ..Run::undisturbed(self.explorer)
        };
        run.execute().0.into_end().ok().map(Arc::new)
    }

    /// Checks that an owner which was created again has left its trace in the scenario's result.
    fn unserved_successor(
        &self,
        plan: &[Step],
        end: &Trial<Returned>,
        record: &Record,
    ) -> Option<Symptom> {
        let step = plan
            .iter()
            .find(|step| step.disturbance() == Disturbance::RecreatedOwner)?;
        let in_result = |other: &End| {
            self.differences(&[], other, end)
                .into_iter()
                .find(Difference::is_of_result)
        };
        let difference = in_result(&self.trial)?;
        let never = self.reference(&Step::new(&step.subject, Action::Start(Start::Never)))?;
        in_result(&never)
            .is_none()
            .then(|| self.namer.difference(plan, &[difference], record))?
    }

    /// Compares a deletion in mid-reconcile with a run in which the owner never exists, and with
    /// one in which it is deleted at rest. Where those two differ, an owner leaves a trace by
    /// design, and half of a reconcile may leave any part of it.
    fn judge_deletion(
        &self,
        plan: &[Step],
        [never, at_rest]: &[Step; 2],
        outcome: Outcome,
        record: &mut Record,
    ) -> Option<Symptom> {
        let end = outcome.into_end();
        if let Err(failure) = &end
            && failure.kind() == FailureKind::Stall
        {
            return Some(self.namer.failure(plan, failure, record));
        }
        if record.hits.first().is_none_or(Option::is_none) {
            return None;
        }
        let never = self.reference(never);
        if let (Some(never), Ok(end)) = (&never, &end)
            && self.differences(plan, never, end).is_empty()
        {
            return None;
        }

        let needs_owner = record.has_scenario_failed && (record.lacks_owner || never.is_none());
        let Some(at_rest) = (!needs_owner).then(|| self.reference(at_rest)).flatten() else {
            let reason = "the scenario fails if the owner is deleted early, even at rest";
            record.verdict = Some(Verdict::Void(reason.to_owned()));
            return None;
        };
        let end = match end {
            Ok(end) => end,
            Err(failure) => return Some(self.namer.failure(plan, &failure, record)),
        };

        let mut found = self.differences(plan, &at_rest, &end);
        if let Some(never) = &never {
            let by_design = self.differences(plan, &at_rest, never);
            found.retain(|difference| !by_design.iter().any(|other| other.overlaps(difference)));
        } else {
            found.retain(|found| found.change == Change::Extra && found.pointer.is_empty());
        }
        if !found.iter().all(Difference::is_of_result)
            && let (outcome, continued) = self.run(plan, Ending::Late)
            && let Ok(later) = outcome.into_end()
        {
            let lasting = self.differences(plan, &at_rest, &later);
            found.retain(|difference| lasting.iter().any(|other| other.overlaps(difference)));
            return self.namer.difference(plan, &found, &continued);
        }
        self.namer.difference(plan, &found, record)
    }

    fn reference(&self, step: &Step) -> Option<End> {
        let cell = lock(&self.references)
            .entry(step.to_string())
            .or_default()
            .clone();
        let end = cell.get_or_init(|| {
            let (mut outcome, _) = self.run(std::slice::from_ref(step), Ending::Prompt);
            outcome.ends.pop().map(Arc::new)
        });
        end.clone()
    }

    /// Compares two ends. If randomness could explain a difference, it first learns about that.
    pub(super) fn differences(
        &self,
        plan: &[Step],
        expected: &Trial<Returned>,
        end: &Trial<Returned>,
    ) -> Vec<Difference> {
        let comparison = self.comparison(plan);
        let found = if self.explorer.builder.run.pace.is_real() {
            comparison.differences(expected, end, &Variation::default())
        } else {
            comparison.differences(expected, end, &self.inherent)
        };
        if !may_be_variation(&found) {
            return found;
        }
        let learned = self.learned.get_or_init(|| self.learn());
        let found = comparison.differences(expected, end, learned);
        if !may_be_variation(&found) {
            return found;
        }

        let reference = Reference {
            builder: &self.explorer.builder,
            end: &*self.trial,
            variation: learned,
            run: &|builder| self.run_with_offsets(builder),
        };
        let variation = self.derived.variation(&reference, [expected, end]);
        comparison.differences(expected, end, &variation)
    }

    fn run_with_offsets(&self, builder: &Builder) -> Option<Trial<Returned>> {
        let mut run = Run::undisturbed(self.explorer);
        run.explorer.builder = builder.clone();
        if !builder.run.offsets.write_delay.is_zero() {
            run.ending = Ending::Late;
        }
        run.execute().0.into_end().ok()
    }

    fn learn(&self) -> Arc<Variation> {
        let is_real = self.explorer.builder.run.pace.is_real();
        let count = if is_real { REAL_TIME_BATCHES } else { 1 };
        let others = Vec::from_iter((0..count).map(|batch| self.run_with_other_entropy(batch)));

        let mut variation = Variation::clone(&self.inherent);
        for end in others.iter().flatten() {
            variation.learn(&self.trial, end);
        }
        if is_real {
            let mut batches = vec![vec![&*self.trial, &self.again]];
            batches.extend(others.iter().map(Vec::from_iter));
            variation.forget_repeating(&batches);
        }
        Arc::new(variation)
    }

    /// Makes the learning runs of one `batch` at once, and returns their ends.
    fn run_with_other_entropy(&self, batch: u32) -> Vec<Trial<Returned>> {
        let run = |index: usize| {
            let mut explorer = self.explorer.clone();
            let number = batch * LEARNING_RUNS + index as u32 + 1;
            explorer.builder = explorer.builder.with_other_entropy(number);
            Some(Run::undisturbed(&explorer).execute().0)
        };
        // A scenario may depend on its seed. A run that fails for that reason has no end.
        let mut ends = vec![];
        pool::in_order(
            LEARNING_RUNS as usize,
            self.explorer.threads,
            run,
            |_, outcome| {
                ends.extend(outcome.ends);
                ControlFlow::Continue(())
            },
        );
        ends
    }

    fn comparison(&self, plan: &[Step]) -> Comparison {
        // After another spec, or after one that the operator never saw, the past rightly differs.
        let has_same_past = !self.explorer.builder.run.pace.is_real()
            && plan
                .iter()
                .all(|step| step.disturbance() == Disturbance::Crash);
        Comparison {
            restored: plan.iter().filter_map(|it| self.restored_by(it)).collect(),
            kind: leading_kind(plan),
            has_other_actor: plan.iter().any(|step| step.disturbance().is_other_actor()),
            rollouts: if has_same_past {
                Rollouts::Compared
            } else {
                Rollouts::Ignored
            },
        }
    }

    /// Returns the custom object and its section, such as `spec`, that `step` writes back whole.
    fn restored_by(&self, step: &Step) -> Option<(String, String)> {
        let Action::Start(Start::Spec(edit)) = &step.action else {
            return None;
        };
        let written = &self.record.observed.written;
        let object = written.objects.get(&step.subject)?;
        let (_, path) = step.subject.split_once(' ')?;
        let section = edit.pointer.split('/').nth(1)?;
        let key = format!("{} {path}", object.kind());
        written.is_custom(object).then(|| (key, section.to_owned()))
    }

    fn run(&self, plan: &[Step], ending: Ending) -> (Outcome, Record) {
        self.prepare(plan, ending).execute()
    }

    pub(super) fn prepare(&self, plan: &[Step], ending: Ending) -> Run {
        let undisturbed = self.record.observed.clone();
        Run {
            plan: plan.to_vec(),
            ending,
            undisturbed,
            ..Run::undisturbed(self.explorer)
        }
    }
}

/// The rule for the differences that count after one plan.
struct Comparison {
    /// The sections of objects that the search has written back. That undoes the form in which an
    /// operator has stored them, such as `5m0s` for `5m`, so they prove nothing.
    restored: Vec<(String, String)>,
    kind: Disturbance,
    has_other_actor: bool,
    rollouts: Rollouts,
}

impl Comparison {
    fn differences(
        &self,
        expected: &Trial<Returned>,
        end: &Trial<Returned>,
        variation: &Variation,
    ) -> Vec<Difference> {
        let mut all = expected.differences(end, self.rollouts, variation);
        all.retain(|difference| {
            let section = difference.pointer.split('/').nth(1).unwrap_or_default();
            let place = (difference.object.clone(), section.to_owned());
            !self.restored.contains(&place)
        });
        let is_loss = |difference: &Difference| {
            let is_renamed = all
                .iter()
                .any(|other| other.change == Change::Extra && other.kind() == difference.kind());
            difference.change == Change::Missing && !is_renamed
        };
        let counts = |difference: &&Difference| match self.kind {
            // The operator may copy or hash labels, and may count or keep what a first owner had.
            Disturbance::ForeignFields | Disturbance::RecreatedOwner => is_loss(difference),
            _ => true,
        };
        // Another actor shifts the moment at which an owner's children stop being reconciled.
        let is_kept = |difference: &&Difference| {
            !self.has_other_actor
                || ![expected, end]
                    .iter()
                    .any(|run| is_garbage(run, &difference.object))
        };
        all.iter().filter(counts).filter(is_kept).cloned().collect()
    }
}

/// Returns whether the objects under `key` are only there for want of a garbage collector.
fn is_garbage(end: &Trial<Returned>, key: &str) -> bool {
    end.objects().get(key).is_some_and(|alike| {
        alike.iter().all(|object| {
            !is_terminating(object)
                && BTreeSet::from_iter(owner_uids(object)) == BTreeSet::from([UNKNOWN_UID])
        })
    })
}
