//! The rounds of a search, and the collection of their results.

use super::{
    Exploration, Explorer, Finding, Hint, Progress,
    acceptance::{FindingKey, Triggers},
    candidates::{self, RequestKind},
    examiner::{Examined, Examiner},
    gaps::Gaps,
    interceptor::Verdict,
    judge::{Baseline, Judged},
    order::Order,
    pool,
    rights::{self, Grants},
    step::Step,
};
use crate::{Failure, FailureKind};
use luthier_env::{Rng, lock};
use std::{
    collections::BTreeSet,
    ops::ControlFlow,
    thread,
    time::{Duration, Instant},
};

/// The real time between two lines of progress on standard error.
const PRINT_INTERVAL: Duration = Duration::from_secs(10);

struct Search<'a> {
    explorer: &'a Explorer,
    baseline: &'a Baseline<'a>,
    examiner: &'a Examiner<'a>,
    exploration: Exploration,
    grants: Grants,
    gaps: Gaps,
    known_requests: BTreeSet<RequestKind>,
    /// Plans that add a fault in the recovery from a harmless step.
    follow_ups: Vec<Vec<Step>>,
    /// The single faults that showed no symptom.
    harmless: Vec<Step>,
    printed_at: Duration,
}

pub(super) fn run(explorer: &Explorer) -> Result<Exploration, Failure> {
    #[expect(
        clippy::disallowed_methods,
        reason = "the budget is real time, outside all runs"
    )]
    let start = Instant::now();
    let seed = explorer.builder.crash_seed();
    let replayed = explorer.replayed.as_deref();
    let replayed = replayed.map(|lines| parse(lines, seed)).transpose()?;

    // The search also stops itself, to end the runs that it no longer needs.
    let explorer = &explorer.clone().with_stop(explorer.stop.child());
    let baseline = Baseline::new(explorer)?;
    let examiner = Examiner::new(explorer, &baseline, start);
    let mut search = Search::new(explorer, &baseline, &examiner);
    thread::scope(|scope| {
        // Each finding would otherwise wait for that run, which mostly sleeps.
        if explorer.builder.run.pace.is_real() && explorer.threads > 1 {
            scope.spawn(|| baseline.later().is_ok());
        }
        let result = match replayed {
            Some(plan) => search.replay(&plan),
            None => search.explore(),
        };
        explorer.stop.cancel();
        result
    })?;

    let mut exploration = search.exploration;
    exploration.untested = search.gaps.describe(explorer, &baseline.record);
    exploration.varying_fields = baseline.varying_fields();
    exploration.suggest_entries(explorer);
    Ok(exploration)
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
    fn new(explorer: &'a Explorer, baseline: &'a Baseline<'a>, examiner: &'a Examiner<'a>) -> Self {
        let record = &baseline.record;
        let mut search = Self {
            explorer,
            baseline,
            examiner,
            exploration: Exploration::new(explorer),
            grants: Grants::new(baseline.trial.objects(), &record.users, &record.resources),
            gaps: Gaps::default(),
            known_requests: BTreeSet::new(),
            follow_ups: vec![],
            harmless: vec![],
            printed_at: Duration::ZERO,
        };
        search.grants.mark_used(&record.trace);
        candidates::for_new_requests(&record.trace, &mut search.known_requests);
        for symptom in rights::missing(&record.trace) {
            if !record.tolerates(&symptom) {
                search.report(examiner.finding(&[], &symptom, record));
            }
        }
        search
    }

    fn replay(&mut self, plan: &[Step]) -> Result<(), Failure> {
        let Judged { symptoms, record } = self.baseline.judge(plan);
        self.explorer.show_log(&record);
        if self.explorer.stop.is_cancelled() {
            return Ok(());
        }
        if let Some(Verdict::Void(reason)) = &record.verdict {
            return Err(self.untested(&format!("the steps cannot be taken: {reason}")));
        }
        let took_place = |index: usize| matches!(record.hits.get(index), Some(Some(_)));
        let idle = (0..plan.len()).find(|index| !took_place(*index));
        if let Some(index) = idle.filter(|_| symptoms.is_empty()) {
            return Err(self.untested(&format!("the step \"{}\" never took place", plan[index])));
        }

        self.exploration.add_plan(plan);
        self.exploration.add_run(plan, &record);
        self.exploration.coverage.retain(|kind| kind.runs > 0);
        self.exploration.unmet.clear();
        self.gaps.add_run(plan, &record, !symptoms.is_empty());
        for symptom in &symptoms {
            self.report(self.examiner.finding(plan, symptom, &record));
        }
        Ok(())
    }

    fn explore(&mut self) -> Result<(), Failure> {
        let Baseline { trial, record, .. } = self.baseline;
        let mut order = Order::new(self.exploration.seed);
        let mut plans = candidates::first_round(&trial.points, record, &mut order);
        plans.retain(|plan| self.explorer.uses(plan[0].disturbance()));
        if record.trace.requests.is_empty() || plans.is_empty() || self.explorer.max_runs == 0 {
            let hint = self.explorer.hint(Hint::StartProcess);
            return Err(self.untested(&format!("there is nothing to disturb. {hint}")));
        }

        self.round(plans);
        let mut follow_ups = std::mem::take(&mut self.follow_ups);
        order.shuffle(&mut follow_ups);
        self.round(follow_ups);
        // A step that shows a bug alone would hide whatever its combinations show.
        let mut rng = Rng::new(self.exploration.seed);
        self.round(candidates::combinations(&self.harmless, &mut rng));
        if let Some(stall) = self.examiner.stall.get() {
            self.report(stall.clone());
        }
        self.exploration.unused_rights = self.grants.unused();

        let has_result = self.exploration.runs > 0 || !self.exploration.findings.is_empty();
        if !has_result && !self.explorer.stop.is_cancelled() {
            return Err(self.untested("the undisturbed runs took the whole time budget"));
        }
        Ok(())
    }

    fn untested(&self, message: &str) -> Failure {
        let mut lines = vec![message.to_owned()];
        lines.extend(Gaps::default().describe(self.explorer, &self.baseline.record));
        Failure::new(
            self.exploration.seed,
            FailureKind::Untested,
            lines.join("\n  "),
        )
    }

    /// Tries as many of `plans` as the limits allow.
    fn round(&mut self, plans: Vec<Vec<Step>>) {
        for plan in &plans {
            self.exploration.add_plan(plan);
        }
        let allowed = plans
            .len()
            .min(self.explorer.max_runs - self.exploration.runs);
        self.show_progress();
        if allowed == 0 || self.has_enough() {
            return;
        }

        let examiner = self.examiner;
        let examine = |index: usize| examiner.examine(&plans[index]);
        // In real time no order makes a search repeat, and a slow run would hold back findings.
        let distribute = if self.explorer.builder.run.pace.is_real() {
            pool::as_ready
        } else {
            pool::in_order
        };
        distribute(
            allowed,
            self.explorer.threads,
            examine,
            |index: usize, examined| {
                self.learn(&plans[index], examined);
                self.show_progress();
                if self.has_enough() {
                    self.explorer.stop.cancel();
                    return ControlFlow::Break(());
                }
                ControlFlow::Continue(())
            },
        );
    }

    fn has_enough(&self) -> bool {
        self.exploration.findings.len() >= self.explorer.max_findings
    }

    fn learn(&mut self, plan: &[Step], Examined { record, symptoms }: Examined) {
        self.exploration.add_run(plan, &record);
        self.grants.mark_used(&record.trace);
        self.gaps.add_run(plan, &record, !symptoms.is_empty());

        // The other kinds stand alone. If a fault delayed the operator, the scenario could take the
        // status of a first spec for that of its own.
        if let [step] = plan
            && step.disturbance().is_fault()
            && symptoms.is_empty()
            && record.has_taken_effect()
        {
            self.harmless.push(step.clone());
            let mut next = candidates::for_new_requests(&record.trace, &mut self.known_requests);
            next.retain(|next| self.explorer.uses(next.disturbance()));
            let plans = next.into_iter().map(|next| vec![step.clone(), next]);
            self.follow_ups.extend(plans);
        }
        for (key, finding) in symptoms {
            self.add_symptom(plan, &record.triggers, &key, finding);
        }
    }

    fn add_symptom(
        &mut self,
        plan: &[Step],
        triggers: &Triggers,
        key: &FindingKey,
        finding: Option<Finding>,
    ) {
        let shrunk = finding.as_ref().map_or(key, |finding| &finding.key);
        if let Some(known) = [key, shrunk]
            .into_iter()
            .find(|key| lock(&self.examiner.explained).contains(*key))
        {
            let same = finding.as_ref().filter(|finding| finding.key == *known);
            let triggers = same.map_or(triggers, |finding| &finding.triggers);
            return self.exploration.add_repeat(known, plan, triggers);
        }
        let Some(finding) = finding else {
            return;
        };
        if self.explorer.builder.run.pace.is_real() && !finding.is_confirmed {
            return self.gaps.add(format!(
                "{} showed once after {:?}, and did not repeat",
                key.name,
                finding.steps()
            ));
        }
        lock(&self.examiner.explained).insert(finding.key.clone());
        self.report(finding);
    }

    fn report(&mut self, finding: Finding) {
        if !self.has_enough() {
            (self.explorer.output.on_finding)(&finding);
            self.exploration.add_finding(finding);
        }
    }

    fn show_progress(&mut self) {
        let exploration = &self.exploration;
        let progress = Progress {
            runs: exploration.runs,
            planned: exploration.runs + exploration.untried,
            findings: exploration.findings.len(),
            elapsed: self.examiner.elapsed(),
        };
        if let Some(callback) = &self.explorer.output.on_progress {
            callback(&progress);
        } else if progress.elapsed >= self.printed_at + PRINT_INTERVAL {
            self.printed_at = progress.elapsed;
            eprintln!("explore: {progress}");
        }
    }
}
