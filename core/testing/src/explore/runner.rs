//! One run of the scenario under a plan, and the symptoms that it shows.

use super::{
    Disturbance, Explorer,
    detour::Detour,
    rights,
    step::{Action, Step},
};
use crate::{
    Failure, FailureKind, Fault, Request, Result, TestCluster,
    crash_points::{LONG_TAIL, Rollouts, TAIL, Trial, conclude, shorten},
    faults::Trace,
    process::{Log, Moment, Outcome, Write},
    requests::latest_distinct,
    run::{Plan, Transcript, with_replay},
};
use futures::future::LocalBoxFuture;
use luthier_env::lock;
use std::{
    any::Any,
    collections::{BTreeMap, BTreeSet},
    fmt::{self, Debug},
    sync::{Arc, Mutex, OnceLock},
    time::Duration,
};

/// The time for which a run that differs is continued. It allows for several retries of an
/// operator that waits five minutes after each error.
const PATIENCE: Duration = LONG_TAIL.saturating_mul(2);
const REPORTED_REQUESTS: usize = 5;
const REPORTED_LOG_LINES: usize = 15;

pub(super) type Scenario =
    Arc<dyn Fn(TestCluster) -> LocalBoxFuture<'static, Result<Returned>> + Send + Sync>;

/// The value that a scenario returns, without its type.
pub(super) struct Returned {
    value: Box<dyn Any + Send + Sync>,
    text: String,
    equals: fn(&dyn Any, &dyn Any) -> bool,
}

impl Returned {
    pub(super) fn new<T: PartialEq + Debug + Send + Sync + 'static>(value: T) -> Self {
        Self {
            text: format!("{value:?}"),
            value: Box::new(value),
            equals: |left, right| left.downcast_ref::<T>() == right.downcast_ref::<T>(),
        }
    }
}

impl PartialEq for Returned {
    fn eq(&self, other: &Self) -> bool {
        (self.equals)(&*self.value, &*other.value)
    }
}

impl Debug for Returned {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(&self.text)
    }
}

/// The course of a run, whether or not it failed.
#[derive(Default)]
pub(super) struct Record {
    pub(super) trace: Trace,
    /// For each step, the write or object that it met, or `None` if it did not take place.
    pub(super) hits: Vec<Option<String>>,
    pub(super) failed_requests: Vec<String>,
    /// The last lines that the processes logged.
    pub(super) log: Vec<String>,
    has_failed_main: bool,
    pub(super) transcript: Transcript,
    /// The user of each process.
    pub(super) users: BTreeMap<String, String>,
    /// The resources that were served at the end. Only an undisturbed run has them.
    pub(super) resources: rights::Resources,
    /// The possible changes of specs. Only an undisturbed run has them.
    pub(super) spec_changes: Vec<Step>,
    /// Whether the API refused the plan's change of a spec, so that the run means nothing.
    pub(super) is_void: bool,
}

/// A sign of a bug.
#[derive(Clone, Debug)]
pub(super) struct Symptom {
    pub(super) kind: SymptomKind,
    /// The part of the message that two runs with the same bug have in common.
    pub(super) signature: String,
    pub(super) message: String,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum SymptomKind {
    MissingRight,
    Failure,
    Stall,
    Difference,
}

/// The parts of a run that are needed even if its thread panics.
#[derive(Default)]
struct Probe {
    detour: Option<Arc<Detour>>,
    log: Option<Arc<Log>>,
    faults: Vec<Option<Fault>>,
    trial: Option<Trial<Returned>>,
    resources: rights::Resources,
    spec_changes: Vec<Step>,
}

/// The undisturbed run, by which the others are judged.
pub(super) struct Baseline<'a> {
    explorer: &'a Explorer,
    pub(super) trial: Trial<Returned>,
    pub(super) record: Record,
    missing_rights: BTreeSet<String>,
    /// The same run, continued for [`PATIENCE`].
    later: OnceLock<Result<Trial<Returned>, Failure>>,
}

impl<'a> Baseline<'a> {
    pub(super) fn new(explorer: &'a Explorer) -> Result<Self, Failure> {
        let (trial, record) = with_replay(|transcript| {
            let (trial, record) = run(explorer, &[], TAIL, transcript);
            Ok((trial?, record))
        })?;
        let again = |transcript| run(explorer, &[], TAIL, transcript).0;
        trial.check_repeats(explorer.builder.crash_seed(), again)?;
        Ok(Self {
            explorer,
            trial,
            missing_rights: rights::missing(&record.trace),
            record,
            later: OnceLock::new(),
        })
    }

    pub(super) fn symptoms(&self) -> Vec<Symptom> {
        let rights = self.missing_rights.iter();
        rights.map(|right| missing_right(right)).collect()
    }

