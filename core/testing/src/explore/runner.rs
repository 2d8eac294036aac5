//! One run of the scenario under a plan, and its record.

use super::{
    Explorer,
    acceptance::Triggers,
    drifts, gaps,
    interceptor::{Interceptor, Observations, Verdict},
    log, rights, specs,
    step::{Action, Step},
    symptom::{Symptom, leading_kind},
    timing::{DELETION_DELAY, FIRST_RETRY, PATIENCE, REPAIR_TIME},
    unready,
};
use crate::{
    Failure, FailureKind, Fault, Request, Result, TestCluster,
    crash_points::{LONG_TAIL, TAIL, Trial, conclude},
    faults::{Gap, Trace, TracedRequest, Traffic},
    process::{self, Log, Moment, Write},
    requests::latest_distinct,
    run::{Plan, Transcript},
};
use futures::{FutureExt, future::LocalBoxFuture};
use luthier_env::{lock, select};
use std::{
    any::Any,
    collections::{BTreeMap, BTreeSet},
    fmt::{self, Debug},
    panic::{AssertUnwindSafe, resume_unwind},
    sync::{Arc, Mutex},
    time::Duration,
};

/// The number of attempts from which an answer such as "not found" counts as an endless retry.
pub(super) const MIN_RETRIES: usize = 5;
/// A process that has started this often, and once more after the scenario, is in a crash loop.
const CRASH_LOOP_STARTS: usize = 3;
const REPORTED_REQUESTS: usize = 5;

pub(super) type Scenario =
    Arc<dyn Fn(TestCluster) -> LocalBoxFuture<'static, Result<Returned>> + Send + Sync>;

/// The value that a scenario returns, without its type.
#[derive(Clone)]
pub(super) struct Returned {
    value: Arc<dyn Any + Send + Sync>,
    text: String,
    pretty_text: String,
    equals: fn(&dyn Any, &dyn Any) -> bool,
}

impl Returned {
    pub(super) fn new<T: PartialEq + Debug + Send + Sync + 'static>(value: T) -> Self {
        Self {
            text: format!("{value:?}"),
            pretty_text: format!("{value:#?}"),
            value: Arc::new(value),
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
        f.write_str(if f.alternate() {
            &self.pretty_text
        } else {
            &self.text
        })
    }
}

/// The course of a run, whether or not it failed.
#[derive(Default)]
pub(super) struct Record {
    pub(super) trace: Trace,
    /// For each step, the write or object that it met, or `None` if it did not take place.
    pub(super) hits: Vec<Option<String>>,
    pub(super) triggers: Triggers,
    /// The rights that RBAC refused and that made no difference.
    pub(super) tolerated_rights: Vec<Symptom>,
    pub(super) failed_requests: Vec<String>,
    /// The last lines that the processes logged.
    pub(super) log: Vec<String>,
    /// All lines and requests, if `on_log` asks for them.
    pub(super) whole_log: Vec<String>,
    pub(super) has_failed_main: bool,
    /// Whether the scenario itself returned an error or panicked.
    pub(super) has_scenario_failed: bool,
    /// The subject of the wait that failed the scenario.
    pub(super) timeout: Option<String>,
    pub(super) broken_invariant: Option<String>,
    /// Whether the search has deleted an owner that the scenario still expected.
    pub(super) lacks_owner: bool,
    pub(super) verdict: Option<Verdict>,
    pub(super) gaps: BTreeSet<Gap>,
    pub(super) duration: Duration,
    pub(super) transcript: Transcript,
    /// The user of each process.
    pub(super) users: BTreeMap<String, String>,

    // Only an undisturbed run has the rest.
    pub(super) observed: Arc<Observations>,
    /// The resources that were served at the end.
    pub(super) resources: rights::Resources,
    /// The possible changes of children.
    pub(super) drifts: Vec<Step>,
    /// A line for each restart or error that was still being repeated at the end.
    pub(super) loops: Vec<String>,
    /// A line for each cause for which claims, pods or workloads did not come up.
    pub(super) unready: Vec<String>,
}

