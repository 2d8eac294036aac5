//! The smallest whole orchestrator: named containers on several machines, without Kubernetes.
//!
//! Start `server` on one machine, and `agent` on each of the others with the agent token that the
//! server prints. Then `create` containers with the client token. `--help` lists the arguments:
//!
//! ```text
//! cargo run -p luthier-example-fleet -- --help
//! ```

mod agent;
mod app;
mod server;

use app::App;
use clap::{Parser, Subcommand};
use luthier::fleet::{Client, Env, Machine, error_chain};
use std::{
    path::{Path, PathBuf},
    process::ExitCode,
};

type Result = std::result::Result<(), Box<dyn std::error::Error + Send + Sync>>;

#[derive(Parser)]
#[command(about)]
struct Arguments {
    /// The directory of this machine's state
    directory: PathBuf,
    #[command(subcommand)]
    command: Command,
}

#[derive(Subcommand)]
enum Command {
    /// Runs a server, and prints the tokens
    Server(server::Options),
    /// Runs the agent NAME
    Agent {
        #[command(flatten)]
        access: Access,
        name: String,
    },
    /// Creates a container, which the others reach as NAME
    Create {
        #[command(flatten)]
        access: Access,
        name: String,
        #[command(flatten)]
        app: App,
    },
    /// Lists the containers
    List(Access),
    /// Deletes a container
    Delete {
        #[command(flatten)]
        access: Access,
        name: String,
    },
    /// Removes the containers and the network of a stopped agent from this machine
    Purge { name: String },
}

#[derive(clap::Args)]
struct Access {
    /// The HOST:PORT of one or more servers, separated by commas
    servers: String,
    /// The agent token for an agent, and else the client token
    token: String,
}

fn main() -> ExitCode {
    // This program is started again for the processes that outlive an agent.
    luthier::fleet::containers::run_if_asked();

    tracing_subscriber::fmt()
        .with_writer(std::io::stderr)
        .init();
    if let Err(error) = start(Arguments::parse()) {
        eprintln!("error: {}", error_chain(&*error));
        return ExitCode::FAILURE;
    }
    ExitCode::SUCCESS
}

fn start(Arguments { directory, command }: Arguments) -> Result {
    let directory = std::path::absolute(directory)?;

    // Only a process of one thread can enter namespaces, so this precedes the runtime.
    if let Command::Agent { name, .. } | Command::Purge { name } = &command {
        agent::enter_namespaces(&directory, name)?;
    }
    tokio::runtime::Runtime::new()?.block_on(run(&directory, command))
}

async fn run(directory: &Path, command: Command) -> Result {
    let env = Env::real();
    let machine = Machine::real(&env, directory);
    let client = |access: Access| Client::<App>::new(&machine, &access.servers, &access.token);

    match command {
        Command::Server(options) => server::run(&machine, options).await?,
        Command::Agent { access, name } => agent::run(&env, directory, &name, access).await?,
        Command::Create { access, name, app } => client(access)?.create(&name, &app).await?,
        Command::List(access) => {
            for work in client(access)?.list().await? {
                let agent = work.agent.as_deref().unwrap_or("-");
                println!("{}\t{agent}\t{:?}\t{}", work.name, work.state, work.message);
            }
        }
        Command::Delete { access, name } => client(access)?.delete(&name).await?,
        Command::Purge { name } => agent::purge(&env, directory, &name).await?,
    }
    Ok(())
}
