//! The state that the loop and the gate share, and the one place that writes to the dataplane.

use super::{
    compile::compile,
    interest::{BY_PORT_NAME, Interest},
    pods::{PodFacts, pod_facts},
    saved::{Sandboxes, Saved},
};
use futures::{StreamExt, stream};
use k8s_openapi::api::{
    core::v1::{Namespace, Pod},
    networking::v1::NetworkPolicy,
};
use luthier_core::Delta;
use luthier_env::{Env, MonotonicTime, Task, lock};
use luthier_kube::{Informers, ObjectKey, Objects, key_of};
use luthier_net::{Error, ErrorKind, PolicyDataplane, PolicyState, Result};
use std::{
    collections::{BTreeMap, BTreeSet},
    net::IpAddr,
    sync::{
        Arc, Mutex,
        atomic::{AtomicBool, Ordering::SeqCst},
    },
    time::Duration,
};
use tokio::sync::Notify;

/// Selects all pods, reduced to the fields that policies depend on. Nodes may read no more.
const NETWORK_VIEW: &str = "luthier.view=network";
/// The name of the peer set that holds the addresses of the cluster DNS.
pub(super) const CLUSTER_DNS: &str = "cluster-dns";
/// The index of pods by each of their addresses.
const BY_ADDRESS: &str = "address";
const API_TIMEOUT: Duration = Duration::from_secs(20);
/// The resync interval for a dataplane that cannot verify its state.
const FALLBACK_RESYNC_PERIOD: Duration = Duration::from_secs(30);

#[derive(Debug)]
pub(super) struct Enforcer {
    env: Env,
    pub(super) informers: Informers,
    node: String,
    dataplane: Arc<dyn PolicyDataplane>,
    pub(super) settings: Mutex<Settings>,
    pub(super) policies: Objects<NetworkPolicy>,
    pub(super) sandboxes: Mutex<Sandboxes>,
    pub(super) changes: Arc<Changes>,
    /// `None` while the cluster has no policy.
    peers: Mutex<Option<Arc<Peers>>>,
    /// `None` until the dataplane is known to have a state.
    applied: tokio::sync::Mutex<Option<Applied>>,
}

#[derive(Debug, Default)]
pub(super) struct Settings {
    pub(super) cluster_dns: Vec<IpAddr>,
    pub(super) whole_pods: bool,
    pub(super) saved: Option<Arc<Saved>>,
}

/// A flag that an input has changed since the policies were last compiled.
#[derive(Debug, Default)]
pub(super) struct Changes {
    pending: AtomicBool,
    wake: Notify,
}

/// The caches of pods and namespaces. Their watches end when it is dropped.
#[derive(Debug)]
pub(super) struct Peers {
    pub(super) pods: Objects<Pod>,
    namespaces: Objects<Namespace>,
    interest: Arc<Mutex<Interest>>,
    follower: Task<()>,
}

/// The filter for the changes of pods that call for a compilation.
struct PodFilter {
    node: String,
    pods: Objects<Pod>,
    namespaces: Objects<Namespace>,
    interest: Arc<Mutex<Interest>>,
}

#[derive(Debug)]
struct Applied {
    state: PolicyState,
    resynced_at: MonotonicTime,
}

impl Changes {
    pub(super) fn mark(&self) {
        self.pending.store(true, SeqCst);
        self.wake.notify_one();
    }

    pub(super) async fn next(&self) {
        self.wake.notified().await;
    }
}

impl Drop for Peers {
    fn drop(&mut self) {
        self.follower.abort();
    }
}

impl Enforcer {
    pub(super) fn new(
        env: &Env,
        informers: &Informers,
        node: String,
        dataplane: Arc<dyn PolicyDataplane>,
    ) -> Self {
        Self {
            env: env.clone(),
            informers: informers.clone(),
            node,
            dataplane,
            settings: Mutex::default(),
            policies: informers.all(),
            sandboxes: Mutex::default(),
            changes: Arc::default(),
            peers: Mutex::default(),
            applied: tokio::sync::Mutex::default(),
        }
    }

    /// Brings the dataplane up to every change that was marked before the call, and repairs it.
    /// Returns whether a pod is isolated.
    pub(super) async fn sync(&self) -> Result<bool> {
        let mut slot = self.applied.lock().await;
        // Taken, because the dataplane's state is unknown if this call fails or is dropped.
        let applied = slot.take();
        let changed = self.changes.pending.swap(false, SeqCst);
        let applied = match applied {
            Some(applied) if changed => self.update(applied).await?,
            other => other,
        };
        let applied = match applied {
            Some(applied) if self.is_intact(&applied).await => applied,
            _ => {
                let mut state = self.desired().await?;
                state.generation = 1;
                self.dataplane.resync(&state).await?;
                let resynced_at = self.env.now();
                Applied { state, resynced_at }
            }
        };
        Ok(!slot.insert(applied).state.pods.is_empty())
    }

