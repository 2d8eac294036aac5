//! The [`Env`] handle and the tasks it spawns.

mod background;
mod timeout;

use crate::{
    Check, Clock, Health, Impact, MonotonicTime, Rng, SystemClock, VirtualClock, WallTime, os::Os,
    sync::lock,
};
use background::IdleThread;
use std::{
    any::Any,
    collections::BTreeMap,
    future::poll_fn,
    pin::Pin,
    sync::{Arc, Mutex},
    task::{Context, Poll, Waker},
    time::Duration,
};
use timeout::Timeout;
use tokio::{sync::oneshot, task::AbortHandle};

/// A node's access to time, random numbers and tasks. Clones refer to the same node.
///
/// ```
/// use luthier_env::{Env, TaskError};
///
/// # tokio::runtime::Builder::new_current_thread().enable_time()
/// #     .start_paused(true).build().unwrap().block_on(async {
/// let node = Env::simulated(1).node("a", None);
/// assert_eq!(node.spawn("sum", async { 1 + 2 }).await, Ok(3));
/// let server = node.spawn("server", std::future::pending::<()>());
/// node.kill();
/// assert_eq!(server.await, Err(TaskError));
/// # });
/// ```
#[derive(Clone, Debug)]
pub struct Env {
    clock: Arc<dyn Clock>,
    root_rng: Rng,
    /// The number of calls of [`Env::fresh_rng`] for each stream of a simulation. All nodes share
    /// it, because a node may be created again under its name.
    stream_uses: Arc<Mutex<BTreeMap<u64, u64>>>,
    simulated: bool,
    tasks: Arc<Mutex<Tasks>>,
    health: Health,
    pub(crate) idle: Arc<IdleThread>,
}

#[derive(Debug, Default)]
struct Tasks {
    next: u64,
    /// The name of each task, and its handle once tokio has returned it.
    live: BTreeMap<u64, (String, Option<AbortHandle>)>,
    killed: bool,
    frozen: bool,
    /// Wakers of the tasks that were polled while the node was frozen.
    suspended: Vec<Waker>,
}

/// The error returned when [`Env::timeout`] expires.
#[derive(Copy, Clone, Debug, PartialEq, Eq)]
pub struct Elapsed;

/// The error returned when a task is aborted or panics before it produces a result.
#[derive(Copy, Clone, Debug, PartialEq, Eq)]
#[doc(alias = "JoinError")]
pub struct TaskError;

macro_rules! impl_error {
    ($t:ty, $text:literal) => {
        impl std::fmt::Display for $t {
            fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
                f.write_str($text)
            }
        }
        impl std::error::Error for $t {}
    };
}
impl_error!(Elapsed, "time limit reached");
impl_error!(TaskError, "the task ended without a result");

fn system_seed() -> u64 {
    let mut seed = [0; 8];
    getrandom::fill(&mut seed).expect("the system random number generator should be available");
    u64::from_ne_bytes(seed)
}

impl Env {
    /// Creates an environment with the system clock and a random seed. Must be called inside a
    /// tokio runtime.
    ///
    /// # Panics
    /// Panics if the operating system's random number generator fails.
    pub fn real() -> Self {
        Self::with(Arc::new(SystemClock::new()), system_seed(), false)
    }

    /// Creates a deterministic environment from `seed`, for a runtime with paused time.
    ///
    /// Wall-clock time starts at 2026-01-01T00:00:00Z.
    pub fn simulated(seed: u64) -> Self {
        Self::simulated_at(seed, WallTime(1_767_225_600_000_000_000))
    }

    /// Creates an environment as [`simulated`](Self::simulated) does, whose wall-clock time starts
    /// at `start`.
    pub fn simulated_at(seed: u64, start: WallTime) -> Self {
        Self::with(Arc::new(VirtualClock::new(start)), seed, true)
    }

    fn with(clock: Arc<dyn Clock>, seed: u64, simulated: bool) -> Self {
        Self {
            clock,
            root_rng: Rng::new(seed),
            stream_uses: Arc::default(),
            simulated,
            tasks: Arc::default(),
            health: Health::default(),
            idle: Arc::default(),
        }
    }

