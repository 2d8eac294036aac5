//! Ends the connections that a policy no longer allows, by deleting their conntrack entries.
//!
//! The numbers are those of `linux/netfilter/nfnetlink_conntrack.h`.

use super::rules::{DNS_PORT, cluster_dns};
use crate::nfnetlink::{Messages, NLM_F_ACK, NLM_F_DUMP, Socket, address, find};
use luthier_net::{PolicyState, Protocol};
use nix::libc::{AF_INET, AF_INET6, IPPROTO_SCTP, IPPROTO_TCP, IPPROTO_UDP};
use std::{collections::BTreeSet, io, net::IpAddr};

const IPCTNL_MSG_CT_GET: u16 = 0x101;
const IPCTNL_MSG_CT_DELETE: u16 = 0x102;
const CTA_TUPLE_ORIG: u16 = 1;
const CTA_TUPLE_REPLY: u16 = 2;
const CTA_ID: u16 = 12;
const CTA_ZONE: u16 = 18;
const CTA_TUPLE_IP: u16 = 1;
const CTA_TUPLE_PROTO: u16 = 2;
const CTA_PROTO_NUM: u16 = 1;
/// The attributes of one end of a tuple: IPv4 address, IPv6 address and port.
const SOURCE: [u16; 3] = [1, 3, 2];
const DESTINATION: [u16; 3] = [2, 4, 3];

/// Returns false if `new` certainly allows all that `old` does, as when peers were only added.
pub(super) fn may_revoke(old: &PolicyState, new: &PolicyState) -> bool {
    let mut pods = new.pods.iter();
    pods.any(|(address, policy)| old.pods.get(address) != Some(policy))
        || old.peers.iter().any(|(name, before)| {
            let after = BTreeSet::from_iter(new.peers.get(name).into_iter().flatten());
            before.iter().any(|peer| !after.contains(peer))
        })
}

/// Deletes the entries of the connections that `state` denies on a node with the addresses `own`.
pub(super) fn delete_denied(
    socket: &mut Socket,
    state: &PolicyState,
    own: &BTreeSet<IpAddr>,
) -> io::Result<()> {
    let mut deletions = vec![];
    for family in [AF_INET as u8, AF_INET6 as u8] {
        let mut dump = Messages::default();
        dump.message(IPCTNL_MSG_CT_GET, NLM_F_DUMP, family, 0, |_| {});
        socket.request(&dump, |entry| {
            if is_denied(entry, state, own) == Some(true) {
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
    Ok(())
}

/// Decides as the table would for the connection's first packet.
fn is_denied(entry: &[u8], state: &PolicyState, own: &BTreeSet<IpAddr>) -> Option<bool> {
    let original = find(entry, &[CTA_TUPLE_ORIG])?;
    let (client, _) = tuple_end(original, SOURCE)?;
    let (called, called_port) = tuple_end(original, DESTINATION)?;
    let (server, port) = tuple_end(find(entry, &[CTA_TUPLE_REPLY])?, SOURCE)?;
    let number = *find(original, &[CTA_TUPLE_PROTO, CTA_PROTO_NUM])?.first()?;
    let (protocol, port) = match i32::from(number) {
        IPPROTO_TCP => (Protocol::Tcp, port),
        IPPROTO_UDP => (Protocol::Udp, port),
        IPPROTO_SCTP => (Protocol::Sctp, port),
        // Only a rule without ports allows another protocol, and no policy lists port 0.
        _ => (Protocol::Tcp, 0),
    };
    let is_local_dns = called_port == DNS_PORT
        && cluster_dns(state).any(|dns| dns == called)
        && (own.contains(&server) || server.is_loopback());
    let allowed = own.contains(&client)
        || state.allows(client, server, protocol, port)
        || (is_local_dns && state.allows(client, called, protocol, DNS_PORT));
    Some(!allowed)
}

/// Returns an address and a port, which is 0 for a protocol without ports.
fn tuple_end(tuple: &[u8], [v4, v6, port]: [u16; 3]) -> Option<(IpAddr, u16)> {
    let ip = find(tuple, &[CTA_TUPLE_IP, v4]).or_else(|| find(tuple, &[CTA_TUPLE_IP, v6]))?;
    let port = find(tuple, &[CTA_TUPLE_PROTO, port]).and_then(|port| port.first_chunk());
    Some((address(ip)?, port.copied().map_or(0, u16::from_be_bytes)))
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
