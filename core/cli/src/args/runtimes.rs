//! The flags that choose container runtimes with a daemon, and those of RuntimeClasses.

use super::InvalidValue;
use clap::Args;
use luthier_assembly::worker::BuiltInRuntime;

#[derive(Args, Clone, Debug)]
pub(crate) struct RuntimeArgs {
    /// Run pods in the CRI runtime at this socket, such as unix:///run/containerd/containerd.sock
    #[arg(long, value_name = "SOCKET", conflicts_with_all = ["runtime", "docker"])]
    pub(crate) container_runtime_endpoint: Option<String>,
    /// Run pods in Docker Engine
    #[arg(long, conflicts_with = "runtime")]
    pub(crate) docker: bool,
    /// Socket for --docker [default: DOCKER_HOST, otherwise unix:///var/run/docker.sock]
    #[arg(long, value_name = "SOCKET", requires = "docker")]
    docker_endpoint: Option<String>,
    /// Image of each pod's pause container in Docker [default: Kubernetes' pause image]
    #[arg(long, value_name = "IMAGE")]
    pub(crate) pause_image: Option<String>,
    /// Further runtime, for the RuntimeClass handler NAME: oci, process, docker, docker:SOCKET or
    /// cri:SOCKET; repeatable
    #[arg(long, value_name = "NAME=RUNTIME", value_parser = handler)]
    pub(crate) runtime_handler: Vec<(String, BuiltInRuntime)>,
}

impl RuntimeArgs {
    pub(crate) fn is_set(&self) -> bool {
        self.daemon().is_some() || self.pause_image.is_some() || !self.runtime_handler.is_empty()
    }

    /// Returns the default runtime, if it is one with a daemon.
    pub(crate) fn daemon(&self) -> Option<BuiltInRuntime> {
        if !self.docker {
            return self
                .container_runtime_endpoint
                .clone()
                .map(BuiltInRuntime::Cri);
        }
        let of_client = std::env::var("DOCKER_HOST")
            .ok()
            .filter(|host| !host.is_empty());
        let endpoint = self.docker_endpoint.clone().or(of_client);
        Some(endpoint.map_or_else(BuiltInRuntime::docker, BuiltInRuntime::Docker))
    }
}

fn handler(text: &str) -> Result<(String, BuiltInRuntime), InvalidValue> {
    let (name, runtime) = text.split_once('=').ok_or("expected NAME=RUNTIME")?;
    let runtime = runtime
        .parse::<BuiltInRuntime>()
        .map_err(InvalidValue::caused)?;
    Ok((name.to_owned(), runtime))
}
