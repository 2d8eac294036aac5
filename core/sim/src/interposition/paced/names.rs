//! A name server (RFC 1035) that gives every name an address of its own, by which a connection is
//! traced back to that name.

use crate::interposition::sandbox::Entrance;
use std::{
    io,
    net::{IpAddr, Ipv4Addr, SocketAddr, UdpSocket},
};

const PORT: u16 = 53;
const MAX_QUERY_BYTES: usize = 512;
/// Names resolve to consecutive addresses of the range for benchmarks (RFC 2544).
const FIRST_ADDRESS: u32 = Ipv4Addr::new(198, 18, 0, 1).to_bits();
const MAX_NAMES: usize = 100_000;
const HEADER_BYTES: usize = 12;
const MAX_LABEL_BYTES: usize = 63;
/// The flags of an authoritative response with recursion and without an error.
const RESPONSE_FLAGS: [u8; 2] = [0x85, 0x80];
/// The type A in the class IN.
const ADDRESS_TYPE: [u8; 4] = [0, 1, 0, 1];
const POINTER_TO_QUESTION: [u8; 2] = [0xc0, HEADER_BYTES as u8];
const TTL_SECONDS: u32 = 30;

pub(super) struct NameServer {
    socket: UdpSocket,
    names: Names,
}

/// The names that have been resolved, in the order of their addresses.
#[derive(Debug, Default)]
struct Names(Vec<String>);

impl NameServer {
    pub(super) fn open(entrance: &Entrance) -> io::Result<Self> {
        Ok(Self {
            socket: entrance.bind(libc::SOCK_DGRAM, PORT)?.into(),
            names: Names::default(),
        })
    }

    /// Answers one query, and returns whether there was one.
    pub(super) fn serve(&mut self) -> bool {
        let mut query = [0; MAX_QUERY_BYTES];
        let Ok((length, client)) = self.socket.recv_from(&mut query) else {
            return false;
        };
        if let Some(response) = self.names.respond(&query[..length]) {
            // A resolver repeats a query whose response is lost.
            let _ = self.socket.send_to(&response, client);
        }
        true
    }

    /// Returns `host:port`, with the name that the program has resolved.
    pub(super) fn host_of(&self, address: SocketAddr) -> String {
        self.names.host_of(address)
    }
}

impl Names {
    /// Returns the response, unless the query is malformed. Types other than A have no records.
    fn respond(&mut self, query: &[u8]) -> Option<Vec<u8>> {
        let (name, rest) = read_name(query.get(HEADER_BYTES..)?)?;
        let (kind, rest) = rest.split_first_chunk()?;
        let address = (*kind == ADDRESS_TYPE)
            .then(|| self.address_of(name))
            .flatten();

        let mut response = query[..query.len() - rest.len()].to_vec();
        let counts = [1, u16::from(address.is_some()), 0, 0].map(u16::to_be_bytes);
        response[2..4].copy_from_slice(&RESPONSE_FLAGS);
        response[4..HEADER_BYTES].copy_from_slice(counts.as_flattened());
        if let Some(address) = address {
            response.extend(POINTER_TO_QUESTION);
            response.extend(ADDRESS_TYPE);
            response.extend(TTL_SECONDS.to_be_bytes());
            response.extend((address.octets().len() as u16).to_be_bytes());
            response.extend(address.octets());
        }
        Some(response)
    }

    fn host_of(&self, address: SocketAddr) -> String {
        let name = match address.ip() {
            IpAddr::V4(ip) => self
                .0
                .get(ip.to_bits().wrapping_sub(FIRST_ADDRESS) as usize),
            IpAddr::V6(_) => None,
        };
        name.map_or_else(
            || address.to_string(),
            |name| format!("{name}:{}", address.port()),
        )
    }

    fn address_of(&mut self, name: String) -> Option<Ipv4Addr> {
        let known = self.0.iter().position(|known| *known == name);
        let index = known.unwrap_or(self.0.len());
        if index >= MAX_NAMES {
            return None;
        }
        if known.is_none() {
            self.0.push(name);
        }
        Some(Ipv4Addr::from_bits(FIRST_ADDRESS + index as u32))
    }
}

/// Returns the name at the start of `bytes` in lower case, and the rest.
fn read_name(mut bytes: &[u8]) -> Option<(String, &[u8])> {
    let mut labels = vec![];
    loop {
        let (length, rest) = bytes.split_first()?;
        let (label, rest) = rest.split_at_checked(usize::from(*length))?;
        if label.is_empty() {
            return Some((labels.join(".").to_ascii_lowercase(), rest));
        }
        if label.len() > MAX_LABEL_BYTES || !label.iter().all(u8::is_ascii_graphic) {
            return None;
        }
        labels.push(str::from_utf8(label).ok()?);
        bytes = rest;
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const QUERY: &[u8] = b"id\x01\0\0\x01\0\0\0\0\0\0\x02DB\x04test\0\0\x01\0\x01";

    #[test]
    fn resolved_address_leads_back_to_its_name() {
        let mut names = Names::default();
        let response = names.respond(QUERY).unwrap();
        let address = SocketAddr::from((*response.last_chunk::<4>().unwrap(), 80));
        assert_eq!(names.host_of(address), "db.test:80");
        assert_eq!(names.respond(QUERY), Some(response));
    }

    #[test]
    fn truncated_query_gets_no_response() {
        for length in 0..QUERY.len() {
            assert_eq!(Names::default().respond(&QUERY[..length]), None);
        }
    }
}
