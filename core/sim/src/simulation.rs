//! The entry points that run a simulation.

use crate::{
    Failure, FailureKind, Network,
    ambient::{self, Ambient, IS_INTERPOSED},
    monitor::Monitor,
    watchdog::Watchdog,
};
use luthier_env::{Env, WallTime, first_panic, observe_panics};
use std::{
    future::poll_fn,
    io::Write,
    panic::resume_unwind,
    pin::Pin,
    sync::{Arc, atomic::Ordering::Relaxed, mpsc},
    task::Poll,
    thread,
    time::{Duration, SystemTime},
};

/// The futures of a whole cluster are large in a debug build.
const STACK_BYTES: usize = 16 << 20;
/// The time that a stalled simulation gets to end before its thread is abandoned.
const ABANDON_GRACE: Duration = Duration::from_secs(1);
/// 2026-01-01T00:00:00Z, as in [`Env::simulated`].
const DEFAULT_START: WallTime = WallTime(1_767_225_600_000_000_000);

/// A history without its own type. The thread and the runtime around it are large, and would
/// otherwise be compiled again for every test.
type History<'a, T> = Box<dyn FnOnce(Sim) -> Pin<Box<dyn Future<Output = T> + 'a>> + Send + 'a>;
/// The body of a simulation's thread, which is boxed for the same reason.
type Work<'a, T> = Box<dyn FnOnce(&Arc<Monitor>) -> Result<T, Failure> + Send + 'a>;

/// The environment and network of a running simulation.
#[derive(Clone, Debug)]
#[non_exhaustive]
pub struct Sim {
    /// The root environment. Call [`Env::node`] for each simulated machine.
    pub env: Env,
    /// The network between the nodes.
    pub network: Network,
}

/// Runs `history` in a new simulation on a fresh thread, and returns its result.
///
/// It has the default limits of a [`Simulation`]. The first call extends the process-wide panic
/// hook.
///
/// # Panics
/// Prints the seed and panics if `history` or any task panics, if `history` does not end, or if the
/// clock stands still. A thread that never yields again cannot be left behind while it borrows from
/// the caller, so then the process is aborted. [`Simulation::run`] only panics.
#[track_caller]
pub fn run<T: Send>(seed: u64, history: impl AsyncFnOnce(Sim) -> T + Send) -> T {
    let history = warning(boxed(history));
    let simulation = Simulation::new(seed);
    simulation.run_borrowing(Box::new(|monitor| simulation.simulate(monitor, history)))
}

/// Runs `history` as [`run`] does, but goes on after a task panics, and returns the message of the
/// first such panic.
///
/// # Panics
/// Panics if `history` itself panics, does not end, or stops the clock.
#[track_caller]
pub fn run_reporting_panics<T: Send>(
    seed: u64,
    history: impl AsyncFnOnce(Sim) -> T + Send,
) -> (T, Option<String>) {
    let history = warning(boxed(history));
    let simulation = Simulation::new(seed).with_ignored_panic("");
    simulation.run_borrowing(Box::new(|monitor| {
        let (result, panic) = first_panic(|| simulation.simulate(monitor, history));
        Ok((result?, panic))
    }))
}

/// A simulation with its limits.
///
/// It fails if any task panics, at its time limit, if its clock stands still, and if it changes a
/// link of a node that no traffic uses.
///
/// ```
/// use luthier_sim::{FailureKind, Simulation};
/// use std::{future::pending, time::Duration};
///
/// let simulation = Simulation::new(7).with_time_limit(Duration::from_secs(60));
/// let failure = simulation.try_run(async |_| pending::<()>().await).unwrap_err();
/// assert_eq!((failure.kind(), failure.seed()), (FailureKind::TimeLimit, 7));
/// ```
#[derive(Clone, Debug)]
#[must_use = "nothing runs before run()"]
pub struct Simulation {
    seed: u64,
    time_limit: Option<Duration>,
    stall_limit: Option<Duration>,
    start_time: Option<SystemTime>,
    real_io: bool,
    ignored_panics: Vec<String>,
}

impl Simulation {
    /// Creates a simulation whose history `seed` determines.
    pub fn new(seed: u64) -> Self {
        Self {
            seed,
            time_limit: None,
            stall_limit: None,
            start_time: None,
            real_io: false,
            ignored_panics: vec![],
        }
    }

    /// Fails the run after `limit` of virtual time. By default it fails once it has taken both a
    /// day and 100,000 steps of the clock, so one long sleep is allowed.
    pub fn with_time_limit(mut self, limit: Duration) -> Self {
        self.time_limit = Some(limit);
        self
    }

