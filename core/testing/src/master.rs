//! A master: a control plane whose connections to the store and to the nodes can be cut.

use super::{
    Result,
    cluster::WeakCluster,
    links::{is_cut, until_cut_is},
    report::{described, failure},
    shared::{Boot, STORE, Shared},
};
use futures::StreamExt;
use luthier_apiserver::{
    authentication::Authenticator,
    nodes::{NodeAddress, NodeDialer, NodeStream},
};
use luthier_assembly::{ControlPlane, kit::strict_builder};
use luthier_env::{Env, select};
use luthier_macros::async_impl;
use luthier_store::{
    self as store, Leases, RangeRequest, RangeResponse, Revision, Store, StoreStatus, Txn,
    TxnResponse, WatchRequest, WatchStream,
};
use luthier_tunnel::splice::{EXEC_DELIVERY_TIMEOUT, splice};
use std::{io, net::SocketAddr, sync::Arc, time::Duration};

const LEASE_DURATION: Duration = Duration::from_secs(15);
/// The time after which a call to a partitioned store fails.
const STORE_TIMEOUT: Duration = Duration::from_secs(5);
const PIPE_BYTES: usize = 64 << 10;

/// Starts the control plane of the master `name`, and returns it once it serves.
pub(super) async fn start(
    cluster: WeakCluster,
    shared: &Arc<Shared>,
    name: &str,
    boot: &Boot,
) -> Result<ControlPlane> {
    let plan = &shared.plan;
    until_cut_is(&shared.network, name, STORE, false).await;
    let store = Arc::new(RemoteStore {
        shared: shared.clone(),
        master: name.to_owned(),
    });
    let dialer = Dialer {
        shared: shared.clone(),
        master: name.to_owned(),
        env: boot.env.clone(),
    };
    let authenticator = Authenticator::new(shared.token_key.clone());
    let services = shared.services.clone();
    #[cfg(feature = "containers")]
    let has_real_pods = plan.real_node.is_some();
    #[cfg(not(feature = "containers"))]
    let has_real_pods = false;
    let mut builder = strict_builder(boot.env.clone())
        .with_store(store)
        .with_api(|api| {
            api.with_token_authenticator(authenticator)
                .with_dialer(dialer)
                .with_local_services(services)
        });
    if !has_real_pods {
        builder = builder.with_api(luthier_apiserver::Builder::without_pod_proxy);
    }
    if plan.api_only {
        builder = builder.without_controllers().without_scheduler();
    }
    #[cfg(feature = "nodes")]
    if !plan.api_only {
        use luthier_assembly::kit::adjust_controllers;
        builder = adjust_controllers(builder, |options| options.with_local_storage(true));
        if plan.standard_objects {
            let pem = super::standard_objects::root_ca_pem(shared);
            builder = adjust_controllers(builder, |mut options| {
                options.root_ca.get_or_insert(pem);
                options
            });
        }
        for configure in plan.controllers.iter().cloned() {
            builder = adjust_controllers(builder, move |options| configure(options));
        }
    }
    if plan.masters.len() > 1 {
        builder = builder.with_election(name, LEASE_DURATION);
    }
    let builder = plan.control_plane.iter().fold(builder, |b, f| f(b));
    #[cfg(feature = "containers")]
    let builder = match &plan.real_node {
        Some(node) => node.configure(builder),
        None => builder,
    };
    let started = builder.start().await;
    let control_plane = started.map_err(|e| failure(format!("{name}: {}", described(&e))))?;
    if let Some(cluster) = cluster.upgrade() {
        cluster.faults().add_server(control_plane.api());
    }
    #[cfg(feature = "nodes")]
    if plan.shared_caches {
        let informers = control_plane.informers().clone();
        let watches = luthier_kubelet::VolumeWatches::new(boot.env.clone(), control_plane.admin());
        shared.update_boot(name, boot, |boot| boot.caches = Some((informers, watches)));
    }
    let api = control_plane.api().clone();
    shared.update_boot(name, boot, |boot| boot.api = Some(api));
    Ok(control_plane)
}

/// The store as one master sees it. It is subject to partitions, but not to latency or loss: a
/// master makes hundreds of calls when it starts.
#[derive(Debug)]
struct RemoteStore {
    shared: Arc<Shared>,
    master: String,
}