    /// Returns `None` if the dataplane needs a resync.
    async fn update(&self, applied: Applied) -> Result<Option<Applied>> {
        let mut state = self.desired().await?;
        state.generation = applied.state.generation + 1;
        let delta = applied.state.delta(&state);
        if delta.pods.is_empty() && delta.peers.is_empty() {
            return Ok(Some(applied));
        }
        if let Err(error) = self.dataplane.apply(&delta).await {
            tracing::warn!("resyncing NetworkPolicies after a failed change: {error}");
            return Ok(None);
        }
        Ok(Some(Applied { state, ..applied }))
    }

    async fn is_intact(&self, applied: &Applied) -> bool {
        if applied.state.pods.is_empty() {
            return true; // there is no rule to lose
        }
        match self.dataplane.verify().await {
            Ok(()) => true,
            Err(error) if matches!(error.kind, ErrorKind::Unsupported(_)) => {
                self.env.now() - applied.resynced_at < FALLBACK_RESYNC_PERIOD
            }
            Err(error) => {
                tracing::warn!("resyncing NetworkPolicies: {error}");
                false
            }
        }
    }

    async fn desired(&self) -> Result<PolicyState> {
        self.wait("NetworkPolicies", self.policies.ready()).await?;
        if self.policies.list().is_empty() {
            *lock(&self.peers) = None;
            self.save(Sandboxes::new()).await;
            return Ok(PolicyState::default());
        }
        let peers = self.peers();
        self.wait("pods", peers.pods.ready()).await?;
        self.wait("namespaces", peers.namespaces.ready()).await?;
        let sandboxes = {
            let mut sandboxes = lock(&self.sandboxes);
            for sandbox in sandboxes.values_mut() {
                sandbox.update_from(peers.pods.get(&sandbox.pod));
            }
            sandboxes.clone()
        };

        // A policy isolates only pods of its own namespace.
        let bound = peers.pods.by_index("node", &self.node);
        let mut local = BTreeSet::from_iter(bound.iter().map(|pod| key_of(&**pod).namespace));
        local.extend(sandboxes.values().map(|s| s.pod.namespace.clone()));
        let of_namespace = |namespace: &String| self.policies.by_index("namespace", namespace);
        let policies = Vec::from_iter(local.iter().flat_map(of_namespace));
        let relevant = peers.read_pods(Interest::new(&policies), bound);

        let mut pods = pod_facts(&self.node, sandboxes.values(), relevant);
        self.save(sandboxes).await;
        let dns = lock(&self.settings).cluster_dns.clone();
        let dns_set = dns.iter().map(|address| (*address).into()).collect();
        pods.push(PodFacts::cluster_dns(dns));
        let names = BTreeSet::from_iter(pods.iter().map(|pod| &pod.namespace));
        let namespaces = names.into_iter().filter_map(|name| {
            let namespace = peers.namespaces.get(&ObjectKey::new("", name))?;
            let labels = namespace.metadata.labels.clone();
            Some((name.clone(), labels.unwrap_or_default()))
        });
        let state = compile(&policies, &namespaces.collect(), &pods);
        Ok(state.with_peers(CLUSTER_DNS, dns_set))
    }

    async fn save(&self, sandboxes: Sandboxes) {
        let saved = lock(&self.settings).saved.clone();
        if let Some(saved) = saved {
            saved.save(&self.env, sandboxes).await;
        }
    }

    /// Waits for something that depends on the API server.
    pub(super) async fn wait<T>(&self, what: &str, future: impl Future<Output = T>) -> Result<T> {
        self.env.timeout(API_TIMEOUT, future).await.map_err(|_| {
            not_ready(format!(
                "{what} could not be read from the API server within {API_TIMEOUT:?}"
            ))
        })
    }

    /// Returns the caches of pods and namespaces, and starts their watches if necessary.
    pub(super) fn peers(&self) -> Arc<Peers> {
        let mut peers = lock(&self.peers);
        peers.get_or_insert_with(|| Arc::new(self.watch())).clone()
    }

