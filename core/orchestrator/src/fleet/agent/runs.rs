//! The steps of runs: each reports one to the servers, and applies the verdict through the driver.

mod lapses;
mod overdue;

use super::{
    assigned::Assigned,
    deadlines::Deadlines,
    leases::Leases,
    reporter::Reporter,
    turn::{in_time, in_turn},
    versions::Versions,
};
use crate::fleet::{
    connection::Connection,
    detail::Detail,
    driver::{Driver, DriverError},
    error::{Error, ErrorKind, Result},
    names::RunId,
    protocol::{Assignments, Observation, Process, Report, Terms, Verdict},
    run::Run,
    spec::{self, Json},
    work::{Spec, State, bounded_message},
};
use crate::panics::guarded;
use futures::{
    FutureExt, StreamExt,
    future::join_all,
    stream::{self, BoxStream},
};
use luthier_core::panic_message;
use luthier_env::{Backoff, Env, error_chain, lock};
use std::{
    collections::{BTreeMap, BTreeSet},
    convert::Infallible,
    panic::AssertUnwindSafe,
    pin::pin,
    sync::{
        Arc, Mutex,
        atomic::{AtomicBool, AtomicU64, Ordering},
    },
    time::Duration,
};
use tokio::sync::{Notify, Semaphore};

/// The time that the assignments get to show a run that is starting.
const ASSIGNMENT_DELAY: Duration = Duration::from_millis(50);
const LIST_TIMEOUT: Duration = Duration::from_secs(60);
const UPDATE_TIMEOUT: Duration = Duration::from_secs(60);
pub(super) const ACTION_TIMEOUT: Duration = Duration::from_secs(600);
pub(super) const BACKOFF: Backoff = Backoff::new(Duration::from_secs(1), Duration::from_secs(30));
const MAX_STARTS_IN_FLIGHT: usize = 8;
/// The time after which a start ceases to count as in flight, so that hung ones block no others.
const SLOW_START: Duration = Duration::from_secs(30);
/// The time that an unwanted start gets to return, so that only slow ones are interrupted.
const CANCEL_GRACE: Duration = Duration::from_secs(10);
/// The time after which the work's message reports that a start or a stop has not returned.
pub(super) const SLOW_CALL: Duration = Duration::from_secs(60);

pub(super) struct Runs<W> {
    env: Env,
    pub(super) reporter: Reporter,
    driver: Arc<dyn Driver<W>>,
    pub(super) assigned: Mutex<Assigned>,
    /// Wakes the supervisor when `assigned` changes.
    pub(super) changed: Notify,
    /// Wakes the starts in progress when `assigned` changes.
    reassigned: Notify,
    start_timeout: Duration,
    sequence: AtomicU64,
    deadlines: Deadlines,
    versions: Versions,
    leases: Leases,
    /// The listed runs whose stop has failed. A server of an earlier release does not record its
    /// verdict, so another could take such a run back, and record an exit that the stop has caused.
    half_stopped: Mutex<BTreeSet<String>>,
    starts: Semaphore,
    pub(super) is_driver_failing: AtomicBool,
    /// Whether a run that the servers have forgotten holds up starts.
    pub(super) is_blocked: AtomicBool,
}

pub(super) enum Progress {
    /// The servers agree with the driver.
    Settled,
    /// The run was started or updated, so its inputs should change.
    Acted,
    /// The run was stopped, and a server knows that.
    Stopped,
}

enum Start {
    Returned,
    Failed {
        error: Error,
        has_timed_out: bool,
    },
    /// A server has decided meanwhile that the run must stop.
    Unwanted,
}

impl<W: Spec> Runs<W> {
    pub(super) fn new(
        connection: Connection,
        process: Process,
        driver: Arc<dyn Driver<W>>,
        start_timeout: Duration,
        deadlines: Deadlines,
        versions: Versions,
        leases: Leases,
    ) -> Arc<Self> {
        Arc::new(Self {
            env: connection.machine.env.clone(),
            reporter: Reporter::new(connection, process),
            driver,
            assigned: Mutex::default(),
            changed: Notify::new(),
            reassigned: Notify::new(),
            start_timeout,
            deadlines,
            versions,
            leases,
            half_stopped: Mutex::default(),
            sequence: AtomicU64::new(1),
            starts: Semaphore::new(MAX_STARTS_IN_FLIGHT),
            is_driver_failing: AtomicBool::new(false),
            is_blocked: AtomicBool::new(false),
        })
    }

