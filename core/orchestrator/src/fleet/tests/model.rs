//! A fleet whose driver checks the invariants at each start and stop.

use super::{site::SECOND, *};
use crate::fleet::status::RunId;
use luthier_env::{MonotonicTime, lock};
use std::{
    collections::{BTreeMap, BTreeSet},
    sync::{Mutex, MutexGuard},
};

/// Work that takes one slot, and `extra_slots` more.
#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize)]
pub(super) struct Task {
    pub(super) extra_slots: i64,
    pub(super) priority: i32,
    pub(super) may_preempt: bool,
    pub(super) is_exclusive: bool,
    pub(super) start_seconds: u32,
    pub(super) stop_seconds: u32,
    pub(super) run_seconds: Option<u32>,
    pub(super) panics_in: String,
}

/// The next version of the type. [`Task`] ignores one of its changes, and cannot decode the other.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
#[serde(untagged)]
pub(super) enum Newer {
    Task {
        #[serde(flatten)]
        task: Task,
        #[serde(default)]
        is_offline: bool,
    },
    Wasm {
        module: Task,
    },
}

impl From<Newer> for Task {
    fn from((Newer::Task { task, .. } | Newer::Wasm { module: task }): Newer) -> Self {
        task
    }
}

impl Spec for Task {
    fn describe(&self, pod: PodInfo) -> PodInfo {
        assert!(self.panics_in != "describe", "planted");
        pod.with_requests(Resources::new(1 + self.extra_slots, 0))
            .with_priority(self.priority)
            .with_never_preempt(!self.may_preempt)
    }

    fn is_exclusive(&self) -> bool {
        self.is_exclusive
    }
}

impl Spec for Newer {
    fn describe(&self, pod: PodInfo) -> PodInfo {
        Task::from(self.clone()).describe(pod)
    }

    fn is_exclusive(&self) -> bool {
        Task::from(self.clone()).is_exclusive
    }
}

#[derive(Copy, Clone, PartialEq)]
pub(super) enum Defect {
    StartFails,
    ListHangs,
    ListPanics,
}

pub(super) struct Run {
    pub(super) agent: &'static str,
    pub(super) task: Task,
    end: Option<MonotonicTime>,
}

impl Run {
    fn is_alive(&self, now: MonotonicTime) -> bool {
        self.end.is_none_or(|end| now < end)
    }
}

/// The runs of all machines, which outlive their agents.
#[derive(Default)]
pub(super) struct Ledger {
    pub(super) runs: BTreeMap<String, Run>,
    pub(super) defects: BTreeMap<&'static str, Defect>,
    /// The name of the work of each completed start.
    pub(super) started: Vec<String>,
    /// The IDs of runs, and the names of works, that may be stopped or repeated. So may all work of
    /// a negative priority.
    pub(super) excused: BTreeSet<String>,
    /// The works that have had their last run.
    pub(super) finished: BTreeSet<String>,
}

fn work_of(id: &str) -> &str {
    RunId::parse(id).unwrap().name
}

struct Checked {
    env: Env,
    agent: &'static str,
    slots: i64,
    ledger: Arc<Mutex<Ledger>>,
}

#[async_trait::async_trait]
impl<W: Spec + Into<Task>> Driver<W> for Checked {
    async fn start(&self, id: &str, spec: &W) -> Result<(), DriverError> {
        let task: Task = spec.clone().into();
        assert!(task.panics_in != "start", "planted");
        if lock(&self.ledger).defects.get(self.agent) == Some(&Defect::StartFails) {
            lock(&self.ledger).excused.insert(id.to_owned());
            return Err("no space left".into());
        }
        self.env.sleep(task.start_seconds * SECOND).await;

        let now = self.env.now();
        let mut ledger = lock(&self.ledger);
        let mut load = 1 + task.extra_slots;
        for (other, run) in ledger.runs.iter().filter(|(_, run)| run.is_alive(now)) {
            assert!(
                !task.is_exclusive || work_of(other) != work_of(id),
                "{id} overlaps {other}"
            );
            if run.agent == self.agent {
                load += 1 + run.task.extra_slots;
            }
        }
        assert!(load <= self.slots, "{id} overfills {}", self.agent);
        assert!(
            !ledger.finished.contains(work_of(id)),
            "{id} repeats finished work"
        );

        let end = task.run_seconds.map(|seconds| now + seconds * SECOND);
        let run = Run {
            agent: self.agent,
            task,
            end,
        };
        assert!(
            ledger.runs.insert(id.to_owned(), run).is_none(),
            "{id} starts twice"
        );
        ledger.started.push(work_of(id).to_owned());
        Ok(())
    }

    async fn stop(&self, id: &str) -> Result<(), DriverError> {
        let task = match lock(&self.ledger).runs.get(id) {
            Some(run) if run.agent == self.agent => run.task.clone(),
            _ => return Ok(()),
        };
        assert!(task.panics_in != "stop", "planted");
        self.env.sleep(task.stop_seconds * SECOND).await;

        let mut ledger = lock(&self.ledger);
        let is_excused = task.priority < 0
            || [id, work_of(id)]
                .iter()
                .any(|it| ledger.excused.contains(*it));
        if let Some(run) = ledger.runs.remove(id).filter(|_| !is_excused) {
            assert!(
                !run.is_alive(self.env.now()),
                "{id} is stopped without a cause"
            );
            ledger.finished.insert(work_of(id).to_owned());
        }
        Ok(())
    }

