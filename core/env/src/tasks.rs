use crate::{
    Check, Clock, Health, Impact, Mono, Rng, SystemClock, VirtualClock, Wall,
    background::IdleThread,
};
use std::{
    collections::BTreeMap,
    future::poll_fn,
    pin::{Pin, pin},
    sync::{Arc, Mutex, MutexGuard, PoisonError},
    task::{Context, Poll, Waker},
    time::Duration,
};
use tokio::{sync::oneshot, task::AbortHandle};

/// What a node is given: time, chance and a place to run its tasks. Clones are the same node.
#[derive(Clone, Debug)]
pub struct Env {
    clock: Arc<dyn Clock>,
    chance: Rng,
    simulated: bool,
    tasks: Arc<Mutex<Tasks>>,
    health: Health,
    pub(crate) idle: Arc<IdleThread>,
}

#[derive(Debug, Default)]
struct Tasks {
    next: u64,
    live: BTreeMap<u64, (String, AbortHandle)>,
    killed: bool,
    frozen: bool,
    /// Of tasks that were to go on while the node was frozen.
    held: Vec<Waker>,
}

/// The time limit of [`Env::timeout`] was reached.
#[derive(Copy, Clone, Debug, PartialEq, Eq)]
pub struct Elapsed;

/// The task was killed or panicked before it had a result.
#[derive(Copy, Clone, Debug, PartialEq, Eq)]
pub struct Gone;

macro_rules! say {
    ($t:ty, $text:literal) => {
        impl std::fmt::Display for $t {
            fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
                f.write_str($text)
            }
        }
        impl std::error::Error for $t {}
    };
}
say!(Elapsed, "time limit reached");
say!(Gone, "the task ended without a result");

impl Env {
    /// The machine's clocks and a seed of its own. Call it inside a tokio runtime.
    ///
    /// # Panics
    /// When the system has no randomness to give.
    pub fn real() -> Self {
        let mut seed = [0; 8];
        getrandom::fill(&mut seed).expect("the system gives random bytes");
        Self::with(
            Arc::new(SystemClock::new()),
            u64::from_ne_bytes(seed),
            false,
        )
    }

    /// tokio's time and a given seed; wall time begins at 2026-01-01T00:00:00Z. Meant for a runtime with paused time.
    pub fn simulated(seed: u64) -> Self {
        Self::with(
            Arc::new(VirtualClock::new(Wall(1_767_225_600_000_000_000))),
            seed,
            true,
        )
    }

    fn with(clock: Arc<dyn Clock>, seed: u64, simulated: bool) -> Self {
        Self {
            clock,
            chance: Rng::new(seed),
            simulated,
            tasks: Arc::default(),
            health: Health::default(),
            idle: Arc::default(),
        }
    }

    /// Another node: its own tasks and chance, and a clock of its own if one is given.
    pub fn node(&self, name: &str, clock: Option<Arc<dyn Clock>>) -> Self {
        Self {
            clock: clock.unwrap_or_else(|| self.clock.clone()),
            chance: self.chance.fork(name),
            simulated: self.simulated,
            tasks: Arc::default(),
            health: Health::default(),
            idle: Arc::default(),
        }
    }

    /// Returns the health checks of this node.
    pub fn health(&self) -> &Health {
        &self.health
    }

    /// Registers an activity under the health check `name`, such as `watch`. `subject` tells it
    /// from the others of that name in the log: an address, a resource or a key.
    pub fn check(&self, name: &'static str, subject: impl Into<String>, impact: Impact) -> Check {
        self.health
            .register(self.clock.clone(), name, subject.into(), impact)
    }

    /// The clock itself, for those who put another on top.
    pub fn clock(&self) -> &Arc<dyn Clock> {
        &self.clock
    }

    /// Monotonic time.
    pub fn now(&self) -> Mono {
        self.clock.now()
    }

    /// Wall time.
    pub fn wall(&self) -> Wall {
        self.clock.wall()
    }

    /// Waits for so long.
    pub fn sleep(&self, d: Duration) -> Pin<Box<dyn Future<Output = ()> + Send>> {
        self.clock.sleep_until(self.now() + d)
    }

    /// Waits until then.
    pub fn sleep_until(&self, at: Mono) -> Pin<Box<dyn Future<Output = ()> + Send>> {
        self.clock.sleep_until(at)
    }

