//! The processes that the benchmark starts: one with the server, and others with many agents each.

use crate::{
    job::{Job, NullDriver},
    queue_load::{queue_name, weight},
    timed_scheduler::Timer,
};
use futures::{StreamExt, stream::FuturesUnordered};
use luthier_env::Env;
use luthier_lab::Outcome;
use luthier_orchestrator::fleet::{Agent, Machine, Role, Server, WorkQueue};
use luthier_processes::Processes;
use luthier_program::Program;
use luthier_sched::{
    Framework, TieBreak,
    plugins::{self, NodeResourcesFit},
};
use nix::sys::{prctl::set_pdeathsig, signal::Signal};
use serde::{Deserialize, Serialize};
use std::{ops::Range, path::Path, process::ExitCode, time::Duration};

/// The start of the line that a child prints once it runs. The server adds its tokens.
pub(crate) const READY: &str = "ready";
/// The environment variable with the agents' token.
pub(crate) const TOKEN_VARIABLE: &str = "FLEET_TOKEN";
/// The environment variable with the server that a further one joins, and the servers' token.
pub(crate) const JOIN_VARIABLE: &str = "FLEET_JOIN";
/// The environment variable that replaces the default scheduler, which spreads, with [`packing`].
const PACKING_VARIABLE: &str = "FLEET_PACKING";

/// The settings of a server for `bench fleet queues`.
#[derive(Copy, Clone, Serialize, Deserialize)]
pub(crate) struct Queues {
    pub(crate) count: usize,
    pub(crate) overtaking_limit: Duration,
}

/// Runs a server. With `queues`, even none, it also times its scheduler.
pub(crate) async fn server(
    env: &Env,
    directory: &str,
    address: &str,
    queues: Option<Queues>,
) -> Outcome {
    set_pdeathsig(Signal::SIGKILL)?;
    let machine = Machine::real(env, directory);
    let mut builder = Server::builder::<Job>(&machine, address);
    if std::env::var_os(PACKING_VARIABLE).is_some() {
        builder = builder.with_scheduler(packing);
    }
    let join = std::env::var(JOIN_VARIABLE).unwrap_or_default();
    if let Some((first, token)) = join.split_once(' ') {
        builder = builder.with_join(first, token);
    }
    if let Some(queues) = queues {
        for queue in 0..queues.count {
            let settings = WorkQueue::new().with_weight(weight(queue));
            builder = builder.with_queue(&queue_name(queue), settings);
        }
        builder = builder.with_overtaking_limit(queues.overtaking_limit);
        let timer = Timer::start(env);
        builder = builder.with_scheduler(move || timer.wrap(plugins::kubernetes()));
    }
    let server = builder.start().await?;

    println!(
        "{READY} {} {} {}",
        server.token(Role::Client),
        server.token(Role::Agent),
        server.token(Role::Server)
    );
    Err(server.stopped().await.into())
}

/// Runs the command in this process's arguments as a [`Program`].
pub(crate) fn program() -> Outcome<ExitCode> {
    set_pdeathsig(Signal::SIGKILL)?;
    let program = Program::<Job>::new("bench", async |host| Ok(NullDriver::new(host.env())));
    Ok(program.main())
}

/// Runs an agent with room for `slots` jobs for each of `numbers`, until one fails.
pub(crate) async fn agents(
    env: &Env,
    directory: &str,
    address: &str,
    numbers: Range<usize>,
    slots: i64,
) -> Outcome {
    set_pdeathsig(Signal::SIGKILL)?;
    let token = std::env::var(TOKEN_VARIABLE)?;

    let mut agents = FuturesUnordered::new();
    for number in numbers {
        let name = format!("agent-{number}");
        let env = env.node(&name, None);
        let machine = Machine::real(&env, Path::new(directory).join(&name));
        let capacity = Job::resources(slots).with_pods(slots);
        let agent = Agent::new(&machine, &name, capacity, NullDriver::new(&env));

        let address = address.to_owned();
        let token = token.clone();
        agents.push(env.spawn(name, async move { agent.run(&address, &token).await }));
    }

    println!("{READY}");
    let Err(error) = agents.next().await.ok_or("there are no agents")??;
    Err(error.into())
}

/// Runs one agent whose jobs are processes, until it fails.
pub(crate) async fn processes(env: &Env, directory: &str, address: &str, slots: i64) -> Outcome {
    set_pdeathsig(Signal::SIGKILL)?;
    let token = std::env::var(TOKEN_VARIABLE)?;
    let machine = Machine::real(env, directory);
    let driver = Processes::<Job>::new(env, Path::new(directory).join("jobs"))?;
    let agent = Agent::new(&machine, "agent", Job::resources(slots), driver);

    println!("{READY}");
    let Err(error) = agent.run(address, &token).await;
    Err(error.into())
}

/// Returns a scheduler that fills one agent after the other, so that their messages form batches.
fn packing() -> Framework {
    Framework::default()
        .filter(NodeResourcesFit::default())
        .with_ties(TieBreak::First)
}