    pub(super) fn assign(&self, assignments: Assignments) {
        lock(&self.assigned).apply(assignments);
        self.reassigned.notify_waiters();
        self.changed.notify_one();
    }

    pub(super) fn sweep(&self) -> super::sweep::Sweep {
        lock(&self.assigned).sweep
    }

    pub(super) fn is_driver_failing(&self) -> bool {
        self.is_driver_failing.load(Ordering::Relaxed)
    }

    pub(super) fn is_blocked(&self) -> bool {
        self.is_blocked.load(Ordering::Relaxed)
    }

    pub(super) fn has_failed_to_stop(&self, id: &str) -> bool {
        lock(&self.half_stopped).contains(id)
    }

    /// Returns the driver's notices as a stream that ends at a panic.
    pub(super) fn changes(&self) -> BoxStream<'static, ()> {
        let changes = guarded("the driver", || self.driver.changes());
        let changes = AssertUnwindSafe(stream::iter(changes).flatten()).catch_unwind();
        changes.map(drop).boxed()
    }

    pub(super) fn detail(&self, id: &str) -> Detail {
        if self.deadlines.has_passed(id) {
            return Detail::Given(serde_json::Value::Null);
        }
        match guarded("the driver", || self.driver.detail(id)) {
            Ok(value) => Detail::Given(value),
            Err(panic) => Detail::Refused(bounded_message(&panic.to_string())),
        }
    }

    /// Stops every run, after the agent has lost its identity.
    pub(super) async fn stop_all(&self) {
        let results = match self.list().await {
            Ok(listed) => join_all(listed.keys().map(|id| self.stop(id))).await,
            Err(error) => vec![Err(error)],
        };
        for error in results.into_iter().filter_map(Result::err) {
            let error = error_chain(&error);
            tracing::error!(error, "a revoked agent may leave work running");
        }
    }

    pub(super) async fn step(
        &self,
        id: &str,
        state: State,
        detail: Option<Detail>,
    ) -> Result<Progress> {
        let sent = self.leases.now();
        let verdict = if self.has_failed_to_stop(id) {
            Verdict::Stop
        } else if self.leases.has_lapsed(id) {
            self.report(id, Observation::Lapsed).await?
        } else {
            let report = self.new_report(id, Observation::Listed(state), detail);
            self.send(report).await?
        };
        let start = match verdict {
            Verdict::Keep | Verdict::Timed(..) => return Ok(Progress::Settled),
            Verdict::Update(version, spec) => return self.update(id, version, &spec).await,
            Verdict::Release(number) => return Box::pin(self.release(id, number)).await,
            Verdict::Start(spec) => Some((Terms::default(), spec)),
            Verdict::StartWith(terms, spec) => Some((*terms, spec)),
            Verdict::Stop => None,
        };
        if let Some((terms, spec)) = start {
            match self.start(id, &spec, terms, sent).await {
                Start::Returned => return Ok(Progress::Acted),
                Start::Unwanted => {}
                // The next step reports the lapse, which is no failure of the work or the machine.
                Start::Failed { error, .. } if self.leases.has_lapsed(id) => return Err(error),
                Start::Failed {
                    error,
                    has_timed_out,
                } => {
                    let mut report =
                        self.new_report(id, Observation::StartFailed(error.cause()), None);
                    report.blames_machine = has_timed_out;
                    self.send(report).await?;
                    return Err(error);
                }
            }
        }

        let stopped = luthier_env::select! {
            result = self.stop(id) => result,
            never = self.report_when_slow(id, Observation::StopIsSlow) => match never {},
        };
        if let Err(error) = stopped {
            lock(&self.half_stopped).insert(id.to_owned());
            // The driver's error matters more than the report's, and the next step repeats both.
            let _ = self
                .report(id, Observation::StopFailed(error.cause()))
                .await;
            return Err(error);
        }
        self.deadlines.forget(id);
        self.versions.forget(id);
        self.leases.forget(id).await;
        self.report(id, Observation::Stopped).await?;
        Ok(Progress::Stopped)
    }

    /// Releases the place of this number, of the work for which `id` is assigned.
    async fn release(&self, id: &str, number: u64) -> Result<Progress> {
        let place = place_id(id, number);
        let release = async {
            // The servers count a run as stopped once its lease has ended.
            let listed = self.list().await?;
            if let Some(run) = listed.keys().find(|run| place_id(run, number) == place) {
                return Err(format!("the run {run} has yet to stop").into());
            }
            self.driver.release(&place).await
        };
        let result = self.drive("release", &place, ACTION_TIMEOUT, release).await;

        let outcome = result.as_ref().copied().map_err(Error::cause);
        self.report(id, Observation::Released(number, outcome))
            .await?;
        result.map(|()| Progress::Stopped)
    }

    async fn report(&self, id: &str, observation: Observation) -> Result<Verdict<Json>> {
        self.send(self.new_report(id, observation, None)).await
    }

    /// Makes one report, unless the call that it accompanies ends first.
    async fn report_when_slow(&self, id: &str, observation: Observation) -> Infallible {
        loop {
            self.env.sleep(SLOW_CALL).await;
            if Box::pin(self.report(id, observation.clone())).await.is_ok() {
                return std::future::pending().await;
            }
        }
    }

    fn new_report(&self, id: &str, observation: Observation, detail: Option<Detail>) -> Report {
        let (exit_message, blames_machine) = match observation {
            Observation::Listed(State::Exited(_)) => self.explain_exit(id),
            _ => (None, false),
        };
        Report {
            sequence: self.sequence.fetch_add(1, Ordering::Relaxed),
            run: id.to_owned(),
            observation: observation.bounded(),
            exit_message: exit_message.as_deref().map(bounded_message),
            detail: detail.map(Detail::bounded),
            takes_updates: true,
            takes_terms: true,
            updated_to: self.versions.get(id),
            is_past_deadline: self.deadlines.is_reached(id),
            blames_machine,
        }
    }

    /// Returns the reason for the exit of a run, and whether the driver blames the machine.
    fn explain_exit(&self, id: &str) -> (Option<String>, bool) {
        if self.deadlines.has_passed(id) {
            let message = "the agent has stopped the run at its deadline";
            return (Some(message.to_owned()), false);
        }
        let ask = || (self.driver.exit_message(id), self.driver.blames_machine(id));
        guarded("the driver", ask).unwrap_or_else(|panic| (Some(panic.to_string()), false))
    }

    async fn send(&self, report: Report) -> Result<Verdict<Json>> {
        let id = report.run.clone();
        match self.reporter.report(report).await? {
            Verdict::Timed(time_left, verdict) => {
                self.deadlines.set(&id, time_left);
                Ok(*verdict)
            }
            verdict => Ok(verdict),
        }
    }

    async fn update(&self, id: &str, version: u64, spec: &Json) -> Result<Progress> {
        let update = self.in_time(id, async {
            match spec::decode::<W>(spec) {
                Ok(spec) => {
                    self.versions.record(id, version).await?;
                    self.driver.update(id, &spec).await
                }
                // The new run fails to start with this error, and moves to another agent.
                Err(_) => Ok(false),
            }
        });
        let result = Box::pin(self.drive("update", id, UPDATE_TIMEOUT, update)).await;

        let outcome = result.as_ref().copied().map_err(Error::cause);
        self.report(id, Observation::Updated(version, outcome))
            .await?;
        result.map(|_| Progress::Acted)
    }

    /// Starts a run on the verdict for a report that was `sent` at this time of the leases' clock.
    async fn start(&self, id: &str, spec: &Json, terms: Terms, sent: Duration) -> Start {
        let spec = match spec::decode::<W>(spec) {
            Ok(spec) => spec,
            Err(cause) => {
                return Start::Failed {
                    error: Error::new(ErrorKind::Invalid, "start", id, cause),
                    has_timed_out: false,
                };
            }
        };
        let run = match self.prepare(id, terms, sent).await {
            Ok(run) => run,
            Err(error) => {
                return Start::Failed {
                    error,
                    has_timed_out: false,
                };
            }
        };
        let mut unwanted = pin!(self.unwanted(id));
        let permit = luthier_env::select! {
            () = &mut unwanted => return Start::Unwanted,
            permit = self.starts.acquire() => permit,
        };
        let hold_permit = async {
            self.env.sleep(SLOW_START).await;
            drop(permit);
            std::future::pending::<Infallible>().await
        };

        let began = self.env.now();
        let start = self.in_time(id, async { self.driver.start_run(&run, &spec).await });
        let mut start = pin!(self.drive("start", id, self.start_timeout, start));
        luthier_env::select! {
            result = &mut start => {
                let Err(error) = result else {
                    return Start::Returned;
                };
                let has_timed_out = self.env.now() - began >= self.start_timeout;
                return Start::Failed { error, has_timed_out };
            }
            never = hold_permit => match never {},
            never = self.report_when_slow(id, Observation::StartIsSlow) => match never {},
            () = unwanted => {}
        }
        // The run is stopped whatever the result.
        let _ = self.env.timeout(CANCEL_GRACE, start).await;
        Start::Unwanted
    }

    async fn prepare(&self, id: &str, terms: Terms, sent: Duration) -> Result<Run> {
        let lease = match terms.lease {
            Some(length) => {
                let granted = Box::pin(self.leases.grant(id, sent, length)).await;
                Some(granted.map_err(|e| Error::new(ErrorKind::Failed, "start", id, e))?)
            }
            None => None,
        };
        Ok(Run {
            id: id.to_owned(),
            fence: terms.fence,
            place: terms.place.map(|number| place_id(id, number)),
            lease,
            peers: terms.peers,
        })
    }

    /// Makes a call for a run, and drops it at the run's deadline or at the end of its lease.
    async fn in_time<T>(
        &self,
        id: &str,
        call: impl Future<Output = Result<T, DriverError>>,
    ) -> Result<T, DriverError> {
        const LAPSED: &str = "the lease has ended";
        if self.leases.has_lapsed(id) {
            return Err(LAPSED.into());
        }
        let call = in_time(self.leases.turn(id), LAPSED, Box::pin(call));
        in_time(self.deadlines.turn(id), "the deadline has passed", call).await
    }

    /// Waits for the verdict to stop a run that is starting. The assignments only prompt the report.
    async fn unwanted(&self, id: &str) {
        let mut delay = Duration::ZERO;
        loop {
            let reassigned = self.reassigned.notified();
            if lock(&self.assigned).runs.get(id) == Some(&true) {
                reassigned.await;
                continue;
            }
            // The assignments may be older than the verdict to start.
            self.env.sleep(delay.max(ASSIGNMENT_DELAY)).await;
            if let Ok(Verdict::Stop) = self.report(id, Observation::Listed(State::Starting)).await {
                return;
            }
            delay = BACKOFF.after(Some(delay));
        }
    }

    async fn stop(&self, id: &str) -> Result<()> {
        let stop = in_turn(self.leases.turn(id), async { self.driver.stop(id).await });
        let stop = in_turn(self.deadlines.turn(id), stop);
        self.drive("stop", id, ACTION_TIMEOUT, stop).await
    }

    pub(super) async fn list(&self) -> Result<BTreeMap<String, State>> {
        let list = async { self.driver.list().await };
        let mut listed = self.drive("list", "the runs", LIST_TIMEOUT, list).await?;
        self.versions.adopt(&listed);
        self.deadlines.amend(&mut listed);
        self.leases.amend(&mut listed);
        lock(&self.half_stopped).retain(|id| listed.contains_key(id));
        Ok(listed)
    }

    async fn drive<T>(
        &self,
        op: &'static str,
        subject: &str,
        limit: Duration,
        call: impl Future<Output = Result<T, DriverError>>,
    ) -> Result<T> {
        let call = AssertUnwindSafe(call).catch_unwind().map(|result| {
            result.unwrap_or_else(|panic| {
                Err(format!("the driver panicked: {}", panic_message(&*panic)).into())
            })
        });
        let result = self.env.timeout(limit, call).await;
        let late = |_| Err(format!("the driver did not return in {limit:?}").into());
        let result = result.unwrap_or_else(late);
        result.map_err(|cause| Error::new(ErrorKind::Failed, op, subject, cause))
    }
}

/// Returns the ID of the place of this number, of the work that has the run `id`.
fn place_id(id: &str, number: u64) -> String {
    RunId::parse(id).map_or_else(String::new, |id| id.place(number))
}
