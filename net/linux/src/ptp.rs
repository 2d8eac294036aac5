//! The point-to-point pod network.

mod device;
mod firewall;
mod node;
mod options;
mod pods;
mod rules;
mod saved;
mod sysctl;
mod table;
#[cfg(test)]
mod tests;
mod veth;

pub use options::PtpOptions;

use async_trait::async_trait;
use luthier_env::{Cancel, Env};
use luthier_net::{
    AttachKey, AttachRequest, AttachTarget, Attachment, Capabilities, Error, ErrorKind,
    NetworkPlugin, NodeRanges, Result,
};
use node::{Node, pod_range};
use saved::Saved;
use std::{
    collections::BTreeSet,
    net::{Ipv4Addr, SocketAddrV4},
    sync::Arc,
    time::Duration,
};

const RESYNC_INTERVAL: Duration = Duration::from_secs(10);
const RESYNCS_PER_FIREWALL_CHECK: u64 = 6;

/// A [`NetworkPlugin`] that gives each pod a veth pair and routes all its packets through the node.
///
/// # Expected flow
/// [`open`](Self::open), then [`run`](Self::run) beside everything else. It is ready once
/// [`configure`](NetworkPlugin::configure) has given it a pod range, in this process or an
/// earlier one. Dropping it changes nothing on the machine;
/// [`teardown`](NetworkPlugin::teardown) and [`purge`](Self::purge) remove everything.
///
/// # Guarantees
/// - A crash at any moment allocates no address twice, and `gc` finds all that it leaves.
/// - An operation runs to completion on its own task, even if the call is dropped.
/// - Pods see each other's addresses, and so do nodes on the same link. With `nft`, all else that
///   leaves the node is masqueraded.
/// - A pod can neither forge its source address nor address the node's loopback.
/// - After the pod range changes, a pod keeps its old address, masqueraded towards other nodes,
///   until it is detached or attached again. `check` reports it.
///
/// # Assumptions
/// The process has `CAP_NET_ADMIN` and `CAP_SYS_ADMIN`, and all its threads are in one network
/// namespace.
///
/// # Bounds
/// IPv4 only; a pod range from /8 to /30; 4,096 host ports for each pod.
#[derive(Clone, Debug)]
pub struct Ptp(Arc<Node>);

impl Ptp {
    /// Reads the saved state, creates or repairs the node's device and table, and enables IPv4
    /// forwarding. Saved ranges that are taken meanwhile are forgotten, unless a pod is attached.
    ///
    /// # Errors
    /// [`ErrorKind::Taken`] if another cluster, an interface or the default gateway of this network
    /// namespace uses one of the ranges or the DNS address. [`ErrorKind::Corrupt`] for damaged or
    /// newer state. [`ErrorKind::NotReady`] if another process has the directory.
    /// [`ErrorKind::Denied`] without the capabilities.
    pub async fn open(env: &Env, options: PtpOptions) -> Result<Self> {
        let ptp = Self(Arc::new(Node::open(env, options).await?));
        match ptp.resync().await {
            // The ranges may have changed since they were saved, and no pod depends on them.
            Err(e) if matches!(e.kind, ErrorKind::Taken(_)) && ptp.0.ipam.leases().is_empty() => {
                ptp.0.forget_ranges().await?;
                ptp.resync().await?;
            }
            result => result?,
        }
        Ok(ptp)
    }

    /// Returns the ranges that an earlier process saved, without changing anything.
    ///
    /// # Errors
    /// [`ErrorKind::Corrupt`], or those of the file system.
    pub fn saved_ranges(options: &PtpOptions) -> Result<NodeRanges> {
        Saved::read(&options.state_file()).map(|saved| saved.ranges)
    }

    /// Returns the ranges in force: the saved ones at first, then those of the last `configure`.
    pub fn ranges(&self) -> NodeRanges {
        self.0.view().saved.ranges.clone()
    }

    /// Removes the interfaces, routes (those of its [`HostGateway`](crate::HostGateway) too), table
    /// and leases of a node that is not running, and restores the sysctls unless another node in
    /// this network namespace needs them. Damaged state is removed as well.
    ///
    /// # Errors
    /// If the cleanup is incomplete. Retry the call.
    pub async fn purge(env: &Env, options: &PtpOptions) -> Result<()> {
        node::purge(env, options, None).await
    }

    /// Repairs the device, forwarding, the table and the routes to pods every 10 seconds until
    /// `stop`, and warns of firewalls that drop pod traffic.
    pub async fn run(&self, stop: Cancel) {
        let rounds = async {
            let mut reported = None;
            for round in 0_u64.. {
                let mut checked = Ok(());
                if round.is_multiple_of(RESYNCS_PER_FIREWALL_CHECK) {
                    checked = self.0.check_firewalls().await;
                }
                self.0.env.sleep(RESYNC_INTERVAL).await;
                let failure = self
                    .resync()
                    .await
                    .and(checked)
                    .err()
                    .map(|e| e.to_string());
                if let Some(failure) = failure.as_ref().filter(|_| failure != reported) {
                    tracing::warn!("the pod network cannot be repaired: {failure}");
                }
                reported = failure;
            }
        };
        luthier_env::select! {
            () = stop.cancelled() => {}
            () = rounds => {}
        }
    }

