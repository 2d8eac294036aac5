//! The control loop around a scheduler: it applies changes, decides, and writes the bindings.

mod affinity;
#[cfg(all(feature = "fleet", feature = "simulated", feature = "testing"))]
pub(crate) mod audit;
mod backlog;
mod changes;
mod demand;
mod fault;
mod message;
mod notes;
mod overtaking;
mod planner;
mod queues;
mod rooms;
#[cfg(test)]
mod tests;

pub(crate) use changes::Changes;
pub(crate) use demand::{Demand, GangDemand, SeatGang, Supervisor};
pub(crate) use fault::Fault;
pub(crate) use planner::Restraint;
#[cfg(feature = "fleet")]
pub(crate) use {
    affinity::{EARLIER_RELEASE, HOSTNAME},
    queues::{QueueRule, QueueRules},
    rooms::cover,
};

use super::{Mirror, Record};
use async_trait::async_trait;
use futures::{
    FutureExt, StreamExt,
    future::{BoxFuture, Shared, join, join_all},
    stream::BoxStream,
};
use luthier_core::{Cache, ControlLoop, CounterFamily, Ctx, Delta, MetricRecorder, Next, Sources};
use luthier_env::{Check, Env, Impact, MonotonicTime, TimeSlice, error_chain, lock};
use luthier_sched::{NodeInfo, PodInfo, Scheduler};
use luthier_store::{
    Compare, CompareOp, CompareTarget, Error, ErrorKind, KeyRange, Result, Revision, Txn,
};
use notes::Notes;
use planner::{Planner, Write};
use serde::Serialize;
use std::{collections::BTreeMap, fmt, sync::Mutex, time::Duration};
use tokio::task::yield_now;

/// The time for which the loop computes before other tasks get a turn, such as that which renews
/// its term. On a busy server the next slice comes only after thousands of tasks.
const TIME_SLICE: Duration = Duration::from_millis(200);
/// The gate with which a [`Supervisor`] holds a workload back whose message is its own to write.
pub(crate) const SUPERVISOR_GATE: &str = "earlier-run";
pub(crate) const DECISIONS: CounterFamily<1> = CounterFamily::new(
    "luthier_fleet_decisions_total",
    "Decisions of the server as the leader",
    ["decision"],
);

/// A stored unit of work that a [`SchedulingLoop`] binds to a host.
pub trait Workload: Clone + Serialize + Send + Sync + 'static {
    /// Adds the workload's requests, priority and constraints to `pod`, which has its name.
    fn describe(&self, pod: PodInfo) -> PodInfo;

    /// Returns the name of the host that the workload is bound to.
    fn host(&self) -> Option<&str>;

    /// Binds the workload to a host, or with `None` makes it pending again. Reset here any status
    /// that belongs to the previous host or to the wait.
    fn set_host(&mut self, host: Option<String>);

    /// Returns whether the workload has ended for good. It then takes no room, and is not moved.
    fn is_finished(&self) -> bool {
        false
    }

    /// Records why no host fits, for users to read. The loop stores the workload if this changes
    /// it, and keeps a reason for as long as it is true. The default records nothing.
    fn set_unschedulable(&mut self, _reason: &str) {}
}

/// A stored machine on which a [`SchedulingLoop`] places workloads.
pub trait Host: Send + Sync + 'static {
    /// Adds the host's capacity, labels and taints to `node`, which has its name.
    fn describe(&self, node: NodeInfo) -> NodeInfo;
}

/// The settings of a supervised loop.
#[cfg(feature = "fleet")]
#[derive(Clone)]
pub(crate) struct Rules {
    /// The age from which a workload may reserve room.
    pub(crate) overtaking_limit: Duration,
    pub(crate) queues: QueueRules,
}

