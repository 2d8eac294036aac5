//! Runs of a scenario in virtual time.

mod failure;
mod replay;
mod rerun;

pub use failure::{Failure, FailureKind};
pub(super) use replay::{Transcript, with_replay};

use super::{
    Builder, CrashPoint, Result, TestCluster, crash_points::Offsets, pace::Pace, process::KILLED,
    report::described, requests::latest_distinct,
};
use futures::{FutureExt, future::LocalBoxFuture};
use luthier_env::{Env, lock};
use luthier_sim::{Network, Sim, Simulation};
use rerun::Call;
use std::{
    any::Any,
    sync::{Arc, Mutex},
    time::{Duration, SystemTime},
};

/// A scenario without its types, so that the simulation around it is not compiled for each test.
type Scenario = Box<dyn FnOnce(TestCluster) -> LocalBoxFuture<'static, Result<Output>> + Send>;
type Output = Box<dyn Any + Send>;

const DEFAULT_TIME_LIMIT: Duration = Duration::from_secs(3600);
/// 2026-01-01T00:00:00Z, where a simulation starts.
const DEFAULT_START: Duration = Duration::from_secs(1_767_225_600);
/// It changes the minutes, seconds and milliseconds of every time that a program stores.
const CLOCK_SHIFT: Duration = Duration::from_millis(67_123);
/// The number of events, and of failed requests, in a report.
const REPORTED_LINES: usize = 15;
const REPORTED_LOG_LINES: usize = 30;

/// The settings of a [`Builder`] that apply to runs in virtual time.
#[derive(Clone, Debug, Default)]
pub(super) struct Options {
    time_limit: Option<Duration>,
    stall_limit: Option<Duration>,
    start_time: Option<SystemTime>,
    real_io: bool,
    pub(super) pace: Pace,
    pub(super) offsets: Offsets,
    pub(super) crash_seed: Option<u64>,
    pub(super) kept_timing: Option<KeptTiming>,
    /// Kinds and JSON pointers that are left out of end states.
    pub(super) ignored_fields: Vec<(String, String)>,
}

/// The timing that a run takes over from one with another seed: the delays of the processes'
/// requests and watch events, and the order of a program's threads.
#[derive(Clone, Copy, Debug)]
pub(super) struct KeptTiming {
    seed: u64,
    /// The pause before the cluster starts. A program with its own `main` has one seed for its
    /// threads and its random numbers, but the numbers also depend on the instant of each draw.
    start_delay: Duration,
}

/// The parameters of one run.
#[derive(Debug, Default)]
pub(super) struct Plan {
    pub(super) seed: u64,
    pub(super) crash: Option<CrashPoint>,
    /// Virtual time that the run may take beyond its limit.
    pub(super) extra_time: Duration,
    pub(super) transcript: Transcript,
}

impl Builder {
    /// Fails a run after `limit` of virtual time. The default is one hour.
    pub fn with_time_limit(mut self, limit: Duration) -> Self {
        let earlier = self.run.time_limit.replace(limit);
        self.set_once("with_time_limit", earlier, limit)
    }

    /// Fails a run whose virtual clock stands still during `limit` of real work. See
    /// [`Simulation::with_stall_limit`] for the default, which is about half a minute.
    pub fn with_stall_limit(mut self, limit: Duration) -> Self {
        let earlier = self.run.stall_limit.replace(limit);
        self.set_once("with_stall_limit", earlier, limit)
    }

    /// Sets the cluster's wall-clock time at the start of a run. The default is
    /// 2026-01-01T00:00:00Z.
    ///
    /// Without `interpose!()` the system clock does not follow virtual time, so by
    /// `Timestamp::now()` every object is old. With `SystemTime::now()` here, objects are new, but
    /// do not age by that clock, and timestamps differ between replays.
    pub fn with_start_time(mut self, start: SystemTime) -> Self {
        let earlier = self.run.start_time.replace(start);
        self.set_once("with_start_time", earlier, start)
    }

