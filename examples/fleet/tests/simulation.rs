//! The example's containers on simulated machines, under crashes, power cuts and partitions.
#![allow(clippy::unwrap_used, reason = "tests")]

#[path = "../src/app.rs"]
mod app;

use app::App;
use luthier::{
    env::Rng,
    fleet::{
        Agent, Client, Env, Machine, Resources, Result, Role, Server, State, Work,
        containers::Containers,
        testing::{Sim, SimulatedMachines},
    },
    net::MemoryIpam,
    runtime::{ContainerRuntime, NetworkOwner, Simulated},
};
use luthier_lab::few_or_all;
use std::{
    collections::{BTreeMap, BTreeSet},
    convert::Infallible,
    ops::Range,
    sync::Arc,
    time::Duration,
};
use tokio::sync::mpsc;

const SERVERS: [&str; 3] = ["10.0.0.1:7000", "10.0.0.2:7000", "10.0.0.3:7000"];
const AGENTS: [&str; 2] = ["a", "b"];
const FAULTS: usize = 3;

/// The tokens for servers, agents and clients.
type Tokens = [String; 3];

/// The machines, each of which is named by its address or its agent.
struct World {
    sim: Sim,
    machines: SimulatedMachines,
    hosts: BTreeMap<&'static str, Host>,
    /// The ID of every run that was seen alive.
    seen: BTreeSet<String>,
}

struct Host {
    token: Option<String>,
    env: Env,
    /// These two outlive a crash of the program, but not a power cut.
    runtime: Simulated,
    network: Arc<luthier::net::Simulated>,
}

impl World {
    /// Adds or replaces a machine, and returns the channel of a server's tokens.
    fn install(&mut self, name: &'static str, token: Option<String>) -> mpsc::Receiver<Tokens> {
        let ipam = MemoryIpam::new(["10.88.0.0/24".parse().unwrap()]);
        let env = self.sim.env.node(name, None);
        let host = Host {
            token,
            runtime: Simulated::new(env.clone()).with_network(NetworkOwner::Agent),
            network: Arc::new(luthier::net::Simulated::new(Arc::new(ipam))),
            env,
        };
        self.hosts.insert(name, host);
        self.restart(name)
    }

    fn restart(&mut self, name: &'static str) -> mpsc::Receiver<Tokens> {
        let machine = self.machines.boot(name);
        let host = self.hosts.get_mut(name).unwrap();
        host.env = machine.env().clone();

        let token = host.token.clone();
        let driver = Containers::new(host.runtime.clone()).with_network(host.network.clone());
        let (ready, output) = mpsc::channel(1);
        let program = async move {
            let result = run(&machine, name, token, driver, ready).await;
            panic!("{name} has ended: {result:?}");
        };
        host.env.spawn::<()>("program", program).detach();
        output
    }

    /// Returns the agent and the ID of each running container.
    async fn running(&self) -> Vec<(&'static str, String)> {
        let mut running = vec![];
        for agent in AGENTS {
            let mut pods = self.hosts[agent].runtime.views().await.unwrap();
            pods.retain(|pod| pod.containers.iter().any(|c| c.state.is_running()));
            running.extend(pods.into_iter().map(|pod| (agent, pod.pod_uid)));
        }
        running
    }

    /// Reads all work, and checks that it accounts for each container that ran throughout.
    async fn audit(&mut self, client: &Client<App>) -> Vec<Work<App>> {
        let before = self.running().await;
        let all = client.list().await.unwrap();
        for (agent, id) in self.running().await {
            if before.contains(&(agent, id.clone())) {
                let work = all.iter().find(|work| id.starts_with(&prefix(work)));
                let work = work.unwrap_or_else(|| panic!("{id} runs after its deletion"));
                let is_current = work.agent.as_deref() == Some(agent)
                    && work.state != State::Pending
                    && id == format!("{}{}", prefix(work), work.runs);
                let is_known = is_current || work.unconfirmed.iter().any(|name| name == agent);
                assert!(is_known, "{id} runs unnoticed on {agent}");
            }
            self.seen.insert(id);
        }
        all
    }

    /// Lets up to `seconds` pass.
    async fn pass(&mut self, client: &Client<App>, rng: &mut Rng, seconds: u64) {
        let end = self.sim.env.now() + Duration::from_millis(rng.below(seconds * 1000));
        while self.sim.env.now() < end {
            self.audit(client).await;
            let next = self.sim.env.now() + Duration::from_secs(2);
            self.sim.env.sleep_until(end.min(next)).await;
        }
    }
}

fn prefix(work: &Work<App>) -> String {
    format!("{}-{}-", work.name, work.uid)
}

