//! A fleet whose driver records the terms of its runs, for tests of places, leases, gangs and queues.

use super::{site::SECOND, *};
use luthier_env::{MemoryDisk, lock};
use std::{
    collections::{BTreeMap, BTreeSet},
    sync::{Mutex, MutexGuard},
};

#[derive(Clone, Debug, Default, Serialize, Deserialize)]
pub(super) struct Unit {
    pub(super) cores: i64,
    pub(super) priority: i32,
    pub(super) role: String,
    pub(super) zone: Option<String>,
    pub(super) run_seconds: Option<u32>,
    pub(super) policy: Policy,
}

impl Spec for Unit {
    fn describe(&self, pod: PodInfo) -> PodInfo {
        let pod = pod
            .with_requests(Resources::new(self.cores, 0))
            .with_priority(self.priority)
            .with_label("role", self.role.as_str());
        match &self.zone {
            Some(zone) => pod.with_selector(NodeSelector::label("zone", zone.as_str())),
            None => pod,
        }
    }

    fn policy(&self) -> Policy {
        self.policy.clone()
    }
}

/// Returns work of one core.
pub(super) fn unit(policy: Policy) -> Unit {
    Unit {
        cores: 1,
        policy,
        ..Unit::default()
    }
}

pub(super) fn restarting() -> Policy {
    Policy::new().with_restart(Restart::OnFailure)
}

/// All that exists on the machines.
#[derive(Default)]
pub(super) struct Ground {
    pub(super) runs: BTreeMap<String, Alive>,
    /// The agent and the terms of each start.
    pub(super) starts: Vec<(String, Run)>,
    pub(super) disks: BTreeSet<String>,
    pub(super) releases_fail: bool,
    /// The agents on which stops never return.
    pub(super) hanging: BTreeSet<String>,
    /// The agents on which starts fail.
    pub(super) broken: BTreeSet<String>,
}

pub(super) struct Alive {
    pub(super) agent: String,
    pub(super) state: State,
    pub(super) cores: i64,
}

struct Recorder {
    env: Env,
    agent: String,
    ground: Arc<Mutex<Ground>>,
}

#[async_trait::async_trait]
impl Driver<Unit> for Recorder {
    async fn start(&self, _: &str, _: &Unit) -> Result<(), DriverError> {
        panic!("the agent should call start_run")
    }

    async fn start_run(&self, run: &Run, unit: &Unit) -> Result<(), DriverError> {
        let mut ground = lock(&self.ground);
        if ground.broken.contains(&self.agent) {
            return Err("no such device".into());
        }
        let alive = Alive {
            agent: self.agent.clone(),
            state: State::Running(vec![]),
            cores: unit.cores,
        };
        assert!(ground.runs.insert(run.id().into(), alive).is_none());
        ground.starts.push((self.agent.clone(), run.clone()));
        ground.disks.extend(run.place().map(str::to_owned));

        let (env, ground, run) = (self.env.clone(), self.ground.clone(), run.clone());
        let length = unit.run_seconds.map_or(1_000 * MINUTE, |it| it * SECOND);
        let exit = async move {
            let code = luthier_env::select! {
                () = env.sleep(length) => 0,
                () = async { run.lease().unwrap().ended().await }, if run.lease().is_some() => 137,
            };
            if let Some(alive) = lock(&ground).runs.get_mut(run.id()) {
                alive.state = State::Exited(code);
            }
        };
        self.env.spawn("exit", exit).detach();
        Ok(())
    }

    async fn release(&self, place: &str) -> Result<(), DriverError> {
        let mut ground = lock(&self.ground);
        if ground.releases_fail {
            return Err("the disk is busy".into());
        }
        ground.disks.remove(place);
        Ok(())
    }

    async fn stop(&self, id: &str) -> Result<(), DriverError> {
        if lock(&self.ground).hanging.contains(&self.agent) {
            return std::future::pending().await;
        }
        lock(&self.ground).runs.remove(id);
        Ok(())
    }

    async fn list(&self) -> Result<BTreeMap<String, State>, DriverError> {
        let ground = lock(&self.ground);
        let own = ground.runs.iter().filter(|(_, it)| it.agent == self.agent);
        Ok(own.map(|(id, it)| (id.clone(), it.state.clone())).collect())
    }

    async fn update(&self, id: &str, unit: &Unit) -> Result<bool, DriverError> {
        let mut ground = lock(&self.ground);
        Ok(ground
            .runs
            .get_mut(id)
            .map(|it| it.cores = unit.cores)
            .is_some())
    }
}

pub(super) struct Yard {
    pub(super) sim: Sim,
    pub(super) machines: SimulatedMachines,
    pub(super) server: Server,
    pub(super) client: Client<Unit>,
    ground: Arc<Mutex<Ground>>,
    /// The machine of each agent, and its process.
    processes: Mutex<BTreeMap<String, (Machine, Env)>>,
}

pub(super) fn yard(test: impl AsyncFnOnce(Yard) + Send + 'static) {
    yard_with(|server| server, test);
}