    /// Lets a process in virtual time install signal handlers, as `shutdown_on_signal` does, and
    /// open real sockets, which reach real clusters too. Without it, either one fails the run. For
    /// signal handlers alone, `interpose!()` is enough.
    ///
    /// Once a handler is installed, Ctrl-C no longer ends the test program. The virtual clock does
    /// not wait for a socket, so test calls to real services in real time.
    pub fn with_real_io(mut self) -> Self {
        self.run.real_io = true;
        self
    }

    /// Runs every `Main::executable` in real time and in a sandbox, for programs that cannot run in
    /// virtual time, such as those in Go. `patience` is the longest pause after which such a program
    /// is still expected to act, as before a retry.
    ///
    /// While a program runs, the cluster's clock follows the machine's. It stands still while
    /// either side waits for a processor, so a loaded machine causes no timeout. The clock starts at
    /// the present, waits time out after 30 s plus `patience`, and a search has shorter delays and
    /// many runs at once. The Leases of a killed program are released when it starts again.
    ///
    /// # Caveats
    /// The seed does not determine the history. A program that recovers only after a longer pause
    /// than `patience` is taken not to recover. In a binary with `interpose!()`, the cluster's
    /// timestamps can fall behind the program's clock.
    pub fn with_real_time(mut self, patience: Duration) -> Self {
        let earlier = match std::mem::replace(&mut self.run.pace, Pace::Real { patience }) {
            Pace::Real { patience } => Some(patience),
            Pace::Virtual => None,
        };
        self.set_once("with_real_time", earlier, patience)
    }

