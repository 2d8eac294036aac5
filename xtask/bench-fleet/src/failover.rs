//! `bench fleet failover`: the time from `kill -9` of the leading server of three until new work runs.
//!
//! That server begins with the connections of all agents, and leads Raft. On a busy machine it may
//! lose either while the others join, which shortens the time.

use crate::{
    fleet::{Fleet, Tally, is_running, work_name},
    job::Job,
};
use futures::future::try_join;
use luthier_env::Env;
use luthier_lab::Outcome;
use std::time::Duration;

const SERVICE: Job = Job::new(None);
/// The time in which the new servers read all work, and the agents learn of them.
const WARM_UP: Duration = Duration::from_secs(15);

pub(crate) async fn run(env: &Env, agents: usize, works: usize) -> Outcome {
    let mut fleet = Fleet::start(env, agents, works / agents + 1).await?;
    let watch = fleet.client().watch();
    let mut running = Tally::new(&watch, is_running);
    try_join(
        fleet.create_in_batches(0..works, &SERVICE),
        running.reach(env, works),
    )
    .await?;
    drop((running, watch));
    fleet.add_server()?;
    fleet.add_server()?;
    env.sleep(WARM_UP).await;

    println!("the leader has {} open files", fleet.open_files()?);
    fleet.kill_leader().await?;
    let killed = env.now();
    let client = fleet.client();
    let name = work_name(works);
    fleet.create_one(client, &name, &SERVICE).await?;
    println!("new work is accepted after {:.1?}", env.now() - killed);
    client.until(&name, |work| work.agent.is_some()).await?;
    println!("it is bound after {:.1?}", env.now() - killed);
    client.until(&name, is_running).await?;
    println!("it runs after {:.1?}", env.now() - killed);
    Ok(())
}