    /// Fails the run if its thread works or blocks for `limit` at one instant of virtual time.
    ///
    /// On Linux, time spent waiting for a processor does not count. The default is 20 s, plus 20 ms
    /// for each task, and at most 10 minutes.
    pub fn with_stall_limit(mut self, limit: Duration) -> Self {
        self.stall_limit = Some(limit);
        self
    }

    /// Sets the wall-clock time at the start. The default is 2026-01-01T00:00:00Z.
    ///
    /// Without `interpose!()` the system clock does not follow virtual time. With
    /// `SystemTime::now()` here, the two agree at the start.
    pub fn with_start_time(mut self, start: SystemTime) -> Self {
        self.start_time = Some(start);
        self
    }

    /// Allows sockets and signal handlers, either of which otherwise fails the run. For signal
    /// handlers alone, `interpose!()` is enough.
    ///
    /// The clock does not wait for I/O, so a timeout around it expires early, and the seed does not
    /// determine its outcome.
    pub fn with_real_io(mut self) -> Self {
        self.real_io = true;
        self
    }

    /// Lets tasks panic with a message that contains `text`. Calls add up.
    pub fn with_ignored_panic(mut self, text: impl Into<String>) -> Self {
        self.ignored_panics.push(text.into());
        self
    }

    /// Runs `history` on a fresh thread, and returns its result.
    ///
    /// # Panics
    /// Panics with the [`Failure`] that [`try_run`](Self::try_run) would return.
    #[track_caller]
    pub fn run<T: Send + 'static>(self, history: impl AsyncFnOnce(Sim) -> T + Send + 'static) -> T {
        match self.try_run(history) {
            Ok(result) => result,
            Err(failure) => panic!("{failure}"),
        }
    }

    /// Runs `history` on a fresh thread, and returns its result. The first call extends the
    /// process-wide panic hook.
    ///
    /// # Errors
    /// Returns the first failure. If a task never yields, its thread is left running.
    pub fn try_run<T: Send + 'static>(
        self,
        history: impl AsyncFnOnce(Sim) -> T + Send + 'static,
    ) -> Result<T, Failure> {
        self.run_detachable(boxed(history))
    }

    fn run_detachable<T: Send + 'static>(self, history: History<'static, T>) -> Result<T, Failure> {
        let monitor = Arc::new(Monitor::new(self.seed));
        let (running, ended) = mpsc::channel();
        let mut watchdog = Watchdog::new(&monitor, ended, self.stall_limit);
        let inside = monitor.clone();
        let thread = new_thread().spawn(move || {
            let _running = running;
            let history = boxed(async |sim: Sim| {
                let network = sim.network.clone();
                let result = history(sim).await;
                if let Some(message) = unused_node(&network) {
                    inside.fail(FailureKind::UnusedNode, message);
                }
                result
            });
            self.simulate(&inside, history)
        });
        let thread = thread.expect("the system should start a thread");
        if let Some(failure) = watchdog.watch()
            && !watchdog.ends_within(ABANDON_GRACE)
        {
            return Err(failure);
        }
        let result = thread.join();
        let result = result.unwrap_or_else(|_| Err(monitor.fail_by_own_panic()));
        monitor.detach();
        result
    }

    #[track_caller]
    fn run_borrowing<T: Send>(&self, work: Work<'_, T>) -> T {
        let monitor = Arc::new(Monitor::new(self.seed));
        let (running, ended) = mpsc::channel();
        let mut watchdog = Watchdog::new(&monitor, ended, self.stall_limit);
        let result = thread::scope(|scope| {
            let thread = new_thread().spawn_scoped(scope, || {
                let _running = running;
                work(&monitor)
            });
            let thread = thread.expect("the system should start a thread");
            if let Some(failure) = watchdog.watch()
                && !watchdog.ends_within(watchdog.limit())
            {
                // Not `eprintln`, whose output the test harness holds back until the test ends.
                let _ = writeln!(std::io::stderr(), "{failure}");
                std::process::abort();
            }
            thread.join()
        });
        let result = result.map_err(|panic| (monitor.fail_by_own_panic(), panic));
        monitor.detach();
        match result {
            Ok(Ok(result)) => result,
            Ok(Err(failure)) => panic!("{failure}"),
            Err((failure, panic)) => {
                eprintln!("{failure}");
                resume_unwind(panic)
            }
        }
    }

    /// Runs `history` on this thread, which must be a fresh one.
    fn simulate<T>(&self, monitor: &Arc<Monitor>, history: History<'_, T>) -> Result<T, Failure> {
        // The retry delays of kube-runtime come from this thread's generator.
        fastrand::seed(self.seed);
        let start = self.start();
        let confined = (!self.real_io).then(|| monitor.clone() as _);
        let ambient = Ambient::new(self.seed, Duration::from_nanos(start.0), confined);
        let ambient = Arc::new(ambient);
        // Before the runtime exists, so that its clock and the system's show the same `Instant`.
        let _entered = ambient.enter();
        let result = self.runtime(monitor, &ambient).block_on(async {
            monitor.attach();
            let env = Env::simulated_at(self.seed, start);
            let network = Network::new(env.node("network", None));
            let mut deadline = self.time_limit.map(|limit| (limit, env.sleep(limit)));
            let mut history = history(Sim {
                env: env.clone(),
                network,
            });
            let result = poll_fn(|cx| {
                monitor.notify(cx.waker());
                if let Some(failure) = monitor.failure() {
                    return Poll::Ready(Err(failure));
                }
                if let Poll::Ready(result) = history.as_mut().poll(cx) {
                    return Poll::Ready(Ok(result));
                }
                let Some((limit, timer)) = &mut deadline else {
                    return Poll::Pending;
                };
                timer.as_mut().poll(cx).map(|()| {
                    let message = format!(
                        "the test did not end within {limit:?} of virtual time. If it needs \
                         longer, raise `with_time_limit`"
                    );
                    Err(monitor.fail(FailureKind::TimeLimit, message))
                })
            })
            .await;
            drop(history);
            env.kill();
            result
        });
        // A task may also panic while it is dropped.
        monitor.failure().map_or(result, Err)
    }

    fn start(&self) -> WallTime {
        let Some(start) = self.start_time else {
            return DEFAULT_START;
        };
        let nanos = (start.duration_since(SystemTime::UNIX_EPOCH).ok())
            .and_then(|since| i64::try_from(since.as_nanos()).ok())
            .expect("the start time should lie between the years 1970 and 2262");
        WallTime(nanos.unsigned_abs())
    }

    /// Builds the runtime, and observes the panics of this thread and of its blocking pool.
    #[allow(unexpected_cfgs, reason = "tokio's users set tokio_unstable")]
    fn runtime(&self, monitor: &Arc<Monitor>, ambient: &Arc<Ambient>) -> tokio::runtime::Runtime {
        let shared = (monitor.clone(), self.ignored_panics.clone());
        let observe = move || {
            let (monitor, ignored) = shared.clone();
            observe_panics(move |info| {
                monitor.record_panic(info, |message| ignored.iter().any(|t| message.contains(t)));
            });
        };
        observe();
        let mut builder = tokio::runtime::Builder::new_current_thread();
        builder.enable_time().start_paused(true);
        let of_pool = ambient.clone();
        builder.on_thread_start(move || {
            observe();
            std::mem::forget(of_pool.enter());
        });
        builder.on_thread_stop(ambient::leave);

        // With the hooks, which refuse sockets, the I/O driver serves only signal handlers.
        let is_interposed = IS_INTERPOSED.load(Relaxed);
        if self.real_io || is_interposed {
            builder.enable_all();
        }

        // A timer would make the clock jump to it while the history waits for another thread.
        let counts_steps = self.time_limit.is_none();
        let (monitor, ambient) = (monitor.clone(), ambient.clone());
        // The paused clock advances only while the runtime is parked.
        builder.on_thread_unpark(move || {
            if is_interposed {
                ambient.advance_to(monitor.elapsed());
            }
            if counts_steps {
                monitor.count_step();
            }
        });
        #[cfg(tokio_unstable)]
        builder.rng_seed(tokio::runtime::RngSeed::from_bytes(
            &self.seed.to_le_bytes(),
        ));
        builder.build().expect("the system should start a runtime")
    }
}

fn new_thread() -> thread::Builder {
    let builder = thread::Builder::new().name("simulation".to_owned());
    builder.stack_size(STACK_BYTES)
}

fn boxed<'a, T>(history: impl AsyncFnOnce(Sim) -> T + Send + 'a) -> History<'a, T> {
    Box::new(|sim| Box::pin(async move { history(sim).await }))
}

/// Extends `history` to print a warning about a network fault that had no effect.
fn warning<'a, T: 'a>(history: History<'a, T>) -> History<'a, T> {
    boxed(async move |sim: Sim| {
        let network = sim.network.clone();
        let result = history(sim).await;
        if let Some(message) = unused_node(&network) {
            eprintln!("warning: {message}");
        }
        result
    })
}

fn unused_node(network: &Network) -> Option<String> {
    let unused = network.unused_nodes();
    let name = unused.first()?;
    Some(format!(
        "a link of node {name:?} was changed, but no traffic uses that node"
    ))
}

#[cfg(test)]
mod tests;