    fn watch(&self) -> Peers {
        let whole_pods = lock(&self.settings).whole_pods;
        let fields = if whole_pods { "" } else { NETWORK_VIEW };
        // A cache with an index of its own is not shared, so its watch ends with its last user.
        let pods = self.informers.of::<Pod>().fields(fields);
        let addresses = |pod: &Pod| {
            let addresses = PodFacts::of(pod, "").addresses.into_iter();
            addresses.map(|address| address.to_string())
        };
        let port_names = |pod: &Pod| {
            let ports = PodFacts::of(pod, "").named_ports.into_iter();
            BTreeSet::from_iter(ports.map(|(name, ..)| name))
        };
        let pods = pods.index(BY_ADDRESS, addresses);
        let pods = pods.index(BY_PORT_NAME, port_names).start();
        let namespaces = self.informers.of::<Namespace>();
        let namespaces = namespaces.index("unshared", |_| None).start();
        let interest = Arc::<Mutex<Interest>>::default();
        let filter = PodFilter {
            node: self.node.clone(),
            pods: pods.clone(),
            namespaces: namespaces.clone(),
            interest: interest.clone(),
        };
        let node = self.node.clone();
        let differs = move |old: &Pod, new: &Pod| view(old, &node) != view(new, &node);
        let of_pods = pods.subscribe_when(None, Arc::new(differs));
        let of_pods = of_pods.map(move |delta| filter.passes(&delta));
        let mut relevant = stream::select(of_pods, namespaces.subscribe().map(|_| true));
        let changes = self.changes.clone();
        let follower = self.env.spawn("network policy peers", async move {
            while let Some(is_relevant) = relevant.next().await {
                if is_relevant {
                    changes.mark();
                }
            }
        });
        Peers {
            pods,
            namespaces,
            interest,
            follower,
        }
    }
}

impl Peers {
    /// Returns the `local` pods, the peers, and all others that have one of their addresses, sorted
    /// by key. Makes `interest` the filter for later changes.
    fn read_pods(&self, mut interest: Interest, local: Vec<Arc<Pod>>) -> Vec<Arc<Pod>> {
        // Held throughout, so that a change is either read here or meets the new filter.
        let mut current = lock(&self.interest);
        let mut pods = BTreeMap::new();
        let peers = interest.find(&self.pods, &self.namespaces);
        for pod in local.into_iter().chain(peers) {
            pods.entry(key_of(&*pod)).or_insert(pod);
        }

        let mut holders = Vec::new();
        for pod in pods.values() {
            let addresses = PodFacts::of(pod, "").addresses;
            for address in &addresses {
                holders.append(&mut self.pods.by_index(BY_ADDRESS, &address.to_string()));
            }
        }
        for pod in holders {
            pods.entry(key_of(&*pod)).or_insert(pod);
        }

        interest.compiled = pods.keys().cloned().collect();
        *current = interest;
        pods.into_values().collect()
    }
}

fn is_peer(interest: &Interest, namespaces: &Objects<Namespace>, pod: &PodFacts) -> bool {
    let namespace = namespaces.get(&ObjectKey::new("", &pod.namespace));
    let labels = namespace.as_ref().and_then(|n| n.metadata.labels.as_ref());
    interest.includes(pod, labels)
}

/// Returns all that a compilation reads of a pod.
fn view(pod: &Pod, node: &str) -> (PodFacts, Option<String>, bool) {
    let is_deleted = pod.metadata.deletion_timestamp.is_some();
    (
        PodFacts::of(pod, node),
        pod.metadata.uid.clone(),
        is_deleted,
    )
}

impl PodFilter {
    fn passes(&self, delta: &Delta<Pod>) -> bool {
        match delta {
            Delta::Upsert {
                old: Some(old),
                new,
            } => self.matters(old) || self.matters(new),
            Delta::Upsert { old: None, new } => self.matters(new),
            Delta::Delete(old) => self.matters(old),
            _ => true,
        }
    }

    /// Returns whether this node's rules can depend on a version of a pod.
    fn matters(&self, pod: &Pod) -> bool {
        let facts = PodFacts::of(pod, &self.node);
        let interest = lock(&self.interest);
        let was_peer = interest.compiled.contains(&key_of(pod));
        if facts.is_local || was_peer || is_peer(&interest, &self.namespaces, &facts) {
            return true;
        }

        // An address belongs to one pod, so this one may take it from a peer or give it back.
        facts.addresses.iter().any(|address| {
            let holders = self.pods.by_index(BY_ADDRESS, &address.to_string());
            holders.iter().any(|other| key_of(&**other) != key_of(pod))
        })
    }
}

pub(super) fn not_ready(why: String) -> Error {
    Error::new(ErrorKind::NotReady(why), "enforce", "network policy")
}
