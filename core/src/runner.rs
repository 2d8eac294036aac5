use crate::{
    ControlLoop, Ctx, Metrics, Next, Retry, Sources, error_chain, panic_message,
    queue::{End, Queue},
    sources::Trigger,
};
use futures::{
    FutureExt, StreamExt,
    future::BoxFuture,
    stream::{FuturesUnordered, SelectAll},
};
use luthier_env::{Cancel, Check, Env, HashMap, Impact, Task};
use std::{
    collections::BTreeMap,
    fmt::{self, Debug},
    panic::AssertUnwindSafe,
    sync::{
        Arc, Mutex, MutexGuard, PoisonError,
        atomic::{AtomicU64, Ordering},
    },
    time::Duration,
};
use tokio::sync::mpsc;

/// The health check under which failing keys are reported.
const CHECK: &str = "reconcile";

/// How one loop is run.
#[derive(Clone, Debug)]
#[non_exhaustive]
pub struct Options {
    /// Reconciles at the same time; at least 1. Default 4.
    pub workers: usize,
    /// The time one reconcile may take. Default 30 s.
    pub limit: Duration,
    /// First and longest wait after failures in a row. Default 5 ms and 30 s.
    pub backoff: (Duration, Duration),
}

impl Default for Options {
    fn default() -> Self {
        Self {
            workers: 4,
            limit: Duration::from_secs(30),
            backoff: (Duration::from_millis(5), Duration::from_secs(30)),
        }
    }
}

impl Options {
    /// Sets [`workers`](Self::workers).
    pub fn with_workers(self, workers: usize) -> Self {
        Self {
            workers: workers.max(1),
            ..self
        }
    }
    /// Sets [`limit`](Self::limit).
    pub fn with_limit(self, limit: Duration) -> Self {
        Self { limit, ..self }
    }
    /// Sets [`backoff`](Self::backoff).
    pub fn with_backoff(self, first: Duration, longest: Duration) -> Self {
        Self {
            backoff: (first, longest),
            ..self
        }
    }
}

/// How a reconcile ended.
#[derive(Clone, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub enum Outcome {
    /// It succeeded.
    Done,
    /// It returned this error.
    Error(String),
    /// It panicked with this message.
    Panic(String),
    /// It took longer than [`Options::limit`] and was dropped.
    TimeLimit,
}

/// One reconcile as an [`Observer`] sees it.
#[derive(Debug)]
#[non_exhaustive]
pub struct Reconciled<'a> {
    /// The loop.
    pub name: &'static str,
    /// The key.
    pub key: &'a dyn Debug,
    /// How it ended.
    pub outcome: &'a Outcome,
    /// How long it took.
    pub took: Duration,
}

