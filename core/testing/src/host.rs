//! Starting, killing and partitioning masters and nodes.

use super::{
    Result, TestCluster, is_node_ready, load_balancer, master,
    report::{described, failure},
    transport::STOPPED,
};
use k8s_openapi::api::{
    coordination::v1::Lease,
    core::v1::{Node, ServiceAccount},
};
use kube::api::{ObjectMeta, Patch};
use luthier_apiserver::ApiServer;
use luthier_macros::compiled_once;
use serde_json::json;
use std::future::pending;
use tokio::sync::oneshot;

const NOT_READY_TAINT: &str = "node.kubernetes.io/not-ready";
/// The number of nodes that start at once. Each has the cluster's timeout from its own start.
const MAX_STARTING_NODES: usize = 100;

/// A master or a node of a [`TestCluster`], as the target of faults.
///
/// ```
/// use k8s_openapi::api::core::v1::Node;
/// use luthier::testing::{TestCluster, is_node_ready};
///
/// TestCluster::builder().with_nodes(2).run(1, async |c| {
///     c.node("node-1").kill();
///     c.until::<Node>("node-1", |node| !is_node_ready(node)).await?;
///     c.node("node-1").restart().await?;
///     c.until::<Node>("node-1", is_node_ready).await?;
///     Ok(())
/// });
/// ```
#[derive(Clone, Debug)]
pub struct Host {
    cluster: TestCluster,
    name: String,
}

impl Host {
    /// Returns the host's name, which is also its name on the [network](TestCluster::network).
    pub fn name(&self) -> &str {
        &self.name
    }

    /// Returns the API server of a master that serves, for a port with other certificates.
    #[doc(hidden)]
    pub fn api_server(&self) -> Option<ApiServer> {
        let state = self.cluster.shared().state();
        state.boots.get(&self.name)?.api.clone()
    }

    /// Cuts the host's power. It stays off until [`restart`](Self::restart).
    ///
    /// A node loses its containers. The cluster notices after the node monitor's grace period of 50
    /// seconds, and evicts the pods five minutes later.
    ///
    /// A master's requests and watches fail, and its control loops stop. Clients go to another
    /// master, or get "connection refused" if there is none. The store keeps all objects.
    ///
    /// # Panics
    /// Panics for a master that [shares its caches](super::Builder::with_shared_caches).
    #[track_caller]
    pub fn kill(&self) {
        if let Some(refusal) = self.refusal_to_stop() {
            panic!("{refusal}");
        }
        let shared = self.cluster.shared();
        shared.note(format!("the test killed {}", self.name));
        shared.power_off(&self.name);
    }

    /// Kills the host if it runs, and starts it again.
    ///
    /// Returns once a master serves, or a node has reported itself Ready. A host that is
    /// partitioned, or a node without a master, cannot get that far: then this returns at once, and
    /// the host completes its start when it can.
    ///
    /// # Errors
    /// Fails if the host does not start within the cluster's timeout, and for a master that
    /// [shares its caches](super::Builder::with_shared_caches).
    #[compiled_once]
    pub async fn restart(&self) -> Result {
        let (shared, name) = (self.cluster.shared(), &self.name);
        if shared.stopped.is_cancelled() {
            return Err(failure(STOPPED));
        }
        if let Some(refusal) = self.refusal_to_stop() {
            return Err(failure(refusal));
        }
        shared.note(format!("the test restarted {name}"));
        let started = start(&self.cluster, name);
        let serves = |master: &String| {
            let is_up = shared.state().boots.get(master).map(|b| b.api.is_some());
            is_up == Some(true) && shared.is_reachable(name, master)
        };
        let can_start = if shared.is_master(name) {
            !shared.is_isolated(name)
        } else {
            shared.plan.masters.iter().any(serves)
        };
        if can_start {
            self.cluster.started(name, started).await
        } else {
            Ok(())
        }
    }

    /// Cuts the host off from everything else until [`heal`](Self::heal). It keeps running.
    ///
    /// A node becomes NotReady, and logs and exec of its pods fail. A master loses the store, its
    /// clients and any leadership.
    pub fn partition(&self) {
        self.cluster.partition(&self.name);
    }