    /// Runs `plan`, and returns the symptoms that the undisturbed run lacks.
    pub(super) fn judge(&self, plan: &[Step]) -> (Vec<Symptom>, Record) {
        let (result, mut record) = self.run(plan, TAIL);
        if record.is_void {
            return (vec![], record);
        }
        let missing = rights::missing(&record.trace);
        let new = missing.difference(&self.missing_rights);
        let mut symptoms: Vec<_> = new.map(|right| missing_right(right)).collect();
        symptoms.extend(match result {
            Ok(trial) => self.lasting_difference(plan, &trial, &mut record),
            Err(failure) => Some(failed(&failure, &record)),
        });
        (symptoms, record)
    }

    /// Compares `trial` with the undisturbed run. If they differ, it continues both, and if the
    /// disturbed one then fails, replaces `record` by that of the failure.
    fn lasting_difference(
        &self,
        plan: &[Step],
        trial: &Trial<Returned>,
        record: &mut Record,
    ) -> Option<Symptom> {
        // After another spec, or after one that the operator never saw, the past rightly differs.
        let is_crash = |step: &Step| step.disturbance() == Disturbance::Crash;
        let rollouts = if plan.iter().all(is_crash) {
            Rollouts::Compared
        } else {
            Rollouts::Ignored
        };
        let lines = self.trial.differences(trial, rollouts);
        if lines.is_empty() {
            return None;
        }

        let later = match self.later.get_or_init(|| self.run(&[], PATIENCE).0) {
            Ok(later) => later,
            Err(failure) => return Some(early_difference(lines, failure)),
        };
        match self.run(plan, PATIENCE) {
            (Ok(trial), _) => {
                let lines = later.differences(&trial, rollouts);
                (!lines.is_empty()).then(|| difference(lines))
            }
            (Err(failure), longer) => {
                *record = longer;
                Some(failed(&failure, record))
            }
        }
    }

    fn run(&self, plan: &[Step], rest: Duration) -> (Result<Trial<Returned>, Failure>, Record) {
        run(self.explorer, plan, rest, Transcript::default())
    }
}

fn difference(lines: Vec<String>) -> Symptom {
    Symptom {
        kind: SymptomKind::Difference,
        signature: lines.iter().map(|line| place(line)).collect(),
        message: format!(
            "the end state differs (undisturbed -> disturbed):\n{}",
            shorten(lines)
        ),
    }
}

/// Describes a difference that was not followed further, since the undisturbed run then fails.
fn early_difference(lines: Vec<String>, failure: &Failure) -> Symptom {
    let mut symptom = difference(lines);
    symptom.message = format!(
        "{}\nIt may pass with time. That was not checked, because the undisturbed run fails when \
         it is continued for {PATIENCE:?}:\n  {}",
        symptom.message,
        failure.message().replace('\n', "\n  ")
    );
    symptom
}

fn missing_right(right: &str) -> Symptom {
    Symptom {
        kind: SymptomKind::MissingRight,
        signature: right.to_owned(),
        message: format!("an RBAC right is missing: {right}"),
    }
}

fn failed(failure: &Failure, record: &Record) -> Symptom {
    let cause = failure.message().lines().next().unwrap_or_default();
    let signature = match failure.kind() {
        // A panic starts with its place, where the digits matter.
        FailureKind::Panic => cause.to_owned(),
        FailureKind::ProcessEnded if record.has_failed_main => {
            format!("{cause}\n{}", reason_for_exit(&record.log))
        }
        _ => without_digits(cause),
    };
    let kind = match failure.kind() {
        FailureKind::Stall => SymptomKind::Stall,
        _ => SymptomKind::Failure,
    };
    Symptom {
        kind,
        signature,
        message: failure.message().to_owned(),
    }
}

/// Returns the location of a program's last panic, or else its last log line without digits.
fn reason_for_exit(log: &[String]) -> String {
    let mut places = log
        .iter()
        .filter_map(|line| line.split_once("panicked at "));
    match places.next_back() {
        Some((_, place)) => place.to_owned(),
        None => without_digits(log.last().map_or("", String::as_str)),
    }
}

/// Returns a line of differences without the values of the field, which vary with the plan.
fn place(line: &str) -> String {
    match line.splitn(3, ": ").collect::<Vec<_>>()[..] {
        [object, pointer, _] if pointer.starts_with('/') => format!("{object} {pointer}\n"),
        _ => without_digits(line) + "\n",
    }
}

fn without_digits(text: &str) -> String {
    text.replace(|c: char| c.is_ascii_digit(), "")
}