/// Is told of every reconcile.
pub type Observer = Arc<dyn Fn(&Reconciled<'_>) + Send + Sync>;

/// What a runner leaves behind.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
#[non_exhaustive]
pub struct Report {
    /// The loops and services that had not ended by the deadline and were dropped.
    pub stragglers: Vec<String>,
}

/// Runs loops and services together until it is told to stop.
///
/// Shutdown goes in this order: no new reconcile starts; running ones and services end, or are dropped at the deadline; child tasks are dropped.
pub struct Runner {
    env: Env,
    loops: Vec<(&'static str, Start)>,
    services: Vec<(&'static str, Start)>,
    observer: Option<Observer>,
    metrics: Metrics,
    deadline: Duration,
}

type Start = Box<dyn FnOnce(Env, Cancel, Watching) -> BoxFuture<'static, ()> + Send>;

impl Debug for Runner {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_list()
            .entries(
                self.loops
                    .iter()
                    .chain(&self.services)
                    .map(|(name, _)| name),
            )
            .finish()
    }
}

impl Runner {
    /// A runner with nothing to run.
    pub fn new(env: Env) -> Self {
        let deadline = Duration::from_secs(10);
        Self {
            env,
            loops: vec![],
            services: vec![],
            observer: None,
            metrics: Metrics::default(),
            deadline,
        }
    }

    /// Adds a loop.
    pub fn add<L: ControlLoop>(&mut self, control: L, options: Options) -> &mut Self {
        let name = control.name();
        let start: Start = Box::new(move |env, cancel, watching| {
            Box::pin(run(control, options, env, cancel, watching))
        });
        self.loops.push((name, start));
        self
    }

    /// Adds something that runs beside the loops and ends soon after its [`Cancel`] says so: a server, an elector.
    pub fn service<F: Future<Output = ()> + Send + 'static>(
        &mut self,
        name: &'static str,
        start: impl FnOnce(Env, Cancel) -> F + Send + 'static,
    ) -> &mut Self {
        self.services.push((
            name,
            Box::new(move |env, cancel, _| Box::pin(start(env, cancel))),
        ));
        self
    }

    /// Tells `observer` of every reconcile.
    pub fn observe(&mut self, observer: Observer) -> &mut Self {
        self.observer = Some(observer);
        self
    }

    /// Counts into `metrics`, which may be shared with other runners.
    pub fn count_into(&mut self, metrics: Metrics) -> &mut Self {
        self.metrics = metrics;
        self
    }

    /// How long shutdown may take. Default 10 s.
    pub fn deadline(&mut self, deadline: Duration) -> &mut Self {
        self.deadline = deadline;
        self
    }

    /// Runs everything until `cancel`, then stops in order. Dropping the future drops all at once.
    pub fn run(self, cancel: Cancel) -> impl Future<Output = Report> + Send + 'static {
        let Self {
            env,
            loops,
            services,
            observer,
            metrics,
            deadline,
        } = self;
        async move {
            let watching = Watching { observer, metrics };
            // Services outlive the loops: these still need them while they end.
            let (stop_loops, stop_services) = (cancel.child(), Cancel::new());
            let start = |parts: Vec<(&'static str, Start)>,
                         cancel: &Cancel|
             -> Vec<(&'static str, Kept)> {
                let each = parts.into_iter();
                each.map(|(n, start)| {
                    (
                        n,
                        Kept(env.spawn(n, start(env.clone(), cancel.clone(), watching.clone()))),
                    )
                })
                .collect()
            };
            let services = start(services, &stop_services);
            let loops = start(loops, &stop_loops);
            cancel.cancelled().await;
            let until = env.now() + deadline;
            let mut stragglers = vec![];
            for (cancel, group) in [(stop_loops, loops), (stop_services, services)] {
                cancel.cancel();
                for (name, mut task) in group {
                    if env.timeout(until - env.now(), &mut task.0).await.is_err() {
                        stragglers.push(name.to_owned());
                    }
                }
            }
            Report { stragglers }
        }
    }
}

/// A task that ends with its owner.
#[derive(Debug)]
struct Kept(Task<()>);

impl Drop for Kept {
    fn drop(&mut self) {
        self.0.abort();
    }
}

#[derive(Clone)]
struct Watching {
    observer: Option<Observer>,
    metrics: Metrics,
}

/// Long work that belongs to keys. A child leaves the map when the loop hears of its end, so a slot with children is never given away.
#[derive(Debug)]
pub(crate) struct Children {
    tasks: Mutex<BTreeMap<(u32, String), (u64, Kept)>>,
    ended: mpsc::Sender<(u32, String, u64)>,
    started: AtomicU64,
}

impl Children {
    fn lock(&self) -> MutexGuard<'_, BTreeMap<(u32, String), (u64, Kept)>> {
        self.tasks.lock().unwrap_or_else(PoisonError::into_inner)
    }

    pub(crate) fn start(
        &self,
        cx: &Ctx,
        name: String,
        work: impl Future<Output = ()> + Send + 'static,
    ) -> bool {
        let mut tasks = self.lock();
        if tasks.contains_key(&(cx.slot, name.clone())) {
            return false;
        }
        let id = self.started.fetch_add(1, Ordering::Relaxed);
        let (ended, end) = (self.ended.clone(), (cx.slot, name.clone(), id));
        let task = cx.env.spawn(format!("{} {name}", cx.name), async move {
            if AssertUnwindSafe(work).catch_unwind().await.is_err() {
                tracing::error!(child = end.1, "child task panicked");
            }
            let _ = ended.send(end).await; // fails only when the loop is gone
        });
        tasks.insert((cx.slot, name), (id, Kept(task)));
        true
    }

    pub(crate) fn running(&self, slot: u32, name: &str) -> bool {
        self.lock().contains_key(&(slot, name.to_owned()))
    }

    pub(crate) fn stop(&self, slot: u32, name: &str) {
        self.lock().remove(&(slot, name.to_owned()));
    }

    /// Whether this end was news: a stopped child's is not.
    fn end(&self, slot: u32, name: String, id: u64) -> bool {
        let mut tasks = self.lock();
        let place = (slot, name);
        let news = tasks.get(&place).is_some_and(|(i, _)| *i == id);
        if news {
            tasks.remove(&place);
        }
        news
    }

    fn any(&self, slot: u32) -> bool {
        self.lock()
            .range((slot, String::new())..)
            .next()
            .is_some_and(|((s, _), _)| *s == slot)
    }
}

