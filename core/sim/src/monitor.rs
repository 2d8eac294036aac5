//! The state that a simulation shares with its panic observer and its watchdog.

use crate::{Failure, FailureKind, ambient::Confinement};
use futures::task::AtomicWaker;
use luthier_env::lock;
use std::{
    cell::RefCell,
    panic::PanicHookInfo,
    path::PathBuf,
    sync::{Arc, Mutex, MutexGuard, Weak},
    task::Waker,
    time::Duration,
};
use tokio::{runtime::Handle, time::Instant};

/// A simulation without a time limit is endless once it has passed both of these. Time alone would
/// reject a history that sleeps for a year in one step.
const ENDLESS_DURATION: Duration = Duration::from_secs(24 * 3600);
const ENDLESS_STEPS: u64 = 100_000;

/// Part of tokio's panic message when a socket or a signal needs the I/O driver.
const NO_DRIVER: &str = "IO is disabled";
const NO_DRIVER_HINT: &str = "\nVirtual time has no sockets, signals or child processes. \
    For a signal handler (`shutdown_on_signal`, `ctrl_c`), add `interpose!();` to the test binary. \
    For a program that listens, calls other services or uses `Client::try_default`, also start it \
    with `process_main`. `with_real_io()` allows real sockets, which reach real clusters too.";

thread_local! {
    static CURRENT: RefCell<Weak<Monitor>> = const { RefCell::new(Weak::new()) };
}

/// The progress and the first failure of one simulation.
#[derive(Debug, Default)]
pub(crate) struct Monitor {
    seed: u64,
    state: Mutex<State>,
    root: AtomicWaker,
}

#[derive(Debug, Default)]
struct State {
    /// The runtime and the instant of its start, while it runs.
    runtime: Option<(Handle, Instant)>,
    /// The directory of the simulation's thread in /proc.
    thread: Option<PathBuf>,
    elapsed: Duration,
    steps: u64,
    failure: Option<Failure>,
    /// The latest panic outside any task. It is a failure only if the history does not catch it.
    own_panic: Option<String>,
    /// The reason why the thread waits for a program, while it does.
    stall_cause: Option<String>,
    /// The time that this program has spent running or blocked, since the watchdog last asked.
    program_time: Duration,
}

impl Monitor {
    pub(crate) fn new(seed: u64) -> Self {
        Self {
            seed,
            ..Self::default()
        }
    }

    /// Records the current thread and runtime.
    pub(crate) fn attach(self: &Arc<Self>) {
        CURRENT.set(Arc::downgrade(self));
        let runtime = Handle::current();
        let started = now(&runtime);
        let thread = std::fs::read_link("/proc/thread-self").ok();
        let mut state = self.lock();
        state.runtime = Some((runtime, started));
        state.thread = thread.map(|path| PathBuf::from("/proc").join(path));
    }

    pub(crate) fn is_attached(&self) -> bool {
        self.lock().runtime.is_some()
    }

    /// Releases the runtime, whose callbacks own this monitor.
    pub(crate) fn detach(&self) {
        let runtime = self.lock().runtime.take();
        drop(runtime);
    }

    /// Returns the virtual time since the start. Works on any thread.
    pub(crate) fn elapsed(&self) -> Duration {
        let mut state = self.lock();
        if let Some((runtime, started)) = &state.runtime {
            state.elapsed = now(runtime) - *started;
        }
        state.elapsed
    }

    pub(crate) fn live_tasks(&self) -> usize {
        let state = self.lock();
        let runtime = state.runtime.as_ref();
        runtime.map_or(0, |(runtime, _)| runtime.metrics().num_alive_tasks())
    }

    pub(crate) fn thread(&self) -> Option<PathBuf> {
        self.lock().thread.clone()
    }

    pub(crate) fn stall_cause(&self) -> Option<String> {
        self.lock().stall_cause.clone()
    }

    /// Returns the time that counts in place of the thread's own, while it waits for a program.
    pub(crate) fn take_program_time(&self) -> Option<Duration> {
        let mut state = self.lock();
        let time = std::mem::take(&mut state.program_time);
        state.stall_cause.is_some().then_some(time)
    }

    /// Counts a step of the clock, and fails a simulation that has become endless.
    pub(crate) fn count_step(&self) {
        let steps = {
            let mut state = self.lock();
            state.steps += 1;
            state.steps
        };
        if steps > ENDLESS_STEPS && self.elapsed() > ENDLESS_DURATION {
            let message = "the history has not ended after a day of virtual time and 100,000 \
                steps of the clock. If it should run longer, use `Simulation::with_time_limit`";
            self.fail(FailureKind::TimeLimit, message.to_owned());
        }
    }

    /// Records a panic. One inside a task fails the simulation, unless `is_ignored`.
    pub(crate) fn record_panic(&self, info: &PanicHookInfo<'_>, is_ignored: impl Fn(&str) -> bool) {
        let mut message = info.to_string();
        if message.contains(NO_DRIVER) {
            message.push_str(NO_DRIVER_HINT);
        }
        if tokio::task::try_id().is_none() {
            self.lock().own_panic = Some(format!("the test {message}"));
        } else if !is_ignored(&message) {
            self.fail(FailureKind::Panic, format!("a task {message}"));
        }
    }

    /// Fails the simulation because its thread unwound.
    pub(crate) fn fail_by_own_panic(&self) -> Failure {
        let message = self.lock().own_panic.take();
        let message = message.unwrap_or_else(|| "the test panicked".to_owned());
        self.fail(FailureKind::Panic, message)
    }

    /// Ends the simulation, and returns its first failure, which may be an earlier one.
    pub(crate) fn fail(&self, kind: FailureKind, message: String) -> Failure {
        let failure = Failure {
            seed: self.seed,
            kind,
            message,
            elapsed: self.elapsed(),
        };
        let first = self.lock().failure.get_or_insert(failure).clone();
        self.root.wake();
        first
    }

    pub(crate) fn failure(&self) -> Option<Failure> {
        self.lock().failure.clone()
    }

    /// Wakes `waker` at the next failure.
    pub(crate) fn notify(&self, waker: &Waker) {
        self.root.register(waker);
    }

    fn lock(&self) -> MutexGuard<'_, State> {
        lock(&self.state)
    }
}

#[cfg(all(target_os = "linux", target_env = "gnu"))]
impl Monitor {
    /// Returns the monitor of the simulation that runs on this thread.
    pub(crate) fn current() -> Option<Arc<Self>> {
        CURRENT.with_borrow(Weak::upgrade)
    }

    pub(crate) fn set_stall_cause(&self, cause: Option<String>) {
        self.lock().stall_cause = cause;
    }

    pub(crate) fn add_program_time(&self, time: Duration) {
        self.lock().program_time += time;
    }
}

impl Confinement for Monitor {
    fn report_socket(&self, message: String) {
        self.fail(FailureKind::Socket, message);
    }
}

#[expect(clippy::disallowed_methods, reason = "reads the virtual clock")]
fn now(runtime: &Handle) -> Instant {
    // A panic hook must not enter the runtime: the code that panicked may have borrowed tokio's
    // context.
    let is_in_hook = std::thread::panicking() && Handle::try_current().is_ok();
    let _inside = (!is_in_hook).then(|| runtime.enter());
    Instant::now()
}
