//! An agent: the library's container driver on the fleet's network.
//!
//! It has no client token. Names, ports, logs and exec all use the agent's own certificate.

use crate::{
    Access, Result, read_text,
    replica::{HOST_LABEL, Replica},
};
use luthier::fleet::{
    Agent, Env, Machine, Resources,
    containers::{
        Containers, Credentials, LogSettings,
        oci::{self, ProcessOptions},
    },
    network::AgentNetwork,
    rootless::{self, Namespaces},
};
use std::{path::PathBuf, time::Duration};

/// The time for which a deleted replica goes on serving. It covers the 5 s for which a resolver may
/// keep its address, and an agent that must first find another server.
const STOP_DELAY: Duration = Duration::from_secs(8);

#[derive(clap::Args)]
pub(crate) struct Options {
    #[command(flatten)]
    pub(crate) host: Host,
    #[command(flatten)]
    access: Access,
    /// The CPU that replicas can reserve, in thousandths of a core
    #[arg(long, default_value_t = 4_000)]
    cpu_millis: u32,
    /// The memory that replicas can reserve
    #[arg(long, default_value_t = 4_096)]
    memory_mib: u32,
}

/// The settings that locate an agent's containers on its machine.
#[derive(clap::Args)]
pub(crate) struct Host {
    /// The agent's name
    #[arg(long)]
    name: String,
    /// The directory of its state, images and logs
    #[arg(long, value_parser = |path: &str| std::path::absolute(path))]
    data_dir: PathBuf,
}

pub(crate) async fn run(env: &Env, options: Options) -> Result {
    let Options { host, access, .. } = &options;
    let token = read_text(&access.token_file)?;
    let machine = Machine::real(env, &host.data_dir);
    let network = host.network();

    // `docker --config DATA_DIR/docker login` writes this file.
    let logins = host.data_dir.join("docker/config.json");
    let runtime = oci::open(env.clone(), host.runtime_options()).await?;
    let driver = Containers::new(runtime)
        .with_fleet_network(&network)
        .with_credentials(Credentials::new(env).with_docker_config([logins]))
        .with_logs(env, LogSettings::new(host.data_dir.join("logs")))
        .with_exec(env)
        .with_probes(&machine)
        .with_stop_delay(env, STOP_DELAY);

    let memory_bytes = i64::from(options.memory_mib) << 20;
    let capacity = Resources::new(options.cpu_millis.into(), memory_bytes);
    let agent = Agent::<Replica>::new(&machine, &host.name, capacity, driver)
        .with_label(HOST_LABEL, &host.name)
        .with_network(&network);
    let Err(error) = agent.run(&access.servers, &token).await;
    Err(error.into())
}

impl Host {
    /// Enters the namespaces in which an ordinary user can run containers. Root needs none.
    pub(crate) fn enter_namespaces(&self) -> Result {
        if !rootless::is_machine_root() {
            std::fs::create_dir_all(self.run_dir())?;
            Namespaces::enter(&self.data_dir.join("namespaces"), &self.run_dir())?;
        }
        Ok(())
    }

    /// Removes all that outlives an agent's process.
    pub(crate) async fn purge(&self, env: &Env) -> Result {
        oci::purge(env, &self.runtime_options()).await?;
        self.network().purge(env).await?;
        if let Some(namespaces) = Namespaces::current() {
            namespaces.destroy()?;
        }
        Ok(())
    }

    fn network(&self) -> AgentNetwork {
        AgentNetwork::new(self.data_dir.join("network"))
    }

    fn runtime_options(&self) -> oci::Options {
        let process = ProcessOptions::new(self.run_dir()).with_pod_network(true);
        oci::Options::new(self.data_dir.join("images"), process).with_registries(Default::default())
    }

    /// The name of the run directory is also that of a cgroup, so each agent has another.
    fn run_dir(&self) -> PathBuf {
        self.data_dir.join(format!("run-{}", self.name))
    }
}
