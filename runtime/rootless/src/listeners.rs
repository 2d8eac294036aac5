//! The ports on which programs listen, from the tables of proc_net(5).

use crate::Transport;
use std::{
    collections::BTreeSet,
    fs::File,
    io::{self, BufRead, BufReader},
    net::IpAddr,
};

/// The state `TCP_LISTEN`.
const LISTENING: &str = "0A";

/// A TCP socket that listens, or any UDP socket.
#[derive(Copy, Clone, Debug)]
pub(crate) struct Listener {
    address: IpAddr,
    pub(crate) port: u16,
    pub(crate) inode: u64,
}

/// Returns the TCP ports that listen on `address`, or on all addresses, in the calling thread's
/// network namespace. Blocks.
///
/// # Errors
/// The tables in `/proc` cannot be read.
pub fn listening_ports(address: IpAddr) -> io::Result<BTreeSet<u16>> {
    let all = listeners(Transport::Tcp, address)?;
    Ok(all.iter().map(|listener| listener.port).collect())
}

/// Returns the sockets that may receive what is sent to `address`.
pub(crate) fn listeners(transport: Transport, address: IpAddr) -> io::Result<Vec<Listener>> {
    let tables = match transport {
        Transport::Tcp => ["tcp", "tcp6"],
        Transport::Udp => ["udp", "udp6"],
    };

    let mut all = Vec::new();
    for table in tables {
        match File::open(format!("/proc/thread-self/net/{table}")) {
            // The kernel has no IPv6.
            Err(error) if error.kind() == io::ErrorKind::NotFound => {}
            file => all.extend(parse(BufReader::new(file?), transport)?),
        }
    }
    all.retain(|listener| listener.serves(address));
    Ok(all)
}

fn parse(table: impl BufRead, transport: Transport) -> io::Result<Vec<Listener>> {
    let mut all = Vec::new();
    for line in table.lines().skip(1) {
        let line = line?;
        // The listeners come first, so the connections of a busy machine are never read.
        if transport == Transport::Tcp && line.split_whitespace().nth(3) != Some(LISTENING) {
            break;
        }
        let malformed = || io::Error::other(format!("unexpected line in /proc/net: {line}"));
        all.push(Listener::parse(&line).ok_or_else(malformed)?);
    }
    Ok(all)
}

impl Listener {
    /// Parses a line of a table. The address is printed in words of the CPU's order.
    fn parse(line: &str) -> Option<Self> {
        let field = |index| line.split_whitespace().nth(index);
        let (digits, port) = field(1)?.split_once(':')?;

        let mut bytes = Vec::new();
        for start in (0..digits.len()).step_by(8) {
            let word = u32::from_str_radix(digits.get(start..start + 8)?, 16).ok()?;
            bytes.extend(word.to_ne_bytes());
        }
        let address = match <[u8; 4]>::try_from(&bytes[..]) {
            Ok(ipv4) => IpAddr::from(ipv4),
            Err(_) => IpAddr::from(<[u8; 16]>::try_from(&bytes[..]).ok()?),
        };
        Some(Self {
            address,
            port: u16::from_str_radix(port, 16).ok()?,
            inode: field(9)?.parse().ok()?,
        })
    }

    fn serves(&self, wanted: IpAddr) -> bool {
        let bound = self.address.to_canonical();
        let is_wildcard = bound.is_unspecified() && (bound.is_ipv6() || wanted.is_ipv4());
        is_wildcard || bound == wanted
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use std::net::TcpListener;

    #[test]
    fn port_on_another_address_is_left_out() {
        let listeners = ["0.0.0.0:0", "127.0.0.1:0", "127.0.0.2:0"];
        let listeners = listeners.map(|address| TcpListener::bind(address).unwrap());
        let port = |listener: &TcpListener| listener.local_addr().unwrap().port();

        let found = listening_ports([127, 0, 0, 2].into()).unwrap();

        let is_found = listeners.each_ref().map(|one| found.contains(&port(one)));
        assert_eq!(is_found, [true, false, true]);
    }
}
