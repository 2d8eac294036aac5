//! A user's fleet in the simulator, under seeded faults.

pub(in crate::fleet) mod checked;
mod deployment;
mod history;
pub(in crate::fleet) mod ledger;
pub(in crate::fleet) mod model;
pub(in crate::fleet) mod settings;
mod settling;

use crate::fleet::{Agent, Client, Driver, Machine, ServerBuilder, Spec, Work};
use history::History;
use luthier_env::{Env, Rng, lock};
use luthier_sched::{Resources, Scheduler};
use luthier_sim::Failure;
use model::{Behaviour, ModelDriver};
use settings::{Settings, Version};
use std::{
    fmt,
    sync::{Arc, Mutex},
    time::Duration,
};

/// The virtual time that a seed gets for each round, and for its checks.
const ROUND_TIME_LIMIT: Duration = Duration::from_secs(1800);

/// A test of a whole fleet in virtual time, under faults that a seed determines.
///
/// ```
/// use luthier_orchestrator::fleet::{Client, Spec, State, testing::Simulation};
/// use luthier_sched::{PodInfo, Resources};
/// use std::time::Duration;
///
/// #[derive(Clone, serde::Serialize, serde::Deserialize)]
/// struct Job {
///     seconds: u64,
/// }
///
/// impl Spec for Job {
///     fn describe(&self, pod: PodInfo) -> PodInfo {
///         pod.with_requests(Resources::new(1_000, 0))
///     }
/// }
///
/// Simulation::new(async |client: Client<Job>, round, mut rng| {
///     let job = Job { seconds: rng.below(30) };
///     client.create(&format!("job-{round}"), &job).await.unwrap();
/// })
/// .with_exits(|job| Some((Duration::from_secs(job.seconds), 0)))
/// .with_check(async |client| {
///     client.until("job-0", |work| work.state == State::Exited(0)).await.unwrap();
/// })
/// .run(0..2);
/// ```
///
/// # Expected flow
/// Each round calls the workload on a healthy fleet, and then injects one or two faults for up to
/// 45 s. A machine crashes, loses power, is paused, is cut off or loses packets; all servers fail at
/// once; or a driver fails. After the last round the fleet must settle, pass
/// [your checks](Self::with_check), and settle again. [`with_sickness`](Self::with_sickness) adds
/// faults that last for minutes.
///
/// # Guarantees
/// A seed fails if any task panics, or if one of these invariants is broken:
/// - Runs of exclusive work never overlap, and no run's ID is used twice.
/// - No run is stopped or repeated unless it has ended, was preempted, was replaced while its agent
///   had a fault, or a client or its policy asked for that.
/// - A recorded exit is final.
/// - A kept place changes only on request, and is released only after that and after its last run.
/// - Fences only grow. A run with a lease has ended before the next begins, also if its agent is dead.
/// - A gang holds all of its room or none, and no queue passes its limits.
/// - No agent's runs request more than its capacity.
/// - A spec changes only by an update, and its run follows it.
/// - In the end, all work that fits runs, and nothing else does.
///
/// # Assumptions
/// - Your code takes time, tasks and random numbers from an [`Env`], and does no real I/O.
/// - Without faults, a run starts or stops within four minutes.
#[must_use = "nothing runs before run()"]
pub struct Simulation<W> {
    settings: Settings<W>,
    has_sickness: bool,
    ignored_panics: Vec<String>,
}

impl<W: Spec> Simulation<W> {
    /// Creates a simulation that calls `workload` in each round, with the round's number from 0 and
    /// random numbers of its own. No fault is in force during the call, except a
    /// [sickness](Self::with_sickness).
    pub fn new(workload: impl AsyncFn(Client<W>, usize, Rng) + Send + Sync + 'static) -> Self {
        let workload = Arc::new(workload);
        let settings = Settings::new(Arc::new(move |client, round, rng| {
            let workload = workload.clone();
            Box::pin(async move { workload(client, round, rng).await })
        }));
        Self {
            settings,
            has_sickness: false,
            ignored_panics: vec![],
        }
    }

