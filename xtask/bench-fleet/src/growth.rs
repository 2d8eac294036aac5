//! `bench fleet growth`: the server's cost for one work, as one fleet fills in steps.
//!
//! A work counts once a client's watch shows it running. The cost of the idle fleet is measured
//! first and subtracted, because it would make the small steps look expensive and hide any growth.
//! The first step still pays for the connection that each agent opens for its reports.

use crate::{
    fleet::{Fleet, STALL_TIMEOUT, Tally, is_running},
    job::Job,
    usage::megabytes,
};
use futures::future::try_join;
use luthier_core::Cache;
use luthier_env::Env;
use luthier_lab::Outcome;
use std::time::Duration;

const MAX_GROWTH: f64 = 1.5;
const MAX_PEAK_BYTES: u64 = 4_000_000_000;
const IDLE_TIME: Duration = Duration::from_secs(10);
/// More than the agents' timeout, after which a new leader may move work.
const SETTLE_TIME: Duration = Duration::from_secs(25);
const SERVICE: Job = Job { millis: None };

/// The cost of one work.
struct Cost {
    cpu_micros: f64,
    bytes: f64,
}

pub(crate) async fn run(env: &Env, agents: usize, steps: &[usize]) -> Outcome {
    let Some(&total) = steps.last().filter(|_| steps.is_sorted_by(|a, b| a < b)) else {
        return Err("expected numbers of works in rising order".into());
    };
    let mut fleet = Fleet::start(env, agents, total / agents + 1).await?;
    let idle_load = load(env, &fleet).await?;
    let idle_bytes = fleet.usage()?.resident;
    println!(
        "{agents} idle agents: {:.1}% of a core, {:.0} MB",
        100.0 * idle_load,
        megabytes(idle_bytes)
    );

    let watch = fleet.client().watch();
    let mut running = Tally::new(&watch, is_running);
    let mut costs = vec![];
    let mut created = 0;
    println!(
        "    works  works/s   CPU s  of it idle  µs/work  bytes/work     MB  peak MB  disk MB"
    );
    for &works in steps {
        let started = env.now();
        let before = fleet.usage()?;
        try_join(
            fleet.create(created..works, &SERVICE),
            running.reach(env, works),
        )
        .await?;
        let after = fleet.usage()?;

        let seconds = (env.now() - started).as_secs_f64();
        let added = (works - created) as f64;
        let cpu = (after.cpu - before.cpu).as_secs_f64();
        let idle_cpu = idle_load * seconds;
        let cost = Cost {
            cpu_micros: 1e6 * (cpu - idle_cpu) / added,
            bytes: after.resident.saturating_sub(idle_bytes) as f64 / works as f64,
        };
        println!(
            "{works:9} {:8.0} {cpu:7.1} {idle_cpu:11.1} {:8.0} {:11.0} {:6.0} {:8.0} {:8.0}",
            added / seconds,
            cost.cpu_micros,
            cost.bytes,
            megabytes(after.resident),
            megabytes(after.peak),
            megabytes(fleet.disk_bytes()?),
        );
        costs.push(cost);
        created = works;
    }
    println!(
        "at rest: {:.1}% of a core",
        100.0 * load(env, &fleet).await?
    );
    let peak = fleet.usage()?.peak;

    let killed = env.now();
    fleet.restart_server()?;
    // The client competes with all agents for a handshake, which can outlast one call.
    while let Err(error) = fleet.create(total..total + 1, &SERVICE).await {
        if env.now() - killed > STALL_TIMEOUT {
            return Err(error);
        }
    }
    println!(
        "after kill -9, new work is accepted in {:.1?}",
        env.now() - killed
    );
    if let Err(stall) = running.reach(env, total + 1).await {
        match fleet.client().metrics().await {
            Ok(metrics) => eprintln!("{metrics}"),
            Err(error) => eprintln!("{error}"),
        }
        return Err(stall);
    }
    println!("after kill -9, new work runs in {:.1?}", env.now() - killed);

    env.sleep(SETTLE_TIME).await;
    fleet.until_live(env, agents).await?;
    let restarted = fleet.usage()?;
    println!(
        "the restart: {:.1?} of CPU, a peak of {:.0} MB",
        restarted.cpu,
        megabytes(restarted.peak)
    );

    let disturbed = watch
        .list()
        .iter()
        .filter(|work| work.runs != 1 || !is_running(work))
        .count();
    judge(&costs, peak.max(restarted.peak), disturbed)
}

/// Measures the share of a core that the server takes while nothing changes.
async fn load(env: &Env, fleet: &Fleet) -> Outcome<f64> {
    let before = fleet.usage()?.cpu;
    env.sleep(IDLE_TIME).await;
    Ok((fleet.usage()?.cpu - before).div_duration_f64(IDLE_TIME))
}

fn judge(costs: &[Cost], peak: u64, disturbed: usize) -> Outcome {
    let mut worst = 0.0_f64;
    for (small, large) in costs.iter().zip(&costs[1..]) {
        let cpu = large.cpu_micros / small.cpu_micros;
        let memory = large.bytes / small.bytes;
        println!("growth for one work: CPU {cpu:.2}, memory {memory:.2}");
        worst = worst.max(cpu).max(memory);
    }

    if disturbed > 0 {
        return Err(format!("{disturbed} healthy works were moved or restarted").into());
    }
    if worst > MAX_GROWTH {
        return Err(format!("the cost of a work must grow by at most {MAX_GROWTH} a step").into());
    }
    if peak > MAX_PEAK_BYTES {
        return Err(format!("the server must fit in {} MB", megabytes(MAX_PEAK_BYTES)).into());
    }
    Ok(())
}
