//! A fleet for scripted faults, under the invariants of the seeded simulation.

pub(super) use crate::fleet::testing::simulation::ledger::Defect;

use super::{site::SECOND, *};
use crate::fleet::testing::simulation::{
    checked::Checked,
    ledger::{Ledger, follow},
    model::{Behaviour, ModelDriver},
};
use luthier_env::{MemoryDisk, lock};
use std::{
    collections::BTreeMap,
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
    pub(super) restarts: u32,
    pub(super) deadline_seconds: Option<u32>,
    pub(super) loss_seconds: Option<u32>,
    pub(super) updates_in_place: bool,
    pub(super) panics_in: String,
    pub(super) keeps_place: bool,
    pub(super) lease_seconds: Option<u32>,
    pub(super) gang: Option<(String, u32)>,
    pub(super) queue: Option<String>,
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

impl Task {
    /// Panics if `method` should. It skips the panic hook, whose output would bury a failure.
    fn enter(&self, method: &str) {
        if self.panics_in == method {
            std::panic::resume_unwind(Box::new("planted"));
        }
    }
}

impl From<Newer> for Task {
    fn from((Newer::Task { task, .. } | Newer::Wasm { module: task }): Newer) -> Self {
        task
    }
}

impl From<Task> for Newer {
    fn from(task: Task) -> Self {
        Self::Task {
            task,
            is_offline: false,
        }
    }
}

impl Spec for Task {
    fn describe(&self, pod: PodInfo) -> PodInfo {
        self.enter("describe");
        pod.with_requests(Resources::new(1 + self.extra_slots, 0))
            .with_priority(self.priority)
            .with_never_preempt(!self.may_preempt)
    }

    fn is_exclusive(&self) -> bool {
        self.is_exclusive
    }

    fn policy(&self) -> Policy {
        let mut policy = Policy::new();
        if self.restarts > 0 {
            policy = policy
                .with_restart(Restart::Always)
                .with_restart_limit(self.restarts);
        }
        if let Some(seconds) = self.deadline_seconds {
            policy = policy.with_deadline(seconds * SECOND);
        }
        if let Some(seconds) = self.loss_seconds {
            policy = policy.with_loss_delay(seconds * SECOND);
        }
        if self.keeps_place {
            policy = policy.with_kept_place();
        }
        if let Some(seconds) = self.lease_seconds {
            policy = policy.with_lease(seconds * SECOND);
        }
        if let Some((name, size)) = &self.gang {
            policy = policy.with_gang(name, *size);
        }
        if let Some(queue) = &self.queue {
            policy = policy.with_queue(queue);
        }
        policy
    }
}

impl Spec for Newer {
    fn describe(&self, pod: PodInfo) -> PodInfo {
        Task::from(self.clone()).describe(pod)
    }

    fn is_exclusive(&self) -> bool {
        Task::from(self.clone()).is_exclusive
    }

    fn policy(&self) -> Policy {
        Task::from(self.clone()).policy()
    }
}

pub(super) fn behaviour(spec: &Newer) -> Behaviour {
    let task = Task::from(spec.clone());
    task.enter("start");
    Behaviour {
        start: task.start_seconds * SECOND,
        stop: (task.panics_in != "stop")
            .then(|| task.stop_seconds * SECOND)
            .ok_or("planted"),
        exit: task.run_seconds.map(|seconds| (seconds * SECOND, 0)),
        updates_in_place: task.updates_in_place,
    }
}

/// A fleet whose first server is on the machine `s1`, and has the newer type.
pub(super) struct Model {
    pub(super) sim: Sim,
    pub(super) machines: SimulatedMachines,
    pub(super) server: Server,
    pub(super) client: Client<Task>,
    pub(super) newer: Client<Newer>,
    ledger: Arc<Mutex<Ledger<Newer>>>,
    /// The runs of each machine, which outlive its agent.
    drivers: Mutex<BTreeMap<&'static str, ModelDriver<Newer>>>,
}

pub(super) fn model(seed: u64, test: impl AsyncFnOnce(Model) + Send + 'static) {
    let simulation = Simulation::new(seed)
        .with_time_limit(30 * MINUTE)
        .with_ignored_panic("planted");
    simulation.run(async |sim: Sim| {
        let machines = SimulatedMachines::new(&sim);
        let ledger = Arc::new(Mutex::new(Ledger::new(&sim.env, vec![])));
        let machine = machines.boot("s1");
        let server = Server::builder::<Newer>(&machine, FIRST)
            .start()
            .await
            .unwrap();
        follow(&machine.env, server.store().clone(), ledger.clone(), true).await;

        let laptop = machines.boot("laptop");
        let token = server.token(Role::Client);
        let model = Model {
            client: Client::new(&laptop, FIRST, &token).unwrap(),
            newer: Client::new(&laptop, FIRST, &token).unwrap(),
            sim,
            machines,
            server,
            ledger,
            drivers: Mutex::default(),
        };
        test(model).await;
    });
}

impl Model {
    pub(super) fn ledger(&self) -> MutexGuard<'_, Ledger<Newer>> {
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
        let new = || ModelDriver::new(&self.sim.env, behaviour);
        let driver = Checked {
            agent: name.to_owned(),
            capacity: Resources::new(slots, 0),
            inner: Arc::new(lock(&self.drivers).entry(name).or_insert_with(new).clone()),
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
        let machine = self.machines.boot("s1");
        self.server = configure(Server::builder(&machine, FIRST))
            .start()
            .await
            .unwrap();
        follow(
            &machine.env,
            self.server.store().clone(),
            self.ledger.clone(),
            false,
        )
        .await;
    }

    pub(super) async fn back_up(&self) -> Backup {
        let backups = Backups::on(Arc::new(MemoryDisk::new()));
        let name = self.server.back_up(&backups).await.unwrap();
        backups.read(&self.sim.env, &name).await.unwrap()
    }

    /// Replaces the first server.
    pub(super) async fn restore(&mut self, backup: Backup) {
        let machine = self.machines.boot("s1");
        self.machines.erase_disks("s1");
        Server::restore(&machine, backup).await.unwrap();
        self.server = Server::builder::<Newer>(&machine, FIRST)
            .start()
            .await
            .unwrap();
        follow(
            &machine.env,
            self.server.store().clone(),
            self.ledger.clone(),
            true,
        )
        .await;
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