/// A [`ControlLoop`] that binds workloads to hosts with a [`Scheduler`].
///
/// ```
/// use luthier_core::{Options, Runner};
/// use luthier_env::{Cancel, Env};
/// use luthier_orchestrator::{Host, Mirror, SchedulingLoop, Workload};
/// use luthier_sched::{FirstFit, NodeInfo, PodInfo, Resources};
/// use luthier_store::MemoryStore;
///
/// #[derive(Clone, serde::Serialize, serde::Deserialize)]
/// struct Job { cpu: i64, host: Option<String> }
///
/// impl Workload for Job {
///     fn describe(&self, pod: PodInfo) -> PodInfo {
///         pod.with_requests(Resources::new(self.cpu, 0))
///     }
///     fn host(&self) -> Option<&str> { self.host.as_deref() }
///     fn set_host(&mut self, host: Option<String>) { self.host = host }
/// }
///
/// #[derive(serde::Serialize, serde::Deserialize)]
/// struct Machine { cpu: i64 }
///
/// impl Host for Machine {
///     fn describe(&self, node: NodeInfo) -> NodeInfo {
///         node.with_allocatable(Resources::new(self.cpu, 0))
///     }
/// }
///
/// # tokio::runtime::Builder::new_current_thread().enable_time()
/// #     .start_paused(true).build().unwrap().block_on(async {
/// let env = Env::simulated(1);
/// let store = std::sync::Arc::new(MemoryStore::new(&env));
/// let jobs = Mirror::start(&env, store.clone(), "jobs/");
/// let hosts = Mirror::start(&env, store, "hosts/");
/// let mut runner = Runner::new(env.clone());
/// runner.add(SchedulingLoop::new(FirstFit, jobs.clone(), hosts.clone()), Options::default());
/// env.spawn("loops", runner.run(Cancel::new())).detach();
///
/// hosts.create("h1", &Machine { cpu: 1_000 }).await?;
/// jobs.create("a", &Job { cpu: 500, host: None }).await?;
/// jobs.until(|jobs| jobs[0].host() == Some("h1")).await;
/// # Ok::<_, luthier_store::Error>(()) }).unwrap();
/// ```
///
/// # Expected flow
/// With several masters, create a new loop and scheduler for each term of leadership, and give it
/// [fenced](Mirror::fenced) workloads. It first [refreshes](Mirror::refresh) both mirrors, so it
/// accounts for every binding of the previous leader.
///
/// # Guarantees
/// - Workloads are tried by priority and then in the order of their creation, under any leader. One
///   that fits nowhere keeps its place, and is tried again when a change may help.
/// - A binding is applied only if the workload is unchanged and the host still exists.
/// - A failed binding is released and retried after a backoff. One whose outcome is unknown keeps
///   its room, and is repeated until the outcome is known.
/// - A workload whose host was deleted becomes pending again.
/// - A preemption makes the victims pending and binds the preemptor, in one transaction.
/// - A scheduler that panics or makes an invalid decision affects only that workload, which fails
///   the health check `binding`. So does a panic of [`Workload::describe`]. If that workload is
///   bound and its requests were never known, it takes all CPU and memory of its host.
/// - Writes keep the fields that `W` does not know, as [`Mirror::update`] does.
///
/// # Assumptions
/// Both mirrors are of the same store, and no other loop schedules these workloads.
///
/// # Caveats
/// - A host sees a preemptor together with its victims' removal, and must stop them first if they
///   cannot overlap. [`without_preemption`](luthier_sched::Framework::without_preemption) and
///   [`with_never_preempt`](PodInfo::with_never_preempt) turn preemption off.
/// - Of many waiting workloads that differ only in name and requests, a change retries the first
///   few, and those for which a host has room. The rest follow at 1,024 in 10 s, which delays a
///   scheduler that overcommits or decides by name. Beyond 32 kinds of waiting workloads, that also
///   holds for decisions by their labels, annotations, images or priorities.
/// - A change costs an attempt for each distinct set of constraints that waits. Selectors are the
///   exception: beyond 32 for a host, its room is offered only to workloads that select it and fit
///   there, and the others follow like the rest above.
/// - No room is kept for a waiting workload, so a steady supply of smaller ones can overtake it.
/// - Workloads are placed one by one, not in gangs. A decision that asks an extender is refused,
///   and fails the check `binding`.
pub struct SchedulingLoop<W, H> {
    workloads: Mirror<W>,
    hosts: Mirror<H>,
    state: Mutex<State<W, H>>,
    metrics: MetricRecorder,
}