/// Runs the scenario under `plan`, and reads its state after `rest`.
fn run(
    explorer: &Explorer,
    plan: &[Step],
    rest: Duration,
    transcript: Transcript,
) -> (Result<Trial<Returned>, Failure>, Record) {
    // Each setback may cost a correct operator its longest backoff.
    let setbacks: usize = plan.iter().map(Step::setbacks).sum();
    let setbacks = u32::try_from(setbacks).unwrap_or(u32::MAX).max(1);
    let parameters = Plan {
        seed: explorer.builder.crash_seed(),
        crash: plan.iter().find_map(Step::crash_point),
        extra_time: TAIL * 2 + rest + LONG_TAIL * setbacks,
        transcript: transcript.clone(),
    };
    let probe = Arc::<Mutex<Probe>>::default();
    let inside = probe.clone();
    let steps = plan.to_vec();
    let settings = explorer.clone();

    let result = explorer.builder.execute(parameters, async move |c| {
        c.faults().traffic().start_trace();
        let detour = Detour::install(&c, &steps);
        lock(&inside).detour = Some(detour.clone());
        lock(&inside).log = Some(c.shared().log.clone());
        let faults = steps.iter().map(|step| step.arm(c.faults()));
        let faults = faults.collect::<Result<_>>()?;
        lock(&inside).faults = faults;

        let patient = c.with_timeout(c.timeout().saturating_mul(setbacks));
        let returned = (settings.scenario)(patient).await?;
        let ignored = &settings.builder.run.ignored_fields;
        let trial = conclude(&c, returned, steps.is_empty(), rest, ignored).await?;
        lock(&inside).trial = Some(trial);
        if steps.is_empty() {
            let changes = detour.spec_changes(&settings.fixed_fields).await?;
            lock(&inside).spec_changes = changes;
            let kinds = c.faults().kinds();
            let resources = kinds
                .iter()
                .map(|k| (k.group.to_string(), k.plural.to_string()));
            lock(&inside).resources = resources.collect();
        }
        Ok(())
    });

    let mut probe = std::mem::take(&mut *lock(&probe));
    let result = match (result, probe.trial.take()) {
        (Ok(()), Some(trial)) => Ok(trial),
        // A disturbed run may take a path on which it does not meet the scenario's own faults.
        (Err(failure), Some(trial))
            if failure.kind() == FailureKind::Untested && !plan.is_empty() =>
        {
            Ok(trial)
        }
        (Err(failure), _) => Err(failure),
        (Ok(()), None) => unreachable!("a run that succeeds has stored its end state"),
    };
    (result, probe.into_record(plan, transcript))
}

impl Probe {
    fn into_record(self, plan: &[Step], transcript: Transcript) -> Record {
        let Some(detour) = self.detour else {
            return Record::default();
        };
        let hit = |(step, fault): (&Step, &Option<Fault>)| match step.action {
            Action::Crash { moment, number } => crashed_at(&detour, &step.subject, moment, number),
            Action::Edit(_) => (detour.has_created(&step.subject))
                .then(|| "then the scenario's own spec".to_owned()),
            _ => fault.as_ref()?.first_target(),
        };
        let hits = plan.iter().zip(&self.faults).map(hit).collect();
        let is_void = detour.is_rejected();

        let mut state = detour.traffic().lock();
        // That an object is not there yet is the answer to a question, and would hide the rest.
        let is_failure =
            |r: &&Request| r.error.is_some() && (r.verb != "get" || r.status != Some(404));
        let failed = state.log.iter().filter(is_failure);
        let failed_requests = latest_distinct(failed, REPORTED_REQUESTS);
        let mut users = state.users.clone();
        users.retain(|actor, _| state.processes.contains_key(actor));
        Record {
            trace: state.trace.take().unwrap_or_default(),
            hits,
            failed_requests,
            log: self.log.map_or(vec![], |log| log.last(REPORTED_LOG_LINES)),
            has_failed_main: state.has_failed_main,
            transcript,
            users,
            resources: self.resources,
            spec_changes: self.spec_changes,
            is_void,
        }
    }
}

/// Returns the write at which `process` crashed, if it got that far.
fn crashed_at(detour: &Detour, process: &str, moment: Moment, wanted: usize) -> Option<String> {
    let ledger = detour.traffic().lock().processes.get(process)?.clone();
    let ledger = lock(&ledger);
    let is_wanted = |write: &&Write| match (moment, write.outcome) {
        (Moment::Before, _) => write.number == wanted,
        (Moment::After, Outcome::Accepted { number, .. }) => number == wanted,
        (Moment::After, _) => false,
    };
    Some(ledger.writes.iter().find(is_wanted)?.summary.clone())
}
