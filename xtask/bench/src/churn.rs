//! The `churn` benchmark: the memory of one real node under steady churn, and at rest afterwards.
//!
//! The node has network and mount namespaces of its own, keeps its data on a tmpfs there, and stops
//! when the benchmark ends. Nothing is left on the machine, even if the benchmark is killed.

mod round;
mod usage;

use crate::{Outcome, measurements::Measurements, process::Up, server::tail, up};
use futures::future::try_join;
use kube::Client;
use luthier::{
    core::error_chain,
    env::{Env, MonotonicTime},
};
use luthier_lab::{Image, kubelet::protect_machine};
use std::{path::Path, thread, time::Duration};
use usage::Usage;

/// A directory that [`protect_machine`] replaces with an empty tmpfs.
const PRIVATE_DIRECTORY: &str = "/var/lib";
const ROUND_PERIOD: Duration = Duration::from_secs(15);
const ROUNDS_PER_PROGRESS_LINE: usize = 20;
const SAMPLE_INTERVAL: Duration = Duration::from_secs(1);
const MAX_REST_DURATION: Duration = Duration::from_secs(300);

#[derive(clap::Args, Debug)]
#[command(next_help_heading = "Options of `churn`")]
pub(crate) struct Length {
    /// Duration of the load in `churn`. A rest of a third as long, at most 5 minutes, follows
    #[arg(long, default_value_t = 180, value_parser = clap::value_parser!(u32).range(1..))]
    minutes: u32,
}

/// Runs the benchmark on a thread with network and mount namespaces of its own.
pub(crate) fn run(measurements: &mut Measurements, length: &Length) -> Outcome {
    let third = Duration::from_secs(60) * length.minutes / 3;
    let work = || -> Outcome {
        luthier_lab::isolate()?;
        protect_machine(Path::new(PRIVATE_DIRECTORY))?;
        let runtime = tokio::runtime::Builder::new_current_thread()
            .enable_all()
            .build()?;
        runtime.block_on(run_node(measurements, third))
    };
    let result = thread::scope(|scope| scope.spawn(work).join());
    result.unwrap_or_else(|_| Err("the benchmark panicked".into()))
}

async fn run_node(measurements: &mut Measurements, third: Duration) -> Outcome {
    let env = Env::real();
    let image = Image::busybox()?.archive(round::IMAGE)?;
    let mut node = Up::start_supervised(&env, Path::new(PRIVATE_DIRECTORY))?;
    let client = node.client(&env).await?;
    up::node(&env, &client).await?;
    node.import(&image)?;
    eprintln!("  the node is process {}", node.pid());

    if let Err(why) = measure(measurements, &env, &client, &node, third).await {
        let log = tail(&node.log()?);
        return Err(format!("{}\nthe node's log ends with:\n{log}", error_chain(&*why)).into());
    }
    node.end()
}

async fn measure(
    measurements: &mut Measurements,
    env: &Env,
    client: &Client,
    node: &Up,
    third: Duration,
) -> Outcome {
    let started = env.now();
    let sample_thirds = async {
        let mut means = Vec::new();
        for (count, name) in [(1, "first"), (2, "second"), (3, "last")] {
            let mean = sample(env, node, started + third * count).await?;
            mean.publish(measurements, &format!("churn: {name} third"));
            means.push(mean);
        }
        Ok(means)
    };
    let load = churn(env, client, node, started + third * 3);
    let (rounds, means) = try_join(load, sample_thirds).await?;
    means[2].publish_ratios(measurements, "churn: last third to second", &means[1]);

    env.sleep(third.min(MAX_REST_DURATION)).await;
    Usage::read(node)?.publish(measurements, "churn: at rest");
    measurements.add("churn: rounds", rounds as f64, "");
    Ok(())
}

/// Begins rounds until `end`, and returns their number.
async fn churn(env: &Env, client: &Client, node: &Up, end: MonotonicTime) -> Outcome<usize> {
    let mut rounds = 0;
    while env.now() < end {
        let next = env.now() + ROUND_PERIOD;
        rounds += 1;
        let result = round::run(env, client, rounds).await;
        result.map_err(|why| format!("round {rounds}: {}", error_chain(&*why)))?;

        if rounds % ROUNDS_PER_PROGRESS_LINE == 1 {
            eprintln!("  after round {rounds}: {}", Usage::read(node)?);
        }
        env.sleep_until(next.min(end)).await;
    }
    Ok(rounds)
}

/// Returns the mean usage until `end`.
async fn sample(env: &Env, node: &Up, end: MonotonicTime) -> Outcome<Usage> {
    let mut samples = Vec::new();
    loop {
        samples.push(Usage::read(node)?);
        env.sleep(SAMPLE_INTERVAL).await;
        if env.now() >= end {
            return Ok(Usage::mean(&samples));
        }
    }
}