struct State<W, H> {
    planner: Planner<W>,
    workload_changes: Changes<Delta<Record<W>>>,
    host_changes: BoxStream<'static, Delta<Record<H>>>,
    restraint_changes: Changes<Delta<Restraint>>,
    /// Whether the mirrors may lack bindings that the planner does not account for.
    stale: bool,
    /// Whether the notes of the last leader have yet to be read.
    lacks_notes: bool,
    /// The refresh that is under way. It may take longer than one reconcile is allowed to.
    refresh: Option<Shared<BoxFuture<'static, ()>>>,
    /// The writes without a known outcome. They are kept here because a reconcile may be dropped.
    unsettled: Vec<Unsettled<W>>,
    /// A check for each workload whose last attempt ended in an error.
    failing: BTreeMap<String, Check>,
}

#[derive(PartialEq)]
enum Progress {
    /// There was nothing to decide.
    Idle,
    Interrupted,
    Planned,
}

struct Unsettled<W> {
    write: Write<W>,
    txn: Txn,
    /// The number of times that `txn` was sent.
    sent: u32,
}

impl<W: Workload, H: Host> SchedulingLoop<W, H> {
    /// Creates a loop that places `workloads` on `hosts`.
    pub fn new(scheduler: impl Scheduler, workloads: Mirror<W>, hosts: Mirror<H>) -> Self {
        // The subscription to hosts precedes that of `sources`, so a change is in it before it
        // triggers a reconcile.
        let state = State {
            planner: Planner::new(Box::new(scheduler)),
            workload_changes: Changes::new(workloads.subscribe()),
            host_changes: hosts.subscribe(),
            restraint_changes: Changes::new(futures::stream::pending().boxed()),
            stale: true,
            lacks_notes: false,
            refresh: None,
            unsettled: vec![],
            failing: BTreeMap::new(),
        };
        Self {
            workloads,
            hosts,
            state: Mutex::new(state),
            metrics: MetricRecorder::default(),
        }
    }

    /// Schedules workloads whose runs are tracked until they have stopped. A preemptor is then bound
    /// only after its victims have, and the caller unbinds the workloads of missing hosts.
    #[cfg(feature = "fleet")]
    pub(crate) fn supervised(
        self,
        supervisor: Supervisor<W>,
        seat: SeatGang<W>,
        rules: Rules,
    ) -> Self {
        {
            let mut state = lock(&self.state);
            state.planner.supervisor = Some(supervisor);
            state.planner.seat_gang = seat;
            state.planner.overtaking.limit = rules.overtaking_limit;
            state.planner.set_queues(rules.queues);
            state.lacks_notes = true;
        }
        self
    }

    /// Obeys `restraints`, which it reads after the changes of workloads and before each plan.
    #[cfg(feature = "fleet")]
    pub(crate) fn restrained(self, restraints: BoxStream<'static, Delta<Restraint>>) -> Self {
        lock(&self.state).restraint_changes = Changes::new(restraints);
        self
    }

    /// Counts its [`DECISIONS`] in `metrics`.
    #[cfg(feature = "fleet")]
    pub(crate) fn counting(self, metrics: MetricRecorder) -> Self {
        Self { metrics, ..self }
    }

    async fn refresh(&self) {
        let workloads = self.workloads.clone();
        let hosts = self.hosts.clone();
        let both = async move {
            // Hosts come second, so that every binding finds its host.
            workloads.refresh().await;
            hosts.refresh().await;
        };
        let refresh = lock(&self.state)
            .refresh
            .get_or_insert_with(|| both.boxed().shared())
            .clone();
        refresh.await;

        let mut state = lock(&self.state);
        state.refresh = None;
        state.stale = false;
    }

    async fn load_notes(&self, env: &Env) -> Result<()> {
        let notes = Notes::load(&*self.workloads.store).await?;
        let mut state = lock(&self.state);
        state.planner.resume(env.now(), notes);
        state.lacks_notes = false;
        Ok(())
    }

    /// Stores changed notes. Scheduling goes on after a failure, since only a successor needs them.
    async fn save_notes(&self, env: &Env) {
        let Some(txn) = lock(&self.state).planner.begin_save(env.now()) else {
            return;
        };
        match self.workloads.store.txn(txn).await {
            Ok(_) => lock(&self.state).planner.unsaved.saved(),
            Err(error) => {
                let cause = error_chain(&error);
                tracing::warn!(%cause, "cannot store the scheduler's state for the next leader");
            }
        }
    }

