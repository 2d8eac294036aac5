//! `bench fleet growth`: the server's cost for one work, as one fleet fills in steps.
//!
//! A work counts once a client's watch shows it running. The cost of the idle fleet is measured
//! first and subtracted, because it would make the small steps look expensive and hide any growth.
//! The first step still pays for the connection that each agent opens for its reports.

use crate::{
    fleet::{Fleet, Tally, is_running, work_name},
    job::Job,
    usage::megabytes,
};
use futures::future::try_join;
use luthier_core::Cache;
use luthier_env::Env;
use luthier_lab::Outcome;
use luthier_orchestrator::fleet::{State, Work};
use std::{convert::Infallible, time::Duration};

const MAX_GROWTH: f64 = 1.5;
const MAX_PEAK_BYTES: u64 = 4_000_000_000;
const IDLE_TIME: Duration = Duration::from_secs(10);
/// More than the agents' timeout, after which a new leader may move work.
const SETTLE_TIME: Duration = Duration::from_secs(25);
/// The number of works between two lines of progress within a step.
const PROGRESS_WORKS: usize = 100_000;
const SINGLE_WORKS: usize = 41;
const SINGLE_INTERVAL: Duration = Duration::from_millis(67);
const URGENT_INTERVAL: Duration = Duration::from_secs(20);
static SERVICE: Job = Job::new(None);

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
    let idle_load = fleet.load(IDLE_TIME).await?;
    let idle_bytes = fleet.usage()?.resident;
    println!(
        "{agents} idle agents: {:.1}% of a core, {:.0} MB",
        100.0 * idle_load,
        megabytes(idle_bytes)
    );

    let mut delays = vec![];
    for _ in 0..SINGLE_WORKS {
        delays.push(time_urgent_work(env, &fleet).await?);
        env.sleep(SINGLE_INTERVAL).await;
    }
    print_delays("on the idle fleet, a work", delays);

    let watch = fleet.client().watch();
    let mut running = Tally::new(&watch, |work| work.spec.priority == 0 && is_running(work));
    let mut costs = vec![];
    let mut urgent_delays = vec![];
    let mut created = 0;
    println!(
        "    works  works/s   CPU s  of it idle  µs/work  bytes/work     MB  peak MB  disk MB  agents' CPU s"
    );
    for &works in steps {
        let started = env.now();
        let before = fleet.usage()?;
        let agents_before = fleet.agents_cpu()?;
        let fill = try_join(
            fleet.create_in_batches(created..works, &SERVICE),
            follow(env, &fleet, &mut running, created, works),
        );
        luthier_env::select! {
            filled = fill => filled?,
            result = time_urgent_works(env, &fleet, &mut urgent_delays) => match result? {},
        };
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
            "{works:9} {:8.0} {cpu:7.1} {idle_cpu:11.1} {:8.0} {:11.0} {:6.0} {:8.0} {:8.0} {:14.1}",
            added / seconds,
            cost.cpu_micros,
            cost.bytes,
            megabytes(after.resident),
            megabytes(after.peak),
            megabytes(fleet.disk_bytes()?),
            (fleet.agents_cpu()? - agents_before).as_secs_f64(),
        );
        costs.push(cost);
        created = works;
    }
    print_delays("during the fill, urgent work", urgent_delays);
    println!(
        "at rest: {:.1}% of a core",
        100.0 * fleet.load(IDLE_TIME).await?
    );
    let peak = fleet.usage()?.peak;
    let growth = print_growth(&costs);

    if let Err(error) = restart(env, &mut fleet, &mut running, agents, total).await {
        print_state(&fleet, total).await;
        return Err(error);
    }
    let peak = peak.max(fleet.usage()?.peak);

    let disturbed = watch
        .list()
        .iter()
        .filter(|work| work.spec.priority == 0)
        .filter(|work| work.runs != 1 || !is_running(work))
        .count();
    println!("works that were moved or restarted: {disturbed}");
    judge(growth, peak, disturbed)
}

async fn time_urgent_works(
    env: &Env,
    fleet: &Fleet,
    delays: &mut Vec<Duration>,
) -> Outcome<Infallible> {
    loop {
        env.sleep(URGENT_INTERVAL).await;
        delays.push(time_urgent_work(env, fleet).await?);
    }
}