    /// Creates another node with its own tasks, random streams and health checks. It shares this
    /// node's clock unless `clock` is given.
    pub fn node(&self, name: &str, clock: Option<Arc<dyn Clock>>) -> Self {
        Self {
            clock: clock.unwrap_or_else(|| self.clock.clone()),
            root_rng: self.root_rng.fork(name),
            stream_uses: self.stream_uses.clone(),
            simulated: self.simulated,
            tasks: Arc::default(),
            health: Health::default(),
            idle: Arc::default(),
        }
    }

    /// Returns an environment of the same node, with its tasks and health checks, that reads
    /// `clock`. The monotonic time of `clock` must be that of this node.
    pub fn with_clock(&self, clock: Arc<dyn Clock>) -> Self {
        Self {
            clock,
            ..self.clone()
        }
    }

    /// Returns the health checks of this node.
    pub fn health(&self) -> &Health {
        &self.health
    }

    /// Registers an activity under the health check `name`, such as `watch`. `subject` identifies
    /// it in the log: an address, a resource or a key.
    pub fn check(&self, name: &'static str, subject: impl Into<String>, impact: Impact) -> Check {
        self.health
            .register(self.clock.clone(), name, subject.into(), impact)
    }

    /// Returns the clock, for example to wrap it in a [`SkewedClock`](crate::SkewedClock).
    pub fn clock(&self) -> &Arc<dyn Clock> {
        &self.clock
    }

    /// Returns the current monotonic time.
    pub fn now(&self) -> MonotonicTime {
        self.clock.now()
    }

    /// Returns the current wall-clock time.
    pub fn wall(&self) -> WallTime {
        self.clock.wall()
    }

    /// Waits until `d` has elapsed.
    pub fn sleep(&self, d: Duration) -> Pin<Box<dyn Future<Output = ()> + Send>> {
        self.clock.sleep_until(self.now() + d)
    }

    /// Waits until the monotonic time `at`.
    pub fn sleep_until(&self, at: MonotonicTime) -> Pin<Box<dyn Future<Output = ()> + Send>> {
        self.clock.sleep_until(at)
    }

    /// Awaits `work` for at most `limit`.
    ///
    /// # Errors
    /// Returns [`Elapsed`] and drops `work` if the limit is reached first.
    pub fn timeout<T>(
        &self,
        limit: Duration,
        work: impl Future<Output = T>,
    ) -> impl Future<Output = Result<T, Elapsed>> {
        Timeout::new(self, limit, work)
    }

    /// Returns a random stream. Keep the generator to draw more than once.
    ///
    /// In real time every call returns a new stream, which the operating system seeds. In a
    /// simulation every call restarts the stream `name`, so that no draw depends on other work.
    /// Use [`fresh_rng`](Self::fresh_rng) for identifiers that must not repeat there either.
    ///
    /// # Panics
    /// Panics if the operating system's random number generator fails.
    pub fn rng(&self, name: &str) -> Rng {
        if self.simulated {
            self.root_rng.fork(name)
        } else {
            Rng::new(system_seed())
        }
    }

    /// Returns a random stream that no earlier call has returned, even in a simulation. It is for
    /// UIDs and other identifiers of a component that may start again or run twice.
    ///
    /// In a simulation it is determined by the seed, the node's name, `name`, and the number of
    /// earlier calls with those. The first one equals [`rng`](Self::rng). A simulation keeps a
    /// counter for each name until it ends.
    ///
    /// # Panics
    /// Panics if the operating system's random number generator fails.
    pub fn fresh_rng(&self, name: &str) -> Rng {
        let first = self.rng(name);
        if !self.simulated {
            return first;
        }

        let mut all_uses = lock(&self.stream_uses);
        let uses = all_uses.entry(first.clone().next_u64()).or_default();
        *uses += 1;
        if *uses == 1 {
            first
        } else {
            first.fork(&format!("use {uses}"))
        }
    }

    /// Fills `out` with cryptographically secure random bytes. In a simulation, the bytes come from
    /// the deterministic stream `name` instead, so equal names give equal bytes.
    ///
    /// # Panics
    /// Panics if the operating system's random number generator fails.
    pub fn secret(&self, name: &str, out: &mut [u8]) {
        if !self.simulated {
            return getrandom::fill(out)
                .expect("the system random number generator should be available");
        }
        let mut rng = self.rng(name);
        for chunk in out.chunks_mut(8) {
            chunk.copy_from_slice(&rng.next_u64().to_le_bytes()[..chunk.len()]);
        }
    }

