//! The parts of an operator that a search could not test.

use super::{
    Disturbance, DisturbanceSet, Explorer, Hint,
    interceptor::Verdict,
    log::clip,
    rights,
    runner::{MIN_RETRIES, Record, Run},
    specs,
    step::{Action, Start, Step},
    symptom::role,
};
use crate::{
    Failure, FailureKind,
    faults::{Gap, TracedRequest},
};
use std::collections::{BTreeMap, BTreeSet};

const MAX_LINES_OF_A_SORT: usize = 10;
const MAX_LISTED: usize = 5;

/// The gaps of all runs so far.
#[derive(Default)]
pub(super) struct Gaps {
    of_programs: BTreeSet<Gap>,
    /// For each object, whether a change of each field of its spec has taken effect.
    fields: BTreeMap<String, BTreeMap<String, bool>>,
    /// For each object, the first reason why a change did not.
    refusals: BTreeMap<String, String>,
    /// A line for each request that only a disturbed run has retried to its end.
    retries: BTreeMap<String, String>,
    /// The line for each right that a run has tolerated, by its name.
    tolerated_rights: BTreeMap<String, String>,
    needed_rights: rights::Names,
    lines: BTreeSet<String>,
}

impl Gaps {
    pub(super) fn add(&mut self, line: String) {
        self.lines.insert(line);
    }

    pub(super) fn add_run(&mut self, plan: &[Step], record: &Record, has_symptom: bool) {
        self.of_programs.extend(record.gaps.iter().cloned());
        for right in rights::missing(&record.trace) {
            if record.tolerates(&right) {
                let line = rights::describe_tolerated(&right);
                self.tolerated_rights.entry(right.name).or_insert(line);
            } else if has_symptom {
                self.needed_rights.insert(right.name);
            }
        }
        let Some(step) = plan.first() else {
            return;
        };
        for (last, attempts) in failing_requests(record) {
            if attempts >= MIN_RETRIES && !has_symptom && step.disturbance().is_fault() {
                let line = format!("after \"{step}\", {}", retry_line(last, attempts));
                self.retries.entry(last.summary.clone()).or_insert(line);
            }
        }

        if let Action::Start(Start::Spec(edit)) = &step.action {
            let fields = self.fields.entry(step.subject.clone()).or_default();
            *fields.entry(edit.pointer.clone()).or_default() |= record.has_taken_effect();
        }
        match (&record.verdict, step.disturbance()) {
            (Some(Verdict::Void(reason)), Disturbance::SpecChange) => {
                self.refusals
                    .entry(step.subject.clone())
                    .or_insert(reason.clone());
            }
            (Some(Verdict::Void(reason)), kind) => {
                self.add(format!("a run of {kind} was void: {reason}"));
            }
            (Some(Verdict::Tolerated(damage)), _) => {
                self.add(format!(
                    "{damage}, even by a restart. That was taken to be by design"
                ));
            }
            _ => {}
        }
    }

    /// Returns the lines of the report.
    pub(super) fn describe(mut self, explorer: &Explorer, undisturbed: &Record) -> Vec<String> {
        self.add_run(&[], undisturbed, false);
        let mut retries = vec![];
        for (last, attempts) in failing_requests(undisturbed) {
            self.retries.remove(&last.summary);
            retries.push(retry_line(last, attempts));
        }
        retries.extend(
            undisturbed
                .loops
                .iter()
                .chain(self.retries.values())
                .cloned(),
        );

        let hosts = self.of_programs.iter().map(|gap| gap_line(gap, explorer));
        let mut sorts = vec![hosts.collect(), undisturbed.unready.clone(), retries];
        if explorer.replayed.is_none() {
            if explorer.uses(Disturbance::SpecChange) {
                sorts.push(self.unvaried_specs(undisturbed, explorer));
            }
            if explorer.uses(Disturbance::DeletedChild) {
                sorts.push(Vec::from_iter(unowned_objects(undisturbed)));
            }
        }
        if undisturbed.trace.is_full() {
            sorts.push(vec![
                "the requests and watch events after the first 10,000".to_owned(),
            ]);
        }
        self.tolerated_rights
            .retain(|name, _| !self.needed_rights.contains(name));
        sorts.push(self.tolerated_rights.into_values().collect());
        sorts.push(self.lines.into_iter().collect());
        sorts
            .into_iter()
            .flat_map(|lines| first(lines, MAX_LINES_OF_A_SORT))
            .collect()
    }