impl RemoteStore {
    async fn connect(&self, op: &'static str) -> store::Result<&dyn Store> {
        let shared = &self.shared;
        if shared.is_isolated(&self.master) {
            let healed = until_cut_is(&shared.network, &self.master, STORE, false);
            let healed = shared.env.timeout(STORE_TIMEOUT, healed).await;
            healed.map_err(|_| store::Error::new(store::ErrorKind::Unavailable, op))?;
        }
        Ok(&*shared.store)
    }
}

#[async_impl]
impl Store for RemoteStore {
    async fn range(&self, request: RangeRequest) -> store::Result<RangeResponse> {
        self.connect("range").await?.range(request).await
    }

    async fn txn(&self, mut txn: Txn) -> store::Result<TxnResponse> {
        self.shared.plan.offsets.shift_generations(&mut txn);
        self.connect("txn").await?.txn(txn).await
    }

    async fn watch(&self, request: WatchRequest) -> store::Result<WatchStream> {
        let changes = self.connect("watch").await?.watch(request).await?;
        let (network, master) = (self.shared.network.clone(), self.master.clone());
        Ok(Box::pin(changes.then(move |item| {
            let (network, master) = (network.clone(), master.clone());
            async move {
                until_cut_is(&network, &master, STORE, false).await;
                item
            }
        })))
    }

    async fn compact(&self, revision: Revision) -> store::Result<()> {
        self.connect("compact").await?.compact(revision).await
    }

    async fn status(&self) -> store::Result<StoreStatus> {
        self.connect("status").await?.status().await
    }

    async fn progress(&self) -> store::Result<()> {
        self.connect("progress").await?.progress().await
    }

    fn leases(&self) -> Option<&dyn Leases> {
        self.shared.store.leases()
    }
}

/// A master's connections to the kubelets, and to real pods.
#[derive(Debug)]
struct Dialer {
    shared: Arc<Shared>,
    master: String,
    env: Env,
}

#[async_impl]
impl NodeDialer for Dialer {
    async fn dial(&self, node: &NodeAddress) -> io::Result<NodeStream> {
        let node = &node.name;
        self.check_route(node)?;
        #[cfg(feature = "containers")]
        if let Some(real) = &self.shared.plan.real_node
            && self.shared.plan.nodes[0].name == *node
        {
            return Ok(self.carry(node, Box::new(real.connect_to_kubelet().await?)));
        }

        let Some(remote) = connect_to_kubelet(&self.shared, node) else {
            let message = format!("connection refused: {node} is not running");
            return Err(io::Error::new(io::ErrorKind::ConnectionRefused, message));
        };
        Ok(self.carry(node, remote))
    }

    async fn dial_pod(&self, address: SocketAddr) -> Option<io::Result<NodeStream>> {
        #[cfg(feature = "containers")]
        if let Some(real) = &self.shared.plan.real_node {
            let node = &self.shared.plan.nodes[0].name;
            if let Err(error) = self.check_route(node) {
                return Some(Err(error));
            }
            let connected = real.connect(address).await;
            return Some(connected.map(|remote| self.carry(node, Box::new(remote))));
        }

        let _ = address;
        None
    }
}

impl Dialer {
    fn check_route(&self, node: &str) -> io::Result<()> {
        let master = &self.master;
        if is_cut(&self.shared.network, master, node) {
            let message = format!("no route to host: {node} is cut off from {master}");
            return Err(io::Error::new(io::ErrorKind::HostUnreachable, message));
        }
        Ok(())
    }

    /// Returns a connection that leads to `remote` until `node` is cut off.
    fn carry(&self, node: &str, remote: NodeStream) -> NodeStream {
        let network = self.shared.network.clone();
        let master = self.master.clone();
        let node = node.to_owned();
        let env = self.env.clone();
        let (near, far) = tokio::io::duplex(PIPE_BYTES);
        let relay = async move {
            select! {
                () = until_cut_is(&network, &master, &node, true) => {}
                () = splice(&env, far, remote, || EXEC_DELIVERY_TIMEOUT) => {}
            }
        };
        self.env.spawn("connection to a node", relay).detach();
        Box::new(near)
    }
}

/// Opens a connection to the kubelet of `node`, if it runs.
#[cfg(feature = "nodes")]
fn connect_to_kubelet(shared: &Shared, node: &str) -> Option<NodeStream> {
    let kubelet = shared.state().boots.get(node)?.kubelet.clone()?;
    Some(Box::new(kubelet.connect()))
}

#[cfg(not(feature = "nodes"))]
fn connect_to_kubelet(_: &Shared, _: &str) -> Option<NodeStream> {
    None
}
