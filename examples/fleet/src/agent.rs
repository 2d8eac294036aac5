//! An agent that runs OCI containers on the fleet's network, with or without root.

use crate::{Access, Result, app::App};
use luthier::fleet::{
    Agent, Env, Machine, Resources,
    containers::{
        Containers, Credentials, LogSettings,
        oci::{self, ProcessOptions},
    },
    network::AgentNetwork,
    rootless::{self, Namespaces},
};
use std::path::{Path, PathBuf};

pub(crate) async fn run(env: &Env, directory: &Path, name: &str, access: Access) -> Result {
    let runtime = oci::open(env.clone(), runtime_options(directory, name)).await?;
    let network = AgentNetwork::new(directory.join("network"));
    let logins = Credentials::new(env).with_docker_config([directory.join("docker/config.json")]);
    let driver = Containers::new(runtime)
        .with_fleet_network(&network)
        .with_credentials(logins)
        .with_logs(env, LogSettings::new(directory.join("logs")));

    let capacity = Resources::new(4_000, 8 << 30);
    let agent = Agent::<App>::new(&Machine::real(env, directory), name, capacity, driver)
        .with_label("name", name)
        .with_network(&network);
    let Err(error) = agent.run(&access.servers, &access.token).await;
    Err(error.into())
}

/// Removes all that outlives an agent's process.
pub(crate) async fn purge(env: &Env, directory: &Path, name: &str) -> Result {
    oci::purge(env, &runtime_options(directory, name)).await?;
    let network = AgentNetwork::new(directory.join("network"));
    network.purge(env).await?;
    Ok(Namespaces::current().map_or(Ok(()), Namespaces::destroy)?)
}

/// Enters the namespaces in which an ordinary user can run containers. Root needs none.
pub(crate) fn enter_namespaces(directory: &Path, name: &str) -> Result {
    if !rootless::is_machine_root() {
        let run_dir = run_dir(directory, name);
        std::fs::create_dir_all(&run_dir)?;
        Namespaces::enter(&directory.join("namespaces"), &run_dir)?;
    }
    Ok(())
}

fn runtime_options(directory: &Path, name: &str) -> oci::Options {
    let process = ProcessOptions::new(run_dir(directory, name)).with_pod_network(true);
    oci::Options::new(directory.join("images"), process).with_registries(Default::default())
}

/// The name of the run directory is also that of a cgroup, so each agent has another.
fn run_dir(directory: &Path, name: &str) -> PathBuf {
    directory.join(format!("run-{name}"))
}
