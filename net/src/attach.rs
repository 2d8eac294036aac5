use crate::Result;
use async_trait::async_trait;
use ipnet::IpNet;
use serde::{Deserialize, Serialize};
use std::{collections::BTreeSet, fmt, net::IpAddr, path::PathBuf};

mod settings;

pub use settings::{DnsSettings, Interface, NodeRanges, Route};

/// Gives sandboxes their network interfaces.
///
/// # Expected flow
/// The agent calls [`attach`](Self::attach) between making a sandbox and starting the first container in it, keeps the [`Attachment`], and hands it
/// back to [`check`](Self::check) and [`detach`](Self::detach). After a crash it calls [`attach`](Self::attach) again with the same key, and
/// [`gc`](Self::gc) with all keys that are still wanted.
///
/// # Guarantees asked of an implementation
/// All verbs may be repeated and dropped. Two keys never share an address. An attachment survives a restart of the agent.
#[async_trait]
pub trait NetworkPlugin: fmt::Debug + Send + Sync + 'static {
    /// What it can do beyond an address. Constant.
    fn capabilities(&self) -> Capabilities;

    /// Whether it can attach now; the node is not ready while it cannot.
    ///
    /// # Errors
    /// [`ErrorKind::NotReady`](crate::ErrorKind::NotReady) with what is missing.
    async fn status(&self) -> Result<()>;

    /// Plugs an interface in. With a key that is attached already it makes sure that all is there, and answers the same.
    ///
    /// # Errors
    /// Whatever keeps it from doing so; what was begun is undone, or found by the next call.
    async fn attach(&self, request: &AttachRequest) -> Result<Attachment>;

    /// Whether an attachment is still as it was made.
    ///
    /// # Errors
    /// [`ErrorKind::NotAttached`](crate::ErrorKind::NotAttached) when it is not.
    async fn check(&self, attachment: &Attachment) -> Result<()>;

    /// Takes an interface away and frees its addresses. Succeeds when there is none, when the place is gone, and when the caller remembers neither.
    ///
    /// # Errors
    /// When something is left over; call it again.
    async fn detach(
        &self,
        key: &AttachKey,
        place: Option<&AttachTarget>,
        attachment: Option<&Attachment>,
    ) -> Result<()>;

    /// Detaches everything whose key is not in `live`, and says what that was.
    ///
    /// # Errors
    /// When something is left over; call it again.
    async fn gc(&self, live: &BTreeSet<AttachKey>) -> Result<Vec<AttachKey>>;

    /// Hands over the node's address ranges, at first and whenever they change. The default
    /// ignores them, for plugins that have their ranges from elsewhere.
    ///
    /// # Errors
    /// [`ErrorKind::Unsupported`](crate::ErrorKind::Unsupported) for a range that the plugin
    /// cannot serve; the other ranges are in force. After any other error, call it again.
    async fn configure(&self, _ranges: &NodeRanges) -> Result<()> {
        Ok(())
    }

    /// Removes every attachment and all else that the plugin changed on the machine. The default
    /// detaches everything.
    ///
    /// # Errors
    /// When something is left over; call it again.
    async fn teardown(&self) -> Result<()> {
        self.gc(&BTreeSet::new()).await.map(drop)
    }
}

/// Names one interface of one sandbox on one network.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize, Deserialize)]
pub struct AttachKey {
    /// The network's name.
    pub network: String,
    /// The sandbox's id, never used again for another.
    pub sandbox: String,
    /// As the workload sees it: `eth0`.
    pub interface: String,
}

impl AttachKey {
    /// A key.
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

/// Where to plug in.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[non_exhaustive]
#[serde(rename = "Place")]
pub enum AttachTarget {
    /// A Linux network namespace, by a path that can be opened.
    Netns(PathBuf),
    /// A virtual machine: make a tap device of this name on the host.
    Tap(String),
    /// A name, in a simulation.
    Simulated(String),
}

/// What is asked of [`NetworkPlugin::attach`].
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[non_exhaustive]
pub struct AttachRequest {
    /// Names the attachment from now on.
    pub key: AttachKey,
    /// Where to plug in.
    pub place: AttachTarget,
    /// Addresses that the workload wants, one of a family; other families are chosen for it.
    pub addresses: Vec<IpAddr>,
    /// Ports of the host that lead to the workload.
    pub host_ports: Vec<HostPort>,
    /// `None`: no limit.
    pub bandwidth: Option<Bandwidth>,
    /// What else the plugin may want to know, by names of its own.
    pub labels: std::collections::BTreeMap<String, String>,
}

impl AttachRequest {
    /// An interface with any address.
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

