//! Ends the connections that a policy no longer allows, by deleting their conntrack entries.

use super::rules::{DNS_PORT, cluster_dns};
use crate::{
    conntrack::{Connection, delete_connections},
    nfnetlink::Socket,
};
use luthier_net::{PolicyState, Protocol};
use nix::libc::{IPPROTO_SCTP, IPPROTO_TCP, IPPROTO_UDP};
use std::{collections::BTreeSet, io, net::IpAddr};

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
    delete_connections(socket, None, |connection| is_denied(connection, state, own)).map(drop)
}

/// Decides as the table would for the connection's first packet.
fn is_denied(connection: &Connection, state: &PolicyState, own: &BTreeSet<IpAddr>) -> bool {
    let (client, flow) = (connection.client.ip(), connection.flow);
    let (called, called_port) = (flow.destination.ip(), flow.destination.port());
    let (server, port) = (flow.endpoint.ip(), flow.endpoint.port());
    let (protocol, port) = match i32::from(connection.protocol) {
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
    !allowed
}