    /// The result of `work`, unless it takes longer than `limit`; then `work` is dropped.
    ///
    /// # Errors
    /// [`Elapsed`].
    pub async fn timeout<T>(
        &self,
        limit: Duration,
        work: impl Future<Output = T>,
    ) -> Result<T, Elapsed> {
        crate::select! {
            done = work => Ok(done),
            () = self.sleep(limit) => Err(Elapsed),
        }
    }

    /// The stream of chance called `name`: the same each time it is asked for, so keep it where more than one draw is needed.
    pub fn rng(&self, name: &str) -> Rng {
        self.chance.fork(name)
    }

    /// Fills `out` with bytes fit for secrets: the system's in production; those of the stream `name` in a simulation.
    ///
    /// # Panics
    /// When the system has no randomness to give.
    pub fn secret(&self, name: &str, out: &mut [u8]) {
        if !self.simulated {
            return getrandom::fill(out).expect("the system gives random bytes");
        }
        let mut rng = self.rng(name);
        for chunk in out.chunks_mut(8) {
            chunk.copy_from_slice(&rng.next_u64().to_le_bytes()[..chunk.len()]);
        }
    }

    /// Whether this is a simulation. Only for what cannot be simulated (threads, sockets), never for behaviour.
    pub fn is_simulated(&self) -> bool {
        self.simulated
    }

    /// Runs `work` as a task of this node. It goes on when the [`Task`] is dropped; after [`kill`](Self::kill) nothing starts.
    #[expect(
        clippy::disallowed_methods,
        reason = "the place where tasks are spawned"
    )]
    pub fn spawn<T: Send + 'static>(
        &self,
        name: impl Into<String>,
        work: impl Future<Output = T> + Send + 'static,
    ) -> Task<T> {
        let (tx, rx) = oneshot::channel();
        let mut tasks = lock(&self.tasks);
        if tasks.killed {
            return Task {
                done: rx,
                abort: None,
            };
        }
        let id = tasks.next;
        tasks.next += 1;
        let entry = Entry {
            id,
            tasks: self.tasks.clone(),
        };
        let simulated = self.simulated;
        let abort = tokio::spawn(async move {
            let entry = entry; // leaves the list when the task ends in any way
            let mut work = pin!(work);
            let done = poll_fn(|cx| match simulated && lock(&entry.tasks).holds(cx) {
                true => Poll::Pending,
                false => work.as_mut().poll(cx),
            });
            let _ = tx.send(done.await);
        })
        .abort_handle();
        tasks.live.insert(id, (name.into(), abort.clone()));
        Task {
            done: rx,
            abort: Some(abort),
        }
    }

    /// Runs `work` on a thread of its own, so that nothing else on this machine's runtimes can hold it up; in a simulation it is
    /// a task like others. Linux shows the first 15 bytes of `name`.
    pub fn thread<T: Send + 'static>(
        &self,
        name: impl Into<String>,
        work: impl Future<Output = T> + Send + 'static,
    ) -> Task<T> {
        let name = name.into();
        if self.simulated {
            return self.spawn(name, work);
        }
        let gone = || Task {
            done: oneshot::channel().1,
            abort: None,
        };
        let mut builder = tokio::runtime::Builder::new_current_thread();
        let Ok(runtime) = builder.enable_time().build().map(OwnRuntime::new) else {
            return gone();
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
            Err(_) => gone(),
        }
    }

    /// Runs blocking work without holding up others; in a simulation it runs at once, in place.
    ///
    /// # Errors
    /// [`Gone`] if it panicked.
    #[expect(
        clippy::disallowed_methods,
        reason = "the place where blocking work is handed over"
    )]
    pub async fn blocking<T: Send + 'static>(
        &self,
        work: impl FnOnce() -> T + Send + 'static,
    ) -> Result<T, Gone> {
        if self.simulated {
            return Ok(work());
        }
        tokio::task::spawn_blocking(work).await.map_err(|_| Gone)
    }

    /// Ends every task of this node where it stands, as a power cut would, and starts no other.
    pub fn kill(&self) {
        let live = {
            let mut tasks = lock(&self.tasks);
            tasks.killed = true;
            std::mem::take(&mut tasks.live)
        };
        for (_, abort) in live.into_values() {
            abort.abort();
        }
    }

    /// Holds every task of this node of a simulation where it stands, as SIGSTOP does with a process. Time goes on.
    pub fn freeze(&self) {
        debug_assert!(self.simulated, "only simulated nodes can be frozen");
        lock(&self.tasks).frozen = true;
    }

    /// Lets a frozen node go on.
    pub fn thaw(&self) {
        let held = {
            let mut tasks = lock(&self.tasks);
            tasks.frozen = false;
            std::mem::take(&mut tasks.held)
        };
        held.into_iter().for_each(Waker::wake);
    }

    /// The names of the tasks that still run, oldest first.
    pub fn stragglers(&self) -> Vec<String> {
        lock(&self.tasks)
            .live
            .values()
            .map(|(name, _)| name.clone())
            .collect()
    }
}

