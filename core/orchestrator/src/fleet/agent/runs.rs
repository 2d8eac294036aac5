//! The loop that reports each run to the servers, and applies their verdicts through the driver.

use crate::fleet::{
    connection::Connection,
    detail::Detail,
    driver::{Driver, DriverError},
    error::{Error, ErrorKind, Result},
    protocol::{Process, Request},
    spec::{self, Json},
    status::{Observation, Verdict, bounded_message},
    work::{Spec, State},
};
use crate::panics::guarded;
use futures::{
    FutureExt, StreamExt,
    future::join_all,
    stream::{self, BoxStream},
};
use luthier_core::panic_message;
use luthier_env::{Backoff, Check, Env, Impact, MonotonicTime, Task, error_chain, lock};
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

const LIST_INTERVAL: Duration = Duration::from_secs(1);
/// The pause in which the ends of several steps are collected for one list.
const MIN_LIST_INTERVAL: Duration = Duration::from_millis(50);
/// The most notices of the driver that are taken for one list.
const MAX_NOTICES: usize = 4096;
const LIST_TIMEOUT: Duration = Duration::from_secs(60);
pub(super) const ACTION_TIMEOUT: Duration = Duration::from_secs(600);
const BACKOFF: Backoff = Backoff::new(Duration::from_secs(1), Duration::from_secs(30));
/// The time after which a run is reported although nothing about it has changed.
const RESYNC_INTERVAL: Duration = Duration::from_secs(300);
const MAX_STARTS_IN_FLIGHT: usize = 8;
/// The time after which a start ceases to count as in flight, so that hung ones block no others.
const SLOW_START: Duration = Duration::from_secs(30);
/// The time that an unwanted start gets to return, so that only slow ones are interrupted.
const CANCEL_GRACE: Duration = Duration::from_secs(10);

pub(super) struct Runs<W> {
    env: Env,
    connection: Connection,
    process: Process,
    driver: Arc<dyn Driver<W>>,
    /// Whether each run is wanted, as of the last heartbeat.
    assigned: Mutex<BTreeMap<String, bool>>,
    changed: Notify,
    /// Wakes the starts in progress when `assigned` changes.
    reassigned: Notify,
    start_timeout: Duration,
    sequence: AtomicU64,
    starts: Semaphore,
    is_driver_failing: AtomicBool,
}

/// The progress of one run. Dropping it aborts its step.
#[derive(Default)]
struct Tracked {
    step: Option<Task<Result<Progress>>>,
    /// The inputs of the last step.
    state: State,
    detail: Option<Detail>,
    is_wanted: Option<bool>,
    /// The time of the next step, if the inputs stay the same.
    due: MonotonicTime,
    retry_delay: Duration,
    /// The health check, while the last step has failed.
    failure: Option<Check>,
}

enum Progress {
    /// The servers agree with the driver.
    Settled,
    /// The run was started or stopped, so its inputs should change.
    Acted,
}

enum Start {
    Returned,
    /// A server has decided meanwhile that the run must stop.
    Unwanted,
}

impl<W: Spec> Runs<W> {
    pub(super) fn new(
        connection: Connection,
        process: Process,
        driver: Arc<dyn Driver<W>>,
        start_timeout: Duration,
    ) -> Arc<Self> {
        Arc::new(Self {
            env: connection.machine.env.clone(),
            connection,
            process,
            driver,
            assigned: Mutex::default(),
            changed: Notify::new(),
            reassigned: Notify::new(),
            start_timeout,
            sequence: AtomicU64::new(1),
            starts: Semaphore::new(MAX_STARTS_IN_FLIGHT),
            is_driver_failing: AtomicBool::new(false),
        })
    }

    pub(super) fn assign(&self, runs: BTreeMap<String, bool>) {
        *lock(&self.assigned) = runs;
        self.reassigned.notify_waiters();
        self.changed.notify_one();
    }

    pub(super) fn is_driver_failing(&self) -> bool {
        self.is_driver_failing.load(Ordering::Relaxed)
    }

