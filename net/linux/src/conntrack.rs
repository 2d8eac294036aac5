//! Deletes connection tracking entries over netlink.
//!
//! A UDP flow keeps its address translation for as long as packets arrive, so a client that
//! reuses its port would go on sending to an endpoint that is gone. The numbers are those of
//! `linux/netfilter/nfnetlink_conntrack.h`.

use crate::nfnetlink::{Messages, NLM_F_ACK, NLM_F_DUMP, Socket, address, find};
use luthier_env::Env;
use luthier_net::{Error, Result};
use nix::libc::{AF_INET, AF_INET6, IPPROTO_UDP};
use std::{
    collections::BTreeSet,
    io,
    net::{IpAddr, SocketAddr},
};

const IPCTNL_MSG_CT_GET: u16 = 0x101;
const IPCTNL_MSG_CT_DELETE: u16 = 0x102;
const CTA_TUPLE_ORIG: u16 = 1;
const CTA_TUPLE_REPLY: u16 = 2;
const CTA_PROTOINFO: u16 = 4;
const CTA_PROTOINFO_TCP: u16 = 1;
const CTA_PROTOINFO_TCP_STATE: u16 = 1;
/// `TCP_CONNTRACK_TIME_WAIT` and `TCP_CONNTRACK_CLOSE`.
const ENDED_TCP_STATES: [u8; 2] = [7, 8];
const CTA_ID: u16 = 12;
const CTA_ZONE: u16 = 18;
const CTA_FILTER: u16 = 25;
const CTA_FILTER_ORIG_FLAGS: u16 = 1;
const CTA_FILTER_FLAG_PROTO_NUM: u32 = 1 << 3;
const CTA_TUPLE_IP: u16 = 1;
const CTA_TUPLE_PROTO: u16 = 2;
const CTA_PROTO_NUM: u16 = 1;
/// The attributes of one end of a tuple: IPv4 address, IPv6 address and port.
const SOURCE: [u16; 3] = [1, 3, 2];
const DESTINATION: [u16; 3] = [2, 4, 3];

/// A tracked connection. Its ports are 0 if the protocol has none.
#[derive(Copy, Clone, Debug)]
pub(crate) struct Connection {
    /// The IP protocol number.
    pub(crate) protocol: u8,
    pub(crate) client: SocketAddr,
    pub(crate) flow: Flow,
}

/// The target of a tracked connection, before and after translation.
#[derive(Copy, Clone, Debug, PartialEq, Eq)]
pub(crate) struct Flow {
    /// The address that the client sends to.
    pub(crate) destination: SocketAddr,
    /// The address that receives the packets. Equal to `destination` without DNAT.
    pub(crate) endpoint: SocketAddr,
}

/// Deletes the UDP flows of both families for which `is_stale` holds, and returns their number.
///
/// The kernel walks its whole table, which takes some milliseconds.
pub(crate) async fn delete_udp_flows(
    env: &Env,
    is_stale: impl Fn(&Flow) -> bool + Send + 'static,
) -> Result<usize> {
    let error = |source| Error::io("delete", "conntrack entries", source);
    // Opened here, because a pool thread may be in another network namespace.
    let mut socket = Socket::open().map_err(error)?;
    let deleted = env.blocking(move || delete_udp_flows_on(&mut socket, is_stale));
    let deleted = deleted
        .await
        .map_err(|_| error(io::Error::other("the task panicked")))?;
    deleted.map_err(error)
}

/// The blocking form of [`delete_udp_flows`].
pub(crate) fn delete_udp_flows_on(
    socket: &mut Socket,
    is_stale: impl Fn(&Flow) -> bool,
) -> io::Result<usize> {
    delete_connections(socket, Some(IPPROTO_UDP as u8), |c| is_stale(&c.flow))
}