    /// Turns the decisions of one time slice into unsettled writes.
    fn plan(&self, env: &Env, now: MonotonicTime) -> Progress {
        let state = &mut *lock(&self.state);
        let slice = TimeSlice::start(env);
        let is_time_up = || slice.is_over(env, TIME_SLICE);
        let Some(plan) = state.planner.plan(now, state.unsettled.len(), is_time_up) else {
            return Progress::Idle;
        };

        for name in plan.refused {
            state.failing.remove(&name);
        }
        for (name, cause) in plan.errors {
            state.report(env, &name, &cause.to_string());
        }
        for write in plan.writes {
            match self.txn(&write) {
                Ok(txn) => state.unsettled.push(Unsettled {
                    write,
                    txn,
                    sent: 0,
                }),
                Err(error) => state.fail(env, &write, &error_chain(&error)),
            }
        }
        if plan.is_interrupted {
            Progress::Interrupted
        } else {
            Progress::Planned
        }
    }

    fn txn(&self, write: &Write<W>) -> Result<Txn> {
        let mut txn = Txn::new();
        if let Some((name, created)) = &write.host {
            let key = KeyRange::one(self.hosts.key(name));
            let created = CompareTarget::Created(*created);
            txn = txn.when(Compare::new(key, CompareOp::Equal, created));
        }
        for (seen, value) in &write.updates {
            txn = txn
                .when(seen.unchanged())
                .then(self.workloads.updating(seen, value)?);
        }
        Ok(txn)
    }

    /// Sends the unsettled writes, and waits until the mirror shows those that were applied.
    ///
    /// # Errors
    /// Fails if the outcome of a write is still unknown.
    async fn settle(&self, env: &Env) -> Result<()> {
        let txns: Vec<_> = {
            let mut state = lock(&self.state);
            state
                .unsettled
                .iter_mut()
                .for_each(|u| u.sent = u.sent.saturating_add(1));
            state.unsettled.iter().map(|u| u.txn.clone()).collect()
        };
        let results = join_all(txns.into_iter().map(|txn| self.workloads.store.txn(txn))).await;

        let mut unknown = Ok(());
        let mut latest = Revision::default();
        let was_stale = {
            let state = &mut *lock(&self.state);
            for (unsettled, result) in std::mem::take(&mut state.unsettled)
                .into_iter()
                .zip(results)
            {
                let write = &unsettled.write;
                let repeated = unsettled.sent > 1;
                match result {
                    Ok(response) if response.succeeded => {
                        latest = latest.max(response.revision);
                        state.planner.applied(write);
                        if write.host.is_some() {
                            state.failing.remove(write.name());
                        }
                        log(write, &self.metrics);
                    }
                    Ok(_) => {
                        // The conflict may be with an earlier attempt of this write.
                        state.stale |= repeated;
                        state.fail(
                            env,
                            write,
                            "the workload or its host differs from the mirror",
                        );
                    }
                    Err(error) if may_be_applied(&error, repeated) => {
                        state.unsettled.push(unsettled);
                        unknown = Err(error);
                    }
                    Err(error) => state.fail(env, write, &error_chain(&error)),
                }
            }
            // The wait below may be dropped.
            std::mem::replace(&mut state.stale, true)
        };
        if self.workloads.shows(latest).await {
            lock(&self.state).stale = was_stale;
        }
        unknown
    }
}

fn log<W: Workload>(write: &Write<W>, metrics: &MetricRecorder) {
    for (seen, value) in &write.updates {
        let workload = seen.name();
        let decision = match (seen.host(), value.host()) {
            (None, Some(host)) => {
                tracing::info!(workload, host, "bound to the scheduler's choice");
                "bound"
            }
            // Its message has changed, or it has got the room for an update.
            (Some(from), Some(host)) if from == host => continue,
            (Some(from), Some(host)) => {
                tracing::info!(workload, from, host, "moved after failed starts");
                "moved"
            }
            (Some(host), None) if workload == write.name() => {
                tracing::warn!(workload, host, "unbound from a missing host");
                "unbound"
            }
            (Some(host), None) => {
                tracing::info!(workload, host, by = write.name(), "preempted");
                "preempted"
            }
            (None, None) => continue,
        };
        metrics.add(&DECISIONS, [decision], 1);
    }
}

