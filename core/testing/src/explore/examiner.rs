//! The work on one plan: its run, and the further runs that shrink and confirm what is new in it.

use super::{
    Explorer, Finding,
    acceptance::FindingKey,
    judge::{Baseline, Judged},
    runner::Record,
    step::Step,
    symptom::Symptom,
};
use luthier_env::lock;
use std::{
    collections::BTreeSet,
    rc::Rc,
    sync::{
        Mutex, OnceLock,
        atomic::{AtomicUsize, Ordering::Relaxed},
    },
    time::{Duration, Instant},
};

/// In real time, a symptom must show again in one of this many runs.
const REAL_TIME_REPEATS: usize = 2;

/// The further runs of one examination, by their plan and number. All its symptoms share them.
type Reruns = Vec<((Vec<Step>, usize), Rc<Judged>)>;

/// The part of a search that its threads share.
pub(super) struct Examiner<'a> {
    explorer: &'a Explorer,
    baseline: &'a Baseline<'a>,
    start: Instant,
    /// The number of plans so far.
    examined: AtomicUsize,
    /// The keys of the symptoms that a finding explains already.
    pub(super) explained: Mutex<BTreeSet<FindingKey>>,
    /// The plans that have shown no symptom, which shrinking need not run again.
    harmless: Mutex<Vec<Vec<Step>>>,
    /// The first stall. Its thread may spin for ever, so no further run is risked.
    pub(super) stall: OnceLock<Finding>,
}

pub(super) struct Examined {
    pub(super) record: Record,
    /// The key of each symptom, and its finding unless one step has shown a known one.
    pub(super) symptoms: Vec<(FindingKey, Option<Finding>)>,
}

impl<'a> Examiner<'a> {
    pub(super) fn new(explorer: &'a Explorer, baseline: &'a Baseline<'a>, start: Instant) -> Self {
        Self {
            explorer,
            baseline,
            start,
            examined: AtomicUsize::new(0),
            explained: Mutex::default(),
            harmless: Mutex::default(),
            stall: OnceLock::new(),
        }
    }

    pub(super) fn elapsed(&self) -> Duration {
        self.start.elapsed()
    }

    /// Returns `None` if the search has to end.
    pub(super) fn examine(&self, plan: &[Step]) -> Option<Examined> {
        let is_required = self.examined.fetch_add(1, Relaxed) < self.explorer.min_runs;
        if !is_required && self.elapsed() >= self.explorer.time_budget {
            return None;
        }
        let Judged { symptoms, record } = self.judge(plan)?;
        let symptoms = symptoms.into_iter().filter(|symptom| !symptom.is_stall());
        let mut reruns = Reruns::new();
        let symptoms = symptoms.map(|symptom| {
            let key = self.explorer.accepted.key(&symptom.name, &record.triggers);
            let is_new = !lock(&self.explained).contains(&key);
            // Only shrinking shows which of several steps are triggers.
            let finding = (is_new || plan.len() > 1)
                .then(|| self.investigate(plan, &symptom, &record, &mut reruns));
            (key, finding)
        });
        Some(Examined {
            symptoms: symptoms.collect(),
            record,
        })
    }

    pub(super) fn finding(&self, plan: &[Step], symptom: &Symptom, record: &Record) -> Finding {
        Finding::new(self.explorer, plan, symptom, record, &self.baseline.record)
    }

    fn judge(&self, plan: &[Step]) -> Option<Judged> {
        if self.stall.get().is_some() || self.explorer.stop.is_cancelled() {
            return None;
        }
        let judged = self.baseline.judge(plan);
        if let Some(stall) = judged.symptoms.iter().find(|symptom| symptom.is_stall()) {
            self.stall
                .get_or_init(|| self.finding(plan, stall, &judged.record));
        }
        if judged.symptoms.is_empty() {
            lock(&self.harmless).push(plan.to_vec());
        }
        // The signal that has stopped the search may also have ended the program.
        (!self.explorer.stop.is_cancelled()).then_some(judged)
    }

    /// Returns the further run of `plan` that has `number`, and makes it only once.
    fn rerun(&self, plan: &[Step], number: usize, reruns: &mut Reruns) -> Option<Rc<Judged>> {
        let key = (plan.to_vec(), number);
        if let Some((_, judged)) = reruns.iter().find(|(other, _)| *other == key) {
            return Some(judged.clone());
        }
        let judged = Rc::new(self.judge(plan)?);
        reruns.push((key, judged.clone()));
        Some(judged)
    }

    /// Reduces `plan` to the simplest one that still shows the bug, and runs that again.
    fn investigate(
        &self,
        plan: &[Step],
        symptom: &Symptom,
        record: &Record,
        reruns: &mut Reruns,
    ) -> Finding {
        let mut plans = simpler(plan);
        plans.retain(|plan| !lock(&self.harmless).contains(plan));
        for plan in plans {
            if let Some(judged) = self.rerun(&plan, 0, reruns)
                && let Some(found) = judged.symptoms.iter().find(|other| other.is_like(symptom))
            {
                return self.investigate(&plan, found, &judged.record, reruns);
            }
        }

        let mut finding = self.finding(plan, symptom, record);
        if lock(&self.explained).contains(&finding.key) {
            return finding;
        }
        let repeats = if self.explorer.builder.run.pace.is_real() {
            REAL_TIME_REPEATS
        } else {
            1
        };
        for again in (1..=repeats).map_while(|number| self.rerun(plan, number, reruns)) {
            finding.is_confirmed = again
                .symptoms
                .iter()
                .any(|other| other.name == symptom.name);
            if finding.is_confirmed {
                finding.second_run = Some("A second run showed it too.".to_owned());
                break;
            }
            let explanation = record
                .transcript
                .explain(&again.record.transcript.course(None));
            finding.second_run = Some(format!("A second run did not show it.\n{explanation}"));
        }
        finding
    }
}

/// Returns `plan` without each of its steps in turn, and then with each one made milder.
fn simpler(plan: &[Step]) -> Vec<Vec<Step>> {
    let with = |index: usize, step: &[Step]| [&plan[..index], step, &plan[index + 1..]].concat();
    let mut plans: Vec<_> = (0..plan.len()).map(|index| with(index, &[])).collect();
    for (index, step) in plan.iter().enumerate() {
        plans.extend(step.milder().into_iter().map(|step| with(index, &[step])));
    }
    plans.retain(|plan| !plan.is_empty());
    plans
}
