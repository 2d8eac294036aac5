//! The handle of a test cluster, and its clients.

use super::{
    Builder, Faults, Kind,
    shared::{Shared, TEST},
};
use kube::{Api, Client, Resource, core::NamespaceResourceScope};
use luthier_apiserver::Identity;
use luthier_env::Env;
use luthier_macros::compiled_once;
use luthier_sim::Network;
use luthier_store::Store;
use std::{
    fmt,
    sync::{Arc, Weak},
    time::Duration,
};

/// A cluster for tests: the real API server, controllers, scheduler and kubelets in this process,
/// with simulated containers, network and disks.
///
/// Clones refer to the same cluster. Dropping the last one stops everything, and requests of its
/// clients then fail. See the [module](crate) for an example.
#[derive(Clone)]
pub struct TestCluster {
    owner: Arc<Owner>,
    timeout: Duration,
}

/// The part that only handles hold. Clients and hosts hold [`Shared`], and keep nothing running.
struct Owner {
    shared: Arc<Shared>,
    admin: Client,
    faults: Faults,
}

impl Drop for Owner {
    fn drop(&mut self) {
        self.shared.shut_down();
    }
}

/// A handle that does not keep the cluster running.
#[derive(Clone, Debug)]
pub(crate) struct WeakCluster {
    owner: Weak<Owner>,
    timeout: Duration,
}

impl WeakCluster {
    pub(crate) fn upgrade(&self) -> Option<TestCluster> {
        let (owner, timeout) = (self.owner.upgrade()?, self.timeout);
        Some(TestCluster { owner, timeout })
    }
}

impl fmt::Debug for TestCluster {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let plan = &self.shared().plan;
        f.debug_struct("TestCluster")
            .field("masters", &plan.masters.len())
            .field("nodes", &plan.nodes.len())
            .field("timeout", &self.timeout)
            .finish_non_exhaustive()
    }
}

impl TestCluster {
    /// Returns a builder. The default cluster has one master and one node.
    pub fn builder() -> Builder {
        Builder::default()
    }

    /// Returns the test's own client, an administrator. [`faults`](Self::faults) do not apply to
    /// it, so give the code under test a [process](Self::process) or
    /// [`client_as`](Self::client_as).
    pub fn client(&self) -> Client {
        let detour = self.faults().test_client();
        detour.unwrap_or(&self.owner.admin).clone()
    }

    /// Returns a client that is authorized as `identity`. It is subject to [`faults`](Self::faults)
    /// and [partitions](Self::partition), which know it by the name `actor`.
    ///
    /// Like every client of the cluster, it moves to another master if its own is killed or
    /// partitioned, and reconnects after a restart.
    pub fn client_as(&self, actor: &str, identity: Identity) -> Client {
        self.faults().add_user(actor, &identity.name);
        let client = self.shared().client(actor, identity);
        self.faults().wrap(actor, client)
    }

    /// Returns the identity of a ServiceAccount. It has exactly the permissions that the cluster's
    /// RoleBindings and ClusterRoleBindings give that account, so apply the operator's RBAC
    /// manifests too. As in a pod, `namespace` is the default namespace of its clients.
    pub fn service_account(&self, namespace: &str, name: &str) -> Identity {
        Identity::service_account(namespace, name)
    }

    /// Returns the [test client's](Self::client) API for `K`, in the namespace `default` unless `K`
    /// has cluster scope.
    pub fn api<K: Kind>(&self) -> Api<K> {
        K::api(self.client(), "default")
    }

    /// Returns the test client's API for `K` in `namespace`.
    pub fn api_in<K>(&self, namespace: &str) -> Api<K>
    where
        K: Resource<DynamicType = (), Scope = NamespaceResourceScope>,
    {
        Api::namespaced(self.client(), namespace)
    }

    /// Returns the test client's API for lists and watches of `K` in all namespaces.
    pub fn api_all<K: Resource<DynamicType = ()>>(&self) -> Api<K> {
        Api::all(self.client())
    }

