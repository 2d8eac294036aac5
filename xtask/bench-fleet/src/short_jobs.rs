//! `bench fleet jobs`: the rate at which one agent runs `true` as processes, from the submission of
//! the first job until a watch shows that the last has exited. `xargs` on as many slots is the limit.

use crate::{
    fleet::{Fleet, Tally},
    job::{Job, PROGRAM},
};
use futures::future::try_join;
use luthier_env::Env;
use luthier_lab::Outcome;
use luthier_orchestrator::fleet::State;
use std::{
    io::Write,
    process::{Command, Stdio},
};

pub(crate) async fn run(env: &Env, slots: usize, jobs: usize) -> Outcome {
    let fleet = Fleet::start_with_processes(env, slots).await?;
    let watch = fleet.client().watch();
    let mut exited = Tally::new(&watch, |work| work.state == State::Exited(0));
    let job = Job::new(None);

    let started = env.now();
    try_join(
        fleet.create_in_batches(0..jobs, &job),
        exited.reach(env, jobs),
    )
    .await?;
    let rate = jobs as f64 / (env.now() - started).as_secs_f64();
    println!(
        "fleet: {rate:.0} jobs/s, with {:.1?} of CPU in the server and {:.1?} in the agent",
        fleet.usage()?.cpu,
        fleet.agents_cpu()?
    );
    drop(fleet);

    let started = env.now();
    run_xargs(slots, jobs)?;
    let limit = jobs as f64 / (env.now() - started).as_secs_f64();
    println!("xargs: {limit:.0} jobs/s; the ratio is {:.2}", rate / limit);
    Ok(())
}

fn run_xargs(slots: usize, jobs: usize) -> Outcome {
    let mut command = Command::new("xargs");
    command.args(["-n1", &format!("-P{slots}"), PROGRAM]);
    let mut xargs = command.stdin(Stdio::piped()).spawn()?;
    let mut input = xargs.stdin.take().ok_or("xargs has no input")?;
    input.write_all("x\n".repeat(jobs).as_bytes())?;
    drop(input);

    let status = xargs.wait()?;
    if !status.success() {
        return Err(format!("xargs has failed: {status}").into());
    }
    Ok(())
}
