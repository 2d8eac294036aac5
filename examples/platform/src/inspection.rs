//! The commands that look at apps, and into containers.

use crate::{Result, changes, replica::Replica};
use luthier::fleet::{
    Client, State, Work,
    containers::LogOptions,
    program::{Table, attach},
};
use std::{
    io::{self, Write},
    process::ExitCode,
};

#[derive(clap::Args)]
pub(crate) struct Logs {
    name: String,
    /// Keeps printing until the container ends
    #[arg(short, long)]
    follow: bool,
}

#[derive(clap::Args)]
pub(crate) struct Exec {
    name: String,
    #[arg(last = true, required = true)]
    command: Vec<String>,
}

pub(crate) const COLUMN_CHARS: usize = 15;

pub(crate) async fn status(client: &Client<Replica>, (): ()) -> Result {
    let deployments = changes::load(client).await?;
    let leader = client.leader().await?;
    table(["LEADER", leader.as_deref().unwrap_or("-")]).print()?;

    let mut apps = table(["APP", "VERSION", "ROLLOUT", "MESSAGE"]);
    for deployment in deployments.list() {
        let version = deployment.current.version.to_string();
        let phase = format!("{:?}", deployment.phase);
        apps.push([deployment.name(), &version, &phase, &deployment.message]);
    }

    let mut replicas = table(["REPLICA", "AGENT", "STATE", "RUNS", "MESSAGE"]);
    for replica in client.list().await? {
        let agent = replica.agent.as_deref().unwrap_or("-");
        let state = state_of(&replica);
        let runs = replica.runs.to_string();
        replicas.push([replica.name.as_str(), agent, state, &runs, &replica.message]);
    }

    let mut agents = table(["AGENT", "STATE", "AVAILABILITY"]);
    for agent in client.agents().await? {
        let state = if agent.is_ready() {
            "Ready"
        } else if agent.is_live {
            "Unready"
        } else {
            "Silent"
        };
        let availability = format!("{:?}", agent.availability);
        agents.push([agent.name.as_str(), state, &availability]);
    }

    for table in [apps, replicas, agents] {
        writeln!(io::stdout())?;
        table.print()?;
    }
    Ok(())
}

pub(crate) async fn logs(client: &Client<Replica>, Logs { name, follow }: Logs) -> Result {
    let replica = choose_replica(client, &name).await?;
    let options = LogOptions::default().with_follow(follow);
    let mut log = client.logs(&replica, options).await?;
    tokio::io::copy(&mut log, &mut tokio::io::stdout()).await?;
    Ok(())
}

pub(crate) async fn exec(
    client: &Client<Replica>,
    Exec { name, command }: Exec,
) -> Result<ExitCode> {
    let replica = choose_replica(client, &name).await?;
    attach(client.env(), client.exec(&replica, &command).await?).await
}

/// Returns the replica `name`, or else the best one of the app `name`.
async fn choose_replica(client: &Client<Replica>, name: &str) -> Result<String> {
    if client.get(name).await?.is_some() {
        return Ok(name.to_owned());
    }
    let replicas = client.list().await?.into_iter();
    let best = replicas
        .filter(|replica| replica.spec.app == name)
        .max_by_key(|replica| (replica.is_ready(), replica.spec.version));
    Ok(best
        .ok_or_else(|| format!("{name} is neither a replica nor an app that has one"))?
        .name)
}

fn state_of(replica: &Work<Replica>) -> &'static str {
    match replica.state {
        _ if replica.is_deleting => "Stopping",
        State::Running(_) if replica.is_ready() => "Ready",
        State::Running(_) => "Unready",
        State::Starting => "Starting",
        _ => "Waiting",
    }
}

fn table<const N: usize>(headings: [&str; N]) -> Table {
    Table::new(headings).with_min_width(COLUMN_CHARS)
}