/// Runs the agent or the server `name`. Only the first server has no token.
async fn run(
    machine: &Machine,
    name: &str,
    token: Option<String>,
    driver: Containers,
    ready: mpsc::Sender<Tokens>,
) -> Result<Infallible> {
    if AGENTS.contains(&name) {
        let agent = Agent::<App>::new(machine, name, Resources::new(4_000, 8 << 30), driver);
        return agent.run(&SERVERS.join(","), &token.unwrap()).await;
    }

    let mut builder = Server::builder::<App>(machine, name);
    if let Some(token) = token {
        builder = builder.with_join(SERVERS[0], &token);
    }
    let server = builder.start().await?;
    // Nobody waits for a server that restarts.
    let _ = ready.try_send([Role::Server, Role::Agent, Role::Client].map(|r| server.token(r)));
    Err(server.stopped().await)
}

async fn create(machine: &Machine, token: &str, name: &str) {
    let app = App {
        image: "web".to_owned(),
        ..App::default()
    };
    let client = Client::new(machine, &SERVERS.join(","), token).unwrap();
    client.create(name, &app).await.unwrap();
}

/// Returns the final status of all work, and the time at which it was reached.
async fn history(sim: Sim) -> String {
    let mut rng = sim.env.rng("faults");
    let mut world = World {
        machines: SimulatedMachines::new(&sim),
        sim: sim.clone(),
        hosts: BTreeMap::new(),
        seen: BTreeSet::new(),
    };
    let [first, others @ ..] = SERVERS;
    let mut output = world.install(first, None);
    let [server_token, agent_token, client_token] = output.recv().await.unwrap();
    for own in others {
        let mut output = world.install(own, Some(server_token.clone()));
        output.recv().await.unwrap();
    }
    for name in AGENTS {
        world.install(name, Some(agent_token.clone()));
    }
    let laptop = world.machines.boot("laptop");
    let client = Client::new(&laptop, first, &client_token).unwrap();

    for round in 0..FAULTS {
        create(&laptop, &client_token, &format!("kept{round}")).await;
        create(&laptop, &client_token, "deleted").await;
        world.pass(&client, &mut rng, 2).await;

        // The leader and an agent fail together, each in its own way.
        let leader = client.leader().await.unwrap();
        let server = SERVERS.into_iter().find(|s| Some(*s) == leader.as_deref());
        let victims = [server.unwrap_or(first), AGENTS[rng.below(2) as usize]];
        let faults = victims.map(|name| (name, rng.below(4)));
        for (name, fault) in faults {
            let host = &world.hosts[name];
            match fault {
                0 | 1 => host.env.kill(),
                2 => host.env.freeze(),
                _ => sim.network.isolate(name),
            }
        }
        client.delete("deleted").await.unwrap();
        world.pass(&client, &mut rng, 35).await;

        for (name, fault) in faults {
            let host = &world.hosts[name];
            let token = host.token.clone();
            match fault {
                0 => drop(world.restart(name)),
                1 => drop(world.install(name, token)),
                2 => host.env.thaw(),
                _ => sim.network.rejoin(name),
            }
        }
        while world.audit(&client).await.iter().any(|w| w.is_deleting) {
            sim.env.sleep(Duration::from_millis(500)).await;
        }
    }

    // Each work ends up with exactly one container, and counts all that it has had.
    let all = loop {
        let all = world.audit(&client).await;
        let running = world.running().await;
        let is_settled = |work: &Work<App>| {
            matches!(&work.state, State::Running(addresses) if addresses.len() == 1)
                && work.unconfirmed.is_empty()
        };
        if all.iter().all(is_settled) && running.len() == FAULTS {
            break all;
        }
        sim.env.sleep(Duration::from_millis(500)).await;
    };
    assert_eq!(all.len(), FAULTS);
    for work in &all {
        let runs = world.seen.iter().filter(|id| id.starts_with(&prefix(work)));
        assert!(runs.count() as u64 <= work.runs);
    }
    let status = all.iter().map(|w| (w.uid, &w.agent, w.runs, &w.state));
    format!("{:?} at {:?}", Vec::from_iter(status), sim.env.now())
}

fn simulate(seed: u64) -> String {
    let limit = Duration::from_secs(600);
    let simulation = luthier::fleet::testing::SimBuilder::new(seed).with_time_limit(limit);
    simulation.run(history)
}

#[test]
fn every_run_is_accounted_for_under_faults_and_a_seed_repeats() {
    let histories: Vec<String> = (0..4).map(simulate).collect();
    assert_eq!(simulate(0), histories[0]);
    assert_ne!(histories[0], histories[1]);
}

/// Simulates the last of `seeds`, or all of them in a full run. The 1,000 seeds are split among
/// four tests, which can run in parallel.
fn simulate_from(seeds: Range<u64>) {
    for seed in few_or_all(seeds.end - 1..seeds.end, seeds) {
        println!("seed {seed}: {}", simulate(seed));
    }
}

#[test]
fn every_run_is_accounted_for_in_seeds_between_0_and_249() {
    simulate_from(0..250);
}

#[test]
fn every_run_is_accounted_for_in_seeds_between_250_and_499() {
    simulate_from(250..500);
}

#[test]
fn every_run_is_accounted_for_in_seeds_between_500_and_749() {
    simulate_from(500..750);
}

#[test]
fn every_run_is_accounted_for_in_seeds_between_750_and_999() {
    simulate_from(750..1000);
}