struct Running<L: ControlLoop> {
    control: Arc<L>,
    options: Options,
    env: Env,
    cancel: Cancel,
    watching: Watching,
    queue: Queue,
    slots: HashMap<L::Key, u32>,
    keys: Vec<Option<L::Key>>,
    free: Vec<u32>,
    children: Arc<Children>,
    /// The slots whose last reconcile failed.
    failing: BTreeMap<u32, Check>,
}

struct Ended {
    slot: u32,
    end: End,
    outcome: Outcome,
    took: Duration,
}

async fn run<L: ControlLoop>(
    control: L,
    options: Options,
    env: Env,
    cancel: Cancel,
    watching: Watching,
) {
    // Lists the check before anything has failed.
    let _listed = env.check(CHECK, control.name(), Impact::Advisory);
    let mut sources = Sources::new();
    control.sources(&mut sources);
    let mut unsynced = sources.unsynced;
    let mut triggers: SelectAll<_> = sources.streams.into_iter().collect();
    let (ended, mut children) = mpsc::channel(64);
    let mut me = Running {
        control: Arc::new(control),
        options,
        env,
        cancel,
        watching,
        queue: Queue::default(),
        slots: HashMap::default(),
        keys: vec![],
        free: vec![],
        failing: BTreeMap::new(),
        children: Arc::new(Children {
            tasks: Mutex::default(),
            ended,
            started: AtomicU64::new(0),
        }),
    };
    let mut jobs = FuturesUnordered::new();
    loop {
        let due = me.queue.due(me.env.now());
        while unsynced == 0 && jobs.len() < me.options.workers && !me.cancel.is_cancelled() {
            let Some((slot, failures)) = me.queue.pop() else {
                break;
            };
            jobs.push(me.job(slot, failures));
        }
        let timer = async {
            match due {
                Some(at) => me.env.sleep_until(at).await,
                None => std::future::pending().await,
            }
        };
        luthier_env::select! {
            () = me.cancel.cancelled() => break,
            Some(ended) = jobs.next(), if !jobs.is_empty() => me.end(ended),
            Some((slot, name, id)) = children.recv() => if me.children.end(slot, name, id) {
                me.queue.again(slot);
            },
            Some(trigger) = triggers.next(), if !triggers.is_empty() => match trigger {
                Trigger::Synced => unsynced = unsynced.saturating_sub(1),
                Trigger::Keys(keys) => keys.into_iter().for_each(|key| me.add(key)),
            },
            () = timer => {}
        }
    }
    while let Some(ended) = jobs.next().await {
        me.end(ended);
    }
}

impl<L: ControlLoop> Running<L> {
    fn add(&mut self, key: L::Key) {
        let priority = self.control.priority(&key);
        let slot = match self.slots.get(&key) {
            Some(slot) => *slot,
            None => {
                let slot = self.free.pop().unwrap_or_else(|| {
                    self.keys.push(None);
                    self.keys.len() as u32 - 1
                });
                self.keys[slot as usize] = Some(key.clone());
                self.slots.insert(key, slot);
                slot
            }
        };
        self.queue.add(slot, priority);
    }

    fn job(&self, slot: u32, attempt: u32) -> impl Future<Output = Ended> + Send + use<L> {
        let key = self.keys[slot as usize]
            .clone()
            .expect("what is queued has a key");
        let cx = Ctx {
            env: self.env.clone(),
            cancel: self.cancel.clone(),
            attempt,
            name: format!("{}/{key:?}/{attempt}", self.control.name()),
            slot,
            children: self.children.clone(),
        };
        let (control, limit, begun) = (self.control.clone(), self.options.limit, self.env.now());
        async move {
            let work = AssertUnwindSafe(control.reconcile(&cx, &key)).catch_unwind();
            let (end, outcome) = match cx.env.timeout(limit, work).await {
                Ok(Ok(Ok(Next::Done))) => (End::Done, Outcome::Done),
                Ok(Ok(Ok(Next::After(d)))) => (End::After(d), Outcome::Done),
                Ok(Ok(Err(e))) => {
                    let end = match control.on_error(&key, &e) {
                        Retry::Backoff => End::Backoff,
                        Retry::After(d) => End::RetryAfter(d),
                        Retry::Terminal => End::Terminal,
                    };
                    (end, Outcome::Error(error_chain(&e)))
                }
                Ok(Err(panic)) => (End::Backoff, Outcome::Panic(panic_message(&*panic))),
                Err(_) => (End::Backoff, Outcome::TimeLimit),
            };
            Ended {
                slot,
                end,
                outcome,
                took: cx.env.now() - begun,
            }
        }
    }