    /// Returns the cluster's environment. Its [`wall`](Env::wall) is the time that objects carry,
    /// and its tasks end with the cluster.
    pub fn env(&self) -> &Env {
        &self.shared().env
    }

    /// Returns the network, to set the latency or loss of a link, or to cut a single one.
    ///
    /// Each node, process and actor has a link to each master. Each master has one to `store`,
    /// which can only be cut. The test's own client is named `test`. There is no traffic between
    /// two nodes or two masters.
    pub fn network(&self) -> &Network {
        &self.shared().network
    }

    /// Returns the table of webhooks and aggregated APIs. Each is a tower service that the masters
    /// call in place of a Service or URL, without a socket or a certificate.
    pub fn services(&self) -> &luthier_apiserver::LocalServices {
        &self.shared().services
    }

    /// Returns the certificate of the run's authority as PEM. Programs trust it, and it is the
    /// `caBundle` of a webhook with an [issued](Self::issue_certificate) certificate.
    pub fn authority_pem(&self) -> &str {
        self.shared().authority.certificate_pem()
    }

    /// Issues a certificate of the run's authority for DNS names and IP addresses. It has an Ed25519
    /// key, serves both servers and clients, and is the same in each run of a seed.
    ///
    /// # Errors
    /// Fails if there is no name, or if one is neither a DNS name nor an IP address.
    pub fn issue_certificate(
        &self,
        names: impl IntoIterator<Item: Into<String>>,
    ) -> super::Result<luthier_pki::Credentials> {
        let names: Vec<_> = names.into_iter().map(Into::into).collect();
        self.shared().authority.issue(&names)
    }

    /// Returns the rules that make requests of processes and actors fail.
    pub fn faults(&self) -> &Faults {
        &self.owner.faults
    }

    /// Lets the cluster run for `duration`, which in virtual time takes almost no real time.
    pub async fn sleep(&self, duration: Duration) {
        self.env().sleep(duration).await;
    }

    /// Returns a handle to the same cluster whose waits fail after `timeout`.
    #[must_use = "only the returned handle has the new timeout"]
    pub fn with_timeout(&self, timeout: Duration) -> Self {
        let owner = self.owner.clone();
        Self { owner, timeout }
    }

    /// Stops the cluster although clones may remain, and waits until its ports are closed.
    #[compiled_once]
    pub async fn stop(self) {
        self.shut_down();
        let listeners = std::mem::take(&mut self.shared().state().listeners);
        futures::future::join_all(listeners).await;
    }

    pub(super) fn new(shared: Arc<Shared>, timeout: Duration) -> Self {
        let admin = shared.client(TEST, Identity::admin());
        let faults = Faults::new(shared.env.clone());
        let owner = Arc::new(Owner {
            shared,
            admin,
            faults,
        });
        Self { owner, timeout }
    }

    /// Returns a client whose requests a search does not take for the scenario's.
    #[cfg(all(target_os = "linux", target_env = "gnu"))]
    pub(super) fn own_client(&self) -> Client {
        self.owner.admin.clone()
    }

    pub(super) fn pace(&self) -> crate::pace::Pace {
        self.shared().plan.pace
    }

    pub(super) fn shared(&self) -> &Arc<Shared> {
        &self.owner.shared
    }

    /// Returns the time after which the waits of this handle fail.
    pub fn timeout(&self) -> Duration {
        self.timeout
    }

    /// Creates an environment that is killed with the cluster.
    pub(crate) fn new_env(&self, name: &str) -> Env {
        self.shared().new_env(name)
    }

    pub(crate) fn store(&self) -> &Arc<dyn Store> {
        &self.shared().store
    }

    pub(crate) fn shut_down(&self) {
        self.shared().shut_down();
    }

    pub(crate) fn downgrade(&self) -> WeakCluster {
        WeakCluster {
            owner: Arc::downgrade(&self.owner),
            timeout: self.timeout,
        }
    }
}