/// Creates a short work of a higher priority, and returns the time until it has run.
async fn time_urgent_work(env: &Env, fleet: &Fleet) -> Outcome<Duration> {
    let job = Job {
        priority: 1,
        ..Job::new(Some(1))
    };
    let began = env.now();
    let name = format!("urgent-{}", began.0.as_micros());
    fleet.create_one(fleet.client(), &name, &job).await?;
    let has_run = |work: &Work<Job>| matches!(work.state, State::Running(_) | State::Exited(_));
    fleet.client().until(&name, has_run).await?;
    Ok(env.now() - began)
}

fn print_delays(subject: &str, mut delays: Vec<Duration>) {
    delays.sort();
    if let Some(longest) = delays.last() {
        let median = delays[delays.len() / 2];
        println!("{subject} ran after {median:.1?} at the median, and {longest:.1?} at most");
    }
}

/// Waits until `goal` works run, and prints the progress of a long step that began with `from`.
async fn follow(
    env: &Env,
    fleet: &Fleet,
    running: &mut Tally<Work<Job>>,
    from: usize,
    goal: usize,
) -> Outcome {
    let started = env.now();
    for works in (from..goal).step_by(PROGRESS_WORKS).skip(1) {
        running.reach(env, works).await?;
        let usage = fleet.usage()?;
        eprintln!(
            "{works} run after {:.0?}; so far {:.0?} of CPU in the server, {:.0?} in agents; {:.0} MB",
            env.now() - started,
            usage.cpu,
            fleet.agents_cpu()?,
            megabytes(usage.resident),
        );
    }
    running.reach(env, goal).await
}

/// Kills the server under `works` running ones, and waits until it has started another.
async fn restart(
    env: &Env,
    fleet: &mut Fleet,
    running: &mut Tally<Work<Job>>,
    agents: usize,
    works: usize,
) -> Outcome {
    fleet.kill_leader().await?;
    let killed = env.now();
    let print = |fleet: &Fleet, event: &str| -> Outcome {
        let usage = fleet.usage()?;
        println!(
            "after kill -9, {event} in {:.1?}, with {:.1?} of CPU and a peak of {:.0} MB",
            env.now() - killed,
            usage.cpu,
            megabytes(usage.peak),
        );
        Ok(())
    };

    fleet.restart_server()?;
    print(fleet, "the store is open")?;
    fleet.create(works..works + 1, &SERVICE).await?;
    print(fleet, "new work is accepted")?;
    running.reach(env, works + 1).await?;
    print(fleet, "new work runs")?;

    env.sleep(SETTLE_TIME).await;
    fleet.until_live(env, agents).await?;
    print(fleet, "all agents are live and have settled")
}

/// Prints the server's own view, which distinguishes its stall from one of the client's watch.
async fn print_state(fleet: &Fleet, newest: usize) {
    let work = fleet.client().get(&work_name(newest)).await;
    let state = work.map(|found| found.map(|work| work.state));
    eprintln!("the new work: {state:?}");
    match fleet.client().metrics().await {
        Ok(metrics) => eprintln!("{metrics}"),
        Err(error) => eprintln!("{error}"),
    }
}

/// Prints the factors from each step to the next, and returns the largest.
fn print_growth(costs: &[Cost]) -> f64 {
    let mut worst = 0.0_f64;
    for (small, large) in costs.iter().zip(&costs[1..]) {
        let cpu = large.cpu_micros / small.cpu_micros;
        let memory = large.bytes / small.bytes;
        println!("growth for one work: CPU {cpu:.2}, memory {memory:.2}");
        worst = worst.max(cpu).max(memory);
    }
    worst
}

fn judge(growth: f64, peak: u64, disturbed: usize) -> Outcome {
    if disturbed > 0 {
        return Err(format!("{disturbed} healthy works were moved or restarted").into());
    }
    if growth > MAX_GROWTH {
        return Err(format!("the cost of a work must grow by at most {MAX_GROWTH} a step").into());
    }
    if peak > MAX_PEAK_BYTES {
        return Err(format!("the server must fit in {} MB", megabytes(MAX_PEAK_BYTES)).into());
    }
    Ok(())
}
