mod clients;
mod clock;
mod faults;
mod hosts;
mod watchers;

use super::{history::History, injected_bug::InjectedBug, network::SimulatedNetwork};
use clients::ClientView;
pub use faults::Fault;
use hosts::Host;
pub(super) use hosts::options;
use luthier_env::{Env, Rng, Task, first_panic, lock};
use luthier_store::Revision;
use std::{
    sync::{Arc, Mutex, MutexGuard},
    time::Duration,
};
use tokio::sync::Notify;

/// A simulated cluster with clients, watchers and [faults](Fault), determined by one seed.
///
/// Each fault is injected while operations are in flight, and may overlap later faults. Checkpoints
/// and compactions run throughout. After the last fault, every member must be a voter and serve
/// requests again, and every watcher must catch up.
///
/// ```
/// use luthier_store_raft::testing::{Simulation, check};
///
/// let history = Simulation::new(7).with_operations(200).run();
/// assert!(history.operations.len() >= 200 && check(&history).is_ok());
/// ```
#[derive(Clone, Debug)]
#[must_use]
pub struct Simulation {
    seed: u64,
    members: usize,
    faults: usize,
    injected_bug: Option<InjectedBug>,
}

/// Number of operations in a burst. One burst precedes each fault, and one follows it.
const BURST_OPERATIONS: usize = 25;
/// Virtual time without progress after which the cluster counts as stuck. No fault lasts this long.
const STALL_TIMEOUT: Duration = Duration::from_secs(300);

impl Simulation {
    /// Creates a simulation with three members, 1,000 operations and at least 20 faults.
    pub fn new(seed: u64) -> Self {
        Self {
            seed,
            members: 3,
            faults: 20,
            injected_bug: None,
        }
    }

    /// Creates a simulation like [`new`](Self::new), but with five members for every fourth seed.
    /// Sweeps use this.
    pub fn mixed(seed: u64) -> Self {
        Self::new(seed).with_members(if seed % 4 == 3 { 5 } else { 3 })
    }

    /// Sets the number of members, which must be at least two.
    pub fn with_members(mut self, count: usize) -> Self {
        self.members = count;
        self
    }

    /// Sets the minimum number of operations. One fault is injected per 50 operations.
    pub fn with_operations(mut self, count: usize) -> Self {
        self.faults = count.div_ceil(2 * BURST_OPERATIONS);
        self
    }

    /// Injects a bug into the store, to test that the checkers detect it.
    pub fn with_injected_bug(mut self, fault: InjectedBug) -> Self {
        self.injected_bug = Some(fault);
        self
    }

    /// Returns the number of members.
    pub fn members(&self) -> usize {
        self.members
    }

    /// Runs the simulation and returns its history. The first call extends the process's panic hook
    /// to detect panicking tasks.
    ///
    /// # Panics
    ///
    /// If called inside a tokio runtime, because it creates its own with paused time.
    pub fn run(&self) -> History {
        let runtime = tokio::runtime::Builder::new_current_thread()
            .enable_time()
            .start_paused(true)
            .build()
            .expect("a runtime without an I/O driver cannot fail to build");
        let sim = runtime.block_on(async { Sim::new(self) });
        let (ended, panic) = first_panic(|| runtime.block_on(sim.run()));
        let failures = [sim.network.violation(), panic, ended.err()];
        for failure in failures.into_iter().flatten() {
            sim.failed(failure);
        }
        std::mem::take(&mut sim.state().history)
    }
}

#[derive(Debug)]
struct Sim {
    env: Env,
    setup: Simulation,
    network: SimulatedNetwork,
    hosts: Vec<Mutex<Host>>,
    state: Mutex<State>,
    /// Notified when a member has opened its store.
    opened: Notify,
    /// Notified when an operation succeeds.
    served: Notify,
}