/// The parameters of one run.
pub(super) struct Run {
    pub(super) explorer: Explorer,
    pub(super) plan: Vec<Step>,
    pub(super) ending: Ending,
    pub(super) undisturbed: Arc<Observations>,
    /// The numbers of the scenario's writes that are put off by [`DELETION_DELAY`].
    pub(super) delayed_phases: Vec<usize>,
    /// If it is set, processes get every right that their roles lack, except these.
    pub(super) withheld_rights: Option<rights::Names>,
    pub(super) transcript: Transcript,
}

/// The times after the scenario at which the cluster's state is read.
pub(super) enum Ending {
    Prompt,
    /// [`PATIENCE`] later.
    Late,
    /// At both times and once in between, until the function accepts a state.
    Patient(Arc<dyn Fn(&Trial<Returned>) -> bool + Send + Sync>),
}

/// The states that were read, and the failure that followed them. A run that has a [`Verdict`]
/// may have neither.
pub(super) struct Outcome {
    pub(super) ends: Vec<Trial<Returned>>,
    pub(super) failure: Option<Failure>,
    seed: u64,
}

/// The parts of a run that are needed even if its thread panics.
#[derive(Default)]
struct Probe {
    interceptor: Option<Arc<Interceptor>>,
    log: Option<Arc<Log>>,
    faults: Vec<Option<Fault>>,
    ends: Vec<Trial<Returned>>,
    record: Record,
}

impl Record {
    /// Returns the last attempt of each request that has not succeeded since, and their number.
    pub(super) fn failure_streaks(&self) -> impl Iterator<Item = (&TracedRequest, usize)> {
        let mut streaks = BTreeMap::<_, (&TracedRequest, usize)>::new();
        for request in &self.trace.requests {
            let key = (&request.actor, &request.summary, &request.info.rest);
            if request.status.is_some_and(|status| status < 400) {
                streaks.remove(&key);
            } else {
                let attempts = streaks.get(&key).map_or(0, |(_, attempts)| *attempts);
                streaks.insert(key, (request, attempts + 1));
            }
        }
        streaks.into_values()
    }

    pub(super) fn tolerates(&self, right: &Symptom) -> bool {
        self.tolerated_rights.iter().any(|it| it.name == right.name)
    }

    pub(super) fn has_taken_effect(&self) -> bool {
        let is_void = matches!(self.verdict, Some(Verdict::Void(_)));
        !is_void && !self.hits.is_empty() && self.hits.iter().all(Option::is_some)
    }
}

impl Outcome {
    pub(super) fn into_end(mut self) -> Result<Trial<Returned>, Failure> {
        let cut_short = || {
            Failure::new(
                self.seed,
                FailureKind::Untested,
                "the run was cut short".to_owned(),
            )
        };
        match self.failure {
            Some(failure) => Err(failure),
            None => self.ends.pop().ok_or_else(cut_short),
        }
    }
}

impl Run {
    pub(super) fn undisturbed(explorer: &Explorer) -> Self {
        Self {
            explorer: explorer.clone(),
            plan: vec![],
            ending: Ending::Prompt,
            undisturbed: Arc::default(),
            delayed_phases: vec![],
            withheld_rights: None,
            transcript: Transcript::default(),
        }
    }

    pub(super) fn execute(self) -> (Outcome, Record) {
        let run = Arc::new(self);
        let builder = &run.explorer.builder;
        let seed = builder.crash_seed();
        let own_actions = if leading_kind(&run.plan).is_fault() {
            Duration::ZERO
        } else {
            REPAIR_TIME * 3
        };
        let delays = DELETION_DELAY * run.delayed_phases.len() as u32;
        let parameters = Plan {
            seed,
            crash: run.plan.iter().find_map(Step::crash_point),
            extra_time: TAIL * 3 + PATIENCE + LONG_TAIL * run.setbacks() + own_actions + delays,
            transcript: run.transcript.clone(),
        };

        let probe = Arc::<Mutex<Probe>>::default();
        let inside = (run.clone(), probe.clone());
        let result = builder.execute(parameters, async move |c| {
            let (run, probe) = inside;
            if !c.pace().is_real() {
                return run.drive(&c, &probe).await;
            }
            // The run could take minutes more.
            select! {
                () = run.explorer.stop.cancelled() => Err("the search was stopped".into()),
                result = run.drive(&c, &probe) => result,
            }
        });

        let mut probe = std::mem::take(&mut *lock(&probe));
        // A disturbed run may take a path on which it does not meet the scenario's own faults.
        let counts =
            |failure: &Failure| failure.kind() != FailureKind::Untested || run.plan.is_empty();
        let outcome = Outcome {
            ends: std::mem::take(&mut probe.ends),
            failure: result.err().filter(counts),
            seed,
        };
        (outcome, probe.into_record(&run))
    }