    /// Returns whether this is a simulation. Use it only to avoid resources that cannot be
    /// simulated (threads, sockets), never to change behaviour.
    pub fn is_simulated(&self) -> bool {
        self.simulated
    }

    /// Returns the operating system, which a simulation lacks.
    #[doc(hidden)]
    pub fn os(&self) -> Option<Os<'_>> {
        let clock = &*self.clock;
        (!self.simulated).then_some(Os { clock })
    }

    /// Spawns `work` as a task of this node.
    ///
    /// Dropping the [`Task`] detaches it. After [`kill`](Self::kill), `work` is never started.
    /// A task may outlive its caller, so it does not inherit the caller's `tracing` span.
    pub fn spawn<T: Send + 'static>(
        &self,
        name: impl Into<String>,
        work: impl Future<Output = T> + Send + 'static,
    ) -> Task<T> {
        let (tx, done) = oneshot::channel();
        // Boxed first, because the block would hold it twice: as a capture and while awaiting it.
        let work = Box::pin(work);
        let work = Box::pin(async move {
            let _ = tx.send(work.await);
        });
        let abort = self.spawn_boxed(name.into(), work);
        Task { done, abort }
    }

    /// Starts a task unless the node was killed. Not generic, because tokio compiles about 20 KB of
    /// code for each type of task.
    #[expect(clippy::disallowed_methods, reason = "this method wraps tokio::spawn")]
    fn spawn_boxed(
        &self,
        name: String,
        work: Pin<Box<dyn Future<Output = ()> + Send>>,
    ) -> Option<AbortHandle> {
        let mut tasks = lock(&self.tasks);
        if tasks.killed {
            return None;
        }
        let id = tasks.next;
        tasks.next += 1;
        tasks.live.insert(id, (name, None));
        // A runtime that is shutting down drops the future inside `spawn`, and the guard locks.
        drop(tasks);
        let entry = TaskGuard {
            id,
            tasks: self.tasks.clone(),
        };
        let simulated = self.simulated;
        let abort = tokio::spawn(async move {
            let entry = entry; // deregisters the task however it ends
            let mut work = work; // dropped before the guard
            let done = poll_fn(|cx| {
                if simulated && lock(&entry.tasks).suspend_if_frozen(cx) {
                    Poll::Pending
                } else {
                    work.as_mut().poll(cx)
                }
            });
            done.await;
        })
        .abort_handle();
        let handle = Some(abort.clone());
        let registered = lock(&self.tasks).live.get_mut(&id).map(|t| t.1 = handle);
        if registered.is_none() {
            // The node was killed meanwhile, or the task has already ended.
            abort.abort();
        }
        Some(abort)
    }

    /// Runs `work` on a dedicated thread, so that tasks on other runtimes cannot delay it.
    ///
    /// In a simulation it is an ordinary task. Linux shows the first 15 bytes of `name`.
    pub fn thread<T: Send + 'static>(
        &self,
        name: impl Into<String>,
        work: impl Future<Output = T> + Send + 'static,
    ) -> Task<T> {
        let name = name.into();
        if self.simulated {
            return self.spawn(name, work);
        }
        let failed_task = || Task {
            done: oneshot::channel().1,
            abort: None,
        };
        let mut builder = tokio::runtime::Builder::new_current_thread();
        let Ok(runtime) = builder.enable_time().build().map(DedicatedRuntime::new) else {
            return failed_task();
        };
        let (running, ended) = oneshot::channel::<()>();
        let task = {
            let _inside = runtime.get().enter();
            self.spawn(name.clone(), async move {
                let _running = running; // dropped with the work, however it ends
                work.await
            })
        };
        let thread = std::thread::Builder::new().name(name);
        let run = move || {
            let _ = runtime.get().block_on(ended);
        };
        match thread.spawn(run) {
            Ok(_) => task,
            Err(_) => failed_task(),
        }
    }

    /// Runs blocking code on tokio's blocking thread pool, in the caller's `tracing` span. In a
    /// simulation it runs inline.
    ///
    /// # Errors
    /// Returns [`TaskError`] if `work` panics.
    #[expect(
        clippy::disallowed_methods,
        reason = "this method wraps spawn_blocking"
    )]
    pub async fn blocking<T: Send + 'static>(
        &self,
        work: impl FnOnce() -> T + Send + 'static,
    ) -> Result<T, TaskError> {
        if self.simulated {
            return Ok(work());
        }
        let span = tracing::Span::current();
        // One type of task for all callers, as in `spawn_boxed`.
        let work: Box<dyn FnOnce() -> Box<dyn Any + Send> + Send> =
            Box::new(move || Box::new(span.in_scope(work)));
        match tokio::task::spawn_blocking(work).await {
            Ok(output) => Ok(*output
                .downcast()
                .expect("the output should be that of `work`")),
            Err(_) => Err(TaskError),
        }
    }

    /// Aborts every task of this node, as a power loss would, and prevents new tasks from starting.
    pub fn kill(&self) {
        let live = {
            let mut tasks = lock(&self.tasks);
            tasks.killed = true;
            std::mem::take(&mut tasks.live)
        };
        for abort in live.into_values().filter_map(|(_, abort)| abort) {
            abort.abort();
        }
    }

    /// Suspends every task of this simulated node, like SIGSTOP. Time continues to advance.
    pub fn freeze(&self) {
        debug_assert!(self.simulated, "only simulated nodes can be frozen");
        lock(&self.tasks).frozen = true;
    }

    /// Resumes a node suspended by [`freeze`](Self::freeze).
    pub fn thaw(&self) {
        let suspended = {
            let mut tasks = lock(&self.tasks);
            tasks.frozen = false;
            std::mem::take(&mut tasks.suspended)
        };
        suspended.into_iter().for_each(Waker::wake);
    }

    /// Returns the names of the tasks that are still running, oldest first.
    #[doc(alias = "running_tasks")]
    pub fn stragglers(&self) -> Vec<String> {
        lock(&self.tasks)
            .live
            .values()
            .map(|(name, _)| name.clone())
            .collect()
    }
}

