//! The simulated parts keep every clause, and for each clause there is one that breaks it, so that no clause is for show.
//!
//! Lines that begin with `CLAUSE` are what `cargo xtask contract --table` is made of.

use super::*;
use crate::{
    AddressRequest, AttachKey, AttachRequest, AttachTarget, Attachment, Capabilities, Error,
    ErrorKind, FlatNetwork, Frontend, Ipam, Lease, MemoryIpam, MemoryPolicies, MemoryServices,
    NetworkPlugin, NodeRoute, Overlay, PolicyDataplane, PolicyDelta, PolicyState, Protocol, Result,
    ServiceDataplane, ServiceDelta, ServiceState, Simulated,
};
use async_trait::async_trait;
use std::{
    collections::BTreeSet,
    net::{IpAddr, SocketAddr},
    sync::{Arc, Mutex},
};

/// `Some(n)`: breaks clause `n`.
type Lie = Option<usize>;

/// The contracts speak of `dyn Fixture`; this runs them for one of them.
macro_rules! contract {
    ($name:ident, $trait:literal, $module:ident, $fixture:expr) => {
        #[tokio::test]
        async fn $name() {
            let make: fn(Lie) -> Box<dyn $module::Fixture> = |lie| Box::new($fixture(lie));
            for outcome in run($module::test_cases(), &*make(None)).await {
                assert!(outcome.result.is_ok(), "{outcome}");
                eprintln!("CLAUSE {} | simulated | yes | {}", $trait, outcome.name);
            }
            for (n, clause) in $module::test_cases().iter().enumerate() {
                let outcome = &run(std::slice::from_ref(clause), &*make(Some(n))).await[0];
                assert!(outcome.is_broken(), "a liar passed: {outcome}");
                eprintln!("CLAUSE {} | liar | caught | {}", $trait, outcome.name);
            }
        }
    };
}

contract!(contract_of_ipam, "Ipam", ipam, Addresses::new);
contract!(contract_of_plugins, "NetworkPlugin", attach, Network::new);
contract!(contract_of_overlays, "Overlay", overlay, Routes::new);
contract!(
    contract_of_services,
    "ServiceDataplane",
    service,
    Services::new
);
contract!(
    contract_of_policies,
    "PolicyDataplane",
    policy,
    Policies::new
);

#[derive(Debug)]
struct Addresses(Lie, Mutex<Option<Arc<dyn Ipam>>>);

impl Addresses {
    fn new(lie: Lie) -> Self {
        Self(lie, Mutex::default())
    }
}

#[async_trait]
impl ipam::Fixture for Addresses {
    async fn open(&self) -> Arc<dyn Ipam> {
        let honest = MemoryIpam::new([ipam::NETWORK.parse().unwrap()]);
        let opened = Arc::new(LyingIpam(self.0, honest));
        *self.1.lock().unwrap() = Some(opened.clone());
        opened
    }
    async fn crash_and_reopen(&self) -> Option<Arc<dyn Ipam>> {
        match self.0 {
            None => self.1.lock().unwrap().clone(),
            Some(_) => Some(self.open().await),
        }
    }
}

#[derive(Debug)]
struct LyingIpam(Lie, MemoryIpam);

#[async_trait]
impl Ipam for LyingIpam {
    async fn allocate(&self, key: &AttachKey, wanted: &AddressRequest) -> Result<Lease> {
        let one = || Lease::new(vec!["10.99.0.2/29".parse().unwrap()]);
        match self.0 {
            Some(0) => {
                self.1.release(key).await?;
                self.1.allocate(key, wanted).await
            }
            Some(1) => Ok(one()),
            Some(3) => self.1.allocate(key, &AddressRequest::default()).await,
            _ => self.1.allocate(key, wanted).await,
        }
    }
    async fn release(&self, key: &AttachKey) -> Result<()> {
        if self.0 == Some(2) {
            return Ok(());
        }
        self.1.release(key).await
    }
    async fn retain(&self, live: &BTreeSet<AttachKey>) -> Result<Vec<AttachKey>> {
        if self.0 == Some(4) {
            return Ok(vec![]);
        }
        self.1.retain(live).await
    }
}

