//! The rounds of a search, its threads, and the shrinking of what it finds.

use super::{
    Disturbance, Exploration, Explorer, Finding,
    candidates::{self, RequestKind},
    rights::Grants,
    runner::{Baseline, Record, Symptom, SymptomKind},
    step::Step,
};
use crate::{Failure, FailureKind};
use luthier_env::Rng;
use std::{
    collections::{BTreeMap, BTreeSet},
    ops::ControlFlow,
    sync::{
        atomic::{AtomicUsize, Ordering::Relaxed},
        mpsc,
    },
    thread,
};

struct Search<'a> {
    explorer: &'a Explorer,
    baseline: &'a Baseline<'a>,
    exploration: Exploration,
    /// The index of the finding that explains each signature.
    explained: BTreeMap<String, usize>,
    grants: Grants,
    known_requests: BTreeSet<RequestKind>,
    /// Plans that add a fault in the recovery from a harmless step.
    follow_ups: Vec<Vec<Step>>,
    /// The single steps that showed no symptom.
    harmless: Vec<Step>,
    /// Whether a run has stalled. Its thread may spin for ever, so no further one is risked.
    has_stalled: bool,
}

pub(super) fn run(explorer: &Explorer) -> Result<Exploration, Failure> {
    let seed = explorer.builder.crash_seed();
    let replayed = explorer.replayed.as_deref();
    let replayed = replayed.map(|lines| parse(lines, seed)).transpose()?;
    let baseline = Baseline::new(explorer)?;
    let mut search = Search::new(explorer, &baseline);
    match replayed {
        Some(plan) => search.replay(&plan)?,
        None => search.explore()?,
    }
    Ok(search.exploration)
}

fn parse(lines: &[String], seed: u64) -> Result<Vec<Step>, Failure> {
    let invalid = |message| Failure::new(seed, FailureKind::Error, message);
    let mut plan = vec![];
    for line in lines {
        plan.push(Step::parse(line).ok_or_else(|| {
            invalid(format!(
                "cannot replay {line:?}: expected a step such as \"op: crash after write 3\""
            ))
        })?);
    }
    if plan.iter().filter_map(Step::crash_point).count() > 1 {
        return Err(invalid("cannot replay more than one crash".to_owned()));
    }
    Ok(plan)
}

impl<'a> Search<'a> {
    fn new(explorer: &'a Explorer, baseline: &'a Baseline<'a>) -> Self {
        let record = &baseline.record;
        let mut search = Self {
            explorer,
            baseline,
            exploration: Exploration::new(explorer.builder.crash_seed()),
            explained: BTreeMap::new(),
            grants: Grants::new(baseline.trial.objects(), &record.users, &record.resources),
            known_requests: BTreeSet::new(),
            follow_ups: vec![],
            harmless: vec![],
            has_stalled: false,
        };
        search.grants.mark_used(&record.trace);
        candidates::for_new_requests(&record.trace, &mut search.known_requests);
        let findings = baseline.symptoms().into_iter();
        let findings = findings.map(|symptom| Finding::new(&[], record, symptom.message));
        search.exploration.findings = findings.take(explorer.max_findings).collect();
        search
    }

    fn replay(&mut self, plan: &[Step]) -> Result<(), Failure> {
        let (symptoms, record) = self.baseline.judge(plan);
        let took_place = |index: usize| matches!(record.hits.get(index), Some(Some(_)));
        let idle = (0..plan.len()).find(|index| !took_place(*index));
        if record.is_void {
            return Err(self.untested("the change of the spec does not fit, or was rejected"));
        }
        if let Some(index) = idle.filter(|_| symptoms.is_empty()) {
            return Err(self.untested(&format!("the step \"{}\" never took place", plan[index])));
        }
        let findings = symptoms.into_iter();
        let findings = findings.map(|symptom| Finding::new(plan, &record, symptom.message));
        self.exploration.findings.extend(findings);
        self.exploration.runs = 1;
        Ok(())
    }

    fn explore(&mut self) -> Result<(), Failure> {
        let Baseline { trial, record, .. } = self.baseline;
        let mut steps =
            candidates::single_steps(&trial.points, &record.trace, &record.spec_changes);
        steps.retain(|step| self.explorer.uses(step.disturbance()));
        if record.trace.requests.is_empty() || steps.is_empty() || self.explorer.max_runs == 0 {
            return Err(self.untested(
                "there is nothing to disturb. Start the operator with `TestCluster::process`, give \
                 it something to do, and allow disturbances that apply to it",
            ));
        }

        self.round(steps.into_iter().map(|step| vec![step]).collect());
        let follow_ups = std::mem::take(&mut self.follow_ups);
        self.round(follow_ups);
        // A step that shows a bug alone would hide whatever its combinations show.
        let mut rng = Rng::new(self.exploration.seed);
        self.round(candidates::combinations(&self.harmless, &mut rng));
        self.exploration.unused_rights = self.grants.unused();
        Ok(())
    }

    fn untested(&self, message: &str) -> Failure {
        let seed = self.exploration.seed;
        Failure::new(seed, FailureKind::Untested, message.to_owned())
    }

    /// Tries as many of `plans` as the limits allow.
    fn round(&mut self, plans: Vec<Vec<Step>>) {
        let earlier = self.exploration.runs;
        let allowed = plans.len().min(self.explorer.max_runs - earlier);
        let baseline = self.baseline;
        if !self.has_enough() {
            let judge = |index: usize| baseline.judge(&plans[index]);
            in_parallel(allowed, self.explorer.threads, judge, |index, judged| {
                self.learn(&plans[index], judged);
                if self.has_enough() {
                    return ControlFlow::Break(());
                }
                ControlFlow::Continue(())
            });
        }
        self.exploration.untried += plans.len() - (self.exploration.runs - earlier);
    }

