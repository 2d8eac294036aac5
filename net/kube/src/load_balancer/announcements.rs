use super::{
    WRITE_TIMEOUT,
    cluster::{self, ANNOUNCER_ANNOTATION, Cluster, Host, SELECTS_ANNOTATION},
    status::{self, Origin},
};
use ipnet::IpNet;
use k8s_openapi::{
    api::core::v1::{Node, Service},
    serde_json::json,
};
use kube::{
    Api,
    api::{Patch, PatchParams},
};
use luthier_core::{ControlLoop, Ctx, Next, Retry, Sources};
use luthier_kube::{Informers, ObjectKey};
use luthier_macros::async_impl;
use luthier_net::{Announcer, Error, ErrorKind, IpFamily};
use std::{collections::BTreeSet, net::IpAddr, sync::Arc, time::Duration};

const REFRESH_INTERVAL: Duration = Duration::from_secs(3);

/// A control loop that has an [`Announcer`] announce this node's share of the addresses that
/// [`LoadBalancers`](crate::LoadBalancers) took from its pool.
///
/// # Guarantees
/// Every node computes the same winner for an address, by rendezvous hashing over the ready nodes
/// of its link. The loss of a node therefore moves only that node's addresses. Under
/// `externalTrafficPolicy: Local`, nodes with a ready endpoint come first.
///
/// Only nodes that run this loop are elected. It marks its Node with the annotation
/// `luthier/announces-load-balancers`, which requires permission to patch `nodes/status`.
///
/// # Caveats
/// An address moves when its Node stops being ready, not as soon as the machine fails. A node that
/// cannot reach the API server keeps announcing what it has.
#[derive(Debug)]
pub struct Announcements {
    node: String,
    cluster: Cluster,
    announcer: Option<Arc<dyn Announcer>>,
    informers: Informers,
}

impl Announcements {
    /// Creates the loop for the node called `node`.
    pub fn new(
        informers: &Informers,
        node: impl Into<String>,
        announcer: Arc<dyn Announcer>,
    ) -> Self {
        Self {
            announcer: Some(announcer),
            ..Self::disabled(informers, node)
        }
    }

    /// Creates the loop for a node that announces nothing. It removes the mark of an earlier run,
    /// for which the other nodes would leave addresses to this one.
    pub fn disabled(informers: &Informers, node: impl Into<String>) -> Self {
        Self {
            node: node.into(),
            cluster: Cluster::new(informers),
            announcer: None,
            informers: informers.clone(),
        }
    }

    async fn announce(&self, announcer: &dyn Announcer) -> Result<Next, Error> {
        let mut services = self.cluster.services.list();
        services.retain(|service| is_pooled(service));
        if services.is_empty() {
            announcer.announce(&BTreeSet::new()).await?;
            return Ok(Next::Done);
        }
        let subnets = announcer.subnets().await?;
        let won = elect(&self.cluster, &services, &self.node, &subnets);
        announcer.announce(&won).await?;
        Ok(Next::After(REFRESH_INTERVAL))
    }

    /// Sets or removes the annotations of this Node.
    async fn mark(&self, cx: &Ctx) -> Result<(), Error> {
        let wanted = self.announcer.is_some();
        let node = self.cluster.nodes.get(&ObjectKey::new("", &self.node));
        let host = node.map(|node| Host::of(&node));
        if host.is_none_or(|host| host.announces == wanted && host.selects == wanted) {
            return Ok(());
        }
        let value = wanted.then_some("true");
        let annotations = json!({ ANNOUNCER_ANNOTATION: value, SELECTS_ANNOTATION: value });
        let patch = Patch::Merge(json!({ "metadata": { "annotations": annotations } }));
        let api = Api::<Node>::all(self.informers.client().clone());
        let params = PatchParams::default();
        let patched = api.patch_status(&self.node, &params, &patch);
        let why = match cx.env.timeout(WRITE_TIMEOUT, patched).await {
            Ok(Ok(_)) => return Ok(()),
            Ok(Err(error)) => luthier_env::error_chain(&error),
            Err(_) => format!("no response from the API server after {WRITE_TIMEOUT:?}"),
        };
        let subject = format!("node {}", self.node);
        Err(Error::new(ErrorKind::Failed(why), "annotate", subject))
    }
}

#[async_impl]
impl ControlLoop for Announcements {
    type Key = ();
    type Error = Error;

    fn name(&self) -> &'static str {
        "announcements"
    }

    fn sources(&self, sources: &mut Sources<()>) {
        self.cluster.watch(sources, is_pooled, || true);
    }

    async fn reconcile(&self, cx: &Ctx, (): &()) -> Result<Next, Error> {
        let announced = match &self.announcer {
            Some(announcer) => self.announce(&**announcer).await,
            None => Ok(Next::Done),
        };
        self.mark(cx).await.and(announced)
    }

    fn on_error(&self, (): &(), _: &Error) -> Retry {
        Retry::After(REFRESH_INTERVAL)
    }
}

fn is_pooled(service: &Service) -> bool {
    cluster::is_load_balancer(service) && status::origin(service) == Some(Origin::Pool)
}

/// Returns the addresses of `services` that `node` wins among the nodes in `subnets`.
pub(super) fn elect(
    cluster: &Cluster,
    services: &[Arc<Service>],
    node: &str,
    subnets: &[IpNet],
) -> BTreeSet<IpAddr> {
    let (hosts, slices) = (cluster.hosts(), cluster.slices_of(services));
    let on_link = |address: &IpAddr| subnets.iter().any(|subnet| subnet.contains(address));
    let neighbors = hosts
        .iter()
        .filter(|h| h.announces && h.addresses.iter().any(on_link));
    let neighbors = Vec::from_iter(neighbors);
    // All must elect by one rule, or an address would have two announcers or none.
    let ignores_labels = neighbors.iter().any(|host| host.eligible && !host.selects);

    let mut won = BTreeSet::new();
    for service in services {
        let selection = cluster::selection(service, &hosts);
        for address in status::addresses(service) {
            let family = IpFamily::of(address);
            let able = neighbors.iter().copied();
            let able = able
                .filter(|host| host.address(family).is_some())
                .filter(|host| ignores_labels || selection.admits(&host.labels));
            let candidates = slices.receivers(service, family, able).into_iter();
            let winner = candidates.max_by_key(|host| weight(host, address));
            let is_a_nodes = hosts.iter().any(|host| host.addresses.contains(&address));
            if winner.is_some_and(|host| host.name == node) && !is_a_nodes {
                won.insert(address);
            }
        }
    }
    won
}

/// Hashes with FNV-1a and the finalizer of SplitMix64. Nodes of different releases must agree on
/// the result.
fn weight(host: &Host, address: IpAddr) -> u64 {
    let text = format!("{}/{address}", host.name);
    let step = |hash: u64, byte| (hash ^ u64::from(byte)).wrapping_mul(0x100_0000_01b3);
    let hash = text.bytes().fold(0xcbf2_9ce4_8422_2325, step);
    let hash = (hash ^ (hash >> 30)).wrapping_mul(0xbf58_476d_1ce4_e5b9);
    let hash = (hash ^ (hash >> 27)).wrapping_mul(0x94d0_49bb_1331_11eb);
    hash ^ (hash >> 31)
}
