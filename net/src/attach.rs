use crate::Result;
use async_trait::async_trait;
use ipnet::IpNet;
use serde::{Deserialize, Serialize};
use std::{collections::BTreeSet, fmt, net::IpAddr, path::PathBuf};

mod settings;

pub use settings::{DnsSettings, Interface, NodeRanges, Route};

/// A plugin that connects sandboxes to a network, with the operations of CNI.
///
/// # Expected flow
/// The agent calls [`attach`](Self::attach) after it creates a sandbox and before it starts the
/// first container. It stores the [`Attachment`] and passes it to [`check`](Self::check) and
/// [`detach`](Self::detach). After a crash it calls [`attach`](Self::attach) again with the same
/// key, and [`gc`](Self::gc) with all keys that are still in use.
///
/// # Requirements
/// Every method is idempotent and cancel-safe. Two keys never share an address. An attachment
/// survives a restart of the agent.
///
/// # Examples
///
/// ```
/// use luthier_net::*;
/// use std::{collections::BTreeSet, sync::Arc};
///
/// # tokio::runtime::Builder::new_current_thread().build().unwrap().block_on(async {
/// let network = Simulated::new(Arc::new(MemoryIpam::new(["10.42.0.0/24".parse().unwrap()])));
/// let key = AttachKey::new("pods", "web", "eth0");
/// let request = AttachRequest::new(key.clone(), AttachTarget::Simulated("web".into()));
/// let attachment = network.attach(&request).await.unwrap();
/// assert!(network.check(&attachment).await.is_ok());
///
/// // No sandbox is live, so garbage collection detaches this one.
/// assert_eq!(network.gc(&BTreeSet::new()).await.unwrap(), [key]);
/// assert!(network.check(&attachment).await.is_err());
/// # });
/// ```
#[async_trait]
pub trait NetworkPlugin: fmt::Debug + Send + Sync + 'static {
    /// Returns the optional features that the plugin supports. The result never changes.
    fn capabilities(&self) -> Capabilities;

    /// Checks that the plugin can attach sandboxes (CNI `STATUS`). The node is not ready while this
    /// fails.
    ///
    /// # Errors
    /// [`ErrorKind::NotReady`](crate::ErrorKind::NotReady), naming the missing prerequisite.
    async fn status(&self) -> Result<()>;

    /// Creates an interface in a sandbox (CNI `ADD`). If the key is already attached, repairs the
    /// attachment and returns the same result.
    ///
    /// # Errors
    /// If the interface cannot be set up. Partial work is rolled back, or found by the next call.
    async fn attach(&self, request: &AttachRequest) -> Result<Attachment>;

    /// Checks that an attachment is unchanged since it was created (CNI `CHECK`).
    ///
    /// # Errors
    /// [`ErrorKind::NotAttached`](crate::ErrorKind::NotAttached) if it is missing or has changed.
    async fn check(&self, attachment: &Attachment) -> Result<()>;

    /// Removes an interface and releases its addresses (CNI `DEL`).
    ///
    /// Succeeds if there is no such interface, if the target no longer exists, and if the caller
    /// passes neither target nor attachment.
    ///
    /// # Errors
    /// If the cleanup is incomplete. Retry the call.
    async fn detach(
        &self,
        key: &AttachKey,
        place: Option<&AttachTarget>,
        attachment: Option<&Attachment>,
    ) -> Result<()>;

    /// Detaches every attachment whose key is not in `live`, and returns those keys (CNI `GC`).
    ///
    /// # Errors
    /// If the cleanup is incomplete. Retry the call.
    async fn gc(&self, live: &BTreeSet<AttachKey>) -> Result<Vec<AttachKey>>;

    /// Sets the node's address ranges, at startup and whenever they change. The default ignores
    /// them, for plugins that get their ranges elsewhere.
    ///
    /// # Errors
    /// [`ErrorKind::Unsupported`](crate::ErrorKind::Unsupported) for a range that the plugin cannot
    /// serve; the other ranges are applied. After any other error, retry the call.
    async fn configure(&self, _ranges: &NodeRanges) -> Result<()> {
        Ok(())
    }

    /// Removes every attachment and reverts the plugin's other changes to the host. The default
    /// detaches everything.
    ///
    /// # Errors
    /// If the cleanup is incomplete. Retry the call.
    async fn teardown(&self) -> Result<()> {
        self.gc(&BTreeSet::new()).await.map(drop)
    }
}