#[derive(Debug)]
struct Network(Lie, Mutex<Option<Arc<dyn NetworkPlugin>>>);

impl Network {
    fn new(lie: Lie) -> Self {
        Self(lie, Mutex::default())
    }
}

#[async_trait]
impl attach::Fixture for Network {
    async fn open(&self) -> Arc<dyn NetworkPlugin> {
        let ipam = MemoryIpam::new(["10.9.0.0/24".parse().unwrap()]);
        let opened = Arc::new(LyingNetwork(self.0, Simulated::new(Arc::new(ipam))));
        *self.1.lock().unwrap() = Some(opened.clone());
        opened
    }
    async fn place(&self, sandbox: &str) -> AttachTarget {
        AttachTarget::Simulated(sandbox.into())
    }
    async fn crash_and_reopen(&self) -> Option<Arc<dyn NetworkPlugin>> {
        match self.0 {
            None => self.1.lock().unwrap().clone(),
            Some(_) => Some(self.open().await),
        }
    }
}

#[derive(Debug)]
struct LyingNetwork(Lie, Simulated);

#[async_trait]
impl NetworkPlugin for LyingNetwork {
    fn capabilities(&self) -> Capabilities {
        self.1.capabilities()
    }
    async fn status(&self) -> Result<()> {
        self.1.status().await
    }
    async fn attach(&self, request: &AttachRequest) -> Result<Attachment> {
        match self.0 {
            Some(0) => {
                self.1.detach(&request.key, None, None).await?;
                self.1.attach(request).await
            }
            Some(1) => {
                let address = "10.9.0.2/24".parse().unwrap();
                Ok(Attachment::new(request.key.clone(), vec![address]))
            }
            _ => self.1.attach(request).await,
        }
    }
    async fn check(&self, attachment: &Attachment) -> Result<()> {
        if self.0 == Some(2) {
            return Ok(());
        }
        self.1.check(attachment).await
    }
    async fn detach(
        &self,
        key: &AttachKey,
        place: Option<&AttachTarget>,
        attachment: Option<&Attachment>,
    ) -> Result<()> {
        if self.0 == Some(3) && attachment.is_none() {
            let kind = ErrorKind::NotAttached("what was it?".into());
            return Err(Error::new(kind, "detach", key.to_string()));
        }
        self.1.detach(key, place, attachment).await
    }
    async fn gc(&self, live: &BTreeSet<AttachKey>) -> Result<Vec<AttachKey>> {
        if self.0 == Some(4) {
            return self.1.gc(&BTreeSet::new()).await;
        }
        self.1.gc(live).await
    }
    async fn teardown(&self) -> Result<()> {
        match self.0 {
            Some(6) => Ok(()),
            _ => self.1.teardown().await,
        }
    }
}

#[derive(Debug)]
struct Routes(Lie, Mutex<Arc<LyingOverlay>>);

impl Routes {
    fn new(lie: Lie) -> Self {
        Self(lie, Mutex::default())
    }
}

#[async_trait]
impl overlay::Fixture for Routes {
    async fn open(&self) -> Arc<dyn Overlay> {
        let opened = Arc::new(LyingOverlay(self.0, FlatNetwork::default()));
        *self.1.lock().unwrap() = opened.clone();
        opened
    }
    async fn route(&self, pod: IpAddr) -> Option<String> {
        self.1.lock().unwrap().1.route(pod)
    }
}

#[derive(Debug, Default)]
struct LyingOverlay(Lie, FlatNetwork);

