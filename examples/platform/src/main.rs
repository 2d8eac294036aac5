//! A platform for replicated containers, with health checks, rolling updates, rollbacks and drains.
//!
//! The fleet supplies the mechanisms. The policy is in `rollout.rs`, `deployment.rs` and
//! `controller.rs`. `README.md` has a walk-through, and `--help` lists the commands:
//!
//! ```text
//! cargo run -p luthier-example-platform -- --help
//! ```

mod agent;
mod app;
mod changes;
mod controller;
mod deployment;
mod inspection;
mod replica;
mod rollout;
mod server;
#[cfg(test)]
mod simulation_tests;
mod timers;

use app::App;
use luthier::fleet::{Client, Program, program::CommandError};
use replica::Replica;
use std::{
    fs,
    io::{self, Write},
    path::PathBuf,
    process::ExitCode,
};

type Result<T = ()> = std::result::Result<T, CommandError>;

#[derive(clap::Args)]
struct AppFile {
    file: PathBuf,
}

#[derive(clap::Args)]
struct Target {
    name: String,
}

fn main() -> ExitCode {
    // This program is started again for the processes that outlive an agent.
    luthier::fleet::containers::run_if_asked();

    Program::from_agent("platform", agent::build)
        .with_min_column_width(inspection::COLUMN_CHARS)
        .with_about(env!("CARGO_PKG_DESCRIPTION"))
        .with_agent_preparation(agent::enter_namespaces)
        .with_server_flags(server::configure)
        .with_store(server::open_etcd)
        .with_column("APP", |replica| replica.spec.app.clone())
        .with_column("VERSION", |replica| replica.spec.version.to_string())
        // Only `purge` cleans up after an agent, and the controller owns the replicas.
        .without_commands(&["dev", "delete", "wait"])
        .with_local_command(
            "purge",
            "Removes the containers and the network of a stopped agent from this machine",
            agent::purge,
        )
        .with_local_command(
            "check",
            "Checks an app's file, and prints it with all defaults",
            check,
        )
        .with_command(
            "apply",
            "Creates or updates an app, and waits for its rollout",
            apply,
        )
        .with_command(
            "rollback",
            "Returns an app to its previous version, and waits for that",
            roll_back,
        )
        .with_command("remove", "Removes an app with its replicas", remove)
        .with_command(
            "status",
            "Lists the apps, their replicas and the agents",
            inspection::status,
        )
        .with_command(
            "logs",
            "Prints the output of a replica, or of one of an app's",
            inspection::logs,
        )
        .with_command(
            "exec",
            "Runs a command in a replica, or in one of an app's",
            inspection::exec,
        )
        .with_command(
            "drain",
            "Moves an agent's replicas to others, and waits until it has none",
            drain,
        )
        .with_command(
            "forget",
            "Revokes an agent whose machine is gone for good",
            forget,
        )
        .main()
}

fn check(file: AppFile) -> Result {
    let text = serde_saphyr::to_string(&file.read()?)?;
    Ok(io::stdout().write_all(text.as_bytes())?)
}

async fn apply(client: &Client<Replica>, file: AppFile) -> Result {
    changes::apply(client, file.read()?).await
}

async fn roll_back(client: &Client<Replica>, app: Target) -> Result {
    changes::roll_back(client, &app.name).await
}

async fn remove(client: &Client<Replica>, app: Target) -> Result {
    changes::remove(client, &app.name).await
}

async fn drain(client: &Client<Replica>, agent: Target) -> Result {
    changes::drain(client, &agent.name).await
}

/// Unlike the built-in command, it prints nothing, and succeeds if the agent is already gone.
async fn forget(client: &Client<Replica>, agent: Target) -> Result {
    Ok(client.remove_agent(&agent.name).await?)
}

impl AppFile {
    fn read(&self) -> Result<App> {
        let path = self.file.display();
        let file = fs::read(&self.file).map_err(|error| format!("cannot read {path}: {error}"))?;
        Ok(App::parse(&file).map_err(|error| format!("{path}: {error}"))?)
    }
}
