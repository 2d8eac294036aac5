//! A fleet of sandboxes, whose driver can change an owner or a policy in place.

use super::{site::SECOND, *};
use luthier_env::{MonotonicTime, lock};
use std::{collections::BTreeMap, ops::Range, sync::Mutex};

const SLOTS: i64 = 4;

#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize)]
pub(super) struct Sandbox {
    pub(super) image: String,
    pub(super) owner: String,
    pub(super) slots: i64,
    pub(super) place: Option<String>,
    pub(super) is_exclusive: bool,
    /// The code with which each run exits after 5 s.
    pub(super) exit: Option<i32>,
    pub(super) policy: Policy,
    /// The ages of a run, in seconds, at which its driver cannot list. It can then stop only a run
    /// of the image `sturdy`.
    pub(super) outage: Range<u64>,
}

impl Spec for Sandbox {
    fn describe(&self, pod: PodInfo) -> PodInfo {
        let placed = Job {
            place: self.place.clone(),
            ..Job::default()
        };
        placed
            .describe(pod)
            .with_requests(Resources::new(self.slots, 0))
    }

    fn is_exclusive(&self) -> bool {
        self.is_exclusive
    }

    fn policy(&self) -> Policy {
        self.policy.clone()
    }
}

#[derive(Clone)]
struct Sandboxes {
    env: Env,
    runs: Arc<Mutex<BTreeMap<String, (Sandbox, MonotonicTime)>>>,
}

#[async_trait::async_trait]
impl Driver<Sandbox> for Sandboxes {
    async fn start(&self, id: &str, spec: &Sandbox) -> Result<(), DriverError> {
        if spec.image == "typo" {
            return Err("no such image".into());
        }
        {
            let mut runs = lock(&self.runs);
            runs.insert(id.to_owned(), (spec.clone(), self.env.now()));
            let load: i64 = runs.values().map(|(run, _)| run.slots).sum();
            assert!(load <= SLOTS, "{id} overfills its agent");
        }
        if spec.image == "hung" {
            std::future::pending::<()>().await;
        }
        Ok(())
    }

    async fn update(&self, id: &str, spec: &Sandbox) -> Result<bool, DriverError> {
        if spec.owner == "nobody" {
            return Err("no such user".into());
        }
        let mut runs = lock(&self.runs);
        let (run, _) = runs.get_mut(id).ok_or("no such run")?;
        run.owner.clone_from(&spec.owner);
        run.policy.clone_from(&spec.policy);
        Ok(run.image == spec.image)
    }

    async fn stop(&self, id: &str) -> Result<(), DriverError> {
        let is_sturdy = |(run, _): &(Sandbox, _)| run.image == "sturdy";
        if !lock(&self.runs).get(id).is_some_and(is_sturdy) {
            self.list().await?;
        }
        let is_stubborn = |(run, began): &(Sandbox, MonotonicTime)| {
            run.image == "stubborn" && self.env.now() - *began < 3 * MINUTE
        };
        if lock(&self.runs).get(id).is_some_and(is_stubborn) {
            return Err("the device is busy".into());
        }
        let mut cleanup = 2 * SECOND;
        if let Some((run, _)) = lock(&self.runs).get_mut(id)
            && run.image == "graceful"
        {
            run.exit = Some(0);
            cleanup = MINUTE;
        }
        if lock(&self.runs)
            .get(id)
            .is_some_and(|(run, _)| run.image == "slow")
        {
            cleanup = 2 * MINUTE;
        }
        self.env.sleep(cleanup).await;
        lock(&self.runs).remove(id);
        Ok(())
    }

    async fn list(&self) -> Result<BTreeMap<String, State>, DriverError> {
        let is_down = |(run, began): &(Sandbox, MonotonicTime)| {
            run.outage.contains(&(self.env.now() - *began).as_secs())
        };
        if lock(&self.runs).values().any(is_down) {
            return Err("the runtime is down".into());
        }
        let state = |(run, began): &(Sandbox, MonotonicTime)| match run.exit {
            Some(code) if self.env.now() >= *began + 5 * SECOND => State::Exited(code),
            _ => State::Running(vec![]),
        };
        Ok(lock(&self.runs)
            .iter()
            .map(|(id, run)| (id.clone(), state(run)))
            .collect())
    }

