//! A batch system without Kubernetes. An elected master binds each `jobs/NAME` to a `hosts/NAME`,
//! whose agent runs it in a container. All jobs end although the leader and a host are killed.

use luthier::core::{ControlLoop, Ctx, Next, Options, Runner, Sources, lead};
use luthier::env::{Cancel, Env};
use luthier::orchestrator::{Host, LeasedKey, Mirror, SchedulingLoop, StoreElector, Workload};
use luthier::runtime::{ContainerConfig, ContainerRuntime, Program, SandboxConfig, Simulated};
use luthier::sched::{NodeInfo, PodInfo, Resources, plugins};
use luthier::store::{MemoryStore, Result, Store, StoreExt};
use serde::{Deserialize, Serialize};
use std::{collections::BTreeMap, sync::Arc, time::Duration};

#[derive(Clone, Default, Serialize, Deserialize)]
pub(crate) struct Job {
    host: Option<String>,
    exit: Option<i32>,
}

impl Workload for Job {
    fn describe(&self, pod: PodInfo) -> PodInfo {
        pod.with_requests(Resources::new(1_000, 0))
    }
    fn host(&self) -> Option<&str> {
        self.host.as_deref()
    }
    fn set_host(&mut self, host: Option<String>) {
        self.host = host;
    }
    fn is_finished(&self) -> bool {
        self.exit.is_some()
    }
}

#[derive(Serialize, Deserialize)]
struct Cores(i64);

impl Host for Cores {
    fn describe(&self, node: NodeInfo) -> NodeInfo {
        node.with_allocatable(Resources::new(self.0 * 1_000, 0))
    }
}

/// Runs the jobs of the host with this name, and removes all others from its runtime.
pub(crate) struct Agent(pub &'static str, pub Mirror<Job>, pub Simulated);

#[luthier::async_trait]
impl ControlLoop for Agent {
    type Key = String;
    type Error = Arc<dyn std::error::Error + Send + Sync>;
    fn name(&self) -> &'static str {
        "agent"
    }
    fn sources(&self, sources: &mut Sources<String>) {
        sources.watch(&self.1, |job| vec![job.name().to_owned()]);
    }
    async fn reconcile(&self, _: &Ctx, name: &String) -> Result<Next, Self::Error> {
        Ok(self.sync(name).await?)
    }
}

impl Agent {
    async fn sync(&self, name: &str) -> Result<Next, Box<dyn std::error::Error + Send + Sync>> {
        let Self(host, jobs, runtime) = self;
        let job = jobs.get(name).filter(|job| !job.is_finished());
        let Some(job) = job.filter(|job| job.host() == Some(host)) else {
            for sandbox in runtime.view(name).await?.sandboxes {
                runtime.remove_sandbox(&sandbox.id).await?;
            }
            return Ok(Next::Done);
        };
        // Each of these calls is idempotent.
        let pod = SandboxConfig::new(name, 0u32);
        let main = ContainerConfig::new("main", "job");
        let sandbox = runtime.create_sandbox(&pod).await?;
        let id = runtime.create(&sandbox.id, &main).await?;
        runtime.start(&id).await?;
        let status = runtime.view(name).await?;
        if let Some(exit) = status.by_id(&id).and_then(|main| main.state.exit()) {
            let (host, exit) = (job.host.clone(), Some(exit.code));
            jobs.update(&job, &Job { host, exit }).await?;
        }
        Ok(Next::After(Duration::from_secs(5)))
    }
}

fn start_master(env: Env, name: &'static str, store: Arc<dyn Store>) -> Result<()> {
    let jobs = Mirror::<Job>::start(&env, store.clone(), "jobs/");
    let hosts = Mirror::<Cores>::start(&env, store.clone(), "hosts/");
    let (elector, own) = (StoreElector::new(&env, store, "leader", name)?, env.clone());
    let terms = lead(env.clone(), elector, Cancel::new(), move |term| {
        let placer = SchedulingLoop::new(plugins::kubernetes(), jobs.fenced(term), hosts.clone());
        let mut runner = Runner::new(own.clone());
        runner.add(placer, Options::default());
        runner
    });
    env.spawn("master", terms).detach();
    Ok(())
}

fn start_host(env: Env, name: &'static str, store: Arc<dyn Store>) -> Result<()> {
    let (key, ttl) = (format!("hosts/{name}"), Duration::from_secs(10));
    LeasedKey::start(&env, store.clone(), key, &Cores(2), ttl)?;
    let minute = |_: &_| Program::new().with_exit(Duration::from_secs(60), 0);
    let runtime = Simulated::new(env.clone()).with_programs(minute);
    let agent = Agent(name, Mirror::start(&env, store, "jobs/"), runtime);
    let mut runner = Runner::new(env.clone());
    runner.add(agent, Options::default());
    env.spawn("agent", runner.run(Cancel::new())).detach();
    Ok(())
}

async fn scenario(sim: luthier::sim::Sim) -> Result<()> {
    let store = Arc::new(MemoryStore::new(&sim.env));
    let nodes = BTreeMap::from(["m1", "m2", "h1", "h2"].map(|n| (n, sim.env.node(n, None))));
    for (&name, env) in &nodes {
        let store = sim.network.store(name, "db", store.clone());
        match name {
            "m1" | "m2" => start_master(env.clone(), name, store)?,
            _ => start_host(env.clone(), name, store)?,
        }
    }
    let jobs = Mirror::start(&sim.env, store.clone(), "jobs/");
    for n in 0..10 {
        jobs.create(&n.to_string(), &Job::default()).await?;
    }
    sim.env.sleep(Duration::from_secs(90)).await;
    let leader = store.get("leader").await?.expect("a master leads").value;
    nodes[&*String::from_utf8_lossy(&leader)].kill();
    nodes["h1"].kill();
    sim.env.sleep(Duration::from_secs(300)).await;
    let jobs = jobs.list();
    assert!(jobs.iter().all(|job| job.exit == Some(0)));
    let on_h2 = jobs.iter().filter(|job| job.host() == Some("h2")).count();
    assert_eq!(on_h2, 8, "h1 finishes two jobs, and h2 all others");
    Ok(())
}

fn main() -> Result<()> {
    (1..=5).try_for_each(|seed| luthier::sim::run(seed, scenario))
}
