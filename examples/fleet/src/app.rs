//! The fleet's unit of work.

use luthier::{
    fleet::{
        NodeSelector, PodInfo, Resources, Spec,
        containers::{ContainerConfig, ContainerSpec, SandboxConfig},
    },
    runtime::PortMapping,
};
use serde::{Deserialize, Serialize};

#[derive(Clone, Default, Serialize, Deserialize, clap::Args)]
pub(crate) struct App {
    /// The container's image
    pub(crate) image: String,
    /// The agent that must run it
    #[arg(long)]
    pub(crate) agent: Option<String>,
    /// A port of the agent's machine that leads to the container's port 80
    #[arg(long)]
    pub(crate) publish: Option<u16>,
}

/// The servers use this to choose an agent.
impl Spec for App {
    fn describe(&self, pod: PodInfo) -> PodInfo {
        let pod = pod.with_requests(Resources::new(500, 64 << 20));
        match &self.agent {
            Some(agent) => pod.with_selector(NodeSelector::label("name", agent.as_str())),
            None => pod,
        }
    }
}

/// The agent uses this to start the container.
impl ContainerSpec for App {
    fn container(&self) -> ContainerConfig {
        ContainerConfig::new("main", &self.image)
    }

    fn sandbox(&self, mut sandbox: SandboxConfig) -> SandboxConfig {
        if let Some(port) = self.publish {
            let mapping = PortMapping::new("TCP", port, 80_u16);
            sandbox.port_mappings.push(mapping);
        }
        sandbox
    }
}
