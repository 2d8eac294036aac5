//! The handle of a control plane that runs in this process.

#[cfg(feature = "controllers")]
mod accounts;
mod builder;
#[cfg(feature = "server")]
mod checks;
#[cfg(feature = "operator")]
mod components;
#[cfg(feature = "server")]
mod joining;
#[cfg(feature = "controllers")]
mod own_kinds;
#[cfg(any(feature = "controllers", feature = "scheduler"))]
mod packed_kinds;
#[cfg(all(feature = "server", feature = "worker"))]
mod role;
#[cfg(feature = "server")]
mod served;
#[cfg(feature = "server")]
mod server_options;
#[cfg(feature = "server")]
mod start;
#[cfg(feature = "server")]
mod unserved;

pub use builder::Builder;

use crate::{Error, ErrorKind};
use kube::Client;
use luthier_apiserver::{ApiServer, Identity};
use luthier_core::{Metrics, ShutdownReport};
use luthier_env::{Cancel, Env, Task, error_chain};
use luthier_macros::compiled_once;

/// A running control plane in this process: the API server, the controllers and the scheduler.
///
/// Dropping it leaves all of them running, and its clients keep working. A data directory stays
/// locked and a port open. Call [`stop`](Self::stop) for a graceful shutdown.
#[derive(Debug)]
pub struct ControlPlane {
    api: ApiServer,
    env: Env,
    #[cfg(feature = "operator")]
    informers: luthier_kube::Informers,
    metrics: Metrics,
    #[cfg(all(feature = "controllers", any(feature = "kubelet", feature = "server")))]
    scope: own_kinds::Scope,
    stop: Cancel,
    tasks: Vec<Task<ShutdownReport>>,
    #[cfg(feature = "server")]
    pub(crate) served: Option<Box<crate::server::Served>>,
}

impl ControlPlane {
    /// Returns a builder. The defaults are an in-memory store, no port, all controllers and the
    /// scheduler.
    pub fn builder(env: Env) -> Builder {
        Builder::new(env)
    }

    /// Returns the environment that the control plane runs in.
    pub fn env(&self) -> &Env {
        &self.env
    }

    /// Returns the API server.
    pub fn api(&self) -> &ApiServer {
        &self.api
    }

    /// Returns an in-process client with full permissions.
    pub fn admin(&self) -> Client {
        self.api.client(Identity::admin())
    }

    /// Returns a builder for an in-process kubelet that uses `runtime`. The kubelet authenticates
    /// as `system:node:<name>` and registers its Node when started.
    ///
    /// This is only the kubelet. `local_worker`, with the features `server` and `worker`, adds a
    /// runtime, a pod network, Services and storage.
    ///
    /// **No fault reaches this kubelet.** It calls the API directly and not through a
    /// `sim::Network`, and `env.node(name).kill()` kills a new environment and not its own. To
    /// kill, restart or partition nodes in a test, use `testing::TestCluster` (feature `testing`).
    #[cfg(feature = "kubelet")]
    pub fn kubelet(
        &self,
        name: &str,
        runtime: impl luthier_runtime::ContainerRuntime,
    ) -> luthier_kubelet::Builder {
        let node = Identity::new(format!("system:node:{name}")).group("system:nodes");
        let client = match self.require_workloads("kubelet") {
            Ok(()) => self.api.client(node),
            Err(conflict) => rejecting_client(&conflict),
        };
        let env = self.env.node(name, None);
        luthier_kubelet::Kubelet::builder(env, client, std::sync::Arc::new(runtime)).node_name(name)
    }

    #[cfg(feature = "kubelet")]
    #[deprecated(
        since = "0.1.1",
        note = "renamed to `kubelet`; `local_worker` returns the builder of a whole node"
    )]
    #[doc(hidden)]
    pub fn worker(
        &self,
        name: &str,
        runtime: impl luthier_runtime::ContainerRuntime,
    ) -> luthier_kubelet::Builder {
        self.kubelet(name, runtime)
    }

    /// Returns the informers that the controllers use.
    ///
    /// They can read every object, so share them only with trusted components. Any number of
    /// simulated nodes can share them at the cost of one watch per kind.
    ///
    /// Pods are whole. The controllers cache only a part of each, so asking for pods costs a second
    /// cache.
    #[cfg(feature = "operator")]
    pub fn informers(&self) -> &luthier_kube::Informers {
        &self.informers
    }

    /// Rejects the method `call` unless the control plane serves workloads.
    #[cfg(any(feature = "kubelet", feature = "server"))]
    #[cfg_attr(not(feature = "controllers"), allow(unused_variables))]
    pub(crate) fn require_workloads(&self, call: &str) -> Result<(), Error> {
        #[cfg(feature = "controllers")]
        if self.scope != own_kinds::Scope::Cluster {
            return Err(self.scope.conflict(call));
        }
        Ok(())
    }

    /// Returns the metrics of the control loops.
    pub fn metrics(&self) -> &Metrics {
        &self.metrics
    }

    /// Waits until the store has [failed](luthier_store::Store::failed) for good, and returns the
    /// reason: its disk or journal failed, or this server was removed from the cluster. Call
    /// [`stop`](Self::stop) afterwards.
    pub async fn failed(&self) -> Error {
        // A wrapper that implements `Store` itself may not pass on the failure.
        let own_store = async {
            #[cfg(feature = "server")]
            if let Some(raft) = self.served().and_then(|served| served.resources.raft.get()) {
                return raft.stopped().await;
            }
            std::future::pending().await
        };
        let cause: luthier_store::Error = luthier_env::select! {
            cause = own_store => cause,
            cause = self.api.failed() => cause,
        };
        let text = format!("the store has stopped: {}", error_chain(&cause));
        Error::message(ErrorKind::Store, text).with_op("run")
    }

    /// Gracefully stops the control loops and the scheduler.
    ///
    /// After `data_dir` or `listen`, it then lets requests in flight finish, stops the API server,
    /// closes the ports and the store that it opened, and releases the data directory. Otherwise
    /// the API server runs for as long as a handle or a client of it exists.
    #[compiled_once]
    pub async fn stop(self) -> ShutdownReport {
        #[cfg(feature = "server")]
        if self.served.is_some() {
            self.api.withdraw().await;
        }
        self.stop.cancel();
        let mut combined = ShutdownReport::default();
        for task in self.tasks {
            match task.await {
                Ok(report) => combined.stragglers.extend(report.stragglers),
                Err(error) => {
                    error!("a control plane component stopped unexpectedly: {error}");
                }
            }
        }
        self.api.flush_audit_log().await;
        #[cfg(feature = "server")]
        if let Some(served) = self.served {
            served.stop(&self.api).await;
            drop(self.api);
            drop(self.informers);
            crate::heap::release_free_pages(&self.env).await;
        }
        debug!(tasks = ?self.env.stragglers(), "control plane stopped");
        combined
    }
}

/// Returns a client whose requests all get 400, at which a kubelet's start fails. It would retry a
/// 404 without end.
#[cfg(feature = "kubelet")]
fn rejecting_client(why: &Error) -> Client {
    let status = luthier_object::status::Status::new(400, "BadRequest", why.to_string());
    let body = status.to_json().to_string().into_bytes();
    let reject = move |_| {
        let response = http::Response::builder().status(400);
        std::future::ready(response.body(kube::client::Body::from(body.clone())))
    };
    Client::new(tower::service_fn(reject), "default")
}

#[cfg(test)]
#[cfg(all(feature = "server", feature = "controllers"))]
mod sick_server_tests;