    /// Each setback may cost a correct operator its longest backoff.
    fn setbacks(&self) -> u32 {
        let setbacks: usize = self.plan.iter().map(Step::setbacks).sum();
        u32::try_from(setbacks).unwrap_or(u32::MAX).max(1)
    }

    async fn drive(&self, c: &TestCluster, probe: &Mutex<Probe>) -> Result {
        let interceptor = Interceptor::install(c, self);
        lock(probe).interceptor = Some(interceptor.clone());
        lock(probe).log = Some(c.shared().log.clone());
        let faults = self.plan.iter().map(|step| step.arm(c.faults(), c.pace()));
        let faults = faults.collect::<Result<_>>()?;
        lock(probe).faults = faults;

        // A scenario that is cut keeps its variables, on which the processes may depend.
        let patient = c.with_timeout(c.timeout().saturating_mul(self.setbacks()));
        let mut scenario = AssertUnwindSafe((self.explorer.scenario)(patient)).catch_unwind();
        let ended = select! {
            () = interceptor.cut.cancelled() => None,
            ended = &mut scenario => Some(ended),
        };
        if matches!(ended, Some(Err(_) | Ok(Err(_)))) {
            let record = &mut lock(probe).record;
            record.has_scenario_failed = true;
            record.duration = c.env().now().0;
            record.timeout = interceptor.recent_timeout();
            interceptor.excuse_failure();
        }
        if self.plan.is_empty() && matches!(ended, Some(Err(_) | Ok(Err(_)))) {
            // An error of the store must not replace that of the scenario.
            let unready = unready::describe(&interceptor).await.unwrap_or_default();
            lock(probe).record.unready = unready;
        }
        let returned = ended
            .map(|ended| ended.unwrap_or_else(|panic| resume_unwind(panic)))
            .transpose()?;

        interceptor.run_experiment().await;
        let Some(returned) = returned else {
            return Ok(());
        };
        select! {
            () = interceptor.cut.cancelled() => Ok(()),
            result = self.read_ends(c, &interceptor, returned, probe) => result,
        }
    }

    async fn read_ends(
        &self,
        c: &TestCluster,
        interceptor: &Interceptor,
        returned: Returned,
        probe: &Mutex<Probe>,
    ) -> Result {
        interceptor.finish_detours().await;
        let scenario_end = c.env().now().0;
        let last_line = c.shared().log.last(1).pop();
        let tail = c.pace().shorten(TAIL);
        let patience = c.pace().shorten(PATIENCE);
        let rest = if matches!(self.ending, Ending::Late) {
            tail + patience
        } else {
            tail
        };
        let mut end = conclude(c, returned.clone(), self.plan.is_empty(), rest).await?;

        let first_retry = c.pace().shorten(FIRST_RETRY).min(patience / 4);
        let mut pauses = [first_retry, patience - first_retry].into_iter();
        loop {
            // Another spec or another owner may call for another password.
            if !leading_kind(&self.plan).is_fault() {
                end.replaced.clear();
            }
            let goes_on = matches!(&self.ending, Ending::Patient(accepts) if !accepts(&end));
            lock(probe).ends.push(end);
            let Some(pause) = pauses.next().filter(|_| goes_on) else {
                break;
            };
            c.sleep(pause).await;
            end = Trial::read(c, returned.clone()).await?;
        }
        lock(probe).record.duration = c.env().now().0;

        if self.plan.is_empty() {
            lock(probe).record.loops = loops(c, scenario_end, last_line);
            self.survey(c, interceptor, probe).await?;
        }
        Ok(())
    }

