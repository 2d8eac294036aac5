//! The loop that enforces NetworkPolicies on one node.

mod compile;
mod enforcer;
mod gate;
mod interest;
mod pods;
mod saved;
mod unenforced;

pub use unenforced::{Enforcement, UnenforcedPolicies};

use crate::conditions::NodeConditions;
use enforcer::Enforcer;
use futures::stream;
use luthier_core::{ControlLoop, Ctx, Next, Retry, Sources};
use luthier_env::{Env, lock};
use luthier_kube::Informers;
use luthier_macros::async_impl;
use luthier_net::{Error, NetworkPlugin, PolicyDataplane, Wrapped};
use std::{net::IpAddr, path::Path, sync::Arc, time::Duration};
use unenforced::condition;

const VERIFY_PERIOD: Duration = Duration::from_secs(2);
const RETRY_INTERVAL: Duration = Duration::from_secs(2);

/// The work queue key of [`Policies`] and [`UnenforcedPolicies`].
#[derive(Copy, Clone, Debug, PartialEq, Eq, PartialOrd, Ord, Hash)]
#[non_exhaustive]
pub enum PolicyKey {
    /// All NetworkPolicies.
    Policies,
    /// The node's `NetworkPolicyUnenforced` condition.
    Condition,
}

/// A control loop that syncs the NetworkPolicies of one node's pods to a [`PolicyDataplane`].
///
/// # Expected flow
/// Give the node's agent the plugin that [`gate`](Self::gate) returns, and run the loop.
///
/// # Guarantees
/// - Pods and namespaces are watched only while the cluster has a NetworkPolicy.
/// - A pod of another node causes work only if a policy in the namespace of a local pod can refer
///   to it, or it shares an address with another pod. The work then reads only such pods, the
///   local ones and their policies.
/// - The dataplane is not touched before the caches have synced. With
///   [`with_state_dir`](Self::with_state_dir), a restart opens nothing.
/// - While a pod is isolated, the loop calls [`verify`](PolicyDataplane::verify) every 2 seconds,
///   and resyncs if that fails. A dataplane that cannot verify is resynced every 30 seconds.
/// - It removes the node condition that [`UnenforcedPolicies`] sets.
///
/// # Examples
///
/// ```no_run
/// use luthier_core::{Options, Runner};
/// use luthier_net::{MemoryIpam, MemoryPolicies, Simulated};
/// use luthier_net_kube::Policies;
/// use std::sync::Arc;
///
/// # fn start(env: luthier_env::Env, informers: luthier_kube::Informers) {
/// let policies = Policies::new(&env, &informers, "node-1", Arc::new(MemoryPolicies::default()));
/// let plugin = policies.gate(Arc::new(Simulated::new(Arc::new(MemoryIpam::new([])))));
/// Runner::new(env).add(policies, Options::default());
/// # }
/// ```
#[derive(Debug)]
pub struct Policies {
    enforcer: Arc<Enforcer>,
    condition: NodeConditions,
}

impl Policies {
    /// Creates the loop for the node called `node`.
    pub fn new(
        env: &Env,
        informers: &Informers,
        node: impl Into<String>,
        dataplane: Arc<dyn PolicyDataplane>,
    ) -> Self {
        let node = node.into();
        Self {
            condition: condition(informers, &node, None),
            enforcer: Arc::new(Enforcer::new(env, informers, node, dataplane)),
        }
    }

    /// Sets the addresses of a cluster DNS that is not made of pods. Policies see it as a pod in
    /// `kube-system` with the label `k8s-app=kube-dns`, so that the usual egress rule allows it.
    /// The dataplane receives them as the set of peers `cluster-dns`.
    pub fn with_cluster_dns(self, addresses: impl IntoIterator<Item = IpAddr>) -> Self {
        lock(&self.enforcer.settings).cluster_dns = addresses.into_iter().collect();
        self
    }

    /// Keeps the addresses and labels of the attached pods in a file in `directory`, which must
    /// exist, while the cluster has a policy. Without it, a restart lifts the rules of a running
    /// pod whose address the API does not have. The gate's `gc` drops the pods that are gone.
    ///
    /// # Errors
    /// If the file of an earlier run cannot be read, or is corrupt.
    pub fn with_state_dir(self, directory: impl AsRef<Path>) -> Result<Self, Error> {
        let (saved, sandboxes) = saved::Saved::open(directory.as_ref())?;
        lock(&self.enforcer.sandboxes).extend(sandboxes);
        lock(&self.enforcer.settings).saved = Some(Arc::new(saved));
        Ok(self)
    }

    /// Watches whole pods, for an API server that lacks the field selector `luthier.view=network`.
    /// That needs the permission to list and watch all pods.
    pub fn with_whole_pods(self) -> Self {
        lock(&self.enforcer.settings).whole_pods = true;
        self
    }

    /// Returns `plugin` with an `attach` that succeeds only once the pod's policies are in force,
    /// including every one that was written before the call. It does not need the loop to run.
    ///
    /// A request names its pod by the labels `namespace`, `pod` and `uid`. Each call lists the
    /// policies of that namespace, and fails with [`NotReady`](luthier_net::ErrorKind::NotReady) if
    /// the API server does not respond within 20 seconds.
    pub fn gate(&self, plugin: Arc<dyn NetworkPlugin>) -> Arc<dyn NetworkPlugin> {
        let enforcer = self.enforcer.clone();
        Arc::new(Wrapped(gate::Gate { plugin, enforcer }))
    }
}

#[async_impl]
impl ControlLoop for Policies {
    type Key = PolicyKey;
    type Error = Error;

    fn name(&self) -> &'static str {
        "network-policies"
    }

    fn sources(&self, sources: &mut Sources<PolicyKey>) {
        let changes = self.enforcer.changes.clone();
        sources.watch(&*self.enforcer.policies, move |_| {
            changes.mark();
            vec![]
        });
        let changes = self.enforcer.changes.clone();
        sources.stream(stream::unfold(changes, |changes| async move {
            changes.next().await;
            Some((vec![PolicyKey::Policies], changes))
        }));
        sources.once(PolicyKey::Policies);
        self.condition.watch(sources, PolicyKey::Condition);
    }

    async fn reconcile(&self, cx: &Ctx, key: &PolicyKey) -> Result<Next, Error> {
        if *key == PolicyKey::Condition {
            return self.condition.write(&cx.env).await;
        }
        Ok(if self.enforcer.sync().await? {
            Next::After(VERIFY_PERIOD)
        } else {
            Next::Done
        })
    }

    fn on_error(&self, _: &PolicyKey, _: &Error) -> Retry {
        Retry::After(RETRY_INTERVAL)
    }
}

#[cfg(test)]
mod tests;