#[derive(Debug, Default)]
struct State {
    history: History,
    moment: u64,
    known: ClientView,
    /// The last revision that each watcher has seen.
    watched: Vec<Revision>,
    /// The clients, faults and restarts that must finish before the run ends.
    pending: Vec<Task<()>>,
    /// Whether faults are still being injected.
    injecting_faults: bool,
}

fn millis_below(rng: &mut Rng, limit: u64) -> Duration {
    Duration::from_millis(rng.below(limit))
}

impl Sim {
    fn new(setup: &Simulation) -> Arc<Self> {
        let env = Env::simulated(setup.seed);
        Arc::new(Self {
            hosts: (0..setup.members)
                .map(|i| Mutex::new(Host::new(&env, i)))
                .collect(),
            setup: setup.clone(),
            network: SimulatedNetwork::new(&env),
            env,
            state: Mutex::default(),
            opened: Notify::new(),
            served: Notify::new(),
        })
    }

    /// Runs all phases. An error names the phase that stalled.
    async fn run(self: &Arc<Self>) -> Result<(), String> {
        (0..self.hosts.len()).for_each(|i| self.start(i));
        self.wait_for("the cluster to form", self.all_vote())
            .await?;
        self.start_watchers();
        self.run_fault_phase().await;
        self.wait_for("clients and faults to end", self.drain())
            .await?;
        self.wait_for("all members to vote", self.all_vote())
            .await?;
        let last = self
            .wait_for("all members to serve", self.last_operations())
            .await?;
        let caught_up = async {
            while self.state().watched.iter().any(|seen| *seen < last) {
                self.env.sleep(Duration::from_millis(50)).await;
            }
        };
        self.wait_for("all watchers to catch up", caught_up).await
    }

    async fn wait_for<T>(&self, what: &str, work: impl Future<Output = T>) -> Result<T, String> {
        let done = self.env.timeout(STALL_TIMEOUT, work).await;
        done.map_err(|_| format!("timed out waiting for {what}"))
    }

    async fn run_fault_phase(self: &Arc<Self>) {
        let mut rng = self.env.rng("storm");
        self.state().injecting_faults = true;
        for _ in 0..self.setup.faults {
            self.burst(&mut rng);
            self.env.sleep(millis_below(&mut rng, 5)).await;
            self.inject(&mut rng);
            self.env.sleep(millis_below(&mut rng, 1000)).await;
            self.burst(&mut rng);
            // Usually let the cluster recover first, because a cluster that is always down tests
            // nothing.
            if rng.below(5) > 0 {
                let _ = self
                    .env
                    .timeout(Duration::from_secs(15), self.served.notified())
                    .await;
            }
            self.env.sleep(millis_below(&mut rng, 400)).await;
        }
        self.state().injecting_faults = false;
    }

    /// Spawns a task that must finish before the run ends.
    fn spawn(&self, name: &str, work: impl Future<Output = ()> + Send + 'static) {
        let task = self.env.spawn(name, work);
        self.state().pending.push(task);
    }

    fn later(self: &Arc<Self>, after: Duration, what: impl FnOnce(&Arc<Self>) + Send + 'static) {
        let sim = self.clone();
        self.spawn("later", async move {
            sim.env.sleep(after).await;
            what(&sim);
        });
    }

    async fn drain(&self) {
        let next = || self.state().pending.pop();
        while let Some(task) = next() {
            let _ = task.await; // the panic hook records a panic
        }
    }

    fn state(&self) -> MutexGuard<'_, State> {
        lock(&self.state)
    }

    /// Adds an event to the history at the next timestamp.
    fn record<T>(&self, add: impl FnOnce(&mut History, u64) -> T) -> T {
        let state = &mut *self.state();
        state.moment += 1;
        add(&mut state.history, state.moment)
    }

    fn note(&self, what: String) {
        let what = format!("{:.3?}: {what}", self.env.now().0);
        self.record(|history, at| history.notes.push((at, what)));
    }

    fn failed(&self, what: String) {
        self.record(|history, at| history.failures.push((at, what)));
    }
}