    /// Records the facts from which the disturbed runs are planned.
    async fn survey(
        &self,
        c: &TestCluster,
        interceptor: &Interceptor,
        probe: &Mutex<Probe>,
    ) -> Result {
        let mut observed = std::mem::take(&mut interceptor.state().observed);
        observed.spec_changes =
            specs::steps(&c.client(), &observed.written, &self.explorer).await?;
        let drifts = drifts::steps(interceptor, &observed.written).await?;
        let unready = unready::describe(interceptor).await?;

        let record = &mut lock(probe).record;
        let kinds = c.faults().kinds().into_iter();
        record.resources = kinds
            .map(|k| (k.group.to_string(), k.plural.to_string()))
            .collect();
        record.observed = Arc::new(observed);
        record.drifts = drifts;
        record.unready = unready;
        Ok(())
    }
}

/// Describes what the processes have kept failing at since a time, and since a line of the log.
fn loops(c: &TestCluster, since: Duration, last_line: Option<String>) -> Vec<String> {
    let log = c.log();
    let earlier = log
        .iter()
        .rposition(|line| Some(line) == last_line.as_ref());
    let mut lines = Vec::from_iter(gaps::repeated_error(
        &log,
        earlier.map_or(0, |last| last + 1),
    ));

    let ledgers = c.faults().traffic().lock().processes.clone();
    for (name, ledger) in ledgers {
        let ledger = lock(&ledger);
        if ledger.starts > CRASH_LOOP_STARTS && ledger.started_at > since {
            lines.push(format!(
                "{name:?} keeps ending, and has started {} times",
                ledger.starts
            ));
        }
    }
    lines
}

impl Probe {
    fn into_record(self, run: &Run) -> Record {
        let Some(interceptor) = self.interceptor else {
            return Record::default();
        };
        let mut own = std::mem::take(&mut *interceptor.state());
        let steps = run.plan.iter().zip(&self.faults).enumerate();
        let hits = steps.map(|(index, (step, fault))| match (&step.action, fault) {
            (Action::Crash { moment, number }, _) => {
                crashed_at(&interceptor.traffic, &step.subject, *moment, *number)
            }
            (_, Some(fault)) => fault.first_target(),
            (_, None) => own.hits.remove(&index),
        });
        let hits = hits.collect();

        let mut state = interceptor.traffic.lock();
        // That an object is not there yet is the answer to a question, and would hide the rest.
        let is_failure =
            |r: &&Request| r.error.is_some() && (r.verb != "get" || r.status != Some(404));
        let failed = state.log.iter().filter(is_failure);
        let failed_requests = latest_distinct(failed, REPORTED_REQUESTS);
        let mut users = state.users.clone();
        users.retain(|actor, _| state.processes.contains_key(actor));
        let whole_log = match (&self.log, &run.explorer.output.on_log) {
            (Some(lines), Some(_)) => log::whole(lines, state.log.iter()),
            _ => vec![],
        };
        Record {
            trace: state.trace.take().unwrap_or_default(),
            hits,
            failed_requests,
            log: self.log.as_deref().map_or(vec![], log::excerpt),
            whole_log,
            has_failed_main: state.has_failed_main,
            broken_invariant: own.broken_invariant,
            lacks_owner: own.absent_owner.is_some(),
            verdict: own.verdict,
            gaps: state.gaps.clone(),
            transcript: run.transcript.clone(),
            users,
            ..self.record
        }
    }
}

/// Returns the write at which `process` crashed, if it got that far.
fn crashed_at(traffic: &Traffic, process: &str, moment: Moment, wanted: usize) -> Option<String> {
    let ledger = traffic.lock().processes.get(process)?.clone();
    let ledger = lock(&ledger);
    let is_wanted = |write: &&Write| match (moment, write.outcome) {
        (Moment::Before, _) => write.number == wanted,
        (Moment::After, process::Outcome::Accepted { number, .. }) => number == wanted,
        (Moment::After, _) => false,
    };
    Some(ledger.writes.iter().find(is_wanted)?.summary.clone())
}
