//! An agent: the library's container driver on the fleet's network.
//!
//! It has no client token. Names, ports, logs and exec all use the agent's own certificate.

use crate::{
    Result,
    replica::{HOST_LABEL, Replica},
};
use luthier::fleet::{
    Agent, Env, Resources,
    containers::{
        Containers, Credentials, LogSettings,
        oci::{self, ProcessOptions},
    },
    network::AgentNetwork,
    program::Host,
    rootless::{self, Namespaces},
};
use std::{
    path::{Path, PathBuf},
    time::Duration,
};

/// The time for which a deleted replica goes on serving. It covers the 5 s for which a resolver may
/// keep its address, and an agent that must first find another server.
const STOP_DELAY: Duration = Duration::from_secs(8);

#[derive(clap::Args)]
pub(crate) struct Capacity {
    /// The CPU that replicas can reserve, in thousandths of a core
    #[arg(long, default_value_t = 4_000)]
    cpu_millis: u32,
    /// The memory that replicas can reserve
    #[arg(long, default_value_t = 4_096)]
    memory_mib: u32,
}

#[derive(clap::Args)]
pub(crate) struct Purge {
    /// The agent's name
    #[arg(long)]
    name: String,
    /// The directory of its state, images and logs
    #[arg(long, value_parser = |path: &str| std::path::absolute(path))]
    data_dir: PathBuf,
}

pub(crate) async fn build(host: &Host, capacity: Capacity) -> Result<Agent<Replica>> {
    let env = host.env();
    let directory = host.directory();
    let network = network(directory);

    // `docker --config DATA_DIR/docker login` writes this file.
    let logins = directory.join("docker/config.json");
    let runtime = oci::open(env.clone(), runtime_options(host.name(), directory)).await?;
    let driver = Containers::new(runtime)
        .with_fleet_network(&network)
        .with_credentials(Credentials::new(env).with_docker_config([logins]))
        .with_logs(env, LogSettings::new(directory.join("logs")))
        .with_exec(env)
        .with_probes(host.machine())
        .with_stop_delay(env, STOP_DELAY);

    let memory_bytes = i64::from(capacity.memory_mib) << 20;
    let capacity = Resources::new(capacity.cpu_millis.into(), memory_bytes);
    Ok(
        Agent::<Replica>::new(host.machine(), host.name(), capacity, driver)
            .with_label(HOST_LABEL, host.name())
            .with_network(&network),
    )
}

/// Enters the namespaces in which an ordinary user can run containers. Root needs none.
///
/// Only a process of one thread can do that, so this precedes the async runtime.
pub(crate) fn enter_namespaces(name: &str, directory: &Path) -> Result {
    if !rootless::is_machine_root() {
        let run_dir = run_dir(name, directory);
        std::fs::create_dir_all(&run_dir)?;
        Namespaces::enter(&directory.join("namespaces"), &run_dir)?;
    }
    Ok(())
}

/// Removes all that outlives an agent's process.
pub(crate) fn purge(Purge { name, data_dir }: Purge) -> Result {
    enter_namespaces(&name, &data_dir)?;
    tokio::runtime::Runtime::new()?.block_on(async {
        let env = Env::real();
        oci::purge(&env, &runtime_options(&name, &data_dir)).await?;
        network(&data_dir).purge(&env).await?;
        if let Some(namespaces) = Namespaces::current() {
            namespaces.destroy()?;
        }
        Ok(())
    })
}

fn network(directory: &Path) -> AgentNetwork {
    AgentNetwork::new(directory.join("network"))
}

fn runtime_options(name: &str, directory: &Path) -> oci::Options {
    let process = ProcessOptions::new(run_dir(name, directory)).with_pod_network(true);
    oci::Options::new(directory.join("images"), process).with_registries(Default::default())
}

/// The name of the run directory is also that of a cgroup, so each agent has another.
fn run_dir(name: &str, directory: &Path) -> PathBuf {
    directory.join(format!("run-{name}"))
}