    fn detail(&self, _: &str) -> serde_json::Value {
        "result".into()
    }

    fn exit_message(&self, _: &str) -> Option<String> {
        Some("out of input".to_owned())
    }
}

/// A fleet on the machines `server`, `a`, `b` and `laptop`.
pub(super) struct Pool {
    pub(super) sim: Sim,
    pub(super) machines: SimulatedMachines,
    pub(super) server: Server,
    pub(super) client: Client<Sandbox>,
    drivers: BTreeMap<&'static str, Sandboxes>,
}

pub(super) fn pool(test: impl AsyncFnOnce(Pool) + Send + 'static) {
    Simulation::new(1)
        .with_time_limit(10 * MINUTE)
        .run(async |sim: Sim| {
            let machines = SimulatedMachines::new(&sim);
            let server = boot_server(&machines).await;
            let driver = |name| {
                (
                    name,
                    Sandboxes {
                        env: sim.env.clone(),
                        runs: Arc::default(),
                    },
                )
            };
            let pool = Pool {
                client: Client::new(&machines.boot("laptop"), FIRST, &server.token(Role::Client))
                    .unwrap(),
                drivers: ["a", "b"].map(driver).into(),
                sim,
                machines,
                server,
            };
            pool.boot_agent("a");
            pool.boot_agent("b");
            test(pool).await;
        });
}

pub(super) async fn boot_server(machines: &SimulatedMachines) -> Server {
    Server::builder::<Sandbox>(&machines.boot("server"), FIRST)
        .start()
        .await
        .unwrap()
}

impl Pool {
    pub(super) fn boot_agent(&self, name: &str) {
        let machine = self.machines.boot(name);
        let driver = self.drivers[name].clone();
        let agent =
            Agent::new(&machine, name, Resources::new(SLOTS, 0), driver).with_label("place", name);
        let token = self.server.token(Role::Agent);
        let run = async move { agent.run(FIRST, &token).await.unwrap() };
        machine.env().spawn("agent", run).detach();
    }

    /// Returns the specs that the drivers have.
    pub(super) fn runs(&self) -> Vec<Sandbox> {
        let runs = self.drivers.values().flat_map(|it| lock(&it.runs).clone());
        runs.map(|(_, (spec, _))| spec).collect()
    }

    pub(super) async fn create(&self, name: &str, configure: impl FnOnce(&mut Sandbox)) {
        let mut spec = Sandbox {
            place: Some("a".to_owned()),
            ..Sandbox::default()
        };
        configure(&mut spec);
        self.client.create(name, &spec).await.unwrap();
    }

    pub(super) async fn run(
        &self,
        name: &str,
        configure: impl FnOnce(&mut Sandbox),
    ) -> Work<Sandbox> {
        self.create(name, configure).await;
        self.settled(name).await
    }

    pub(super) async fn update(
        &self,
        name: &str,
        change: impl FnOnce(&mut Sandbox),
    ) -> Work<Sandbox> {
        let mut seen = self.get(name).await;
        change(&mut seen.spec);
        self.client.update(&seen, &seen.spec).await.unwrap()
    }

    pub(super) async fn settled(&self, name: &str) -> Work<Sandbox> {
        self.until(name, |work| {
            matches!(work.state, State::Running(_)) && !work.is_outdated
        })
        .await
    }

    pub(super) async fn exited(&self, name: &str) -> Work<Sandbox> {
        self.until(name, |work| matches!(work.state, State::Exited(_)))
            .await
    }

    pub(super) async fn get(&self, name: &str) -> Work<Sandbox> {
        self.client.get(name).await.unwrap().unwrap()
    }

    pub(super) async fn until(
        &self,
        name: &str,
        condition: impl FnMut(&Work<Sandbox>) -> bool,
    ) -> Work<Sandbox> {
        self.client.until(name, condition).await.unwrap()
    }

    pub(super) async fn sleep(&self, seconds: u32) {
        self.sim.env.sleep(seconds * SECOND).await;
    }

    pub(super) fn seconds_since(&self, start: MonotonicTime) -> u64 {
        (self.sim.env.now() - start).as_secs_f64().round() as u64
    }
}