/// Returns whether a write that failed with `error` was perhaps applied, or may yet be.
fn may_be_applied(error: &Error, repeated: bool) -> bool {
    match error.kind() {
        ErrorKind::Indeterminate => true,
        // An earlier attempt would have been rejected too.
        ErrorKind::Invalid | ErrorKind::TooLarge | ErrorKind::Unsupported => false,
        _ => repeated,
    }
}

impl<W: Workload, H: Host> State<W, H> {
    /// Applies the changes of the mirrors for one time slice. Returns whether none is left.
    fn catch_up(&mut self, env: &Env) -> bool {
        let now = env.now();
        let mut has_host_changed = false;
        while let Some(Some(delta)) = self.host_changes.next().now_or_never() {
            self.planner.host_changed(now, delta);
            has_host_changed = true;
        }
        if has_host_changed {
            self.failing.retain(|name, _| self.planner.needs_host(name));
        }

        let slice = TimeSlice::start(env);
        while let Some(delta) = self.workload_changes.pop() {
            let (Delta::Upsert { new: record, .. } | Delta::Delete(record)) = &delta else {
                continue;
            };
            let record = record.clone();
            self.planner.workload_changed(now, delta);
            if self.failing.contains_key(record.name()) && !self.planner.needs_host(record.name()) {
                self.failing.remove(record.name());
            }
            if slice.is_over(env, TIME_SLICE) {
                return false;
            }
        }

        // These come last, since the failure that has queued a workload may also close its host.
        while let Some(delta) = self.restraint_changes.pop() {
            self.planner.restraint_changed(delta);
        }
        true
    }

    fn fail(&mut self, env: &Env, write: &Write<W>, cause: &str) {
        self.planner.failed(env.now(), write);
        self.report(env, write.name(), cause);
    }

    fn report(&mut self, env: &Env, name: &str, cause: &str) {
        let check = self.failing.entry(name.to_owned());
        check
            .or_insert_with(|| env.check("binding", name, Impact::Advisory))
            .failed(cause);
    }
}

#[async_trait]
impl<W: Workload, H: Host> ControlLoop for SchedulingLoop<W, H> {
    type Key = ();
    type Error = Error;

    fn name(&self) -> &'static str {
        "scheduler"
    }

    fn sources(&self, sources: &mut Sources<()>) {
        let state = lock(&self.state);
        sources
            .once(())
            .stream(state.workload_changes.triggers())
            .stream(state.restraint_changes.triggers())
            .watch(&self.hosts, |_| vec![()]);
    }

    async fn reconcile(&self, cx: &Ctx, (): &()) -> Result<Next> {
        if !lock(&self.state).unsettled.is_empty() {
            self.settle(&cx.env).await?;
        }
        if lock(&self.state).lacks_notes {
            self.load_notes(&cx.env).await?;
        }
        if lock(&self.state).stale {
            self.refresh().await;
        }
        while !lock(&self.state).catch_up(&cx.env) {
            yield_now().await;
        }
        lock(&self.state).planner.caught_up(cx.env.now());

        let now = cx.env.now();
        let mut progress = self.plan(&cx.env, now);
        if progress != Progress::Idle {
            while progress == Progress::Interrupted {
                yield_now().await;
                progress = self.plan(&cx.env, now);
            }
            // Sent together, the notes and the writes of the plan can share a commit.
            let ((), settled) = join(self.save_notes(&cx.env), self.settle(&cx.env)).await;
            settled?;
            return Ok(Next::After(Duration::ZERO));
        }
        self.save_notes(&cx.env).await;
        let idle = lock(&self.state).planner.idle(cx.env.now());
        Ok(idle.map_or(Next::Done, Next::After))
    }
}

impl<W, H> fmt::Debug for SchedulingLoop<W, H> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "SchedulingLoop({:?}, {:?})", self.workloads, self.hosts)
    }
}