    /// Ends a [`partition`](Self::partition).
    pub fn heal(&self) {
        self.cluster.heal(&self.name);
    }

    /// Returns the reason if the host must keep running, because the nodes read its caches.
    fn refusal_to_stop(&self) -> Option<String> {
        let shared = self.cluster.shared();
        let name = &self.name;
        (shared.plan.shared_caches && shared.is_master(name)).then(|| {
            format!("cannot stop {name} in a cluster with_shared_caches(); build it without")
        })
    }
}

impl TestCluster {
    /// Returns the node `name`.
    ///
    /// # Panics
    /// Panics if the cluster has no such node, because a fault aimed at it would test nothing.
    #[track_caller]
    pub fn node(&self, name: &str) -> Host {
        find(self.nodes(), "node", name)
    }

    /// Returns all nodes, including killed ones.
    pub fn nodes(&self) -> Vec<Host> {
        let nodes = self.shared().plan.nodes.iter();
        nodes.map(|node| self.host(&node.name)).collect()
    }

    /// Returns `master-1`, which is the only master by default.
    pub fn master(&self) -> Host {
        self.host(&self.shared().plan.masters[0])
    }

    /// Returns the master `name`.
    ///
    /// # Panics
    /// Panics if the cluster has no such master.
    #[track_caller]
    pub fn master_named(&self, name: &str) -> Host {
        find(self.masters(), "master", name)
    }

    /// Returns all masters, including killed ones.
    pub fn masters(&self) -> Vec<Host> {
        let masters = self.shared().plan.masters.iter();
        masters.map(|name| self.host(name)).collect()
    }

    /// Returns the master that runs the built-in controllers. With several masters, waits until one
    /// that is neither killed nor partitioned has been elected.
    ///
    /// # Errors
    /// Fails if none is elected within the cluster's timeout.
    #[compiled_once]
    pub async fn leader(&self) -> Result<Host> {
        let shared = self.shared();
        if shared.plan.masters.len() == 1 {
            return Ok(self.master());
        }
        let holder = |lease: &Lease| lease.spec.as_ref()?.holder_identity.clone();
        let is_up = |name: String| {
            let has_power = shared.state().boots.contains_key(&name);
            has_power && !shared.is_isolated(&name)
        };
        let name = "kube-system/kube-controller-manager";
        let elected = self.until::<Lease>(name, |lease| holder(lease).is_some_and(is_up));
        Ok(self.host(&holder(&elected.await?).unwrap_or_default()))
    }

    /// Cuts a master, a node, a [process](Self::process) or an actor of
    /// [`client_as`](Self::client_as) off from everything else until [`heal`](Self::heal).
    ///
    /// Its requests and watches wait for the partition to end, and fail after 30 seconds.
    ///
    /// # Panics
    /// Panics if nothing has that name, because the partition would test nothing, and for a master
    /// or node that [shares caches](super::Builder::with_shared_caches).
    #[track_caller]
    pub fn partition(&self, name: &str) {
        self.shared().set_isolated(name, true);
    }

    /// Ends the [`partition`](Self::partition) of `name`. Other partitions stay.
    ///
    /// # Panics
    /// Panics if nothing has that name.
    #[track_caller]
    pub fn heal(&self, name: &str) {
        self.shared().set_isolated(name, false);
    }

    fn host(&self, name: &str) -> Host {
        Host {
            cluster: self.clone(),
            name: name.to_owned(),
        }
    }

