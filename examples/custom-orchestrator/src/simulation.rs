//! A control plane and three nodes, run in virtual time.

use crate::{
    FutureRuntime, Heartbeat, Job, LeastPodsScheduler, Node, NodeAgent, NodeMonitor, Program,
    SimpleNetwork, SimpleStore, agent::JOB_IMAGE, records::NODES,
};
use futures::{FutureExt, future::BoxFuture};
use luthier::{
    core::{Options, Runner},
    env::{Cancel, Env},
    fleet::{Mirror, parts::SchedulingLoop},
    store::Store,
};
use std::{collections::BTreeMap, sync::Arc, time::Duration};

/// The virtual time allowed for all jobs to start on the surviving nodes.
const TIMEOUT: Duration = Duration::from_secs(3600);

/// The final state and the history of a simulation.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct SimulationResult {
    /// The final state of each job, by name.
    pub jobs: BTreeMap<String, Job>,
    /// Every change to the store, as `<revision> <key> <value>`.
    pub history: Vec<String>,
}

impl SimulationResult {
    /// Returns the number of jobs running on `node`.
    pub fn running_on(&self, node: &str) -> usize {
        let runs_there = |job: &&Job| job.running && job.node.as_deref() == Some(node);
        self.jobs.values().filter(runs_there).count()
    }
}

/// Runs `job_count` jobs on the nodes `n1` to `n3`, and kills `n1` after half are submitted.
///
/// # Panics
/// If the jobs are not all running on `n2` and `n3` within an hour of virtual time.
pub fn simulate(seed: u64, job_count: usize) -> SimulationResult {
    let runtime = tokio::runtime::Builder::new_current_thread()
        .enable_time()
        .start_paused(true)
        .build()
        .expect("a runtime without I/O can always be built");
    runtime.block_on(run(seed, job_count))
}

async fn run(seed: u64, job_count: usize) -> SimulationResult {
    let env = Env::simulated(seed);
    let simple_store = SimpleStore::default();
    let store: Arc<dyn Store> = Arc::new(simple_store.clone());
    start_control_plane(&env, &store);
    let nodes = [1, 2, 3].map(|number| start_node(&env, number, &store));

    let jobs = Job::mirror(&env, store);
    let mut rng = env.rng("arrivals");
    for n in 0..job_count {
        env.sleep(Duration::from_millis(rng.below(200))).await;
        let created = jobs.create(&format!("j{n:03}"), &Job::default()).await;
        created.expect("SimpleStore accepts every create");
        if n == job_count / 2 {
            nodes[0].kill();
        }
    }

    let is_running = |job: &Job| job.running && job.node.as_deref() != Some("n1");
    let all_running = jobs.until(|all| all.iter().all(|job| is_running(job)));
    let finished = env.timeout(TIMEOUT, all_running).await;
    let jobs = jobs.list();
    assert!(finished.is_ok(), "not all jobs are running: {jobs:?}");
    SimulationResult {
        jobs: jobs
            .iter()
            .map(|job| (job.name().to_owned(), job.value().clone()))
            .collect(),
        history: simple_store.history(),
    }
}

fn start_control_plane(env: &Env, store: &Arc<dyn Store>) {
    let env = env.node("control-plane", None);
    let jobs = Job::mirror(&env, store.clone());
    let nodes = Mirror::<Node>::start(&env, store.clone(), NODES);
    let scheduling = SchedulingLoop::new(LeastPodsScheduler, jobs, nodes.clone());

    let mut runner = Runner::new(env.clone());
    runner.add(scheduling, Options::default());
    runner.add(NodeMonitor::new(nodes), Options::default());
    env.spawn("loops", runner.run(Cancel::new())).detach();
}

/// Starts a node and returns its environment. Killing that stops all of the node's tasks.
fn start_node(env: &Env, number: u8, store: &Arc<dyn Store>) -> Env {
    let name = format!("n{number}");
    let env = env.node(&name, None);
    let subnet = format!("10.{number}.0.0/24").parse().expect("a valid CIDR");
    let agent = NodeAgent {
        node: name.clone(),
        jobs: Job::mirror(&env, store.clone()),
        runtime: Arc::new(FutureRuntime::new(
            env.clone(),
            [(JOB_IMAGE, pause as Program)],
        )),
        network: Arc::new(SimpleNetwork::new(subnet)),
    };
    let heartbeat = Heartbeat {
        nodes: Mirror::start(&env, store.clone(), NODES),
        name,
        node: Node { cpu_millis: 1000 },
    };

    let mut runner = Runner::new(env.clone());
    runner.add(agent, Options::default());
    runner.add(heartbeat, Options::default());
    env.spawn("loops", runner.run(Cancel::new())).detach();
    env
}

/// Runs until it is stopped, then exits with code 0. Every job runs this program.
fn pause(_: Env, stop: Cancel) -> BoxFuture<'static, i32> {
    stop.cancelled().map(|()| 0).boxed()
}
