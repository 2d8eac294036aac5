//! The id that distinguishes one node's interfaces, routes and tables from those of others.

use crate::netlink::Link;
use luthier_net::{Error, ErrorKind};
use std::{fmt, net::IpAddr, str::FromStr};

const DEVICE_PREFIX: &str = "luthier";

/// The id of a node on its machine: eight hexadecimal digits, part of every machine-wide name.
///
/// # Examples
///
/// ```
/// use luthier_net_linux::NodeId;
///
/// assert_eq!(NodeId::new(0x2a).device(), "luthier0000002a");
/// ```
#[derive(Copy, Clone, Debug, PartialEq, Eq)]
pub struct NodeId(u32);

impl NodeId {
    /// Creates the id whose digits are those of `number`.
    pub fn new(number: u32) -> Self {
        Self(number)
    }

    /// Returns the number whose digits the id has.
    pub fn number(self) -> u32 {
        self.0
    }

    /// Returns the name of the device that holds the gateway address.
    pub fn device(self) -> String {
        format!("{DEVICE_PREFIX}{self}")
    }

    /// Returns the common prefix of the host ends of the node's veth pairs.
    pub(crate) fn veth_prefix(self) -> String {
        format!("l{self}")
    }

    /// Names a veth after its pod's address, so that two leases never share a name.
    pub(crate) fn veth(self, pod: IpAddr) -> String {
        format!("l{self}{:06x}", fold(pod) & 0xff_ffff)
    }

    /// Returns the Ethernet address of the device, where pods share a link with it.
    pub(crate) fn device_mac(self) -> [u8; 6] {
        let [a, b, c, d] = self.0.to_be_bytes();
        [0x0a, 0x5a, a, b, c, d]
    }

    pub(crate) fn owns_veth(self, link: &Link) -> bool {
        link.peer.is_some() && link.name.starts_with(&self.veth_prefix())
    }

    pub(crate) fn table(self) -> String {
        format!("luthier-{self}-pods")
    }

    /// The metric of the routes to other nodes, which have no interface of ours to be found by.
    pub(crate) fn metric(self) -> u32 {
        self.0
    }

    /// Returns the node that a device belongs to.
    pub(crate) fn of_device(name: &str) -> Option<Self> {
        name.strip_prefix(DEVICE_PREFIX)?.parse().ok()
    }
}

/// Reduces an address to 32 bits, of which the low 24 differ within an IPv4 /8 or an IPv6 /104.
pub(crate) fn fold(address: IpAddr) -> u32 {
    match address {
        IpAddr::V4(address) => address.into(),
        // Pod ranges differ only in their high bits.
        IpAddr::V6(address) => {
            crc32fast::hash(&address.octets()[..13]) ^ (u128::from(address) as u32 & 0xff_ffff)
        }
    }
}

impl fmt::Display for NodeId {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{:08x}", self.0)
    }
}

impl FromStr for NodeId {
    type Err = Error;

    fn from_str(text: &str) -> Result<Self, Error> {
        let digits = text.len() == 8 && text.bytes().all(|b| b.is_ascii_hexdigit());
        let number = u32::from_str_radix(text, 16).ok().filter(|_| digits);
        number.map(Self).ok_or_else(|| {
            let kind = ErrorKind::Failed("a node id is eight hexadecimal digits".into());
            Error::new(kind, "parse", text)
        })
    }
}
