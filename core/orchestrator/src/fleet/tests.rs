//! Tests of whole fleets in the simulator.

mod access;
mod addresses;
mod availability;
mod batches;
mod clean_up;
mod consoles;
mod constraints;
mod containers;
mod contract;
mod copies;
mod damage;
mod deposal;
mod details;
mod dispatch;
mod floods;
mod gangs;
mod joining;
mod kept_places;
mod leases;
mod lifecycle;
mod links;
mod loops;
mod metrics;
mod model;
mod network;
mod overtaking;
mod placement;
mod plugged;
mod policies;
mod pool;
mod quarantine;
mod queues;
mod readiness;
mod recovery;
mod releases;
mod renewal;
mod restores;
mod rights;
mod schedulers;
mod seeds;
mod sick_servers;
mod sickness;
mod simulation;
mod site;
mod specs;
mod streams;
mod tenants;
mod terms;
mod updates;
mod upgrade;
mod user_keys;
mod watches;

use super::*;
use luthier_env::Env;
use luthier_net::MemoryIpam;
use luthier_runtime::{ContainerConfig, ContainerRuntime, NetworkOwner, Program, Simulated};
use luthier_sched::{NodeSelector, PodInfo, Resources};
use luthier_sim::{Sim, Simulation};
use serde::{Deserialize, Serialize};
use std::{convert::Infallible, sync::Arc, time::Duration};

const FIRST: &str = "10.0.0.1:7000";
const MINUTE: Duration = Duration::from_secs(60);

#[derive(Clone, Debug, Default, Serialize, Deserialize)]
struct Job {
    image: String,
    is_exclusive: bool,
    /// The agent that it must run on.
    place: Option<String>,
}

impl Spec for Job {
    fn describe(&self, pod: PodInfo) -> PodInfo {
        let pod = pod.with_requests(Resources::new(100, 0));
        match &self.place {
            Some(place) => pod.with_selector(NodeSelector::label("place", place.as_str())),
            None => pod,
        }
    }

    fn is_exclusive(&self) -> bool {
        self.is_exclusive
    }

    fn service(&self) -> Option<Service> {
        self.image.strip_prefix("service/").map(Service::new)
    }
}

impl ContainerSpec for Job {
    fn container(&self) -> ContainerConfig {
        ContainerConfig::new("main", &self.image)
    }
}

fn job(image: &str) -> Job {
    Job {
        image: image.to_owned(),
        ..Job::default()
    }
}

fn is_running(work: &Work<Job>) -> bool {
    matches!(work.state, State::Running(_))
}

/// A fleet of one server, on the machine `server`.
struct World {
    sim: Sim,
    machines: SimulatedMachines,
    server: Server,
    laptop: Machine,
    client: Client<Job>,
}

/// The containers and the network of a machine, which outlive its agent.
#[derive(Clone)]
struct Host {
    runtime: Simulated,
    network: Arc<luthier_net::Simulated>,
}

fn simulate(test: impl AsyncFnOnce(World) + Send + 'static) {
    let simulation = Simulation::new(1).with_time_limit(10 * MINUTE);
    simulation.run(async |sim: Sim| {
        let machines = SimulatedMachines::new(&sim);
        let server = Server::builder::<Job>(&machines.boot("server"), FIRST);
        let server = server.start().await.unwrap();
        let laptop = machines.boot("laptop");
        let world = World {
            client: Client::new(&laptop, FIRST, &server.token(Role::Client)).unwrap(),
            sim,
            machines,
            server,
            laptop,
        };
        test(world).await;
    });
}

impl World {
    /// Boots the machine `name`, and runs an agent of that name on it.
    fn agent(&self, name: &str, host: &Host) -> luthier_env::Task<Result<Infallible>> {
        let machine = self.machines.boot(name);
        let agent = host.agent(&machine, name);
        let token = self.server.token(Role::Agent);
        let run = async move { agent.run(FIRST, &token).await };
        machine.env().spawn("agent", run)
    }

    async fn run(&self, name: &str, spec: &Job) -> Work<Job> {
        self.client.create(name, spec).await.unwrap();
        self.until(name, is_running).await
    }

    async fn until(&self, name: &str, condition: impl FnMut(&Work<Job>) -> bool) -> Work<Job> {
        self.client.until(name, condition).await.unwrap()
    }

    async fn get(&self, name: &str) -> Work<Job> {
        self.client.get(name).await.unwrap().unwrap()
    }
}

impl Host {
    fn new(env: &Env) -> Self {
        let program = |container: &ContainerConfig| match container.image.as_str() {
            "batch" => Program::new().with_exit(Duration::from_secs(5), 3),
            "typo" => Program::new().with_cannot_run("no such command"),
            _ => Program::new(),
        };
        let runtime = Simulated::new(env.clone()).with_network(NetworkOwner::Agent);
        let ipam = MemoryIpam::new(["10.88.0.0/24".parse().unwrap()]);
        Self {
            runtime: runtime.with_programs(program),
            network: Arc::new(luthier_net::Simulated::new(Arc::new(ipam))),
        }
    }

    fn agent(&self, machine: &Machine, name: &str) -> Agent<Job> {
        let driver = Containers::new(self.runtime.clone()).with_network(self.network.clone());
        Agent::new(machine, name, Resources::new(1_000, 0), driver).with_label("place", name)
    }

    async fn sandboxes(&self) -> usize {
        self.runtime.views().await.unwrap().len()
    }
}

#[track_caller]
fn assert_fails<T>(result: Result<T>, kind: ErrorKind, text: &str) {
    let error = result.err().expect("the call should fail");
    assert!(
        *error.kind() == kind && format!("{error:?}").contains(text),
        "{error:?}"
    );
}