    /// Asks for an address.
    pub fn with_address(mut self, address: IpAddr) -> Self {
        self.addresses.push(address);
        self
    }

    /// Leads a port of the host to the workload.
    pub fn with_host_port(mut self, port: HostPort) -> Self {
        self.host_ports.push(port);
        self
    }

    /// Limits the rates.
    pub fn with_bandwidth(mut self, bandwidth: Bandwidth) -> Self {
        self.bandwidth = Some(bandwidth);
        self
    }

    /// Adds something for the plugin to know.
    pub fn with_label(mut self, key: impl Into<String>, value: impl Into<String>) -> Self {
        self.labels.insert(key.into(), value.into());
        self
    }
}

/// A port of the host that leads to one of a workload.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
#[non_exhaustive]
pub struct HostPort {
    /// TCP, UDP or SCTP.
    pub protocol: Protocol,
    /// On the host.
    pub host: u16,
    /// In the workload.
    pub workload: u16,
    /// `None`: on every address of the host.
    pub address: Option<IpAddr>,
}

impl HostPort {
    /// On every address of the host.
    pub fn new(protocol: Protocol, host: u16, workload: u16) -> Self {
        Self {
            protocol,
            host,
            workload,
            address: None,
        }
    }

    /// On one address of the host.
    pub fn with_address(mut self, address: IpAddr) -> Self {
        self.address = Some(address);
        self
    }
}

/// What runs over a port.
#[derive(
    Copy, Clone, Debug, PartialEq, Eq, PartialOrd, Ord, Hash, Default, Serialize, Deserialize,
)]
#[non_exhaustive]
pub enum Protocol {
    /// TCP
    #[default]
    Tcp,
    /// UDP
    Udp,
    /// SCTP
    Sctp,
}

/// Limits in bits per second, as seen by the workload.
#[derive(Copy, Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[non_exhaustive]
pub struct Bandwidth {
    /// Into it.
    pub ingress: Option<u64>,
    /// Out of it.
    pub egress: Option<u64>,
}

impl Bandwidth {
    /// Limits in bits per second; `None`: no limit.
    pub fn new(ingress: Option<u64>, egress: Option<u64>) -> Self {
        Self { ingress, egress }
    }
}

/// What a [`NetworkPlugin`] can do beyond an address. A request for more is refused with
/// [`ErrorKind::Unsupported`](crate::ErrorKind::Unsupported).
#[derive(Copy, Clone, Debug, Default, PartialEq, Eq)]
#[non_exhaustive]
pub struct Capabilities {
    /// [`AttachRequest::host_ports`].
    pub host_ports: bool,
    /// [`AttachRequest::bandwidth`].
    pub bandwidth: bool,
}

impl Capabilities {
    /// Whether it does host ports.
    pub fn with_host_ports(mut self, yes: bool) -> Self {
        self.host_ports = yes;
        self
    }

    /// Whether it limits rates.
    pub fn with_bandwidth(mut self, yes: bool) -> Self {
        self.bandwidth = yes;
        self
    }
}

/// An interface that is there. Keep it, and hand it back.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[non_exhaustive]
pub struct Attachment {
    /// As it was asked for.
    pub key: AttachKey,
    /// The workload's own, the one to publish first, each with the length of its network's prefix.
    pub addresses: Vec<IpNet>,
    /// Bytes in a packet. `None`: the system's default.
    pub mtu: Option<u32>,
    /// The plugin's own notes, which it wants back.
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
    /// An interface with these addresses.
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

    /// Sets the bytes in a packet.
    pub fn with_mtu(mut self, mtu: u32) -> Self {
        self.mtu = Some(mtu);
        self
    }

    /// Sets what the plugin wants back.
    pub fn with_notes(mut self, notes: impl Into<String>) -> Self {
        self.notes = notes.into();
        self
    }
}