/// Deletes the connections of `protocol`, or of any, that `select` holds for. Returns their number.
pub(crate) fn delete_connections(
    socket: &mut Socket,
    protocol: Option<u8>,
    select: impl Fn(&Connection) -> bool,
) -> io::Result<usize> {
    // Kernels before 5.8 ignore the filter of the dump.
    let select = |c: Connection| protocol.is_none_or(|p| p == c.protocol) && select(&c);
    let mut deletions = vec![];
    for family in [AF_INET as u8, AF_INET6 as u8] {
        socket.request(&dump_request(family, protocol), |entry| {
            if connection(entry).is_some_and(select) {
                deletions.extend(delete_request(family, entry));
            }
        })?;
    }
    for deletion in &deletions {
        match socket.request(deletion, |_| {}) {
            Err(error) if error.kind() != io::ErrorKind::NotFound => return Err(error),
            _ => {}
        }
    }
    Ok(deletions.len())
}

/// Returns the addresses, after DNAT, of the open connections whose source is translated.
pub(crate) fn masqueraded_destinations(socket: &mut Socket) -> io::Result<BTreeSet<IpAddr>> {
    let destination = |entry: &[u8]| {
        let state = [CTA_PROTOINFO, CTA_PROTOINFO_TCP, CTA_PROTOINFO_TCP_STATE];
        let state = find(entry, &state).and_then(<[u8]>::first);
        let has_ended = state.is_some_and(|state| ENDED_TCP_STATES.contains(state));

        let connection = connection(entry)?;
        let translated = tuple_end(find(entry, &[CTA_TUPLE_REPLY])?, DESTINATION)?;
        (!has_ended && translated != connection.client).then(|| connection.flow.endpoint.ip())
    };

    let mut all = BTreeSet::new();
    for family in [AF_INET as u8, AF_INET6 as u8] {
        socket.request(&dump_request(family, None), |entry| {
            all.extend(destination(entry));
        })?;
    }
    Ok(all)
}

fn dump_request(family: u8, protocol: Option<u8>) -> Messages {
    let mut request = Messages::default();
    request.message(IPCTNL_MSG_CT_GET, NLM_F_DUMP, family, 0, |m| {
        let Some(protocol) = protocol else {
            return;
        };
        m.nested(CTA_TUPLE_ORIG, |m| {
            m.nested(CTA_TUPLE_PROTO, |m| {
                m.attribute(CTA_PROTO_NUM, &[protocol]);
            });
        });
        m.nested(CTA_FILTER, |m| {
            let flags = CTA_FILTER_FLAG_PROTO_NUM.to_ne_bytes();
            m.attribute(CTA_FILTER_ORIG_FLAGS, &flags);
        });
    });
    request
}

/// Without a tuple the request would flush the table. The id spares a newer flow of that tuple.
fn delete_request(family: u8, entry: &[u8]) -> Option<Messages> {
    let tuple = find(entry, &[CTA_TUPLE_ORIG])?;
    let mut request = Messages::default();
    request.message(IPCTNL_MSG_CT_DELETE, NLM_F_ACK, family, 0, |m| {
        m.nested(CTA_TUPLE_ORIG, |m| m.raw(tuple));
        for kind in [CTA_ID, CTA_ZONE] {
            if let Some(value) = find(entry, &[kind]) {
                m.attribute(kind, value);
            }
        }
    });
    Some(request)
}

fn connection(entry: &[u8]) -> Option<Connection> {
    let original = find(entry, &[CTA_TUPLE_ORIG])?;
    Some(Connection {
        protocol: *find(original, &[CTA_TUPLE_PROTO, CTA_PROTO_NUM])?.first()?,
        client: tuple_end(original, SOURCE)?,
        flow: Flow {
            destination: tuple_end(original, DESTINATION)?,
            endpoint: tuple_end(find(entry, &[CTA_TUPLE_REPLY])?, SOURCE)?,
        },
    })
}

fn tuple_end(tuple: &[u8], [v4, v6, port]: [u16; 3]) -> Option<SocketAddr> {
    let ip = find(tuple, &[CTA_TUPLE_IP, v4]).or_else(|| find(tuple, &[CTA_TUPLE_IP, v6]))?;
    let port = find(tuple, &[CTA_TUPLE_PROTO, port]).and_then(|port| port.first_chunk());
    let port = port.copied().map_or(0, u16::from_be_bytes);
    Some(SocketAddr::new(address(ip)?, port))
}
