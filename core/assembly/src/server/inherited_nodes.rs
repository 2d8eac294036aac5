//! The guard that keeps a copied or restored server away from its original's kubelets and pods.
//!
//! Its Nodes list their addresses, and they accept its keys. So it connects to a kubelet only once
//! that has renewed its Lease in this store. Times are compared for equality, as clocks may differ.

use super::served::Resources;
use crate::{DataDir, Error, ErrorKind};
use async_trait::async_trait;
use ipnet::IpNet;
use k8s_openapi::api::{coordination::v1::Lease, core::v1::Node};
use kube::{
    Api, Client,
    api::{GetParams, ListParams},
};
use luthier_apiserver::{
    nodes::{NodeAddress, NodeDialer, NodeStream},
    tree::Tree,
};
use luthier_env::{Env, lock};
use std::{
    collections::BTreeMap,
    io,
    net::SocketAddr,
    sync::{Arc, Mutex, OnceLock, Weak},
    time::Duration,
};

const LEASE_NAMESPACE: &str = "kube-node-lease";
/// Longer than the period of a kubelet's heartbeats, and shorter than the API's limit for a dial.
const REPORT_TIMEOUT: Duration = Duration::from_secs(12);
const POLL_INTERVAL: Duration = Duration::from_millis(200);

/// The nodes that a server knows only from its original.
#[derive(Debug)]
pub(crate) struct InheritedNodes {
    env: Env,
    /// Set once `silent` is filled. It is weak because the API server owns its dialer.
    client: OnceLock<Weak<Client>>,
    /// The inherited heartbeat of each node that is not known to have reported.
    silent: Mutex<BTreeMap<String, String>>,
    /// The ranges of pods and Services, if they lead to the original's in this network namespace.
    foreign_ranges: Vec<IpNet>,
}

impl InheritedNodes {
    /// Returns `None` for a store that was never copied or restored.
    pub(crate) fn of(
        env: &Env,
        data: &DataDir,
        ranges: Vec<IpNet>,
    ) -> Result<Option<Arc<Self>>, Error> {
        if !data.has_inherited_store()? {
            return Ok(None);
        }
        #[cfg(feature = "net-linux")]
        let has_twin = data.twin_with_network(None)?.is_some();
        #[cfg(not(feature = "net-linux"))]
        let has_twin = false;

        Ok(Some(Arc::new(Self {
            env: env.clone(),
            client: OnceLock::new(),
            silent: Mutex::default(),
            foreign_ranges: if has_twin { ranges } else { Vec::new() },
        })))
    }

    /// Reads the heartbeats. Call it before any node can reach the API.
    pub(crate) async fn load(
        &self,
        client: Client,
        data: &DataDir,
        own_node: &str,
        resources: &Resources,
    ) -> Result<(), Error> {
        let leases = Api::<Lease>::namespaced(client.clone(), LEASE_NAMESPACE);
        let listed = leases.list(&ListParams::default().match_any()).await;
        let listed = listed.map_err(|e| Error::caused(ErrorKind::Request, &e))?;
        let current: BTreeMap<_, _> = listed
            .iter()
            .filter_map(|lease| lease.metadata.name.clone().zip(heartbeat(lease)))
            .collect();
        *lock(&self.silent) = data.inherited_heartbeats(current, own_node)?;

        let client = Arc::new(client);
        self.client.get_or_init(|| Arc::downgrade(&client));
        let serving = resources.serving.clone();
        resources.spawn(&self.env, "inherited nodes", async move {
            serving.cancelled().await;
            drop(client);
        });
        Ok(())
    }

    /// Waits until `node` has reported, and returns as much of its address as still holds.
    async fn confirm(&self, node: &NodeAddress) -> io::Result<NodeAddress> {
        if self.client.get().is_some() && !lock(&self.silent).contains_key(&node.name) {
            return Ok(node.clone());
        }
        let reported = loop {
            if let Some(reported) = self.reported(&node.name).await {
                break reported;
            }
            self.env.sleep(POLL_INTERVAL).await;
        };
        lock(&self.silent).remove(&node.name);

        let tree = Tree::parse(serde_json::to_string(&reported)?.into());
        let current = NodeAddress::of(&tree.map_err(|e| io::Error::other(e.to_string()))?);
        let mut node = node.clone();
        node.port = current.port;
        node.bound_ip = node.bound_ip.and(current.bound_ip);
        if !node.hosts.iter().all(|host| current.hosts.contains(host)) {
            node.hosts = current.hosts;
            node.bound_ip = current.bound_ip;
        }
        Ok(node)
    }

    /// Returns the Node if it has a new heartbeat. A starting kubelet writes its address first.
    async fn reported(&self, name: &str) -> Option<Node> {
        let client = Client::clone(&*self.client.get()?.upgrade()?);
        let cached = GetParams::any();
        let inherited = lock(&self.silent).get(name).cloned();
        if let Some(inherited) = inherited {
            let leases = Api::<Lease>::namespaced(client.clone(), LEASE_NAMESPACE);
            if heartbeat(&leases.get_with(name, &cached).await.ok()?)? == inherited {
                return None;
            }
        }
        Api::<Node>::all(client).get_with(name, &cached).await.ok()
    }
}

fn heartbeat(lease: &Lease) -> Option<String> {
    Some(lease.spec.as_ref()?.renew_time.as_ref()?.0.to_string())
}

/// A dialer that reaches only what belongs to this server.
#[derive(Debug)]
pub(crate) struct GuardedDialer<D> {
    pub(crate) inner: D,
    pub(crate) nodes: Arc<InheritedNodes>,
}

#[async_trait]
impl<D: NodeDialer> NodeDialer for GuardedDialer<D> {
    async fn dial(&self, node: &NodeAddress) -> io::Result<NodeStream> {
        let confirming = self.nodes.confirm(node);
        let Ok(confirmed) = self.nodes.env.timeout(REPORT_TIMEOUT, confirming).await else {
            return Err(io::Error::other(format!(
                "node {} has not reported to this restored or copied server, so the kubelet at its \
                 address may be the original cluster's",
                node.name
            )));
        };
        self.inner.dial(&confirmed?).await
    }

    async fn dial_pod(&self, address: SocketAddr) -> Option<io::Result<NodeStream>> {
        let ranges = &self.nodes.foreign_ranges;
        if ranges.iter().any(|range| range.contains(&address.ip())) {
            let why =
                "when this server started, the address led to the cluster of which it is a copy";
            return Some(Err(io::Error::other(why)));
        }
        self.inner.dial_pod(address).await
    }
}
