use crate::{
    AddressRequest, AttachKey, AttachRequest, AttachTarget, Attachment, Capabilities, Error,
    ErrorKind, Frontend, Ipam, NetworkPlugin, PolicyDataplane, PolicyDelta, PolicyState, Protocol,
    Result, ServiceDataplane, ServiceDelta, ServiceState,
};
use async_trait::async_trait;
use ipnet::IpNet;
use luthier_env::lock;
use std::{
    collections::{BTreeMap, BTreeSet},
    net::{IpAddr, SocketAddr},
    sync::{Arc, Mutex},
};

/// A [`NetworkPlugin`] whose interfaces exist only in memory. It needs no privileges and does not
/// change the host.
#[derive(Debug)]
pub struct Simulated {
    ipam: Arc<dyn Ipam>,
    /// The addresses of each interface.
    attached: Mutex<BTreeMap<AttachKey, Vec<IpNet>>>,
}

impl Simulated {
    /// Creates a network that allocates its addresses from `ipam`.
    pub fn new(ipam: Arc<dyn Ipam>) -> Self {
        Self {
            ipam,
            attached: Mutex::default(),
        }
    }
}

#[async_trait]
impl NetworkPlugin for Simulated {
    fn capabilities(&self) -> Capabilities {
        Capabilities::default()
            .with_host_ports(true)
            .with_bandwidth(true)
    }

    async fn status(&self) -> Result<()> {
        Ok(())
    }

    async fn attach(&self, request: &AttachRequest) -> Result<Attachment> {
        if !matches!(request.place, AttachTarget::Simulated(_)) {
            let kind =
                ErrorKind::Unsupported("the simulated network needs a simulated target".into());
            return Err(Error::new(kind, "attach", request.key.to_string()));
        }
        let wanted = AddressRequest::of(request.addresses.iter().copied());
        let lease = self.ipam.allocate(&request.key, &wanted).await?;
        let attachment = Attachment::new(request.key.clone(), lease.addresses)
            .with_gateways(lease.gateways)
            .with_routes(lease.routes);
        lock(&self.attached).insert(request.key.clone(), attachment.addresses.clone());
        Ok(attachment)
    }

    async fn check(&self, attachment: &Attachment) -> Result<()> {
        if lock(&self.attached).get(&attachment.key) == Some(&attachment.addresses) {
            return Ok(());
        }
        let kind = ErrorKind::NotAttached("no such interface".into());
        Err(Error::new(kind, "check", attachment.key.to_string()))
    }

    async fn detach(
        &self,
        key: &AttachKey,
        _place: Option<&AttachTarget>,
        _attachment: Option<&Attachment>,
    ) -> Result<()> {
        lock(&self.attached).remove(key);
        self.ipam.release(key).await
    }

    async fn gc(&self, live: &BTreeSet<AttachKey>) -> Result<Vec<AttachKey>> {
        lock(&self.attached).retain(|key, _| live.contains(key));
        self.ipam.retain(live).await
    }
}

/// An in-memory [`ServiceDataplane`] that forwards no traffic, and reports which endpoint a
/// connection would reach.
#[derive(Debug, Default)]
pub struct MemoryServices(Mutex<(ServiceState, u64)>);

impl MemoryServices {
    /// Simulates a new connection from `client`, and returns the endpoint that it reaches.
    pub fn connect(&self, client: IpAddr, to: &Frontend) -> Option<SocketAddr> {
        let (state, connections) = &mut *lock(&self.0);
        let service = state.services.get(to).filter(|s| s.admits(client))?;
        let index = match (service.affinity, client) {
            (Some(_), IpAddr::V4(a)) => u64::from(u32::from(a)),
            (Some(_), IpAddr::V6(a)) => u128::from(a) as u64,
            (None, _) => {
                *connections += 1;
                *connections
            }
        };
        let count = service.endpoints.len() as u64;
        let chosen = index.checked_rem(count)?;
        Some(service.endpoints[chosen as usize].address)
    }

    /// Returns the current state.
    pub fn state(&self) -> ServiceState {
        lock(&self.0).0.clone()
    }
}

#[async_trait]
impl ServiceDataplane for MemoryServices {
    async fn apply(&self, delta: &ServiceDelta) -> Result<()> {
        let applied = lock(&self.0).0.apply(delta);
        applied.map_err(|kind| Error::new(kind, "apply", "services"))
    }

    async fn resync(&self, full: &ServiceState) -> Result<()> {
        lock(&self.0).0 = full.clone();
        Ok(())
    }
}

/// An in-memory [`PolicyDataplane`] that filters no traffic, and reports which connections would be
/// allowed.
#[derive(Debug, Default)]
pub struct MemoryPolicies(Mutex<PolicyState>);

impl MemoryPolicies {
    /// Returns whether `from` may open a connection to `port` of `to`.
    pub fn allows(&self, from: IpAddr, to: IpAddr, protocol: Protocol, port: u16) -> bool {
        lock(&self.0).allows(from, to, protocol, port)
    }
}

#[async_trait]
impl PolicyDataplane for MemoryPolicies {
    async fn apply(&self, delta: &PolicyDelta) -> Result<()> {
        let applied = lock(&self.0).apply(delta);
        applied.map_err(|kind| Error::new(kind, "apply", "policies"))
    }

    async fn resync(&self, full: &PolicyState) -> Result<()> {
        *lock(&self.0) = full.clone();
        Ok(())
    }
}
