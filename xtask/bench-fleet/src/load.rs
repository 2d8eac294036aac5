//! The load of the comparison, which is the same for both orchestrators.

use crate::usage::{Usage, megabytes};
use futures::{StreamExt, TryStreamExt, stream};
use luthier_env::Env;
use luthier_lab::Outcome;
use serde::{Deserialize, Serialize};
use std::{ops::Range, time::Duration};

pub(crate) const AGENTS: usize = 10;
pub(crate) const WORKS: usize = 1_000;
const SAMPLES: usize = 7;
const CREATES_IN_FLIGHT: usize = 16;
const JOB_MILLIS: u64 = 200;
/// It is long, so that the lists add little to the server's CPU time.
const LIST_INTERVAL: Duration = Duration::from_secs(3);
const TIMEOUT: Duration = Duration::from_secs(300);

/// One server, whose agents are ready.
pub(crate) trait Orchestrator {
    /// Creates a work that exits after `millis`, or else outlasts the benchmark.
    async fn submit(&self, number: usize, millis: Option<u64>) -> Outcome;
    async fn until_running(&self, number: usize) -> Outcome;
    async fn until_exited(&self, number: usize) -> Outcome;
    async fn count_running(&self) -> Outcome<usize>;
    fn server_usage(&self) -> Outcome<Usage>;
}

#[derive(Serialize, Deserialize)]
pub(crate) struct Figures {
    pub(crate) cpu_millis: f64,
    pub(crate) megabytes: f64,
    pub(crate) start_millis: f64,
    pub(crate) added_millis: f64,
}

pub(crate) async fn measure(env: &Env, system: &impl Orchestrator) -> Outcome<Figures> {
    let figures = env.timeout(TIMEOUT, apply(env, system)).await;
    figures.map_err(|_| format!("the work did not run within {TIMEOUT:?}"))?
}

async fn apply(env: &Env, system: &impl Orchestrator) -> Outcome<Figures> {
    let start = async |number| {
        system.submit(number, None).await?;
        system.until_running(number).await
    };
    let start_millis = median_millis(env, 0..SAMPLES, start).await?;

    let job = async |number| {
        system.submit(number, Some(JOB_MILLIS)).await?;
        system.until_exited(number).await
    };
    let job_millis = median_millis(env, SAMPLES..2 * SAMPLES, job).await?;

    let before = system.server_usage()?;
    let creates = stream::iter(2 * SAMPLES..)
        .take(WORKS)
        .map(|number| system.submit(number, None));
    creates
        .buffer_unordered(CREATES_IN_FLIGHT)
        .try_collect::<()>()
        .await?;
    while system.count_running().await? < SAMPLES + WORKS {
        env.sleep(LIST_INTERVAL).await;
    }
    let after = system.server_usage()?;

    Ok(Figures {
        cpu_millis: (after.cpu - before.cpu).as_secs_f64() * 1e3,
        megabytes: megabytes(after.resident),
        start_millis,
        added_millis: job_millis - JOB_MILLIS as f64,
    })
}

async fn median_millis(
    env: &Env,
    numbers: Range<usize>,
    sample: impl AsyncFn(usize) -> Outcome,
) -> Outcome<f64> {
    let mut times = vec![];
    for number in numbers {
        let began = env.now();
        sample(number).await?;
        times.push(env.now() - began);
    }
    times.sort();
    Ok(times[times.len() / 2].as_secs_f64() * 1e3)
}