    fn has_enough(&self) -> bool {
        self.has_stalled || self.exploration.findings.len() >= self.explorer.max_findings
    }

    fn learn(&mut self, plan: &[Step], (symptoms, record): (Vec<Symptom>, Record)) {
        self.exploration.runs += 1;
        self.grants.mark_used(&record.trace);
        // A change of the spec stands alone. If another step delayed the operator, the scenario
        // could take the status of the first spec for that of its own.
        if let [step] = plan
            && step.disturbance() != Disturbance::SpecChange
            && symptoms.is_empty()
            && !record.is_void
        {
            self.harmless.push(step.clone());
            let mut next = candidates::for_new_requests(&record.trace, &mut self.known_requests);
            next.retain(|next| self.explorer.uses(next.disturbance()));
            let plans = next.into_iter().map(|next| vec![step.clone(), next]);
            self.follow_ups.extend(plans);
        }
        for symptom in symptoms {
            if let Some(index) = self.explained.get(&symptom.signature) {
                self.exploration.findings[*index].add_repeat(plan);
            } else if !self.has_enough() {
                self.add_finding(plan, &symptom, &record);
            }
        }
    }

    fn add_finding(&mut self, plan: &[Step], first: &Symptom, record: &Record) {
        if first.kind == SymptomKind::Stall {
            return self.add_stall(plan, first, record);
        }

        let shrunk = self.shrink(plan, first);
        let (plan, symptom, record) = match &shrunk {
            Some((plan, symptom, record)) => (&plan[..], symptom, record),
            None => (plan, first, record),
        };
        let findings = &mut self.exploration.findings;
        let known = self.explained.get(&symptom.signature).copied();
        let index = known.unwrap_or(findings.len());
        self.explained.insert(first.signature.clone(), index);
        self.explained.insert(symptom.signature.clone(), index);
        if known.is_some() {
            return findings[index].add_repeat(plan);
        }

        let mut finding = Finding::new(plan, record, symptom.message.clone());
        finding.second_run = self.confirm(plan, symptom, record);
        self.exploration.findings.push(finding);
    }

    fn add_stall(&mut self, plan: &[Step], stall: &Symptom, record: &Record) {
        self.has_stalled = true;
        let finding = Finding::new(plan, record, stall.message.clone());
        self.exploration.findings.push(finding);
    }

    /// Runs a plan that shrinks or confirms a finding. A stall is a finding of its own.
    fn judge_again(&mut self, plan: &[Step]) -> Option<(Vec<Symptom>, Record)> {
        if self.has_stalled {
            return None;
        }
        let (symptoms, record) = self.baseline.judge(plan);
        if let Some(stall) = symptoms.iter().find(|s| s.kind == SymptomKind::Stall) {
            self.add_stall(plan, stall, &record);
            return None;
        }
        Some((symptoms, record))
    }

    /// Describes whether a second run of `plan` shows `symptom` too, or else where it diverges.
    fn confirm(&mut self, plan: &[Step], symptom: &Symptom, record: &Record) -> Option<String> {
        let (again, second) = self.judge_again(plan)?;
        if again
            .iter()
            .any(|other| other.signature == symptom.signature)
        {
            return Some("A second run showed it too.".to_owned());
        }
        let explanation = record.transcript.explain(&second.transcript.course(None));
        Some(format!("A second run did not show it.\n{explanation}"))
    }

    /// Returns the simplest plan that still shows the bug, unless that is `plan` itself.
    fn shrink(&mut self, plan: &[Step], symptom: &Symptom) -> Option<(Vec<Step>, Symptom, Record)> {
        simpler(plan).into_iter().find_map(|plan| {
            let (symptoms, record) = self.judge_again(&plan)?;
            let found = symptoms.into_iter().find(|s| is_alike(symptom, s))?;
            Some(self.shrink(&plan, &found).unwrap_or((plan, found, record)))
        })
    }
}

/// Returns whether two symptoms can stand for the same bug. With fewer disturbances, a bug may do
/// less damage. Any other change of the symptom may be a second bug, which must not hide the first.
fn is_alike(symptom: &Symptom, other: &Symptom) -> bool {
    let is_difference = |symptom: &Symptom| symptom.kind == SymptomKind::Difference;
    symptom.signature == other.signature || is_difference(symptom) && is_difference(other)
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

/// Calls `work` for `0..count` on several threads, and passes the results to `consume` in order, so
/// that the outcome does not depend on the threads.
fn in_parallel<T: Send>(
    count: usize,
    threads: usize,
    work: impl Fn(usize) -> T + Sync,
    mut consume: impl FnMut(usize, T) -> ControlFlow<()>,
) {
    let next = &AtomicUsize::new(0);
    let work = &work;
    thread::scope(|scope| {
        // Without a buffer, the threads pause while `consume` shrinks a finding.
        let (sender, results) = mpsc::sync_channel(0);
        for _ in 0..threads.min(count) {
            let sender = sender.clone();
            scope.spawn(move || {
                let indices = std::iter::repeat_with(|| next.fetch_add(1, Relaxed));
                for index in indices.take_while(|index| *index < count) {
                    if sender.send((index, work(index))).is_err() {
                        return;
                    }
                }
            });
        }
        drop(sender);

        let mut early = BTreeMap::new();
        let mut due = 0;
        for (index, result) in results {
            early.insert(index, result);
            while let Some(result) = early.remove(&due) {
                if consume(due, result).is_break() {
                    return;
                }
                due += 1;
            }
        }
    });
}
