mod clients;
mod clock;
mod faults;
mod hosts;
mod watchers;

use super::{history::History, network::SimulatedNetwork, planted::InjectedBug};
use clients::Knowledge;
pub use faults::Fault;
use hosts::Host;
pub(super) use hosts::options;
use luthier_env::{Env, Rng, Task, first_panic};
use luthier_store::Revision;
use std::{
    sync::{Arc, Mutex, MutexGuard, PoisonError},
    time::Duration,
};
use tokio::sync::Notify;

/// A cluster with clients, watchers and [faults](Fault), all from one seed.
///
/// Each fault strikes while operations are in flight, and may last beyond the next ones. All the while logs become checkpoints and
/// history is compacted. After the last fault every member has to vote and answer again, and every watcher has to catch up.
#[derive(Clone, Debug)]
#[must_use]
pub struct Simulation {
    seed: u64,
    members: usize,
    faults: usize,
    planted: Option<InjectedBug>,
}

/// Operations that begin together. One burst comes before each fault, and one after.
const BURST: usize = 25;
/// A cluster that makes no progress for so long, in virtual time, is stuck: no fault lasts that long.
const STUCK: Duration = Duration::from_secs(300);

impl Simulation {
    /// Three members, 1,000 operations, at least 20 faults.
    pub fn new(seed: u64) -> Self {
        Self {
            seed,
            members: 3,
            faults: 20,
            planted: None,
        }
    }

    /// As [`new`](Self::new), but with five members for every fourth seed: what a sweep runs.
    pub fn mixed(seed: u64) -> Self {
        Self::new(seed).with_members(if seed % 4 == 3 { 5 } else { 3 })
    }

    /// With so many members, at least two.
    pub fn with_members(mut self, count: usize) -> Self {
        self.members = count;
        self
    }

    /// With at least so many operations, and a fault for each 50 of them.
    pub fn with_operations(mut self, count: usize) -> Self {
        self.faults = count.div_ceil(2 * BURST);
        self
    }

    /// With a fault in the store itself, to see whether the checkers notice.
    pub fn with_injected_bug(mut self, fault: InjectedBug) -> Self {
        self.planted = Some(fault);
        self
    }

    /// How many members it has.
    pub fn members(&self) -> usize {
        self.members
    }

    /// Runs it to its end, and gives what the clients saw. To notice tasks that panic, the first call adds to the process's panic hook.
    ///
    /// # Panics
    /// Inside a tokio runtime: it has its own, as no time passes there.
    pub fn run(&self) -> History {
        let runtime = tokio::runtime::Builder::new_current_thread()
            .enable_time()
            .start_paused(true)
            .build()
            .expect("a runtime without a driver for the network needs nothing of the machine");
        let world = runtime.block_on(async { World::new(self) });
        let (ended, panic) = first_panic(|| runtime.block_on(world.run()));
        let failures = [world.network.violation(), panic, ended.err()];
        for failure in failures.into_iter().flatten() {
            world.failed(failure);
        }
        std::mem::take(&mut world.state().history)
    }
}

#[derive(Debug)]
struct World {
    env: Env,
    setup: Simulation,
    network: SimulatedNetwork,
    hosts: Vec<Mutex<Host>>,
    state: Mutex<State>,
    /// A member has opened its store.
    opened: Notify,
    /// An operation has succeeded.
    served: Notify,
}

#[derive(Debug, Default)]
struct State {
    history: History,
    moment: u64,
    known: Knowledge,
    /// How far each watcher has seen.
    watched: Vec<Revision>,
    /// Clients, faults and restarts that the run has to wait for.
    pending: Vec<Task<()>>,
    /// Faults are being injected.
    stormy: bool,
}

fn lock<T>(m: &Mutex<T>) -> MutexGuard<'_, T> {
    m.lock().unwrap_or_else(PoisonError::into_inner)
}

fn millis_below(chance: &mut Rng, limit: u64) -> Duration {
    Duration::from_millis(chance.below(limit))
}

impl World {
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

    /// An error says where it got stuck.
    async fn run(self: &Arc<Self>) -> Result<(), String> {
        (0..self.hosts.len()).for_each(|i| self.start(i));
        self.expect("the cluster to form", self.all_vote()).await?;
        self.start_watchers();
        self.storm().await;
        self.expect("clients and faults to end", self.drain())
            .await?;
        self.expect("all members to vote", self.all_vote()).await?;
        let last = self
            .expect("all members to serve", self.last_operations())
            .await?;
        let caught_up = async {
            while self.state().watched.iter().any(|seen| *seen < last) {
                self.env.sleep(Duration::from_millis(50)).await;
            }
        };
        self.expect("all watchers to catch up", caught_up).await
    }

    async fn expect<T>(&self, what: &str, work: impl Future<Output = T>) -> Result<T, String> {
        let done = self.env.timeout(STUCK, work).await;
        done.map_err(|_| format!("waited in vain for {what}"))
    }

    async fn storm(self: &Arc<Self>) {
        let mut chance = self.env.rng("storm");
        self.state().stormy = true;
        for _ in 0..self.setup.faults {
            self.burst(&mut chance);
            self.env.sleep(millis_below(&mut chance, 5)).await;
            self.inject(&mut chance);
            self.env.sleep(millis_below(&mut chance, 1000)).await;
            self.burst(&mut chance);
            // Mostly the cluster gets back on its feet first: one that is always down shows nothing.
            if chance.below(5) > 0 {
                let _ = self
                    .env
                    .timeout(Duration::from_secs(15), self.served.notified())
                    .await;
            }
            self.env.sleep(millis_below(&mut chance, 400)).await;
        }
        self.state().stormy = false;
    }

    /// Runs work that has to end before the run does.
    fn spawn(&self, name: &str, work: impl Future<Output = ()> + Send + 'static) {
        let task = self.env.spawn(name, work);
        self.state().pending.push(task);
    }

    fn later(self: &Arc<Self>, after: Duration, what: impl FnOnce(&Arc<Self>) + Send + 'static) {
        let world = self.clone();
        self.spawn("later", async move {
            world.env.sleep(after).await;
            what(&world);
        });
    }

    async fn drain(&self) {
        let next = || self.state().pending.pop();
        while let Some(task) = next() {
            let _ = task.await; // the hook has seen a panic
        }
    }

    fn state(&self) -> MutexGuard<'_, State> {
        lock(&self.state)
    }

    /// Adds to the history, at the next moment.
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