    /// Sets the number of rounds. The default is 4.
    pub fn with_rounds(mut self, rounds: usize) -> Self {
        self.settings.rounds = rounds;
        self
    }

    /// Sets the number of servers, whose machines are `s1`, `s2` and so on. By default the seed
    /// chooses one or three.
    ///
    /// # Panics
    /// Panics unless `count` is from 1 to 5.
    pub fn with_servers(mut self, count: usize) -> Self {
        assert!(
            (1..=5).contains(&count),
            "a fleet has 1 to 5 servers, not {count}"
        );
        self.settings.servers = Some(count);
        self
    }

    /// Sets the function that configures each start of a server, for example with control loops.
    /// Give a scheduler to [`with_scheduler`](Self::with_scheduler) instead.
    pub fn with_server(
        mut self,
        configure: impl Fn(ServerBuilder<W>) -> ServerBuilder<W> + Send + Sync + 'static,
    ) -> Self {
        self.settings.versions[0].server = settings::server(configure);
        self
    }

    /// Sets the scheduler of all servers. It also judges whether waiting work would fit.
    pub fn with_scheduler<S: Scheduler>(
        mut self,
        new: impl Fn() -> S + Send + Sync + 'static,
    ) -> Self {
        self.settings.scheduler = Arc::new(move || Box::new(new()));
        self
    }

    /// Sets the number of agents, which are `a1`, `a2` and so on, and the capacity of each. The
    /// default is three, with 4 cores and 8 GiB.
    ///
    /// # Panics
    /// Panics if `count` is zero.
    pub fn with_agents(mut self, count: usize, capacity: Resources) -> Self {
        assert!(count > 0, "a simulation needs an agent");
        self.settings.agents = count;
        self.settings.capacity = capacity;
        self
    }

    /// Sets the function that configures each start of an agent, whose name it receives.
    pub fn with_agent(
        mut self,
        configure: impl Fn(&str, Agent<W>) -> Agent<W> + Send + Sync + 'static,
    ) -> Self {
        self.settings.versions[0].agent = settings::agent(configure);
        self
    }

    /// Uses a model as the driver, whose runs exit after the time and with the code that `exit`
    /// returns. By default, and for `None`, they last until they are stopped. They are
    /// [ready](Work::is_ready) while they run, and end with their leases.
    pub fn with_exits(
        mut self,
        exit: impl Fn(&W) -> Option<(Duration, i32)> + Send + Sync + 'static,
    ) -> Self {
        self.settings.model_exits = Arc::new(exit);
        self.with_model()
    }

    /// Uses the [model](Self::with_exits) as the driver, and lets it [apply updates](Driver::update)
    /// without a new run. A run keeps the exit that it has started with.
    pub fn with_updates_in_place(mut self) -> Self {
        self.settings.model_updates_in_place = true;
        self.with_model()
    }

    fn with_model(self) -> Self {
        let exit = self.settings.model_exits.clone();
        let updates_in_place = self.settings.model_updates_in_place;
        self.with_driver(move |env| {
            let exit = exit.clone();
            let driver = ModelDriver::new(env, move |spec| Behaviour {
                updates_in_place,
                ..Behaviour::new(exit(spec))
            });
            move |_: &Machine| driver.clone()
        })
    }