    fn end(
        &mut self,
        Ended {
            slot,
            end,
            outcome,
            took,
        }: Ended,
    ) {
        let key = self.keys[slot as usize]
            .clone()
            .expect("what ran has a key");
        let name = self.control.name();
        self.report(slot, &key, end, &outcome);
        let reconciled = Reconciled {
            name,
            key: &key,
            outcome: &outcome,
            took,
        };
        self.watching
            .metrics
            .record(&reconciled, self.queue.depth());
        if let Some(observer) = &self.watching.observer {
            observer(&reconciled);
        }
        let idle = self
            .queue
            .end(slot, end, self.env.now(), self.options.backoff);
        if idle && !self.children.any(slot) {
            self.slots.remove(&key);
            self.keys[slot as usize] = None;
            self.free.push(slot);
        }
    }

    /// Logs the outcome, and keeps the key's health check. One key must not fail the process, so
    /// the check is advisory.
    fn report(&mut self, slot: u32, key: &L::Key, end: End, outcome: &Outcome) {
        let name = self.control.name();
        let cause = match outcome {
            Outcome::Done => {
                tracing::trace!(name, ?key, "reconciled");
                if let Some(check) = self.failing.remove(&slot) {
                    check.passed();
                }
                return;
            }
            Outcome::Error(error) => format!("reconcile failed: {error}"),
            Outcome::Panic(message) => {
                tracing::error!(name, ?key, "reconcile panicked: {message}");
                format!("reconcile panicked: {message}")
            }
            Outcome::TimeLimit => {
                let limit = self.options.limit;
                format!("reconcile reached its time limit of {limit:?}")
            }
        };
        let subject = || format!("{name} {key:?}");
        let new = || self.env.check(CHECK, subject(), Impact::Advisory);
        if let End::Terminal = end {
            // No retry follows, and the slot may go to another key.
            self.failing.remove(&slot);
            return new().with_grace(Duration::ZERO).failed(cause);
        }
        let check = self.failing.entry(slot).or_insert_with(|| match outcome {
            Outcome::TimeLimit => new().with_grace(Duration::ZERO),
            _ => new(),
        });
        check.failed(cause);
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::{Cache, Shared};
    use async_trait::async_trait;
    use std::sync::atomic::AtomicUsize;

    #[derive(Debug, thiserror::Error)]
    #[error("{0}")]
    struct Oops(&'static str);

    /// Does what the value of its key says.
    struct Actor {
        orders: Arc<Shared<String, &'static str>>,
        done: Arc<Shared<String, u32>>,
        most: Arc<AtomicUsize>,
        busy: AtomicUsize,
    }

    #[async_trait]
    impl ControlLoop for Actor {
        type Key = String;
        type Error = Oops;
        fn name(&self) -> &'static str {
            "actor"
        }
        fn sources(&self, s: &mut Sources<String>) {
            s.keys(&*self.orders);
        }
        async fn reconcile(&self, cx: &Ctx, key: &String) -> Result<Next, Oops> {
            let busy = self.busy.fetch_add(1, Ordering::SeqCst) + 1;
            self.most.fetch_max(busy, Ordering::SeqCst);
            let order = self.orders.get(key).as_deref().copied().unwrap_or("gone");
            let result = match order {
                "panic" if cx.attempt == 0 => {
                    self.busy.fetch_sub(1, Ordering::SeqCst);
                    panic!("as told")
                }
                "fail" if cx.attempt < 3 => Err(Oops("as told")),
                "never" => Err(Oops("never")),
                "always" => Err(Oops("the cause")),
                "child" if self.done.get(key).is_none() => {
                    let (env, done, key) = (cx.env.clone(), self.done.clone(), key.clone());
                    cx.child("long", async move {
                        env.sleep(Duration::from_secs(100)).await;
                        done.put(key, 0);
                    });
                    self.busy.fetch_sub(1, Ordering::SeqCst);
                    return Ok(Next::Done);
                }
                "slow" => {
                    cx.env.sleep(Duration::from_secs(1)).await;
                    Ok(Next::Done)
                }
                _ => Ok(Next::Done),
            };
            self.busy.fetch_sub(1, Ordering::SeqCst);
            if result.is_ok() {
                let n = self.done.get(key).map_or(0, |n| *n);
                self.done.put(key.clone(), n + 1);
            }
            result
        }
        fn on_error(&self, _: &String, e: &Oops) -> Retry {
            if e.0 == "never" {
                Retry::Terminal
            } else {
                Retry::Backoff
            }
        }
    }

    struct Stage {
        env: Env,
        stop: Cancel,
        orders: Arc<Shared<String, &'static str>>,
        done: Arc<Shared<String, u32>>,
        most: Arc<AtomicUsize>,
        metrics: Metrics,
        end: Task<Report>,
    }

    fn stage() -> Stage {
        let (env, stop, metrics) = (Env::simulated(1), Cancel::new(), Metrics::default());
        let (orders, done, most) = (
            Arc::new(Shared::synced()),
            Arc::new(Shared::synced()),
            Arc::default(),
        );
        let mut runner = Runner::new(env.clone());
        let actor = Actor {
            orders: orders.clone(),
            done: done.clone(),
            most: Arc::clone(&most),
            busy: AtomicUsize::new(0),
        };
        runner
            .add(actor, Options::default())
            .count_into(metrics.clone());
        let end = env.spawn("runner", runner.run(stop.clone()));
        Stage {
            env,
            stop,
            orders,
            done,
            most,
            metrics,
            end,
        }
    }

    #[tokio::test(start_paused = true)]
    async fn panics_and_errors_are_retried_and_counted() {
        let s = stage();
        for order in ["panic", "fail", "never"] {
            s.orders.put(order.to_owned(), order);
        }
        s.env.sleep(Duration::from_secs(1)).await;
        assert_eq!(s.done.get(&"panic".to_owned()).as_deref(), Some(&1));
        assert_eq!(s.done.get(&"fail".to_owned()).as_deref(), Some(&1));
        assert!(s.done.get(&"never".to_owned()).is_none());
        let m = &s.metrics.snapshot()["actor"];
        assert_eq!((m.done, m.errors, m.panics), (2, 4, 1));
        assert!(
            s.metrics
                .to_string()
                .contains("luthier_reconcile_total{loop=\"actor\",result=\"panic\"} 1")
        );
    }

    #[tokio::test(start_paused = true)]
    async fn key_that_keeps_failing_fails_only_the_reconcile_check_until_it_succeeds() {
        let s = stage();
        s.orders.put("k".to_owned(), "always");
        s.env.sleep(Duration::from_secs(6)).await;
        let health = s.env.health();
        let expected = r#"actor "k": reconcile failed: the cause"#;
        assert_eq!(health.failure(CHECK).as_deref(), Some(expected));
        assert_eq!(health.respond("/healthz", "", false).unwrap().0, 200);
        s.orders.remove(&"k".to_owned());
        s.env.sleep(Duration::from_secs(30)).await;
        assert_eq!(health.failure(CHECK), None);
    }

    #[tokio::test(start_paused = true)]
    async fn a_child_outlives_the_reconcile_and_its_end_queues_the_key() {
        let s = stage();
        s.orders.put("k".to_owned(), "child");
        s.env.sleep(Duration::from_secs(99)).await;
        assert!(s.done.get(&"k".to_owned()).is_none());
        s.env.sleep(Duration::from_secs(2)).await;
        assert_eq!(s.done.get(&"k".to_owned()).as_deref(), Some(&1));
    }

    #[tokio::test(start_paused = true)]
    async fn no_more_workers_than_allowed_and_shutdown_waits_for_them() {
        let s = stage();
        for i in 0..20 {
            s.orders.put(i.to_string(), "slow");
        }
        s.env.sleep(Duration::from_millis(500)).await;
        s.stop.cancel();
        assert_eq!(s.end.await.expect("ends"), Report::default());
        assert_eq!(s.done.list().len(), 4);
        assert_eq!(s.most.load(Ordering::SeqCst), 4);
        assert!(s.env.stragglers().is_empty());
    }
}
