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
mod machines;
mod replica;
mod rollout;
mod server;
#[cfg(test)]
mod simulation_tests;
mod timers;

use app::App;
use clap::Parser;
use luthier::{
    env::{Term, decode_text, set_term_texts},
    fleet::{Availability, Client, Env, Machine, error_chain, terms},
};
use replica::Replica;
use std::{
    fs,
    io::{self, IsTerminal},
    path::{Path, PathBuf},
    process::ExitCode,
};

type Result<T = ()> = std::result::Result<T, Box<dyn std::error::Error + Send + Sync>>;

const DEFAULT_SERVER: &str = "127.0.0.1:7000";
/// The flags and commands that the fleet's messages name in place of its methods.
const TERM_TEXTS: &[(Term, &str)] = &[
    (terms::ADDRESS, "--address"),
    (terms::JOIN, "--join"),
    (
        terms::RECORD_ADDRESS,
        "with its old and its new --address, run `platform move-server FROM TO`",
    ),
];

#[derive(Parser)]
#[command(name = "platform", about)]
enum Command {
    /// Runs a server
    Server(server::Options),
    /// Runs an agent. Its containers outlive it.
    Agent(agent::Options),
    /// Removes the containers and the network of a stopped agent from this machine
    Purge(agent::Host),
    /// Checks an app's file, and prints it with all defaults
    Check { file: PathBuf },
    /// Creates or updates an app, and waits for its rollout
    Apply {
        file: PathBuf,
        #[command(flatten)]
        access: Access,
    },
    /// Returns an app to its previous version, and waits for that
    Rollback(Target),
    /// Removes an app with its replicas
    Remove(Target),
    /// Lists the apps, their replicas and the agents
    Status(Access),
    /// Prints the output of a replica, or of one of an app's
    Logs {
        #[command(flatten)]
        target: Target,
        /// Keeps printing until the container ends
        #[arg(short, long)]
        follow: bool,
    },
    /// Runs a command in a replica, or in one of an app's
    Exec {
        #[command(flatten)]
        target: Target,
        #[arg(last = true, required = true)]
        command: Vec<String>,
    },
    /// Moves an agent's replicas to others, and waits until it has none
    Drain(Target),
    /// Lets a drained agent take replicas again
    Resume(Target),
    /// Revokes an agent whose machine is gone for good
    Forget(Target),
    /// Lists the agents with their health
    Agents(Access),
    /// Lists the servers with their health
    Servers(Access),
    /// Gives a suspect or quarantined agent work again, without waiting for its next trial
    Release(Target),
    /// Removes a server that is listed as lost, with its vote
    ForgetServer {
        /// Its --address
        address: String,
        #[command(flatten)]
        access: Access,
    },
    /// Lets a server that is listed as lost return at another address
    MoveServer {
        /// Its old --address
        from: String,
        /// Its new --address
        to: String,
        #[command(flatten)]
        access: Access,
    },
}

#[derive(clap::Args)]
struct Target {
    name: String,
    #[command(flatten)]
    access: Access,
}

#[derive(clap::Args)]
struct Access {
    /// The HOST:PORT of one or more servers, separated by commas
    #[arg(long, env = "PLATFORM_SERVERS", default_value = DEFAULT_SERVER)]
    servers: String,
    /// A copy of a server's agent.token for an agent, and else of its client.token
    #[arg(long, env = "PLATFORM_TOKEN_FILE")]
    token_file: PathBuf,
}

fn main() -> ExitCode {
    // This program is started again for the processes that outlive an agent.
    luthier::fleet::containers::run_if_asked();

    set_term_texts(TERM_TEXTS);
    tracing_subscriber::fmt()
        .with_writer(io::stderr)
        .with_ansi(io::stderr().is_terminal())
        .init();
    start(Command::parse()).unwrap_or_else(|error| {
        eprintln!("error: {}", error_chain(&*error));
        ExitCode::FAILURE
    })
}

fn start(command: Command) -> Result<ExitCode> {
    // Only a process of one thread can enter namespaces, so this precedes the runtime.
    if let Command::Agent(agent::Options { host, .. }) | Command::Purge(host) = &command {
        host.enter_namespaces()?;
    }

    let runtime = tokio::runtime::Runtime::new()?;
    let result = runtime.block_on(run(command));
    // After `exec`, a thread may still wait for standard input.
    runtime.shutdown_background();
    result
}

async fn run(command: Command) -> Result<ExitCode> {
    let env = &Env::real();
    match command {
        Command::Server(options) => server::run(env, options).await?,
        Command::Agent(options) => agent::run(env, options).await?,
        Command::Purge(host) => host.purge(env).await?,
        Command::Check { file } => print!("{}", serde_saphyr::to_string(&read_app(&file)?)?),
        Command::Apply { file, access } => {
            changes::apply(&access.client(env)?, read_app(&file)?).await?;
        }
        Command::Rollback(app) => changes::roll_back(&app.access.client(env)?, &app.name).await?,
        Command::Remove(app) => changes::remove(&app.access.client(env)?, &app.name).await?,
        Command::Status(access) => inspection::status(&access.client(env)?).await?,
        Command::Logs { target, follow } => {
            inspection::logs(&target.access.client(env)?, &target.name, follow).await?;
        }
        Command::Exec { target, command } => {
            return inspection::exec(&target.access.client(env)?, &target.name, &command).await;
        }
        Command::Drain(agent) => changes::drain(&agent.access.client(env)?, &agent.name).await?,
        Command::Resume(agent) => {
            let client = agent.access.client(env)?;
            client
                .set_availability(&agent.name, Availability::Active)
                .await?;
        }
        Command::Forget(agent) => agent.access.client(env)?.remove_agent(&agent.name).await?,
        Command::Agents(access) => inspection::agents(&access.client(env)?).await?,
        Command::Servers(access) => inspection::servers(&access.client(env)?).await?,
        Command::Release(agent) => {
            machines::release(&agent.access.client(env)?, &agent.name).await?;
        }
        Command::ForgetServer { address, access } => {
            machines::forget_server(&access.client(env)?, &address).await?;
        }
        Command::MoveServer { from, to, access } => {
            machines::move_server(&access.client(env)?, &from, &to).await?;
        }
    }
    Ok(ExitCode::SUCCESS)
}

impl Access {
    fn client(&self, env: &Env) -> Result<Client<Replica>> {
        // A client stores nothing in its machine's directory.
        let machine = Machine::real(env, ".");
        Ok(Client::new(
            &machine,
            &self.servers,
            &read_text(&self.token_file)?,
        )?)
    }
}

fn read_app(path: &Path) -> Result<App> {
    let file =
        fs::read(path).map_err(|error| format!("cannot read {}: {error}", path.display()))?;
    Ok(App::parse(&file).map_err(|error| format!("{}: {error}", path.display()))?)
}

fn read_text(path: &Path) -> Result<String> {
    let text = fs::read(path).and_then(|bytes| decode_text(&bytes));
    let text = text.map_err(|error| format!("cannot read {}: {error}", path.display()))?;
    Ok(text.trim().to_owned())
}