    /// Repairs what other programs changed. After an error the plugin is not ready until a later
    /// call succeeds.
    async fn resync(&self) -> Result<()> {
        self.verb("resync", |node| async move {
            node.converge(&mut *node.shared.lock().await).await
        })
        .await
    }

    /// Waits until the node has a gateway address other than `known`, and returns it.
    pub async fn next_gateway(&self, known: Option<Ipv4Addr>) -> Ipv4Addr {
        loop {
            let converged = self.0.converged.notified();
            let gateway = self.0.view().gateway.map(|gateway| gateway.addr());
            match gateway {
                Some(gateway) if Some(gateway) != known => return gateway,
                _ => converged.await,
            }
        }
    }

    /// Translates UDP and TCP port 53 of the [DNS address](PtpOptions::with_dns_address) to
    /// `server`, for pods and for the node. Without `nft` it has no effect; a server can then bind
    /// the DNS address itself.
    ///
    /// # Errors
    /// When the table cannot be loaded; the next resync tries again.
    pub async fn redirect_dns(&self, server: SocketAddrV4) -> Result<()> {
        self.verb("redirect DNS", move |node| async move {
            let mut shared = node.shared.lock().await;
            shared.dns_server = Some(server);
            let gateway = node.view().gateway;
            node.load_table(&mut shared, gateway, false).await
        })
        .await
    }

    /// Runs `work` to completion on a task, unless the network was torn down.
    async fn verb<T, F>(
        &self,
        op: &'static str,
        work: impl FnOnce(Arc<Node>) -> F + Send + 'static,
    ) -> Result<T>
    where
        T: Send + 'static,
        F: Future<Output = Result<T>> + Send,
    {
        let node = self.0.clone();
        self.detached(op, async move {
            let closed = node.closed.read().await;
            if *closed {
                let kind = ErrorKind::NotReady("it was torn down".into());
                return Err(Error::new(kind, op, "pod network"));
            }
            work(node.clone()).await
        })
        .await
    }

    async fn detached<T: Send + 'static>(
        &self,
        op: &'static str,
        work: impl Future<Output = Result<T>> + Send + 'static,
    ) -> Result<T> {
        let done = self.0.env.spawn(op, work).await;
        done.unwrap_or_else(|e| {
            Err(Error::new(
                ErrorKind::Failed(e.to_string()),
                op,
                "pod network",
            ))
        })
    }
}

#[async_trait]
impl NetworkPlugin for Ptp {
    fn capabilities(&self) -> Capabilities {
        Capabilities::default().with_host_ports(self.0.options.nft.is_some())
    }

    async fn status(&self) -> Result<()> {
        let error = |why| Error::new(ErrorKind::NotReady(why), "use", "pod network");
        self.0.view().obstacle().map(error).map_or(Ok(()), Err)
    }

    async fn attach(&self, request: &AttachRequest) -> Result<Attachment> {
        let request = request.clone();
        self.verb("attach", |node| async move { node.attach(&request).await })
            .await
    }

    async fn check(&self, attachment: &Attachment) -> Result<()> {
        self.0.check(attachment).await
    }

    async fn detach(
        &self,
        key: &AttachKey,
        _: Option<&AttachTarget>,
        _: Option<&Attachment>,
    ) -> Result<()> {
        if *self.0.closed.read().await {
            return Ok(());
        }
        let key = key.clone();
        self.verb("detach", |node| async move { node.detach(&key).await })
            .await
    }

    async fn gc(&self, live: &BTreeSet<AttachKey>) -> Result<Vec<AttachKey>> {
        let leased = self.0.ipam.leases().into_iter().map(|(key, _)| key);
        let dead = Vec::from_iter(leased.filter(|key| !live.contains(key)));
        let mut result = Ok(());
        for key in &dead {
            result = result.and(self.detach(key, None, None).await);
        }
        result.map(|()| dead)
    }

    async fn configure(&self, ranges: &NodeRanges) -> Result<()> {
        let (mut next, usable) = (ranges.clone(), pod_range(ranges));
        let range = usable.clone().ok();
        self.verb("configure", move |node| async move {
            let mut shared = node.shared.lock().await;
            let change = |saved: &mut Saved| {
                if next.services.is_empty() {
                    next.services = std::mem::take(&mut saved.ranges.services);
                }
                if let Some((old, new)) = saved.pod_range.zip(range).filter(|(a, b)| a != b) {
                    tracing::warn!(
                        "the node's pod range changed from {old} to {new}: other nodes cannot \
                         reach a running pod until it is attached again, with a new address"
                    );
                }
                (saved.ranges, saved.pod_range) = (next, range.or(saved.pod_range));
            };
            node.save(&mut shared, change).await?;
            node.converge(&mut shared).await
        })
        .await?;
        let mut all = ranges.pods.iter().chain(&ranges.services);
        let refused = match (usable, all.find(|range| range.addr().is_ipv6())) {
            (Err(why), _) if !ranges.pods.is_empty() => why,
            (_, Some(range)) => format!("the range {range} is IPv6; only IPv4 is served"),
            (_, None) => return Ok(()),
        };
        let kind = ErrorKind::Unsupported(refused);
        Err(Error::new(kind, "configure", "pod network"))
    }

    async fn teardown(&self) -> Result<()> {
        let node = self.0.clone();
        self.detached("tear down", async move { node.teardown().await })
            .await
    }
}