    /// Runs `scenario` on a new cluster in virtual time, and returns its result. `seed` determines
    /// every delay and random choice, so the same seed replays the same run.
    ///
    /// It blocks, so call it from a plain `#[test]`. The scenario runs on a thread of its own: use
    /// `async move` to capture variables. The first call extends the process-wide panic hook.
    ///
    /// # Caveats
    /// After a failure, the report shows whether a second run repeated it or where it diverged.
    /// Since `scenario` can be called only once, a new process runs the calling test again, up to
    /// this call. [`try_run`](Self::try_run) does not do that, and [`seeds`](Self::seeds) needs no
    /// process.
    ///
    /// # Panics
    /// Panics with a report if the run fails for any reason in [`FailureKind`].
    #[track_caller]
    pub fn run<T: Send + 'static>(
        &self,
        seed: u64,
        scenario: impl AsyncFnOnce(TestCluster) -> Result<T> + Send + 'static,
    ) -> T {
        let call = Call::next(seed);
        let transcript = Transcript::default();
        let result = self.execute(Plan::new(seed, transcript.clone()), scenario);
        call.report_if_requested(&transcript, result.as_ref().err());
        or_panic(result.map_err(|failure| call.run_again(&transcript, failure)))
    }

    /// Runs `scenario` as [`run`](Self::run) does, but only once.
    ///
    /// # Errors
    /// Returns the failure instead of panicking.
    pub fn try_run<T: Send + 'static>(
        &self,
        seed: u64,
        scenario: impl AsyncFnOnce(TestCluster) -> Result<T> + Send + 'static,
    ) -> Result<T, Failure> {
        let result = self.execute(Plan::new(seed, Transcript::default()), scenario);
        result.map_err(|failure| rerun::unchecked(failure, ""))
    }

    /// Runs `scenario` once for each of `seeds`, in order, each time on a new cluster. A seed that
    /// fails is run a second time, and the report shows whether it repeated or where it diverged.
    ///
    /// # Panics
    /// Panics with the report of the first seed that fails, which [`run`](Self::run) replays. Also
    /// panics if there is no seed.
    #[track_caller]
    pub fn seeds<T: Send + 'static>(
        &self,
        seeds: impl IntoIterator<Item = u64>,
        scenario: impl AsyncFn(TestCluster) -> Result<T> + Send + Sync + 'static,
    ) {
        or_panic(self.try_seeds(seeds, scenario));
    }

    /// Runs `scenario` as [`seeds`](Self::seeds) does.
    ///
    /// # Errors
    /// Returns the first failure instead of panicking.
    pub fn try_seeds<T: Send + 'static>(
        &self,
        seeds: impl IntoIterator<Item = u64>,
        scenario: impl AsyncFn(TestCluster) -> Result<T> + Send + Sync + 'static,
    ) -> Result<(), Failure> {
        let scenario = Arc::new(scenario);
        let mut seeds = seeds.into_iter().peekable();
        if seeds.peek().is_none() {
            let message = "the range of seeds is empty".to_owned();
            return Err(Failure::new(0, FailureKind::Untested, message));
        }
        let builder = self.sharing_renderings();
        seeds.try_for_each(|seed| {
            let run = |transcript: Transcript| {
                let scenario = scenario.clone();
                let plan = Plan::new(seed, transcript);
                builder.execute(plan, async move |c| scenario(c).await)
            };
            with_replay(run).map(drop)
        })
    }

    /// Returns the builder of the `index`-th run, from 1, that differs from the first undisturbed
    /// one in its random numbers and in the time of day. It keeps the timing of the processes, so
    /// that the outcome of a race is not taken for a random value.
    pub(super) fn with_other_entropy(&self, index: u32) -> Self {
        let mut other = self.clone();
        other.run.crash_seed = Some(self.crash_seed().wrapping_add(index.into()));
        if !self.run.pace.is_real() {
            let default = SystemTime::UNIX_EPOCH + DEFAULT_START;
            other.run.start_time =
                Some(self.run.start_time.unwrap_or(default) + CLOCK_SHIFT * index);
            other.run.kept_timing = Some(KeptTiming {
                seed: self.crash_seed(),
                start_delay: Duration::from_millis(index.into()),
            });
        }
        other
    }

    pub(super) fn execute<T: Send + 'static>(
        &self,
        plan: Plan,
        scenario: impl AsyncFnOnce(TestCluster) -> Result<T> + Send + 'static,
    ) -> Result<T, Failure> {
        let erased: Scenario = Box::new(|cluster| {
            async move { Ok(Box::new(scenario(cluster).await?) as Output) }.boxed_local()
        });
        let output = self.execute_erased(plan, erased)?.downcast();
        Ok(*output.expect("the output should be the scenario's"))
    }

    fn execute_erased(&self, plan: Plan, scenario: Scenario) -> Result<Output, Failure> {
        // The report needs the cluster even if its thread has panicked or never returns.
        let started = Arc::new(Mutex::new(None));
        let slot = started.clone();
        let builder = self.clone();
        let crash = plan.crash.clone();
        let transcript = plan.transcript.clone();
        let seed = plan.seed;
        let outcome = self.run.simulation(&plan).try_run(async move |sim: Sim| {
            let kept_timing = builder.run.kept_timing;
            if let Some(kept) = kept_timing {
                sim.env.sleep(kept.start_delay).await;
            }
            // Not `sim.network`, whose own check for unused nodes would hide the scenario's error.
            let network = Network::new(match kept_timing {
                Some(kept) => kept.node("network", &sim.env),
                None => sim.env.node("network", None),
            });
            let result = async {
                let cluster = builder.start_in(sim.env.clone(), network).await;
                let cluster = cluster.map_err(|error| (FailureKind::Error, described(&*error)))?;
                *lock(&slot) = Some(cluster.clone());
                transcript.follow(&cluster);
                supervise(cluster, crash, scenario).await
            };
            let failed = |(kind, message)| Failure::new(seed, kind, message).at(sim.env.now().0);
            result.await.map_err(failed)
        });
        let result = outcome.unwrap_or_else(|failure| Err(Failure::from_simulation(&failure)));
        let cluster = lock(&started).take();
        let result = result.map_err(|failure| failure.with_crash_point(plan.crash));
        let result = result.map_err(|failure| failure.in_real_time(self.run.pace.is_real()));
        let Some(cluster) = cluster else {
            return result;
        };
        cluster.faults().traffic().lock().is_verified = true;
        let result = result.map_err(|failure| add_history(failure, &History::of(&cluster)));
        cluster.shut_down();
        result
    }
}

