//! The repeated runs of one probe.
//!
//! Source: `pkg/kubelet/prober/worker.go`.

use super::{
    Outcome, ProbeType, Timing,
    open_request::OpenRequest,
    schedule::{Age, Schedule},
};
use futures::FutureExt;
use luthier_env::{Env, WallTime};
use luthier_runtime::ContainerRuntime;
use std::{fmt, time::Duration};

const OPEN_REQUEST_TIMEOUT: Duration = Duration::from_secs(3600);
const RUNTIME_STATUS_TIMEOUT: Duration = Duration::from_secs(1);

/// The schedule and the recent results of one probe of one container.
///
/// # Expected flow
/// Await [`due`](Self::due) and [`run`](Self::run) in turn, until a verdict
/// [is final](ProbeType::is_final). Create the other probers once the startup probe has passed.
///
/// # Guarantees
/// - A container that waits to be started or ready gets extra tries between its regular runs, so it
///   passes soon after it can. Only the failures of regular runs count.
/// - A liveness probe gains nothing from that: it begins as late as if the startup probe had taken
///   another period, or another timeout if that is longer.
/// - A failure does not count while the runtime is unready or unresponsive.
pub struct Prober<'a> {
    env: Env,
    timing: Timing,
    schedule: Schedule,
    open: OpenRequest<'a>,
}

/// The result of one run of a [`Prober`].
#[derive(Clone, Debug)]
#[non_exhaustive]
pub struct Report {
    /// The outcome of the check.
    pub outcome: Outcome,
    /// The duration of the check.
    pub took: Duration,
    /// Whether the outcome belongs in events and metrics. Most failures of extra tries do not.
    pub is_notable: bool,
    /// Whether the probe has passed, if the results have reached a threshold.
    pub verdict: Option<bool>,
}

impl<'a> Prober<'a> {
    /// Schedules a probe of a container that has run since `started`. `startup` is the timing of
    /// that container's startup probe, if it has one.
    pub fn new(
        env: &Env,
        probe_type: ProbeType,
        timing: Timing,
        startup: Option<Timing>,
        started: WallTime,
    ) -> Self {
        let age = Age::new(started, env.wall());
        Self {
            env: env.clone(),
            timing,
            schedule: Schedule::new(probe_type, &timing, startup.as_ref(), env.now(), age),
            open: OpenRequest::None,
        }
    }

    /// Sets whether the check [is a command](super::Check::is_command). A command takes CPU time
    /// from its container, so a slow one gets fewer extra tries, and none outlasts its timeout.
    #[must_use]
    pub fn with_command(mut self, is_command: bool) -> Self {
        self.schedule.is_command = is_command;
        self
    }

    /// Waits until the next run is due. It is cancel-safe.
    pub async fn due(&mut self) {
        luthier_env::select! {
            () = self.env.sleep_until(self.schedule.next) => {}
            () = self.open.take_response() => {}
        }
    }

    /// Returns whether the probe may run before it is due, because its container waits for it.
    pub fn accepts_try(&self) -> bool {
        self.schedule.accepts_try(self.env.now())
    }

    /// Runs `check` with its time limit, records the outcome, and schedules the next run.
    ///
    /// When a server stops responding, `check` is called once more with a limit of an hour. That
    /// outcome does not count, but its arrival makes the next run due.
    pub async fn run<F>(
        &mut self,
        runtime: &dyn ContainerRuntime,
        check: impl Fn(Duration) -> F,
    ) -> Report
    where
        F: Future<Output = Outcome> + Send + 'a,
    {
        // The period counts from the start of a run, like Kubernetes' ticker.
        let started = self.env.now();
        let run = Box::pin(check(self.timing.bounded_timeout()));
        let is_reported = self.schedule.is_reported(started);
        let env = &self.env;
        let judged = async move {
            let mut outcome = run.await;
            let ended = env.now();
            // Probes pass through the runtime, whose outage must not get a healthy container killed.
            if is_reported
                && matches!(outcome, Outcome::Failure(_))
                && !is_responsive(env, runtime).await
            {
                outcome = Outcome::Skipped;
            }
            (outcome, ended)
        };
        let (outcome, ended) = self.open.beside(judged).await;

        let result = outcome.result();
        let verdict = self.schedule.record(&self.timing, result, started, ended);
        if self.schedule.wants_open_request() {
            self.open = OpenRequest::Waiting(check(OPEN_REQUEST_TIMEOUT).map(drop).boxed());
        } else if !self.schedule.is_unresponsive() {
            self.open = OpenRequest::None;
        }
        Report {
            outcome,
            took: ended - started,
            is_notable: is_reported || result == Some(true),
            verdict,
        }
    }
}

impl fmt::Debug for Prober<'_> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Prober")
            .field("schedule", &self.schedule)
            .finish_non_exhaustive()
    }
}

/// Returns whether the runtime is ready, and responds promptly.
async fn is_responsive(env: &Env, runtime: &dyn ContainerRuntime) -> bool {
    let status = env.timeout(RUNTIME_STATUS_TIMEOUT, runtime.status()).await;
    matches!(status, Ok(Ok(status)) if status.ready)
}