    /// Uses your own driver. `power_on` is called at each boot of an agent's machine, and makes what
    /// outlives a crash of the agent, such as a simulated runtime. The function that it returns makes
    /// the driver for each process of the agent. A power cut kills the tasks of the [`Env`], and ends
    /// all runs.
    ///
    /// ```
    /// use luthier_env::Env;
    /// use luthier_orchestrator::fleet::{
    ///     Client, ContainerSpec, Containers, Machine, Spec, State, testing::Simulation,
    /// };
    /// use luthier_runtime::{ContainerConfig, NetworkOwner, Simulated};
    /// use luthier_sched::{PodInfo, Resources};
    ///
    /// #[derive(Clone, serde::Serialize, serde::Deserialize)]
    /// struct Site {
    ///     image: String,
    /// }
    ///
    /// impl Spec for Site {
    ///     fn describe(&self, pod: PodInfo) -> PodInfo {
    ///         pod.with_requests(Resources::new(100, 0))
    ///     }
    /// }
    ///
    /// impl ContainerSpec for Site {
    ///     fn container(&self) -> ContainerConfig {
    ///         ContainerConfig::new("main", &self.image)
    ///     }
    /// }
    ///
    /// Simulation::new(async |client: Client<Site>, round, _| {
    ///     let site = Site { image: "nginx".into() };
    ///     client.create(&format!("site-{round}"), &site).await.unwrap();
    /// })
    /// .with_driver(|env: &Env| {
    ///     // A restarted agent gets a new driver, and finds its containers in the same runtime.
    ///     let runtime = Simulated::new(env.clone()).with_network(NetworkOwner::Host);
    ///     move |_: &Machine| Containers::new(runtime.clone())
    /// })
    /// .with_check(async |client| {
    ///     client.until("site-0", |work| matches!(work.state, State::Running(_))).await.unwrap();
    /// })
    /// .run([0]);
    /// ```
    pub fn with_driver<D: Driver<W>, F: Fn(&Machine) -> D + 'static>(
        mut self,
        power_on: impl Fn(&Env) -> F + Send + Sync + 'static,
    ) -> Self {
        self.settings.power_on = Arc::new(move |env| {
            let open = power_on(env);
            Box::new(move |machine| Box::new(open(machine)))
        });
        self
    }

    /// Adds a version of your program whose spec has the type `V`, with its own settings. Each start
    /// of a server or an agent draws one of the versions. `W` must decode all that `V` encodes.
    pub fn with_version<V: Spec>(
        mut self,
        server: impl Fn(ServerBuilder<V>) -> ServerBuilder<V> + Send + Sync + 'static,
        agent: impl Fn(&str, Agent<V>) -> Agent<V> + Send + Sync + 'static,
    ) -> Self {
        self.settings.versions.push(Version::new(server, agent));
        self
    }

    /// Adds two faults: a server loses its store, and all servers are replaced from an older backup.
    /// The second undoes the writes since that backup, including recorded exits. The last of several
    /// agents then joins only after the first round's workload, so that a backup may lack it.
    /// The simulation [confirms](Client::confirm_restore) a restore before the next round.
    pub fn with_restores(mut self) -> Self {
        self.settings.has_restores = true;
        self
    }

    /// Lets about half of the rounds begin with a machine that is sick for two to six minutes, during
    /// which the workload is called. The round's other faults follow the recovery.
    ///
    /// The machine has any [`Sickness`](crate::fleet::Sickness), or it dies and is replaced by one
    /// with the next number, such as `a4`. It is a server only if there are at least three.
    ///
    /// ```
    /// use luthier_orchestrator::fleet::{Client, Policy, Restart, Spec, State, testing::Simulation};
    /// use luthier_sched::PodInfo;
    /// use std::time::Duration;
    ///
    /// #[derive(Clone, serde::Serialize, serde::Deserialize)]
    /// struct Job;
    ///
    /// impl Spec for Job {
    ///     fn describe(&self, pod: PodInfo) -> PodInfo {
    ///         pod
    ///     }
    ///
    ///     // Without a restart, a job that meets a sick agent may fail.
    ///     fn policy(&self) -> Policy {
    ///         Policy::new().with_restart(Restart::OnFailure)
    ///     }
    /// }
    ///
    /// Simulation::new(async |client: Client<Job>, round, _| {
    ///     let name = format!("job-{round}");
    ///     client.create(&name, &Job).await.unwrap();
    ///     client.until(&name, |job| job.state == State::Exited(0)).await.unwrap();
    /// })
    /// .with_exits(|_| Some((Duration::from_secs(5), 0)))
    /// .with_sickness()
    /// .run(0..2);
    /// ```
    ///
    /// # Guarantees
    /// A seed also fails unless the machine is healthy within two minutes of its cure. An agent whose
    /// runs have failed may instead still wait for the [trial](crate::fleet::AgentStatus::health)
    /// that only further work can give it.
    ///
    /// # Caveats
    /// - A write to [`Client::store`] may fail as `Indeterminate` while a server is sick or dies.
    /// - The simulation removes a replaced agent. It removes a replaced server only if that is
    ///   still listed after six minutes.
    pub fn with_sickness(mut self) -> Self {
        self.has_sickness = true;
        self
    }

    /// Adds an invariant, which receives all work after each change of any, and panics if it is broken.
    pub fn with_invariant(
        mut self,
        invariant: impl Fn(&[Work<W>]) + Send + Sync + 'static,
    ) -> Self {
        self.settings.invariants.push(Arc::new(invariant));
        self
    }

    /// Adds a check, which is called once the faults are over and all that fits has started. It may
    /// wait, for example for a control loop or an exit, and panics to fail.
    pub fn with_check(mut self, check: impl AsyncFn(Client<W>) + Send + Sync + 'static) -> Self {
        let check = Arc::new(check);
        self.settings.checks.push(Arc::new(move |client| {
            let check = check.clone();
            Box::pin(async move { check(client).await })
        }));
        self
    }

    /// Lets your spec, driver and loops panic with a message that contains `text`. Calls add up.
    pub fn with_ignored_panic(mut self, text: impl Into<String>) -> Self {
        self.ignored_panics.push(text.into());
        self
    }

    /// Runs one seed after the other.
    ///
    /// # Panics
    /// Panics at the first failure, with its cause, its seed and the faults that preceded it.
    #[track_caller]
    pub fn run(&self, seeds: impl IntoIterator<Item = u64>) {
        for seed in seeds {
            let log = Arc::default();
            if let Err(failure) = self.simulate(seed, Arc::clone(&log)) {
                let log = lock(&log).join("\n");
                panic!("{failure}\n{log}\nRepeat it with `.run([{seed}])`.");
            }
        }
    }

    /// Runs one seed.
    ///
    /// # Errors
    /// Returns the first broken invariant or panic. A seed also fails once it has taken 30 minutes of
    /// virtual time for each round, and 30 more. With sickness it has twice that time.
    pub fn try_run(&self, seed: u64) -> Result<(), Failure> {
        self.simulate(seed, Arc::default())
    }

    fn simulate(&self, seed: u64, log: Arc<Mutex<Vec<String>>>) -> Result<(), Failure> {
        let settings = self.settings.clone();
        let has_sickness = self.has_sickness;
        let round = ROUND_TIME_LIMIT * (1 + u32::from(has_sickness));
        let limit = round.mul_f64(settings.rounds as f64 + 1.0);
        let mut simulation = luthier_sim::Simulation::new(seed).with_time_limit(limit);
        for text in &self.ignored_panics {
            simulation = simulation.with_ignored_panic(text);
        }
        simulation
            .try_run(async move |sim| History::new(sim, settings, has_sickness, log).run().await)
    }
}

#[cfg(test)]
impl<W: Spec> Simulation<W> {
    /// Adds a version that differs only in its agent.
    pub(in crate::fleet) fn with_agent_main(mut self, agent: settings::AgentMain<W>) -> Self {
        let versions = &mut self.settings.versions;
        versions.push(Version {
            agent,
            ..versions[0].clone()
        });
        self
    }
}

impl<W> fmt::Debug for Simulation<W> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "Simulation({} rounds)", self.settings.rounds)
    }
}
