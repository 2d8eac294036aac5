//! The network of a fleet: its settings, and the messages by which agents follow it.

use super::{
    error::{Error, ErrorKind, Result},
    service::Service,
};
use ipnet::IpNet;
use luthier_net::NodeRoute;
use serde::{Deserialize, Serialize};
use std::{collections::BTreeMap, fmt, net::IpAddr};

/// Twice the number of agents, so that the range of a removed one is seldom needed again.
const MAX_RANGES: usize = 8192;
const MIN_PREFIX_BITS: u8 = 8;
/// A range must have room for the address of DNS.
const MIN_HOST_BITS: u8 = 4;
const MAX_ADVERTISEMENT_BYTES: usize = 4096;

/// The network on which a fleet's containers reach each other by the names of their work.
///
/// Give it to [`ServerBuilder::with_network`](super::ServerBuilder::with_network). Agents take part
/// with an `AgentNetwork` (feature `network`).
#[derive(Clone, Debug)]
#[must_use]
pub struct NetworkSettings {
    range: String,
    agent_prefix: Option<u8>,
    is_encrypted: bool,
}

impl NetworkSettings {
    /// Creates a network in `range`, such as `10.88.0.0/16`, which no machine may use otherwise.
    /// Its first part has the address of DNS, and each agent gets one of the others.
    pub fn new(range: &str) -> Self {
        Self {
            range: range.to_owned(),
            agent_prefix: None,
            is_encrypted: false,
        }
    }

    /// Sets the prefix length of each agent's part. The default is 24, which has room for 253
    /// containers, or 64 in IPv6.
    pub fn with_agent_prefix(mut self, bits: u8) -> Self {
        self.agent_prefix = Some(bits);
        self
    }

    /// Sends the traffic between containers through a WireGuard mesh, on UDP port 51820. Otherwise
    /// it takes plain routes where those work, and VXLAN on UDP port 8472 elsewhere.
    pub fn with_encryption(mut self) -> Self {
        self.is_encrypted = true;
        self
    }

    /// Checks the settings of a server with the address `own`.
    pub(super) fn layout(&self, own: IpAddr) -> Result<Layout> {
        let invalid = |why: String| {
            let subject = format!("the network {:?}", self.range);
            Error::new(ErrorKind::Invalid, "use", subject, why)
        };
        let is_usable = |range: &IpNet| {
            let first = range.addr();
            let is_special = first.is_unspecified() || first.is_loopback() || first.is_multicast();
            range.prefix_len() >= MIN_PREFIX_BITS && !is_special
        };
        let Some(range) = self.range.parse().ok().filter(is_usable) else {
            return Err(invalid(
                "expected a unicast range that is no wider than /8, such as 10.88.0.0/16".into(),
            ));
        };
        if range != range.trunc() {
            return Err(invalid(format!(
                "it has host bits: expected {}",
                range.trunc()
            )));
        }
        if range.contains(&own) {
            return Err(invalid(format!(
                "it has the server's address {own}: choose a range that no machine uses"
            )));
        }

        let default = if range.addr().is_ipv4() { 24 } else { 64 };
        let agent_prefix = self.agent_prefix.unwrap_or(default);
        let longest = range.max_prefix_len() - MIN_HOST_BITS;
        if agent_prefix <= range.prefix_len() || agent_prefix > longest {
            return Err(invalid(format!(
                "an agent's prefix is /{agent_prefix}, but must be longer than the network's and \
                 at most /{longest}"
            )));
        }
        Ok(Layout {
            range,
            agent_prefix,
            is_encrypted: self.is_encrypted,
        })
    }
}

/// Valid settings, as they are stored.
#[derive(Copy, Clone, Debug, PartialEq, Serialize, Deserialize)]
pub(super) struct Layout {
    pub(super) range: IpNet,
    agent_prefix: u8,
    pub(super) is_encrypted: bool,
}

impl Layout {
    /// Returns the ranges for agents.
    pub(super) fn ranges(&self) -> impl Iterator<Item = IpNet> + use<> {
        let all = self.range.subnets(self.agent_prefix).into_iter().flatten();
        all.skip(1).take(MAX_RANGES)
    }
}

impl fmt::Display for Layout {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let with = if self.is_encrypted { "with" } else { "without" };
        write!(
            f,
            "{} in parts of /{}, {with} encryption",
            self.range, self.agent_prefix
        )
    }
}

/// The addresses of an agent's machine, and the annotations of its overlay.
#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize)]
pub(super) struct Advertisement {
    pub(super) via: Vec<IpAddr>,
    pub(super) annotations: BTreeMap<String, String>,
}

impl Advertisement {
    pub(super) fn of(route: NodeRoute) -> Self {
        Self {
            via: route.via,
            annotations: route.annotations,
        }
    }

    pub(super) fn check(&self, layout: &Layout) -> Result<()> {
        let bytes = serde_json::json!(self).to_string().len();
        let why = if self.via.len() > 2 || bytes > MAX_ADVERTISEMENT_BYTES {
            format!("it may have two addresses and {MAX_ADVERTISEMENT_BYTES} bytes")
        } else if let Some(inside) = self.via.iter().find(|ip| layout.range.contains(*ip)) {
            // Peers would refuse to route the range that has it.
            format!(
                "the machine's address {inside} is inside the network {}",
                layout.range
            )
        } else {
            return Ok(());
        };
        Err(Error::new(
            ErrorKind::Invalid,
            "advertise",
            "the agent",
            why,
        ))
    }
}

/// A running work on the network.
#[derive(Debug, Default, PartialEq)]
pub(super) struct Endpoint {
    pub(super) addresses: Vec<IpAddr>,
    /// Its service, while it is ready.
    pub(super) service: Option<Service>,
}

/// An agent's position in the changes of one server process.
#[derive(Copy, Clone, Debug, Serialize, Deserialize)]
pub(super) struct Cursor {
    pub(super) feed: u64,
    /// The feed's last change when the agent began to read. It needs no earlier removal.
    pub(super) began: u64,
    pub(super) read: u64,
}

/// A page of the changes after a cursor. `None` removes an entry.
#[derive(Debug, Serialize, Deserialize)]
pub(super) struct Changes {
    pub(super) layout: Layout,
    pub(super) cursor: Cursor,
    /// Whether the page starts from nothing, because the server cannot continue at the cursor.
    pub(super) is_first: bool,
    pub(super) has_more: bool,
    pub(super) agents: BTreeMap<String, Option<NodeRoute>>,
    /// The addresses of running work.
    pub(super) names: BTreeMap<String, Option<Vec<IpAddr>>>,
    /// The service of each work in `names` that is a member of one.
    #[serde(default, skip_serializing_if = "BTreeMap::is_empty")]
    pub(super) services: BTreeMap<String, Service>,
}