impl Tasks {
    /// Returns whether the node is frozen. If so, registers the task to be woken on thaw.
    fn suspend_if_frozen(&mut self, cx: &Context<'_>) -> bool {
        if self.frozen {
            self.suspended.push(cx.waker().clone());
        }
        self.frozen
    }
}

/// A runtime that can be dropped anywhere, including inside another runtime.
struct DedicatedRuntime(Option<tokio::runtime::Runtime>);

impl DedicatedRuntime {
    fn new(runtime: tokio::runtime::Runtime) -> Self {
        Self(Some(runtime))
    }
    fn get(&self) -> &tokio::runtime::Runtime {
        self.0
            .as_ref()
            .expect("the runtime should be present until drop")
    }
}

impl Drop for DedicatedRuntime {
    fn drop(&mut self) {
        if let Some(runtime) = self.0.take() {
            runtime.shutdown_background();
        }
    }
}

/// A guard that removes a task from its node's list of live tasks when dropped.
struct TaskGuard {
    id: u64,
    tasks: Arc<Mutex<Tasks>>,
}

impl Drop for TaskGuard {
    fn drop(&mut self) {
        lock(&self.tasks).live.remove(&self.id);
    }
}

/// A handle to a spawned task. Await it for the result. Dropping it detaches the task.
#[derive(Debug)]
#[must_use = "call detach() to run the task in the background"]
#[doc(alias = "JoinHandle")]
pub struct Task<T> {
    done: oneshot::Receiver<T>,
    abort: Option<AbortHandle>,
}

impl<T> Task<T> {
    /// Lets the task continue in the background and discards its result.
    pub fn detach(self) {}

    /// Aborts the task at its current await point.
    pub fn abort(&self) {
        if let Some(a) = &self.abort {
            a.abort();
        }
    }
}

