//! `bench fleet churn`: the server's memory and disk, while short jobs come, run and expire.

use crate::{
    fleet::{Fleet, next_change, work_name},
    job::Job,
    usage::megabytes,
};
use futures::{StreamExt, stream::FuturesUnordered};
use luthier_core::{Cache, Delta};
use luthier_env::Env;
use luthier_lab::Outcome;

/// A subscription may skip deletions once more than 1,024 are unread.
const MAX_JOBS_IN_FLIGHT: usize = 1_000;
const SHORT_JOB: Job = Job::new(Some(0));
/// The most by which the second half may exceed the first.
const MAX_RISE: f64 = 1.2;
const JOBS_PER_SAMPLE: usize = 500;

/// The most bytes in a tenth of the run. Compactions and snapshots make both rise and fall.
#[derive(Copy, Clone, Default)]
struct Level {
    memory: u64,
    disk: u64,
}

pub(crate) async fn run(env: &Env, agents: usize, jobs: usize) -> Outcome {
    let fleet = &Fleet::start(env, agents, MAX_JOBS_IN_FLIGHT.div_ceil(agents)).await?;
    let watch = fleet.client().watch();
    watch.ready().await?;
    let mut changes = watch.subscribe();
    let create = |number| async move {
        fleet
            .client_for(number)
            .create(&work_name(number), &SHORT_JOB)
            .await
    };

    // Each job that is gone is followed by a new one.
    let mut numbers = 0..jobs;
    let first = numbers.by_ref().take(MAX_JOBS_IN_FLIGHT);
    let mut calls = FuturesUnordered::from_iter(first.map(create));
    let mut levels = [Level::default(); 10];
    let mut gone = 0;

    println!("     jobs   jobs/s  µs/job  most MB  most disk MB");
    for (tenth, level) in (1..).zip(&mut levels) {
        let started = env.now();
        let cpu_before = fleet.usage()?.cpu;
        while gone < jobs * tenth / 10 {
            let change = luthier_env::select! {
                Some(result) = calls.next() => {
                    result?;
                    continue;
                }
                change = next_change(env, &mut changes) => change?,
            };
            if let Delta::Delete(_) = change {
                gone += 1;
                calls.extend(numbers.next().map(create));
                if gone % JOBS_PER_SAMPLE == 0 {
                    level.sample(fleet)?;
                }
            }
        }

        level.sample(fleet)?;
        let done = jobs as f64 / 10.0;
        println!(
            "{gone:9} {:8.0} {:7.0} {:8.0} {:13.0}",
            done / (env.now() - started).as_secs_f64(),
            (fleet.usage()?.cpu - cpu_before).as_micros() as f64 / done,
            megabytes(level.memory),
            megabytes(level.disk),
        );
    }
    judge(levels)
}

impl Level {
    fn sample(&mut self, fleet: &Fleet) -> Outcome {
        self.memory = self.memory.max(fleet.usage()?.resident);
        self.disk = self.disk.max(fleet.disk_bytes()?);
        Ok(())
    }
}

fn judge(levels: [Level; 10]) -> Outcome {
    let memory = rise(levels.map(|level| level.memory));
    let disk = rise(levels.map(|level| level.disk));
    println!("second half to first: memory {memory:.2}, disk {disk:.2}");
    if memory.max(disk) > MAX_RISE {
        return Err(format!("memory and disk must rise by at most {MAX_RISE}").into());
    }
    Ok(())
}

fn rise(tenths: [u64; 10]) -> f64 {
    let most = |half: &[u64]| half.iter().copied().fold(1, u64::max) as f64;
    most(&tenths[5..]) / most(&tenths[..5])
}