impl KeptTiming {
    /// Returns the node `name` with the random streams of the other run, and the clock of `env`.
    pub(super) fn node(self, name: &str, env: &Env) -> Env {
        Env::simulated(self.seed).node(name, Some(env.clock().clone()))
    }
}

impl Plan {
    /// Creates the plan of a run without a crash.
    fn new(seed: u64, transcript: Transcript) -> Self {
        Self {
            seed,
            transcript,
            ..Self::default()
        }
    }
}

impl Options {
    fn simulation(&self, plan: &Plan) -> Simulation {
        let limit = self.time_limit.unwrap_or(DEFAULT_TIME_LIMIT);
        let mut simulation = Simulation::new(plan.seed)
            .with_time_limit(limit.saturating_add(plan.extra_time))
            .with_ignored_panic(KILLED);
        if let Some(limit) = self.stall_limit {
            simulation = simulation.with_stall_limit(limit);
        }
        #[expect(clippy::disallowed_methods, reason = "the programs have that clock")]
        let present = self.pace.is_real().then(SystemTime::now);
        if let Some(start) = self.start_time.or(present) {
            simulation = simulation.with_start_time(start);
        }
        if self.real_io {
            simulation = simulation.with_real_io();
        }
        simulation
    }
}

/// Runs the scenario until it or a process ends, and checks that its faults had an effect.
async fn supervise(
    cluster: TestCluster,
    crash: Option<CrashPoint>,
    scenario: Scenario,
) -> Result<Output, (FailureKind, String)> {
    let traffic = cluster.faults().traffic();
    let has_crash = crash.is_some();
    traffic.lock().planned_crash = crash;
    let played = async {
        let result = scenario(cluster.clone()).await;
        cluster.until_panics_are_judged().await;
        result
    };
    let result = luthier_env::select! {
        failure = traffic.failure() => return Err(failure),
        result = played => result,
    };
    let result = result.map_err(|error| (FailureKind::Error, described(&*error)))?;
    // A crash may take the process along another path, on which a fault is not met.
    let mut untested = if has_crash { vec![] } else { traffic.unfired() };
    untested.extend(
        cluster.network().unused_nodes().iter().map(|node| {
            format!("a link of node {node:?} was changed, but no traffic uses that node")
        }),
    );
    if untested.is_empty() {
        Ok(result)
    } else {
        Err((FailureKind::Untested, untested.join("\n")))
    }
}

/// The end of a run, for its report.
#[derive(Debug)]
pub(super) struct History {
    unfired: Vec<String>,
    events: Vec<String>,
    failed_requests: Vec<String>,
    refusals: Vec<String>,
    log: Vec<String>,
}

impl History {
    pub(super) fn of(cluster: &TestCluster) -> Self {
        let requests = cluster.requests();
        let failed = requests.iter().filter(|request| request.error.is_some());
        Self {
            log: cluster.shared().log.last_folded(REPORTED_LOG_LINES),
            unfired: cluster.faults().traffic().unfired(),
            events: (cluster.recent_events(REPORTED_LINES).now_or_never()).unwrap_or_default(),
            refusals: cluster.refusals(),
            failed_requests: latest_distinct(failed, REPORTED_LINES),
        }
    }
}

pub(super) fn add_history(mut failure: Failure, history: &History) -> Failure {
    if failure.kind() != FailureKind::Untested {
        failure.add_section("faults that have not fired", &history.unfired);
    }
    // The error of a wait quotes the events up to its time.
    let is_quoted = |event: &String| failure.message().contains(event);
    let last_quoted = history.events.iter().rposition(is_quoted);
    let unquoted = &history.events[last_quoted.map_or(0, |index| index + 1)..];
    failure.add_section("last events", unquoted);
    failure.add_section("failed connections", &history.refusals);
    failure.add_section("last failed requests", &history.failed_requests);
    failure.add_section("last lines of the log", &history.log);
    failure
}

#[track_caller]
pub(super) fn or_panic<T>(result: Result<T, Failure>) -> T {
    match result {
        Ok(value) => value,
        Err(failure) => panic!("{failure}"),
    }
}