impl<T> Future for Task<T> {
    type Output = Result<T, TaskError>;
    fn poll(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<Self::Output> {
        Pin::new(&mut self.done).poll(cx).map_err(|_| TaskError)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test(start_paused = true)]
    async fn frozen_node_resumes_tasks_on_thaw() {
        let root = Env::simulated(1);
        let node = root.node("a", None);
        let inner = node.clone();
        let work = node.spawn("work", async move {
            inner.sleep(Duration::from_secs(5)).await;
            inner.now()
        });
        root.sleep(Duration::from_secs(1)).await;
        node.freeze();
        root.sleep(Duration::from_secs(59)).await;
        assert_eq!(node.stragglers(), ["work"]);
        node.thaw();
        assert_eq!(work.await, Ok(MonotonicTime(Duration::from_secs(60))));
    }

    #[tokio::test(start_paused = true)]
    async fn kill_aborts_only_tasks_of_that_node() {
        let root = Env::simulated(1);
        let (a, b) = (root.node("a", None), root.node("b", None));
        let (ea, eb) = (a.clone(), b.clone());
        let ta = a.spawn("a", async move { ea.sleep(Duration::from_secs(5)).await });
        let tb = b.spawn("b", async move { eb.sleep(Duration::from_secs(5)).await });
        a.kill();
        assert_eq!(ta.await, Err(TaskError));
        assert_eq!(tb.await, Ok(()));
        assert_eq!(a.spawn("late", async {}).await, Err(TaskError));
        assert!(a.stragglers().is_empty() && b.stragglers().is_empty());
    }

    #[test]
    fn spawn_on_a_runtime_that_has_shut_down_fails_the_task() {
        let runtime = || {
            tokio::runtime::Builder::new_current_thread()
                .build()
                .unwrap()
        };
        let stopped = runtime().handle().clone();
        let (env, task) = {
            let _inside = stopped.enter();
            let env = Env::real();
            let task = env.spawn("late", async {});
            (env, task)
        };
        assert_eq!(runtime().block_on(task), Err(TaskError));
        assert!(env.stragglers().is_empty());
    }

    #[tokio::test]
    async fn thread_is_named_has_timers_and_ends_on_kill() {
        let env = Env::real();
        let inside = env.clone();
        let name = env.thread("worker", async move {
            inside.sleep(Duration::from_millis(1)).await;
            std::thread::current().name().map(str::to_owned)
        });
        assert_eq!(name.await, Ok(Some("worker".to_owned())));
        let forever = env.thread("forever", std::future::pending::<()>());
        env.kill();
        assert_eq!(forever.await, Err(TaskError));
    }

    #[tokio::test(start_paused = true)]
    async fn timeout_holds_its_work_once_and_drops_it_when_it_expires() {
        let env = Env::simulated(1);
        let held = Arc::new(());
        let state = (held.clone(), [0u8; 4096]);
        let work = async move {
            std::future::pending::<()>().await;
            drop(state);
        };
        let work_bytes = size_of_val(&work);

        let timeout = env.timeout(Duration::from_secs(1), work);
        assert!(size_of_val(&timeout) < work_bytes + 100);

        let mut timeout = std::pin::pin!(timeout);
        assert_eq!(timeout.as_mut().await, Err(Elapsed));
        assert_eq!(Arc::strong_count(&held), 1);
    }

    #[tokio::test(start_paused = true)]
    async fn timeout_fails_pending_work_and_passes_ready_work() {
        let env = Env::simulated(1);
        assert_eq!(
            env.timeout(Duration::from_secs(1), std::future::pending::<()>())
                .await,
            Err(Elapsed)
        );
        assert_eq!(
            env.timeout(Duration::from_secs(1), async { 3 }).await,
            Ok(3)
        );
    }

    #[tokio::test]
    async fn fresh_streams_differ_across_clones_and_nodes_of_one_name() {
        for root in [Env::real(), Env::simulated(1)] {
            let node = root.node("a", None);
            let starts = [node.clone(), node, root.node("a", None)];
            let ids = starts.map(|env| env.fresh_rng("uid").uuid());
            assert_eq!(std::collections::BTreeSet::from(ids).len(), 3);
        }
    }

    #[tokio::test]
    async fn seed_determines_fresh_streams_and_the_first_is_the_named_stream() {
        let run = |env: Env| [(); 3].map(|()| env.fresh_rng("uid").uuid());
        let ids = run(Env::simulated(1));
        assert_eq!(ids, run(Env::simulated(1)));
        assert_eq!(ids[0], Env::simulated(1).rng("uid").uuid());
    }

    #[tokio::test]
    async fn named_stream_restarts_only_in_a_simulation() {
        let repeats = |env: Env| env.rng("uid").uuid() == env.rng("uid").uuid();
        assert!(!repeats(Env::real()));
        assert!(!repeats(Env::real().node("a", None)));
        assert!(repeats(Env::simulated(1)));
    }
}
