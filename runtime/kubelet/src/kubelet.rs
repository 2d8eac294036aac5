//! [`Kubelet`], the handle of a running agent: stopping, draining and node shutdown.

mod builder;
mod device_host;
mod drain;
mod local_pods;
mod parts;
mod start;

pub use builder::Builder;
pub use local_pods::LocalPods;

use crate::{
    agent::Agent,
    node::shutdown,
    server::{KubeletServer, Peer},
};
use drain::{Grace, Sandboxes};
use kube::Client;
use luthier_core::ShutdownReport;
use luthier_env::{Cancel, Env, Task};
use luthier_macros::compiled_once;
use luthier_runtime::ContainerRuntime;
use std::{path::Path, sync::Arc, time::Duration};
use tokio::io::DuplexStream;

/// The user name in the API server's client certificate. By default the kubelet's server authorizes
/// this user without asking the API.
pub const API_SERVER_USER: &str = "kube-apiserver-kubelet-client";

/// A running node agent.
///
/// Dropping it stops the agent. Its containers keep running, and the next agent adopts them.
///
/// # Examples
/// ```
/// # use luthier_apiserver::{ApiServer, Identity};
/// # use luthier_env::Env;
/// # use luthier_store::MemoryStore;
/// use luthier_kubelet::Kubelet;
/// use luthier_runtime::Simulated;
/// use std::sync::Arc;
///
/// # #[tokio::main(flavor = "current_thread", start_paused = true)]
/// # async fn main() -> luthier_kubelet::Result<()> {
/// # let env = Env::simulated(1);
/// # let store = Arc::new(MemoryStore::new(&env));
/// # let api = ApiServer::builder(env.clone(), store).build().await.unwrap();
/// let client = api.client(Identity::new("system:node:n1").group("system:nodes"));
/// let runtime = Arc::new(Simulated::new(env.clone()));
/// let kubelet = Kubelet::builder(env.clone(), client, runtime).node_name("n1").start().await?;
/// assert_eq!(kubelet.node_name(), "n1");
/// kubelet.stop().await;
/// # Ok(())
/// # }
/// ```
#[derive(Debug)]
#[must_use = "dropping it stops the agent"]
pub struct Kubelet {
    agent: Arc<Agent>,
    port: Option<u16>,
    stop: Cancel,
    runner: Task<ShutdownReport>,
}

impl Kubelet {
    /// Returns a builder for an agent that runs pods on `runtime`. `client` must authenticate as
    /// the node (`system:node:<name>`).
    pub fn builder(env: Env, client: Client, runtime: Arc<dyn ContainerRuntime>) -> Builder {
        Builder::new(env, client, runtime)
    }

    /// Returns the node's name.
    pub fn node_name(&self) -> &str {
        &self.agent.node.name
    }

    /// Returns the port of the kubelet's server, if it has one.
    pub fn port(&self) -> Option<u16> {
        self.port
    }

    /// Returns the [path](Builder::visible_root_dir) under which drivers see the root directory, if
    /// the kubelet has one.
    pub fn visible_root_dir(&self) -> Option<&Path> {
        self.agent.directories.visible_root()
    }

    /// Returns a handle that finds out which addresses belong to the node's pods.
    pub fn local_pods(&self) -> LocalPods {
        LocalPods(self.agent.clone())
    }

    /// Opens an in-process connection to the kubelet API (logs, exec, attach, port-forward).
    ///
    /// The connection uses HTTP/1.1 with upgrades. It has no TLS and is always authorized.
    pub fn connect(&self) -> DuplexStream {
        let (near, far) = tokio::io::duplex(64 << 10);
        let api = KubeletServer::new(Arc::new(self.agent.server_context()));
        let (cancel, env) = (self.stop.clone(), &self.agent.env);
        let work = async move {
            let serve = api.serve(far, Peer::Trusted);
            luthier_env::select! { () = serve => {}, () = cancel.cancelled() => {} }
        };
        env.spawn("connection to the kubelet", work).detach();
        near
    }

    /// Stops the agent. Containers keep running.
    #[compiled_once]
    pub async fn stop(mut self) -> ShutdownReport {
        self.halt().await
    }

    async fn halt(&mut self) -> ShutdownReport {
        self.stop.cancel();
        (&mut self.runner).await.unwrap_or_default()
    }

    /// Prepares the node for a shutdown of its machine. The agent keeps running.
    ///
    /// The node turns NotReady and rejects new pods until the agent restarts. Regular pods are
    /// terminated and then critical ones, and they fail with the reason `Terminated`, so that their
    /// controllers replace them. They get the periods of the `shutdown-*`
    /// [options](crate::KubeletOptions), or else 20 s and 10 s. Returns once their statuses are in
    /// the API, and at most 3 s after the last period.
    #[compiled_once]
    pub async fn shut_down_node(&self) {
        shutdown::shut_down(
            self.agent.node_shutdown(),
            &self.agent.options.shutdown.periods(),
        )
        .await;
    }

    /// Stops the agent and then all containers.
    ///
    /// Containers get their preStop hooks and stop signals, and are killed after `grace`. The API
    /// is not updated, so an agent that starts later restarts them as their policies allow. Pods
    /// with a `hostPath` volume may be drivers, so they stop after those with volumes of added
    /// plugins, within the same `grace`.
    #[compiled_once]
    pub async fn drain(mut self, grace: Duration) -> ShutdownReport {
        let report = self.halt().await;
        let grace = Grace::Until(self.agent.env.now() + grace);
        drain::run(&self.agent, grace, Sandboxes::Stop).await;
        report
    }

    /// Does as [`drain`](Self::drain), but gives each pod its own grace period, up to `limit`. That
    /// of a possible driver begins with its turn. Returns within twice `limit` and 100 s of the
    /// agent's stop.
    #[compiled_once]
    pub async fn terminate_pods(mut self, limit: Duration) -> ShutdownReport {
        let report = self.halt().await;
        drain::run(&self.agent, Grace::OwnUpTo(limit), Sandboxes::Stop).await;
        report
    }
}

impl Drop for Kubelet {
    fn drop(&mut self) {
        self.stop.cancel();
    }
}