    /// Starts every host for the first time.
    pub(super) async fn boot(&self) -> Result {
        let shared = self.shared();
        for name in &shared.plan.masters {
            self.started(name, start(self, name)).await?;
        }
        let account = ServiceAccount {
            metadata: ObjectMeta {
                name: Some("default".into()),
                ..ObjectMeta::default()
            },
            ..ServiceAccount::default()
        };
        // The controller, if there is one, may be first.
        match self.api().create(&Default::default(), &account).await {
            Err(kube::Error::Api(status)) if status.code == 409 => {}
            other => drop(other.map_err(|e| not_created("the default ServiceAccount", &e))?),
        }
        if shared.plan.standard_objects {
            super::standard_objects::create(self).await?;
        }
        #[cfg(feature = "nodes")]
        super::node::agent::follow_volume_tasks(shared);
        #[cfg(feature = "containers")]
        if let Some(node) = &shared.plan.real_node {
            luthier_assembly::kit::allow_node_network(&self.client()).await?;
            node.serve_pods(self)?;
        }
        let nodes = Vec::from_iter(shared.plan.nodes.iter().enumerate());
        for batch in nodes.chunks(MAX_STARTING_NODES) {
            let mut starting = Vec::new();
            for (index, node) in batch {
                starting.push(self.add_node(node.object(*index), &node.name));
            }
            futures::future::try_join_all(starting).await?;
        }
        if shared.plan.load_balancer {
            load_balancer::start(shared);
        }
        Ok(())
    }

    async fn add_node(&self, node: Node, name: &str) -> Result {
        let api = self.api::<Node>();
        // A store from `with_store` may have it from an earlier cluster.
        match api.create(&Default::default(), &node).await {
            Err(kube::Error::Api(status)) if status.code == 409 => {}
            other => drop(other.map_err(|e| not_created(&format!("node {name:?}"), &e))?),
        }
        self.started(name, start(self, name)).await?;
        // The node lifecycle controller also removes this taint, but it may be disabled.
        loop {
            let node = self.until::<Node>(name, is_node_ready).await?;
            let mut taints = node.spec.and_then(|s| s.taints).unwrap_or_default();
            let Some(at) = taints.iter().position(|t| t.key == NOT_READY_TAINT) else {
                return Ok(());
            };
            taints.remove(at);
            let patch = Patch::Merge(json!({
                "metadata": { "resourceVersion": node.metadata.resource_version },
                "spec": { "taints": taints },
            }));
            match api.patch(name, &Default::default(), &patch).await {
                Err(kube::Error::Api(status)) if status.code == 409 => {}
                other => return Ok(other.map(drop)?),
            }
        }
    }

    async fn started(&self, name: &str, started: oneshot::Receiver<Result>) -> Result {
        match self.env().timeout(self.timeout(), started).await {
            Ok(Ok(result)) => result,
            Ok(Err(_)) => Err(failure(format!(
                "{name} was killed or panicked while it started"
            ))),
            Err(_) => Err(self.timed_out(&format!("{name} to start"), "").await),
        }
    }
}

fn not_created(what: &str, error: &kube::Error) -> super::Error {
    failure(format!("cannot create {what}: {}", described(error)))
}

#[track_caller]
fn find(hosts: Vec<Host>, role: &str, name: &str) -> Host {
    let Some(host) = hosts.iter().find(|host| host.name == name) else {
        let names = Vec::from_iter(hosts.iter().map(Host::name));
        panic!("the cluster has no {role} named {name:?}; its {role}s are {names:?}");
    };
    host.clone()
}

/// Starts a host as a task of its own, so that a kill also ends a start that is in progress.
fn start(cluster: &TestCluster, name: &str) -> oneshot::Receiver<Result> {
    let (shared, cluster) = (cluster.shared(), cluster.downgrade());
    let (report, started) = oneshot::channel();
    let report = move |result: Result| {
        if let Err(Err(error)) = report.send(result) {
            tracing::warn!(target: "luthier::testing", "{error}");
        }
    };
    let (shared, name, boot) = (shared.clone(), name.to_owned(), shared.power_on(name));
    let env = boot.env.clone();
    let work = async move {
        #[cfg(feature = "containers")]
        if let Some(node) = &shared.plan.real_node
            && !shared.is_master(&name)
        {
            return report(node.start(&shared, &boot).await);
        }
        #[cfg(feature = "nodes")]
        if let Some(index) = shared.plan.nodes.iter().position(|n| n.name == name) {
            return report(super::node::agent::start(&shared, index, &boot).await);
        }
        match master::start(cluster, &shared, &name, &boot).await {
            Ok(_running) => {
                report(Ok(()));
                pending::<()>().await;
            }
            Err(error) => report(Err(error)),
        }
    };
    env.spawn("host", work).detach();
    started
}
