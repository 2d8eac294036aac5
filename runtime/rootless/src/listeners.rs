//! The TCP ports on which programs listen, from the tables of proc_net(5).

use std::{
    collections::BTreeSet,
    fs::File,
    io::{self, BufRead, BufReader},
    net::IpAddr,
};

/// The state `TCP_LISTEN`.
const LISTENING: &str = "0A";

/// Returns the TCP ports that listen on `address`, or on all addresses, in the calling thread's
/// network namespace. Blocks.
///
/// # Errors
/// The tables in `/proc` cannot be read.
pub fn listening_ports(address: IpAddr) -> io::Result<BTreeSet<u16>> {
    let mut ports = BTreeSet::new();
    for table in ["tcp", "tcp6"] {
        match File::open(format!("/proc/thread-self/net/{table}")) {
            // The kernel has no IPv6.
            Err(error) if error.kind() == io::ErrorKind::NotFound => {}
            file => ports.extend(parse(BufReader::new(file?), address)),
        }
    }
    Ok(ports)
}

fn parse(table: impl BufRead, wanted: IpAddr) -> Vec<u16> {
    // The listeners come first, so the connections of a busy machine are never read.
    let lines = table.lines().skip(1).map_while(Result::ok);
    let listeners = lines.map_while(|line| listener(&line));

    let serves = |bound: IpAddr| {
        let is_wildcard = bound.is_unspecified() && (bound.is_ipv6() || wanted.is_ipv4());
        is_wildcard || bound.to_canonical() == wanted
    };
    let serving = listeners.filter(|(bound, _)| serves(*bound));
    serving.map(|(_, port)| port).collect()
}

/// Parses the local address of a socket that listens. It is printed in words of the CPU's order.
fn listener(line: &str) -> Option<(IpAddr, u16)> {
    let mut fields = line.split_whitespace();
    let (digits, port) = fields.nth(1)?.split_once(':')?;
    fields.nth(1).filter(|state| *state == LISTENING)?;

    let mut bytes = Vec::new();
    for start in (0..digits.len()).step_by(8) {
        let word = u32::from_str_radix(digits.get(start..start + 8)?, 16).ok()?;
        bytes.extend(word.to_ne_bytes());
    }
    let address = match <[u8; 4]>::try_from(&bytes[..]) {
        Ok(ipv4) => IpAddr::from(ipv4),
        Err(_) => IpAddr::from(<[u8; 16]>::try_from(&bytes[..]).ok()?),
    };
    Some((address, u16::from_str_radix(port, 16).ok()?))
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