/// The identity of an attachment: one interface of one sandbox on one network.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize, Deserialize)]
pub struct AttachKey {
    /// The name of the network.
    pub network: String,
    /// The sandbox id (CNI's container id). It is never reused.
    pub sandbox: String,
    /// The interface name inside the sandbox, such as `eth0`.
    pub interface: String,
}

impl AttachKey {
    /// Creates a key.
    pub fn new(
        network: impl Into<String>,
        sandbox: impl Into<String>,
        interface: impl Into<String>,
    ) -> Self {
        Self {
            network: network.into(),
            sandbox: sandbox.into(),
            interface: interface.into(),
        }
    }
}

impl fmt::Display for AttachKey {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{}/{}/{}", self.network, self.sandbox, self.interface)
    }
}

/// The sandbox end of an attachment, such as a network namespace (CNI's `netns`).
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[non_exhaustive]
#[serde(rename = "Place")]
pub enum AttachTarget {
    /// The path of a Linux network namespace.
    Netns(PathBuf),
    /// The name of a tap device to create on the host, for a virtual machine.
    Tap(String),
    /// The name of a simulated sandbox.
    Simulated(String),
}

/// The arguments of [`NetworkPlugin::attach`].
///
/// # Examples
///
/// ```
/// use luthier_net::{AttachKey, AttachRequest, AttachTarget, HostPort, Protocol};
///
/// let key = AttachKey::new("pods", "web", "eth0");
/// let request = AttachRequest::new(key, AttachTarget::Netns("/run/netns/web".into()))
///     .with_host_port(HostPort::new(Protocol::Tcp, 8080, 80));
/// assert_eq!(request.key.to_string(), "pods/web/eth0");
/// assert_eq!(request.host_ports[0].workload, 80);
/// ```
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[non_exhaustive]
pub struct AttachRequest {
    /// The key that identifies the attachment in later calls.
    pub key: AttachKey,
    /// The target in which the interface is created.
    #[doc(alias("target", "netns"))]
    pub place: AttachTarget,
    /// Static addresses to assign, at most one per IP family. The plugin allocates an address for
    /// each other family.
    pub addresses: Vec<IpAddr>,
    /// The host ports to forward to the workload (CNI's `portMappings`).
    pub host_ports: Vec<HostPort>,
    /// The bandwidth limits, or `None` for no limit.
    pub bandwidth: Option<Bandwidth>,
    /// Plugin-specific arguments, like `CNI_ARGS`.
    pub labels: std::collections::BTreeMap<String, String>,
}

impl AttachRequest {
    /// Creates a request for an interface with dynamically allocated addresses.
    pub fn new(key: AttachKey, place: AttachTarget) -> Self {
        Self {
            key,
            place,
            addresses: vec![],
            host_ports: vec![],
            bandwidth: None,
            labels: Default::default(),
        }
    }

    /// Requests a static address.
    pub fn with_address(mut self, address: IpAddr) -> Self {
        self.addresses.push(address);
        self
    }

    /// Forwards a host port to the workload.
    pub fn with_host_port(mut self, port: HostPort) -> Self {
        self.host_ports.push(port);
        self
    }

    /// Sets the bandwidth limits.
    pub fn with_bandwidth(mut self, bandwidth: Bandwidth) -> Self {
        self.bandwidth = Some(bandwidth);
        self
    }

    /// Adds a plugin-specific argument.
    pub fn with_label(mut self, key: impl Into<String>, value: impl Into<String>) -> Self {
        self.labels.insert(key.into(), value.into());
        self
    }
}

/// A mapping from a host port to a workload port.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
#[non_exhaustive]
pub struct HostPort {
    /// The transport protocol.
    pub protocol: Protocol,
    /// The port number on the host.
    pub host: u16,
    /// The port number in the workload.
    #[doc(alias = "container_port")]
    pub workload: u16,
    /// The host address to listen on, or `None` for all addresses.
    pub address: Option<IpAddr>,
}

impl HostPort {
    /// Creates a mapping on all addresses of the host.
    pub fn new(protocol: Protocol, host: u16, workload: u16) -> Self {
        Self {
            protocol,
            host,
            workload,
            address: None,
        }
    }

    /// Restricts the mapping to one address of the host.
    pub fn with_address(mut self, address: IpAddr) -> Self {
        self.address = Some(address);
        self
    }
}