#[async_trait]
impl Overlay for LyingOverlay {
    fn mtu(&self, underlay: u32) -> u32 {
        if self.0 == Some(2) { 9000 } else { underlay }
    }
    async fn reconcile(&self, peers: &[NodeRoute]) -> Result<()> {
        match self.0 {
            Some(0) => self.1.reconcile(&peers[..1]).await,
            Some(1) if peers.len() == 1 => Ok(()),
            _ => self.1.reconcile(peers).await,
        }
    }
}

#[derive(Debug)]
struct Services(Lie, Mutex<Arc<LyingServices>>);

impl Services {
    fn new(lie: Lie) -> Self {
        Self(lie, Mutex::default())
    }
}

#[async_trait]
impl service::Fixture for Services {
    async fn open(&self) -> Arc<dyn ServiceDataplane> {
        let opened = Arc::new(LyingServices(self.0, MemoryServices::default()));
        *self.1.lock().unwrap() = opened.clone();
        opened
    }
    fn frontends(&self) -> [Frontend; 2] {
        [30080, 30081].map(|port| Frontend::node_port(Protocol::Tcp, port))
    }
    fn endpoints(&self) -> [SocketAddr; 3] {
        [1, 2, 3].map(|n| SocketAddr::from(([10, 9, 0, n], 80)))
    }
    async fn connect(&self, client: IpAddr, to: &Frontend) -> Option<SocketAddr> {
        let plane = self.1.lock().unwrap().clone();
        match self.0 {
            Some(0 | 1) => Some(self.endpoints()[0]),
            Some(2) => plane.1.connect(client, to).or(Some(self.endpoints()[0])),
            _ => plane.1.connect(client, to),
        }
    }
}

#[derive(Debug, Default)]
struct LyingServices(Lie, MemoryServices);

#[async_trait]
impl ServiceDataplane for LyingServices {
    async fn apply(&self, delta: &ServiceDelta) -> Result<()> {
        if self.0 == Some(3) {
            let mut forced = delta.clone();
            forced.from = self.1.state().generation;
            return self.1.apply(&forced).await;
        }
        self.1.apply(delta).await
    }
    async fn resync(&self, full: &ServiceState) -> Result<()> {
        let mut full = full.clone();
        match self.0 {
            Some(4) => full.services.extend(self.1.state().services),
            Some(5) => full.services.values_mut().for_each(|s| s.affinity = None),
            Some(6) if full.services.is_empty() => return Ok(()),
            _ => {}
        }
        self.1.resync(&full).await
    }
}

#[derive(Debug)]
struct Policies(Lie, Mutex<Arc<LyingPolicies>>);

impl Policies {
    fn new(lie: Lie) -> Self {
        Self(lie, Mutex::default())
    }
}

#[async_trait]
impl policy::Fixture for Policies {
    async fn open(&self) -> Arc<dyn PolicyDataplane> {
        let opened = Arc::new(LyingPolicies(self.0, MemoryPolicies::default()));
        *self.1.lock().unwrap() = opened.clone();
        opened
    }
    fn pods(&self) -> [IpAddr; 3] {
        [1, 2, 3].map(|n| IpAddr::from([10, 9, 0, n]))
    }
    async fn connects(&self, from: IpAddr, to: IpAddr, port: u16) -> bool {
        let plane = self.1.lock().unwrap().clone();
        self.0 != Some(0) && plane.1.allows(from, to, Protocol::Tcp, port)
    }
}

#[derive(Debug, Default)]
struct LyingPolicies(Lie, MemoryPolicies);

#[async_trait]
impl PolicyDataplane for LyingPolicies {
    async fn apply(&self, delta: &PolicyDelta) -> Result<()> {
        if self.0 == Some(3) {
            return Ok(());
        }
        self.1.apply(delta).await
    }
    async fn resync(&self, full: &PolicyState) -> Result<()> {
        let mut full = full.clone();
        for pod in full.pods.values_mut() {
            match self.0 {
                Some(1) => pod.ingress = None,
                Some(2) => pod.egress = None,
                _ => {}
            }
        }
        self.1.resync(&full).await
    }
}
