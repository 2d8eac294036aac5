//! A batch system from the parts below the fleet, in the simulator.
//!
//! An elected master binds each `jobs/NAME` to a `hosts/NAME`, whose agent runs it in a container.
//! All jobs end although the leader and a host are killed.
//!
//! ```text
//! cargo run -p luthier-example-orchestrator-parts
//! ```

mod agent;

use agent::{Agent, Job};
use luthier::{
    core::{Options, Runner, lead},
    env::{Cancel, Env},
    fleet::{
        Mirror,
        parts::{Host, LeasedKey, SchedulingLoop, StoreElector, Workload},
        testing::Sim,
    },
    runtime::{Program, Simulated},
    sched::{NodeInfo, Resources, plugins},
    store::{MemoryStore, Result, Store, StoreExt},
};
use serde::{Deserialize, Serialize};
use std::{collections::BTreeMap, sync::Arc, time::Duration};

const HOST_TTL: Duration = Duration::from_secs(10);
const JOB_DURATION: Duration = Duration::from_secs(60);

/// The value of `hosts/NAME`.
#[derive(Serialize, Deserialize)]
struct Capacity {
    cores: i64,
}

impl Host for Capacity {
    fn describe(&self, node: NodeInfo) -> NodeInfo {
        node.with_allocatable(Resources::new(self.cores * 1_000, 0))
    }
}

fn main() -> Result<()> {
    for seed in 1..=5 {
        println!("seed {seed}");
        luthier::fleet::testing::run(seed, scenario)?;
    }
    Ok(())
}

async fn scenario(sim: Sim) -> Result<()> {
    let store = Arc::new(MemoryStore::new(&sim.env));
    let nodes = BTreeMap::from(["m1", "m2", "h1", "h2"].map(|n| (n, sim.env.node(n, None))));
    for (&name, env) in &nodes {
        let store = sim.network.store(name, "db", store.clone());
        match name {
            "m1" | "m2" => start_master(env, name, store)?,
            _ => start_host(env, name, store)?,
        }
    }

    let jobs = Mirror::start(&sim.env, store.clone(), "jobs/");
    for number in 0..10 {
        jobs.create(&number.to_string(), &Job::default()).await?;
    }

    // By then each host has finished two jobs, and is halfway through two more.
    sim.env.sleep(JOB_DURATION * 3 / 2).await;
    let leader = store.get("leader").await?.expect("a master leads").value;
    for victim in [&*String::from_utf8_lossy(&leader), "h1"] {
        println!("  killing {victim}");
        nodes[victim].kill();
    }

    sim.env.sleep(JOB_DURATION * 5).await;
    let jobs = jobs.list();
    assert!(jobs.iter().all(|job| job.exit == Some(0)));
    let on_h2 = jobs.iter().filter(|job| job.host() == Some("h2")).count();
    assert_eq!(on_h2, 8, "h1 finishes two jobs, and h2 all others");
    println!(
        "  all {} jobs have ended, {on_h2} of them on h2",
        jobs.len()
    );
    Ok(())
}

fn start_master(env: &Env, name: &'static str, store: Arc<dyn Store>) -> Result<()> {
    let jobs = Mirror::<Job>::start(env, store.clone(), "jobs/");
    let hosts = Mirror::<Capacity>::start(env, store.clone(), "hosts/");
    let elector = StoreElector::new(env, store, "leader", name)?;

    // Each term gets a new loop, whose writes the store rejects once that term has ended.
    let loop_env = env.clone();
    let terms = lead(env.clone(), elector, Cancel::new(), move |term| {
        let placer = SchedulingLoop::new(plugins::kubernetes(), jobs.fenced(term), hosts.clone());
        let mut runner = Runner::new(loop_env.clone());
        runner.add(placer, Options::default());
        runner
    });
    env.spawn("master", terms).detach();
    Ok(())
}

fn start_host(env: &Env, name: &'static str, store: Arc<dyn Store>) -> Result<()> {
    // The key disappears after the host's death, and the scheduler then moves its jobs.
    let key = format!("hosts/{name}");
    LeasedKey::start(env, store.clone(), key, &Capacity { cores: 2 }, HOST_TTL)?;

    let agent = Agent {
        host: name,
        jobs: Mirror::start(env, store, "jobs/"),
        runtime: Simulated::new(env.clone())
            .with_programs(|_| Program::new().with_exit(JOB_DURATION, 0)),
    };
    let mut runner = Runner::new(env.clone());
    runner.add(agent, Options::default());
    env.spawn("agent", runner.run(Cancel::new())).detach();
    Ok(())
}