pub(super) fn yard_with(
    configure: fn(ServerBuilder<Unit>) -> ServerBuilder<Unit>,
    test: impl AsyncFnOnce(Yard) + Send + 'static,
) {
    let simulation = Simulation::new(1).with_time_limit(30 * MINUTE);
    simulation.run(async move |sim: Sim| {
        let machines = SimulatedMachines::new(&sim);
        let server = configure(Server::builder(&machines.boot("server"), FIRST));
        let server = server.start().await.unwrap();
        let client = Client::new(&machines.boot("laptop"), FIRST, &server.token(Role::Client));
        let yard = Yard {
            client: client.unwrap(),
            sim,
            machines,
            server,
            ground: Arc::default(),
            processes: Mutex::default(),
        };
        test(yard).await;
    });
}

impl Yard {
    pub(super) fn ground(&self) -> MutexGuard<'_, Ground> {
        lock(&self.ground)
    }

    /// Starts or restarts the agent `name`, whose runs outlive it. Its name is also its zone.
    pub(super) async fn agent(&self, name: &str, cores: i64) {
        self.kill(name);
        let machine = {
            let mut processes = lock(&self.processes);
            let boot = || (self.machines.boot(name), self.sim.env.node("none", None));
            let (machine, process) = processes.entry(name.to_owned()).or_insert_with(boot);
            *process = machine
                .env
                .node(&format!("process {:?}", self.sim.env.now()), None);
            Machine {
                env: process.clone(),
                ..machine.clone()
            }
        };
        let driver = Recorder {
            env: self.sim.env.clone(),
            agent: name.to_owned(),
            ground: self.ground.clone(),
        };
        let agent = Agent::new(&machine, name, Resources::new(cores, 0), driver)
            .with_label("zone", name)
            .with_address([10, 1, 0, name.as_bytes()[0]].into());
        let token = self.server.token(Role::Agent);
        let run = async move { agent.run(FIRST, &token).await };
        machine.env().spawn("agent", run).detach();
        self.sleep(3).await;
    }

    /// Ends the agent's process, and leaves its runs alive.
    pub(super) fn kill(&self, name: &str) {
        if let Some((_, process)) = lock(&self.processes).get(name) {
            process.kill();
        }
    }

    pub(super) async fn back_up(&self) -> Backup {
        let backups = Backups::on(Arc::new(MemoryDisk::new()));
        let name = self.server.back_up(&backups).await.unwrap();
        backups.read(&self.sim.env, &name).await.unwrap()
    }

    pub(super) async fn restore(&mut self, backup: Backup) {
        let machine = self.machines.boot("server");
        self.machines.erase_disks("server");
        Server::restore(&machine, backup).await.unwrap();
        self.server = Server::builder::<Unit>(&machine, FIRST)
            .start()
            .await
            .unwrap();
        self.sleep(30).await;
        self.client.confirm_restore().await.unwrap();
    }

    pub(super) async fn create(&self, name: &str, unit: &Unit) {
        self.client.create(name, unit).await.unwrap();
    }

    pub(super) async fn run(&self, name: &str, unit: &Unit) -> Work<Unit> {
        self.create(name, unit).await;
        self.nth_run(name, 1).await
    }

    pub(super) async fn nth_run(&self, name: &str, runs: u64) -> Work<Unit> {
        let is_running = |it: &Work<_>| it.runs >= runs && matches!(it.state, State::Running(_));
        let work = self.client.until(name, is_running).await.unwrap();
        assert_eq!(work.runs, runs);
        work
    }

    pub(super) async fn get(&self, name: &str) -> Work<Unit> {
        self.client.get(name).await.unwrap().unwrap()
    }

    pub(super) async fn update(&self, name: &str, change: impl FnOnce(&mut Unit)) -> Result<()> {
        let seen = self.get(name).await;
        let mut unit = seen.spec.clone();
        change(&mut unit);
        self.client.update(&seen, &unit).await?;
        self.sleep(5).await;
        Ok(())
    }

    pub(super) async fn expect_message(&self, name: &str, text: &str) {
        let found = self.client.until(name, |work| work.message.contains(text));
        if self.sim.env.timeout(2 * MINUTE, found).await.is_err() {
            panic!("{:?} lacks {text:?}", self.get(name).await);
        }
    }

    /// Returns the names of the work that is running.
    pub(super) async fn running(&self) -> Vec<String> {
        let mut all = self.client.list().await.unwrap();
        all.retain(|work| matches!(work.state, State::Running(_)));
        all.into_iter().map(|work| work.name).collect()
    }

    pub(super) fn exit(&self, work: &Work<Unit>, code: i32) {
        let id = work.run_id().unwrap();
        self.ground().runs.get_mut(&id).unwrap().state = State::Exited(code);
    }

    pub(super) fn start_agents(&self) -> Vec<String> {
        self.ground()
            .starts
            .iter()
            .map(|(agent, _)| agent.clone())
            .collect()
    }

    pub(super) async fn sleep(&self, seconds: u32) {
        self.sim.env.sleep(seconds * SECOND).await;
    }
}
