//! The commands that look at apps and machines, and into containers.

use crate::{Result, changes, replica::Replica};
use luthier::{
    fleet::{
        Client, State, Work,
        containers::{LogOptions, Session},
    },
    runtime::Output,
};
use std::{
    io::{self, Write},
    process::ExitCode,
};
use tokio::io::AsyncReadExt;

pub(crate) async fn status(client: &Client<Replica>) -> Result {
    let deployments = changes::load(client).await?;
    let leader = client.leader().await?;
    print_row(["LEADER", leader.as_deref().unwrap_or("-")])?;

    print_heading(["APP", "VERSION", "ROLLOUT", "MESSAGE"])?;
    for deployment in deployments.list() {
        let version = deployment.current.version.to_string();
        let phase = format!("{:?}", deployment.phase);
        print_row([deployment.name(), &version, &phase, &deployment.message])?;
    }

    print_heading(["REPLICA", "AGENT", "STATE", "RUNS", "MESSAGE"])?;
    for replica in client.list().await? {
        let agent = replica.agent.as_deref().unwrap_or("-");
        let runs = replica.runs.to_string();
        print_row([
            &replica.name,
            agent,
            state_of(&replica),
            &runs,
            &replica.message,
        ])?;
    }

    print_heading(["AGENT", "STATE", "AVAILABILITY"])?;
    for agent in client.agents().await? {
        let state = if agent.is_ready() {
            "Ready"
        } else if agent.is_live {
            "Unready"
        } else {
            "Silent"
        };
        print_row([&agent.name, state, &format!("{:?}", agent.availability)])?;
    }
    Ok(())
}

pub(crate) async fn agents(client: &Client<Replica>) -> Result {
    let agents = client.agents().await?;
    print_row(["AGENT", "HEALTH"])?;
    for agent in agents {
        print_row([&agent.name, &agent.health().to_string()])?;
    }
    Ok(())
}

pub(crate) async fn servers(client: &Client<Replica>) -> Result {
    let servers = client.servers().await?;
    let scheduler = client.leader().await?;
    print_row([&format!("{:21}", "SERVER"), "RAFT", "SCHEDULES", "HEALTH"])?;
    for server in servers {
        let raft = match (server.leads, server.votes) {
            (true, _) => "leader",
            (false, true) => "voter",
            (false, false) => "-",
        };
        let schedules = (scheduler.as_ref() == Some(&server.address)).to_string();
        // A server of an earlier release reports no health.
        let health = server.health.map_or("unknown".into(), |it| it.to_string());
        print_row([&format!("{:21}", server.address), raft, &schedules, &health])?;
    }
    Ok(())
}

pub(crate) async fn logs(client: &Client<Replica>, name: &str, follow: bool) -> Result {
    let replica = choose_replica(client, name).await?;
    let options = LogOptions::default().with_follow(follow);
    let mut log = client.logs(&replica, options).await?;
    tokio::io::copy(&mut log, &mut tokio::io::stdout()).await?;
    Ok(())
}

/// Connects a command to this process's standard streams, and returns its exit code.
pub(crate) async fn exec(
    client: &Client<Replica>,
    name: &str,
    command: &[String],
) -> Result<ExitCode> {
    let replica = choose_replica(client, name).await?;
    let Session { input, mut output } = client.exec(&replica, command).await?;

    let forward_input = async move {
        let mut stdin = tokio::io::stdin();
        let mut buffer = [0; 8192];
        while let Ok(length @ 1..) = stdin.read(&mut buffer).await {
            // A command may end without reading all its input.
            if !input.send(buffer[..length].to_vec()).await {
                break;
            }
        }
        input.close().await;
    };
    client.env().spawn("input", forward_input).detach();

    while let Some(event) = output.next().await {
        match event {
            Output::Stdout(bytes) => io::stdout().write_all(&bytes)?,
            Output::Stderr(bytes) => io::stderr().write_all(&bytes)?,
            Output::End(code) => return Ok(u8::try_from(code?)?.into()),
            _ => {}
        }
        io::stdout().flush()?;
    }
    Err("the connection ended before the command".into())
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

fn print_heading<const N: usize>(cells: [&str; N]) -> io::Result<()> {
    writeln!(io::stdout())?;
    print_row(cells)
}

fn print_row<const N: usize>(cells: [&str; N]) -> io::Result<()> {
    let row = cells.map(|cell| format!("{cell:<15}")).join(" ");
    writeln!(io::stdout(), "{}", row.trim_end())
}