impl Tasks {
    /// Whether a task may not go on; it is woken when the node thaws.
    fn holds(&mut self, cx: &Context<'_>) -> bool {
        if self.frozen {
            self.held.push(cx.waker().clone());
        }
        self.frozen
    }
}

fn lock(tasks: &Mutex<Tasks>) -> MutexGuard<'_, Tasks> {
    tasks.lock().unwrap_or_else(PoisonError::into_inner)
}

/// A runtime that may be dropped anywhere, inside another one too.
struct OwnRuntime(Option<tokio::runtime::Runtime>);

impl OwnRuntime {
    fn new(runtime: tokio::runtime::Runtime) -> Self {
        Self(Some(runtime))
    }
    fn get(&self) -> &tokio::runtime::Runtime {
        self.0.as_ref().expect("taken only when dropped")
    }
}

impl Drop for OwnRuntime {
    fn drop(&mut self) {
        if let Some(runtime) = self.0.take() {
            runtime.shutdown_background();
        }
    }
}

struct Entry {
    id: u64,
    tasks: Arc<Mutex<Tasks>>,
}

impl Drop for Entry {
    fn drop(&mut self) {
        lock(&self.tasks).live.remove(&self.id);
    }
}

/// A spawned task: await it for its result, drop it to let it run on.
#[derive(Debug)]
#[must_use = "call detach() to let it run on its own"]
pub struct Task<T> {
    done: oneshot::Receiver<T>,
    abort: Option<AbortHandle>,
}

impl<T> Task<T> {
    /// Lets it run on; its result is lost.
    pub fn detach(self) {}

    /// Ends it at the await where it stands.
    pub fn abort(&self) {
        if let Some(a) = &self.abort {
            a.abort();
        }
    }
}

impl<T> Future for Task<T> {
    type Output = Result<T, Gone>;
    fn poll(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<Self::Output> {
        Pin::new(&mut self.done).poll(cx).map_err(|_| Gone)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test(start_paused = true)]
    async fn a_frozen_node_goes_on_where_it_stood() {
        let world = Env::simulated(1);
        let node = world.node("a", None);
        let inner = node.clone();
        let work = node.spawn("work", async move {
            inner.sleep(Duration::from_secs(5)).await;
            inner.now()
        });
        world.sleep(Duration::from_secs(1)).await;
        node.freeze();
        world.sleep(Duration::from_secs(59)).await;
        assert_eq!(node.stragglers(), ["work"]);
        node.thaw();
        assert_eq!(work.await, Ok(Mono(Duration::from_secs(60))));
    }

    #[tokio::test(start_paused = true)]
    async fn a_killed_node_runs_nothing_and_others_go_on() {
        let world = Env::simulated(1);
        let (a, b) = (world.node("a", None), world.node("b", None));
        let (ea, eb) = (a.clone(), b.clone());
        let ta = a.spawn("a", async move { ea.sleep(Duration::from_secs(5)).await });
        let tb = b.spawn("b", async move { eb.sleep(Duration::from_secs(5)).await });
        a.kill();
        assert_eq!(ta.await, Err(Gone));
        assert_eq!(tb.await, Ok(()));
        assert_eq!(a.spawn("late", async {}).await, Err(Gone));
        assert!(a.stragglers().is_empty() && b.stragglers().is_empty());
    }

    #[tokio::test]
    async fn a_thread_has_its_name_and_time_and_ends_with_its_node() {
        let env = Env::real();
        let inside = env.clone();
        let name = env.thread("worker", async move {
            inside.sleep(Duration::from_millis(1)).await;
            std::thread::current().name().map(str::to_owned)
        });
        assert_eq!(name.await, Ok(Some("worker".to_owned())));
        let forever = env.thread("forever", std::future::pending::<()>());
        env.kill();
        assert_eq!(forever.await, Err(Gone));
    }

    #[tokio::test(start_paused = true)]
    async fn a_time_limit_drops_the_work() {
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
}
