//! The addresses of servers, as a user writes them.

use super::{
    error::{Error, ErrorKind, Result},
    machine::Machine,
};
use std::{fmt, io, net::SocketAddr, ops::Range, str::FromStr};
use tokio_rustls::rustls::pki_types::DnsName;

/// Raft needs the next port.
const PORTS: Range<u16> = 0..u16::MAX;

/// An entry of a list of servers.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(super) enum Address {
    Ip(SocketAddr),
    Name(String, u16),
}

impl Address {
    pub(super) fn as_ip(&self) -> Option<SocketAddr> {
        match self {
            Self::Ip(address) => Some(*address),
            Self::Name(..) => None,
        }
    }

    pub(super) fn port(&self) -> u16 {
        match self {
            Self::Ip(address) => address.port(),
            Self::Name(_, port) => *port,
        }
    }

    pub(super) fn set_port(&mut self, new: u16) {
        match self {
            Self::Ip(address) => address.set_port(new),
            Self::Name(_, port) => *port = new,
        }
    }

    fn is_unspecified(&self) -> bool {
        self.as_ip().is_some_and(|it| it.ip().is_unspecified())
    }

    /// Returns the address of the same server's port for Raft.
    pub(super) fn peer(self) -> Self {
        match self {
            Self::Ip(address) => Self::Ip(peer_address(address)),
            Self::Name(host, port) => Self::Name(host, port.saturating_add(1)),
        }
    }

    /// Returns the current IP addresses, sorted.
    pub(super) async fn resolve(&self, machine: &Machine) -> io::Result<Vec<SocketAddr>> {
        let mut found = match self {
            Self::Ip(address) => vec![*address],
            Self::Name(host, port) => machine.platform.resolve(host, *port).await?,
        };
        found.sort();
        found.dedup();
        Ok(found)
    }
}

impl FromStr for Address {
    type Err = Error;

    fn from_str(text: &str) -> Result<Self> {
        let why = "expected the host name or the IP address of a server and a port from 1 to \
                   65534, such as 10.0.0.1:7000";
        let address = parse(text).filter(|it| it.port() != 0 && !it.is_unspecified());
        address.ok_or_else(|| invalid(text, why))
    }
}

impl fmt::Display for Address {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::Ip(address) => address.fmt(f),
            Self::Name(host, port) => write!(f, "{host}:{port}"),
        }
    }
}

/// Parses the address at which the others reach a server.
pub(super) fn parse_advertised(text: &str) -> Result<Address> {
    let why = match parse(text) {
        Some(address) if !address.is_unspecified() => return Ok(address),
        Some(_) => {
            "no other machine can connect to it; advertise an address such as 10.0.0.1:7000, and \
             pass this one to ServerBuilder::listen"
        }
        None => {
            "expected the host name or the IP address of a server and a port up to 65534, such as \
             10.0.0.1:7000"
        }
    };
    Err(invalid(text, why))
}

/// Parses the address that a server binds.
pub(super) fn parse_bound(text: &str) -> Result<SocketAddr> {
    let why = "expected an IP address to listen on and a port up to 65534, such as \
               0.0.0.0:7000; Raft uses the next port";
    parse(text)
        .and_then(|it| it.as_ip())
        .ok_or_else(|| invalid(text, why))
}

pub(super) fn peer_address(mut address: SocketAddr) -> SocketAddr {
    address.set_port(address.port().saturating_add(1));
    address
}

fn parse(text: &str) -> Option<Address> {
    let address = match text.trim().parse() {
        Ok(address) => Address::Ip(address),
        Err(_) => {
            let (host, port) = text.trim().rsplit_once(':')?;
            DnsName::try_from(host).ok()?;
            Address::Name(host.to_owned(), port.parse().ok()?)
        }
    };
    PORTS.contains(&address.port()).then_some(address)
}

fn invalid(text: &str, why: &str) -> Error {
    Error::new(
        ErrorKind::Invalid,
        "use",
        format!("the address {text:?}"),
        why,
    )
}