/// A transport protocol.
#[derive(
    Copy, Clone, Debug, PartialEq, Eq, PartialOrd, Ord, Hash, Default, Serialize, Deserialize,
)]
#[non_exhaustive]
pub enum Protocol {
    /// Transmission Control Protocol.
    #[default]
    Tcp,
    /// User Datagram Protocol.
    Udp,
    /// Stream Control Transmission Protocol.
    Sctp,
}

/// The bandwidth limits of a workload, in bits per second.
#[derive(Copy, Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[non_exhaustive]
pub struct Bandwidth {
    /// The limit on traffic to the workload.
    pub ingress: Option<u64>,
    /// The limit on traffic from the workload.
    pub egress: Option<u64>,
}

impl Bandwidth {
    /// Creates limits in bits per second. `None` means no limit.
    pub fn new(ingress: Option<u64>, egress: Option<u64>) -> Self {
        Self { ingress, egress }
    }
}

/// The optional features of a [`NetworkPlugin`]. A request for an unsupported feature is rejected
/// with [`ErrorKind::Unsupported`](crate::ErrorKind::Unsupported).
#[derive(Copy, Clone, Debug, Default, PartialEq, Eq)]
#[non_exhaustive]
pub struct Capabilities {
    /// Whether [`AttachRequest::host_ports`] is supported.
    pub host_ports: bool,
    /// Whether [`AttachRequest::bandwidth`] is supported.
    pub bandwidth: bool,
    /// Whether every packet from and to a workload passes the node's netfilter hooks, so that a
    /// [`PolicyDataplane`](crate::PolicyDataplane) on the node can enforce policies.
    pub network_policy: bool,
}

impl Capabilities {
    /// Sets whether host ports are supported.
    pub fn with_host_ports(mut self, supported: bool) -> Self {
        self.host_ports = supported;
        self
    }

    /// Sets whether bandwidth limits are supported.
    pub fn with_bandwidth(mut self, supported: bool) -> Self {
        self.bandwidth = supported;
        self
    }

    /// Sets whether network policies can be enforced.
    pub fn with_network_policy(mut self, supported: bool) -> Self {
        self.network_policy = supported;
        self
    }
}

/// The result of [`NetworkPlugin::attach`], like a CNI result. Store it and pass it to `check` and
/// `detach`.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[non_exhaustive]
pub struct Attachment {
    /// The key of the request.
    pub key: AttachKey,
    /// The workload's addresses with their prefix lengths, the primary address first.
    pub addresses: Vec<IpNet>,
    /// The MTU in bytes, or `None` for the system default.
    pub mtu: Option<u32>,
    /// Opaque state of the plugin, which the caller must pass back unchanged.
    pub notes: String,
    /// The gateways, at most one for each family.
    #[serde(default)]
    pub gateways: Vec<IpAddr>,
    /// The routes inside the sandbox.
    #[serde(default)]
    pub routes: Vec<Route>,
    /// The interfaces that were created, on the host and in the sandbox.
    #[serde(default)]
    pub interfaces: Vec<Interface>,
    /// The resolver settings that the network suggests.
    #[serde(default)]
    pub dns: Option<DnsSettings>,
}

impl Attachment {
    /// Creates an attachment with the given addresses.
    pub fn new(key: AttachKey, addresses: Vec<IpNet>) -> Self {
        Self {
            key,
            addresses,
            mtu: None,
            notes: String::new(),
            gateways: vec![],
            routes: vec![],
            interfaces: vec![],
            dns: None,
        }
    }

    /// Sets the gateways.
    pub fn with_gateways(mut self, gateways: Vec<IpAddr>) -> Self {
        self.gateways = gateways;
        self
    }

    /// Sets the routes inside the sandbox.
    pub fn with_routes(mut self, routes: Vec<Route>) -> Self {
        self.routes = routes;
        self
    }

    /// Adds an interface that was created.
    pub fn with_interface(mut self, interface: Interface) -> Self {
        self.interfaces.push(interface);
        self
    }

    /// Sets the suggested resolver settings.
    pub fn with_dns(mut self, dns: DnsSettings) -> Self {
        self.dns = Some(dns);
        self
    }

    /// Sets the MTU in bytes.
    pub fn with_mtu(mut self, mtu: u32) -> Self {
        self.mtu = Some(mtu);
        self
    }

    /// Sets the plugin's opaque state.
    pub fn with_notes(mut self, notes: impl Into<String>) -> Self {
        self.notes = notes.into();
        self
    }
}
