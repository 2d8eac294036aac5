//! Checks that the in-memory implementations pass every test case, and that each test case fails on
//! an implementation with a matching injected fault.
//!
//! `cargo xtask contract --table` is built from the output lines that begin with `CLAUSE`.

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

/// The index of the test case to violate, or `None` for a correct implementation.
type Fault = Option<usize>;

/// Defines a test that runs one trait's contract, first without a fault and then with each fault.
macro_rules! contract {
    ($name:ident, $trait:literal, $module:ident::$cases:ident, $fixture:expr) => {
        #[tokio::test]
        async fn $name() {
            let make: fn(Fault) -> Box<dyn $module::Fixture> = |fault| Box::new($fixture(fault));
            let report = verify($module::$cases(), &*make(None)).await;
            for (name, status) in report.results() {
                assert_eq!(*status, Status::Passed, "{name}");
                eprintln!("CLAUSE {} | simulated | yes | {name}", $trait);
            }
            for (n, case) in $module::$cases().iter().enumerate() {
                let outcome = &run(std::slice::from_ref(case), &*make(Some(n))).await[0];
                assert!(outcome.is_broken(), "undetected fault: {outcome}");
                eprintln!("CLAUSE {} | liar | caught | {}", $trait, outcome.name);
            }
        }
    };
}

contract!(
    ipam_contract_detects_each_fault,
    "Ipam",
    ipam::test_cases,
    IpamFixture::new
);
contract!(
    plugin_contract_detects_each_fault,
    "NetworkPlugin",
    attach::strict_test_cases,
    NetworkFixture::new
);
contract!(
    overlay_contract_detects_each_fault,
    "Overlay",
    overlay::test_cases,
    OverlayFixture::new
);
contract!(
    service_contract_detects_each_fault,
    "ServiceDataplane",
    service::test_cases,
    ServiceFixture::new
);
contract!(
    policy_contract_detects_each_fault,
    "PolicyDataplane",
    policy::test_cases,
    PolicyFixture::new
);

#[derive(Debug)]
struct IpamFixture(Fault, Mutex<Option<Arc<dyn Ipam>>>);

impl IpamFixture {
    fn new(fault: Fault) -> Self {
        Self(fault, Mutex::default())
    }
}

#[async_trait]
impl ipam::Fixture for IpamFixture {
    async fn open(&self) -> Arc<dyn Ipam> {
        let inner = MemoryIpam::new([ipam::NETWORK.parse().unwrap()]);
        let opened = Arc::new(FaultyIpam(self.0, inner));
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
struct FaultyIpam(Fault, MemoryIpam);

#[async_trait]
impl Ipam for FaultyIpam {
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
struct NetworkFixture(Fault, Mutex<Option<Arc<dyn NetworkPlugin>>>);

impl NetworkFixture {
    fn new(fault: Fault) -> Self {
        Self(fault, Mutex::default())
    }
}

#[async_trait]
impl attach::Fixture for NetworkFixture {
    async fn open(&self) -> Arc<dyn NetworkPlugin> {
        let ipam = MemoryIpam::new(["10.9.0.0/24".parse().unwrap()]);
        let opened = Arc::new(FaultyNetwork(self.0, Simulated::new(Arc::new(ipam))));
        *self.1.lock().unwrap() = Some(opened.clone());
        opened
    }
    async fn place(&self, sandbox: &str) -> AttachTarget {
        AttachTarget::Simulated(sandbox.into())
    }
    fn capacity(&self) -> Option<usize> {
        Some(254)
    }
    async fn crash_and_reopen(&self) -> Option<Arc<dyn NetworkPlugin>> {
        match self.0 {
            None => self.1.lock().unwrap().clone(),
            Some(_) => Some(self.open().await),
        }
    }
}

#[derive(Debug)]
struct FaultyNetwork(Fault, Simulated);

#[async_trait]
impl NetworkPlugin for FaultyNetwork {
    fn capabilities(&self) -> Capabilities {
        self.1.capabilities().with_host_ports(self.0 != Some(11))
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
            Some(7) => {
                let mut request = request.clone();
                request.key.network = "pods".into();
                self.1.attach(&request).await
            }
            Some(1 | 8) => {
                let address = "10.9.0.2/24".parse().unwrap();
                Ok(Attachment::new(request.key.clone(), vec![address]))
            }
            _ => self.1.attach(request).await,
        }
    }
    async fn check(&self, attachment: &Attachment) -> Result<()> {
        if matches!(self.0, Some(2 | 10)) {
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
            let kind = ErrorKind::NotAttached("no attachment was passed".into());
            return Err(Error::new(kind, "detach", key.to_string()));
        }
        match self.0 {
            Some(9) => self.1.teardown().await,
            Some(12) => Ok(()),
            _ => self.1.detach(key, place, attachment).await,
        }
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
struct OverlayFixture(Fault, Mutex<Arc<FaultyOverlay>>);

impl OverlayFixture {
    fn new(fault: Fault) -> Self {
        Self(fault, Mutex::default())
    }
}

#[async_trait]
impl overlay::Fixture for OverlayFixture {
    async fn open(&self) -> Arc<dyn Overlay> {
        let opened = Arc::new(FaultyOverlay(self.0, FlatNetwork::default()));
        *self.1.lock().unwrap() = opened.clone();
        opened
    }
    async fn route(&self, pod: IpAddr) -> Option<String> {
        self.1.lock().unwrap().1.route(pod)
    }
}

#[derive(Debug, Default)]
struct FaultyOverlay(Fault, FlatNetwork);

#[async_trait]
impl Overlay for FaultyOverlay {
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
struct ServiceFixture(Fault, Mutex<Arc<FaultyServices>>);

impl ServiceFixture {
    fn new(fault: Fault) -> Self {
        Self(fault, Mutex::default())
    }
}

#[async_trait]
impl service::Fixture for ServiceFixture {
    async fn open(&self) -> Arc<dyn ServiceDataplane> {
        let opened = Arc::new(FaultyServices(self.0, MemoryServices::default()));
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
        let dataplane = self.1.lock().unwrap().clone();
        match self.0 {
            Some(0 | 1) => Some(self.endpoints()[0]),
            Some(2) => dataplane
                .1
                .connect(client, to)
                .or(Some(self.endpoints()[0])),
            _ => dataplane.1.connect(client, to),
        }
    }
}

#[derive(Debug, Default)]
struct FaultyServices(Fault, MemoryServices);

#[async_trait]
impl ServiceDataplane for FaultyServices {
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
struct PolicyFixture(Fault, Mutex<Arc<FaultyPolicies>>);

impl PolicyFixture {
    fn new(fault: Fault) -> Self {
        Self(fault, Mutex::default())
    }
}

#[async_trait]
impl policy::Fixture for PolicyFixture {
    async fn open(&self) -> Arc<dyn PolicyDataplane> {
        let opened = Arc::new(FaultyPolicies(self.0, MemoryPolicies::default()));
        *self.1.lock().unwrap() = opened.clone();
        opened
    }
    fn pods(&self) -> [IpAddr; 3] {
        [1, 2, 3].map(|n| IpAddr::from([10, 9, 0, n]))
    }
    async fn connects(&self, from: IpAddr, to: IpAddr, port: u16) -> bool {
        let dataplane = self.1.lock().unwrap().clone();
        self.0 != Some(0) && dataplane.1.allows(from, to, Protocol::Tcp, port)
    }
}

#[derive(Debug, Default)]
struct FaultyPolicies(Fault, MemoryPolicies);

#[async_trait]
impl PolicyDataplane for FaultyPolicies {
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