    async fn list(&self) -> Result<BTreeMap<String, State>, DriverError> {
        let defect = lock(&self.ledger).defects.get(self.agent).copied();
        assert!(defect != Some(Defect::ListPanics), "planted");
        if defect == Some(Defect::ListHangs) {
            std::future::pending::<()>().await;
        }
        let state = |run: &Run| {
            if run.is_alive(self.env.now()) {
                State::Running(vec![])
            } else {
                State::Exited(0)
            }
        };
        let ledger = lock(&self.ledger);
        let own = ledger
            .runs
            .iter()
            .filter(|(_, run)| run.agent == self.agent);
        Ok(own.map(|(id, run)| (id.clone(), state(run))).collect())
    }
}

/// A fleet whose first server is on the machine `s1`, and has the newer type.
pub(super) struct Model {
    pub(super) sim: Sim,
    pub(super) machines: SimulatedMachines,
    pub(super) server: Server,
    pub(super) client: Client<Task>,
    pub(super) newer: Client<Newer>,
    ledger: Arc<Mutex<Ledger>>,
}

pub(super) fn model(seed: u64, test: impl AsyncFnOnce(Model) + Send + 'static) {
    let simulation = Simulation::new(seed)
        .with_time_limit(30 * MINUTE)
        .with_ignored_panic("planted");
    simulation.run(async |sim: Sim| {
        let machines = SimulatedMachines::new(&sim);
        let server = Server::builder::<Newer>(&machines.boot("s1"), FIRST);
        let server = server.start().await.unwrap();
        let laptop = machines.boot("laptop");
        let token = server.token(Role::Client);
        let model = Model {
            client: Client::new(&laptop, FIRST, &token).unwrap(),
            newer: Client::new(&laptop, FIRST, &token).unwrap(),
            sim,
            machines,
            server,
            ledger: Arc::default(),
        };
        test(model).await;
    });
}

impl Model {
    pub(super) fn ledger(&self) -> MutexGuard<'_, Ledger> {
        lock(&self.ledger)
    }

    pub(super) fn agent(&self, name: &'static str, slots: i64) {
        self.agent_with::<Newer>(name, slots, |agent| agent);
    }

    pub(super) fn agent_with<W: Spec + Into<Task>>(
        &self,
        name: &'static str,
        slots: i64,
        configure: fn(Agent<W>) -> Agent<W>,
    ) {
        let machine = self.machines.boot(name);
        let driver = Checked {
            env: self.sim.env.clone(),
            agent: name,
            slots,
            ledger: self.ledger.clone(),
        };
        let agent = configure(Agent::new(&machine, name, Resources::new(slots, 0), driver));
        let token = self.server.token(Role::Agent);
        let run = async move { agent.run(FIRST, &token).await.unwrap() };
        machine.env().spawn("agent", run).detach();
    }

    /// Cuts the power of the first server, and starts it with the older type.
    pub(super) async fn roll_back(
        &mut self,
        configure: fn(ServerBuilder<Task>) -> ServerBuilder<Task>,
    ) {
        let builder = configure(Server::builder(&self.machines.boot("s1"), FIRST));
        self.server = builder.start().await.unwrap();
    }

    pub(super) async fn create(&self, name: &str, configure: impl FnOnce(&mut Task)) {
        let mut task = Task::default();
        configure(&mut task);
        self.client.create(name, &task).await.unwrap();
    }

    pub(super) async fn run(&self, name: &str, configure: impl FnOnce(&mut Task)) -> Work<Newer> {
        self.create(name, configure).await;
        self.running(name).await
    }

    pub(super) async fn running(&self, name: &str) -> Work<Newer> {
        let is_running = |work: &Work<_>| matches!(work.state, State::Running(_));
        self.newer.until(name, is_running).await.unwrap()
    }

    pub(super) async fn expect_message(&self, name: &str, text: &str) {
        self.newer
            .until(name, |work| work.message.contains(text))
            .await
            .unwrap();
    }

    pub(super) async fn get(&self, name: &str) -> Work<Newer> {
        self.newer.get(name).await.unwrap().unwrap()
    }

    pub(super) async fn delete(&self, name: &str) {
        self.ledger().excused.insert(name.to_owned());
        self.client.delete(name).await.unwrap();
    }

    pub(super) async fn sleep(&self, seconds: u32) {
        self.sim.env.sleep(seconds * SECOND).await;
    }

    /// Fails unless `future` completes in time.
    pub(super) async fn within<T>(&self, seconds: u32, future: impl Future<Output = T>) -> T {
        self.sim
            .env
            .timeout(seconds * SECOND, future)
            .await
            .unwrap()
    }
}