    pub(super) async fn supervise(self: &Arc<Self>) -> Infallible {
        let check = self.env.check("driver", "the runs", Impact::Unhealthy);
        let mut tracked = BTreeMap::<String, Tracked>::new();
        let mut changes = self.changes().ready_chunks(MAX_NOTICES);
        loop {
            // Steps are collected only here, so no run is judged by a list older than its last one.
            for (id, run) in &mut tracked {
                run.collect(&self.env, id);
            }

            let listed = self.list().await;
            (self.is_driver_failing).store(listed.is_err(), Ordering::Relaxed);
            match listed {
                Ok(listed) => {
                    check.passed();
                    self.dispatch(&mut tracked, &listed);
                }
                Err(error) => check.failed(error_chain(&error)),
            }

            self.env.sleep(MIN_LIST_INTERVAL).await;
            luthier_env::select! {
                _ = changes.next() => {}
                () = self.changed.notified() => {}
                () = self.env.sleep(LIST_INTERVAL - MIN_LIST_INTERVAL) => {}
            }
        }
    }

    /// Returns the driver's notices as a stream that neither ends nor panics.
    fn changes(&self) -> BoxStream<'static, ()> {
        let changes = guarded("the driver", || self.driver.changes());
        let changes = AssertUnwindSafe(stream::iter(changes).flatten()).catch_unwind();
        changes.map(drop).chain(stream::pending()).boxed()
    }

    fn detail(&self, id: &str) -> Detail {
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

    /// Starts a step for each run that needs one.
    fn dispatch(
        self: &Arc<Self>,
        tracked: &mut BTreeMap<String, Tracked>,
        listed: &BTreeMap<String, State>,
    ) {
        let assigned = lock(&self.assigned).clone();
        let ids: BTreeSet<&String> = assigned.keys().chain(listed.keys()).collect();
        tracked.retain(|id, run| run.step.is_some() || ids.contains(id));

        for id in ids {
            let run = tracked.entry(id.clone()).or_default();
            let state = listed.get(id).cloned().unwrap_or_default();
            let is_wanted = assigned.get(id).copied();
            // A step that is under way may have stopped the run since the list.
            if run.step.is_some() {
                continue;
            }
            let detail =
                matches!(state, State::Running(_) | State::Exited(_)).then(|| self.detail(id));
            if !run.needs_step(self.env.now(), &state, detail.as_ref(), is_wanted) {
                continue;
            }
            run.state = state.clone();
            run.detail = detail.clone();
            run.is_wanted = is_wanted;

            let runs = self.clone();
            let id = id.clone();
            run.step = Some(self.env.spawn(format!("run {id}"), async move {
                let result = runs.step(&id, state, detail).await;
                runs.changed.notify_one();
                result
            }));
        }
    }

    async fn step(&self, id: &str, state: State, detail: Option<Detail>) -> Result<Progress> {
        match self
            .report_with(id, Observation::Listed(state), detail)
            .await?
        {
            Verdict::Keep => return Ok(Progress::Settled),
            Verdict::Start(spec) => match self.start(id, &spec).await {
                Ok(Start::Returned) => return Ok(Progress::Acted),
                Ok(Start::Unwanted) => {}
                Err(error) => {
                    self.report(id, Observation::StartFailed(error.cause()))
                        .await?;
                    return Err(error);
                }
            },
            Verdict::Stop => {}
        }

        if let Err(error) = self.stop(id).await {
            // The driver's error matters more than the report's, and the next step repeats both.
            let _ = self
                .report(id, Observation::StopFailed(error.cause()))
                .await;
            return Err(error);
        }
        self.report(id, Observation::Stopped).await?;
        Ok(Progress::Acted)
    }

    async fn report(&self, id: &str, observation: Observation) -> Result<Verdict<Json>> {
        self.report_with(id, observation, None).await
    }

    async fn report_with(
        &self,
        id: &str,
        observation: Observation,
        detail: Option<Detail>,
    ) -> Result<Verdict<Json>> {
        let exit_message = match observation {
            Observation::Listed(State::Exited(_)) => {
                guarded("the driver", || self.driver.exit_message(id))
                    .unwrap_or_else(|panic| Some(panic.to_string()))
            }
            _ => None,
        };
        let report = Request::Report {
            process: self.process,
            sequence: self.sequence.fetch_add(1, Ordering::Relaxed),
            run: id.to_owned(),
            observation: observation.bounded(),
            exit_message: exit_message.as_deref().map(bounded_message),
            detail: detail.map(Detail::bounded),
        };
        self.connection.call(&report).await
    }

    async fn start(&self, id: &str, spec: &Json) -> Result<Start> {
        let spec = spec::decode::<W>(spec);
        let spec = spec.map_err(|cause| Error::new(ErrorKind::Invalid, "start", id, cause))?;
        let mut unwanted = pin!(self.unwanted(id));
        let permit = luthier_env::select! {
            () = &mut unwanted => return Ok(Start::Unwanted),
            permit = self.starts.acquire() => permit,
        };
        let hold_permit = async {
            self.env.sleep(SLOW_START).await;
            drop(permit);
            std::future::pending::<Infallible>().await
        };

        let start = async { self.driver.start(id, &spec).await };
        let mut start = pin!(self.drive("start", id, self.start_timeout, start));
        luthier_env::select! {
            result = &mut start => return result.map(|()| Start::Returned),
            never = hold_permit => match never {},
            () = unwanted => {}
        }
        // The run is stopped whatever the result.
        let _ = self.env.timeout(CANCEL_GRACE, start).await;
        Ok(Start::Unwanted)
    }

    /// Waits for the verdict to stop a run that is starting. The assignments only prompt the report.
    async fn unwanted(&self, id: &str) {
        let mut delay = Duration::ZERO;
        loop {
            let reassigned = self.reassigned.notified();
            if lock(&self.assigned).get(id) == Some(&true) {
                reassigned.await;
                continue;
            }
            // The assignments may be older than the verdict to start.
            self.env.sleep(delay.max(MIN_LIST_INTERVAL)).await;
            if let Ok(Verdict::Stop) = self.report(id, Observation::Listed(State::Starting)).await {
                return;
            }
            delay = BACKOFF.after(Some(delay));
        }
    }

    async fn stop(&self, id: &str) -> Result<()> {
        let stop = async { self.driver.stop(id).await };
        self.drive("stop", id, ACTION_TIMEOUT, stop).await
    }

    async fn list(&self) -> Result<BTreeMap<String, State>> {
        let list = async { self.driver.list().await };
        self.drive("list", "the runs", LIST_TIMEOUT, list).await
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

impl Tracked {
    fn needs_step(
        &self,
        now: MonotonicTime,
        state: &State,
        detail: Option<&Detail>,
        is_wanted: Option<bool>,
    ) -> bool {
        // A start that fails may change the state each time, and must still back off.
        let has_progressed =
            (*state != self.state || detail != self.detail.as_ref()) && self.failure.is_none();
        now >= self.due || has_progressed || is_wanted != self.is_wanted
    }

    /// Takes the result of the step, if it has ended.
    fn collect(&mut self, env: &Env, id: &str) {
        let Some(ended) = self.step.as_mut().and_then(|step| step.now_or_never()) else {
            return;
        };
        self.step = None;
        let panicked = |e| Err(Error::new(ErrorKind::Failed, "drive", id, e));
        let result = ended.unwrap_or_else(panicked);

        // A run that was taken back may be given up again before the assignments show either.
        if matches!(result, Ok(Progress::Settled)) && self.is_wanted == Some(true) {
            self.retry_delay = Duration::ZERO;
            self.due = env.now() + RESYNC_INTERVAL;
        } else {
            self.retry_delay = BACKOFF.after(Some(self.retry_delay));
            self.due = env.now() + self.retry_delay;
        }

        match result {
            Ok(_) => self.failure = None,
            Err(error) => {
                let new = || env.check("run", id, Impact::Advisory);
                let check = self.failure.get_or_insert_with(new);
                check.failed(error_chain(&error));
            }
        }
    }
}

impl Drop for Tracked {
    fn drop(&mut self) {
        if let Some(step) = &self.step {
            step.abort();
        }
    }
}