    fn unvaried_specs(&self, undisturbed: &Record, explorer: &Explorer) -> Vec<String> {
        let set = explorer.set;
        let observed = &undisturbed.observed;
        let written = &observed.written;
        let planned = BTreeSet::from_iter(observed.spec_changes.iter().map(|it| &it.subject));
        let inputs = written.objects.values().filter(|object| {
            object.manifest.is_some() && written.is_custom(object)
                || planned.contains(&object.alias())
        });
        let mut lines = BTreeSet::new();
        for object in inputs.chain(written.owners()) {
            let subject = object.alias();
            let reason = if let Some(fields) = self.fields.get(&subject) {
                let unvaried = fields.iter().filter(|(_, is_varied)| !**is_varied);
                let unvaried = first(
                    unvaried.map(|(field, _)| field.clone()).collect(),
                    MAX_LISTED,
                );
                if unvaried.is_empty() {
                    continue;
                }
                let reason = self
                    .refusals
                    .get(&subject)
                    .map_or("it was not created", String::as_str);
                format!(" at {}: {reason}", unvaried.join(", "))
            } else if !written.is_custom(object) && set == DisturbanceSet::V1 {
                ": it is not a custom object, so it needs the disturbance set v2".to_owned()
            } else if !written.is_custom(object) && !specs::is_built_in_input(object, explorer) {
                ": it sets up the API or the operator".to_owned()
            } else if !object.has_fixed_manifest() {
                ": its name is generated".to_owned()
            } else if !object.is_read {
                ": no process reads it".to_owned()
            } else if planned.contains(&subject) {
                ": a limit ended the search first".to_owned()
            } else if set == DisturbanceSet::V1 && !object.latest["spec"].is_object() {
                ": it has no `spec`, so it needs the disturbance set v2".to_owned()
            } else {
                ": it has no field that may change".to_owned()
            };
            lines.insert(format!("the spec of {subject} was not varied{reason}"));
        }
        lines.into_iter().collect()
    }
}

/// Adds the likely causes to the failure of an undisturbed run: missing rights, refused hosts, and
/// pods that do not run.
pub(super) fn explain(mut failure: Failure, explorer: &Explorer, record: &Record) -> Failure {
    let missing = rights::missing(&record.trace).into_iter();
    let missing = first(
        missing.map(|right| right.message).collect(),
        MAX_LINES_OF_A_SORT,
    );
    if !missing.is_empty() {
        failure = if fails_with_all_rights(explorer, &failure) {
            let note = "RBAC refused requests, but the run also fails with all rights:";
            failure.with_note(&format!("{note}\n  {}", missing.join("\n  ")))
        } else {
            failure.with_leading_cause(&missing.join("\n"))
        };
    }

    let lines = record.gaps.iter().map(|gap| gap_line(gap, explorer));
    let lines = lines.chain(first(record.unready.clone(), MAX_LINES_OF_A_SORT));
    lines.fold(failure, |failure, line| failure.with_note(&line))
}

fn fails_with_all_rights(explorer: &Explorer, failure: &Failure) -> bool {
    // The thread of a stalled run may spin for ever, so no further run is risked.
    if failure.kind() == FailureKind::Stall {
        return false;
    }
    let run = Run {
        withheld_rights: Some(rights::Names::new()),
        ..Run::undisturbed(explorer)
    };
    let (outcome, _) = run.execute();
    outcome
        .failure
        .is_some_and(|other| other.message().lines().next() == failure.message().lines().next())
}

/// Describes the error that a process has logged most often, and still from the line `recent`.
/// A reconcile can fail for ever without a failed request.
pub(super) fn repeated_error(log: &[String], recent: usize) -> Option<String> {
    let mut errors = BTreeMap::<_, (usize, usize)>::new();
    for (position, line) in log.iter().enumerate() {
        let lower = line.to_lowercase();
        if lower.contains("error") || lower.contains("fail") {
            let (count, last) = errors.entry(role(&lower, &[])).or_default();
            *count += 1;
            *last = position;
        }
    }
    let (count, last) = errors
        .into_values()
        .filter(|(_, last)| *last >= recent)
        .max()?;
    (count >= MIN_RETRIES)
        .then(|| format!("an error is logged again and again: {}", clip(&log[last])))
}

fn gap_line(gap: &Gap, explorer: &Explorer) -> String {
    match gap {
        Gap::RefusedHost(host) => format!(
            "connections to {host} were refused, so the code behind them never ran. {}",
            explorer.hint(Hint::MockHost(host))
        ),
        Gap::Other(line) => line.clone(),
    }
}

/// Returns the requests that fail without end, each by its last attempt, with the number of attempts.
fn failing_requests(record: &Record) -> Vec<(&TracedRequest, usize)> {
    let is_endless = |(last, attempts): &(&TracedRequest, usize)| match last.status {
        // These are also ordinary answers. An exponential backoff is active in the second half.
        None | Some(404 | 409) => {
            *attempts >= MIN_RETRIES
                && last.time >= record.duration / 2
                && last.info.verb != "delete"
        }
        Some(_) => rights::lacked_by(last).is_none_or(|right| !record.tolerates(&right)),
    };
    record.failure_streaks().filter(is_endless).collect()
}

fn retry_line(last: &TracedRequest, attempts: usize) -> String {
    let status = last
        .status
        .map_or("no response".to_owned(), |status| status.to_string());
    let outcome = if attempts >= MIN_RETRIES {
        "never gets past"
    } else {
        "has no success with"
    };
    let line = format!(
        "{:?} {outcome} {} (attempts: {attempts}): {status} {}",
        last.actor, last.summary, last.message
    );
    line.trim_end().to_owned()
}

fn unowned_objects(undisturbed: &Record) -> Option<String> {
    let written = &undisturbed.observed.written;
    let created = written
        .of_processes()
        .filter(|o| o.kind() != "CustomResourceDefinition");
    let unowned = created.filter(|object| written.owner_of(object).is_none());
    let names = first(unowned.map(|object| object.alias()).collect(), MAX_LISTED).join(", ");
    (!names.is_empty())
        .then(|| format!("objects without an owner were not deleted or edited: {names}"))
}

fn first(mut lines: Vec<String>, limit: usize) -> Vec<String> {
    if lines.len() > limit {
        let more = lines.split_off(limit).len();
        lines.push(format!("and {more} more"));
    }
    lines
}
