//! A fleet whose containers reach each other by name, over routes or an encrypted mesh.
//!
//! Start `server` on one machine, and `agent` on each of the others with the agent token that the
//! server prints. Then `create` containers with the client token. `--help` lists the arguments:
//!
//! ```text
//! cargo run -p luthier-example-fleet-network -- --help
//! ```

use clap::{Parser, Subcommand};
use luthier_env::Env;
use luthier_orchestrator::fleet::{
    Agent, AgentNetwork, Client, ContainerSpec, Containers, DriverError, Machine, NetworkSettings,
    Role, Server, Spec,
};
use luthier_rootless::Namespaces;
use luthier_runtime::{ContainerConfig, PortMapping, ProcessOptions, SandboxConfig};
use luthier_sched::{NodeSelector, PodInfo, Resources};
use serde::{Deserialize, Serialize};
use std::{
    path::{Path, PathBuf},
    time::Duration,
};

/// The time for which an agent may be down before its containers are given up.
const AGENT_TIMEOUT: Duration = Duration::from_secs(300);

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
    /// Runs the server at IP:PORT, and prints the tokens
    Server {
        address: String,
        /// The range from which containers get their addresses
        #[arg(long, default_value = "10.88.0.0/16")]
        range: String,
        /// Encrypts the traffic between containers
        #[arg(long)]
        encrypt: bool,
    },
    /// Runs an agent
    Agent {
        server: String,
        token: String,
        name: String,
    },
    /// Creates a container, which the others reach as NAME
    Create {
        server: String,
        token: String,
        name: String,
        #[command(flatten)]
        app: App,
    },
    /// Deletes a container
    Delete {
        server: String,
        token: String,
        name: String,
    },
    /// Removes the containers and the network of a stopped agent from this machine
    Purge { name: String },
}

#[derive(Clone, Serialize, Deserialize, clap::Args)]
struct App {
    image: String,
    /// The agent that must run it
    #[arg(long)]
    agent: Option<String>,
    /// A port of the agent's machine that leads to the container's port 80
    #[arg(long)]
    publish: Option<u16>,
}

impl Spec for App {
    fn describe(&self, pod: PodInfo) -> PodInfo {
        let pod = pod.with_requests(Resources::new(100, 64 << 20));
        match &self.agent {
            Some(agent) => pod.with_selector(NodeSelector::label("name", agent.as_str())),
            None => pod,
        }
    }
}

impl ContainerSpec for App {
    fn container(&self) -> ContainerConfig {
        ContainerConfig::new("main", &self.image)
    }

    fn sandbox(&self, mut sandbox: SandboxConfig) -> SandboxConfig {
        let published = self
            .publish
            .map(|port| PortMapping::new("TCP", port, 80_u16));
        sandbox.port_mappings.extend(published);
        sandbox
    }
}

fn main() -> Result<(), DriverError> {
    // This program is started again for the processes that outlive an agent.
    luthier_net_node::run_if_asked();
    luthier_rootless::run_if_asked();
    luthier_runtime_oci::run_if_asked();

    tracing_subscriber::fmt()
        .with_writer(std::io::stderr)
        .init();
    let Arguments { directory, command } = Arguments::parse();
    let directory = std::path::absolute(directory)?;

    // Without root, containers need namespaces, which only a process of one thread can enter.
    if let Command::Agent { name, .. } | Command::Purge { name } = &command
        && !luthier_rootless::is_machine_root()
    {
        let run_dir = run_dir(&directory, name);
        std::fs::create_dir_all(&run_dir)?;
        Namespaces::enter(&directory.join("namespaces"), &run_dir)?;
    }
    tokio::runtime::Runtime::new()?.block_on(run(&directory, command))
}

async fn run(directory: &Path, command: Command) -> Result<(), DriverError> {
    let env = Env::real();
    let machine = Machine::real(&env, directory);
    let network = AgentNetwork::new(directory.join("network"));

    match command {
        Command::Server {
            address,
            range,
            encrypt,
        } => {
            let mut settings = NetworkSettings::new(&range);
            if encrypt {
                settings = settings.with_encryption();
            }
            let server = Server::builder::<App>(&machine, &address)
                .with_network(settings)
                .with_agent_timeout(AGENT_TIMEOUT)
                .start()
                .await?;
            println!("agent token: {}", server.token(Role::Agent));
            println!("client token: {}", server.token(Role::Client));
            Err(server.stopped().await.into())
        }
        Command::Agent {
            server,
            token,
            name,
        } => {
            let runtime = luthier_runtime_oci::open(env, runtime_options(directory, &name)).await?;
            let driver = Containers::new(runtime).with_fleet_network(&network);
            let agent = Agent::<App>::new(&machine, &name, Resources::new(4_000, 8 << 30), driver)
                .with_label("name", &name)
                .with_network(&network);
            let Err(error) = agent.run(&server, &token).await;
            Err(error.into())
        }
        Command::Create {
            server,
            token,
            name,
            app,
        } => {
            let client = Client::new(&machine, &server, &token)?;
            Ok(client.create(&name, &app).await?)
        }
        Command::Delete {
            server,
            token,
            name,
        } => {
            let client = Client::<App>::new(&machine, &server, &token)?;
            Ok(client.delete(&name).await?)
        }
        Command::Purge { name } => {
            luthier_runtime_oci::purge(&env, &runtime_options(directory, &name)).await?;
            network.purge(&env).await?;
            Ok(Namespaces::current().map_or(Ok(()), Namespaces::destroy)?)
        }
    }
}

fn runtime_options(directory: &Path, agent: &str) -> luthier_runtime_oci::Options {
    let process = ProcessOptions::new(run_dir(directory, agent)).with_pod_network(true);
    luthier_runtime_oci::Options::new(directory.join("images"), process)
        .with_registries(Default::default())
}

/// The name of the run directory is also that of a cgroup, so each agent has another.
fn run_dir(directory: &Path, agent: &str) -> PathBuf {
    directory.join(format!("run-{agent}"))
}
