//! The ports of the proxy that cannot be opened.

use super::{Inner, UserspaceProxy, has_endpoints, tcp, udp};
use crate::{BlockedPort, FrontendKind, Protocol};
use std::{io, net::SocketAddr};

/// The lowest port that never needs a privilege by default.
const FIRST_UNPRIVILEGED_PORT: u16 = 1024;

/// Returns the ports that have failed to open, and those of load balancers that will fail once they
/// have endpoints.
pub(super) fn ports(inner: &Inner) -> Vec<BlockedPort> {
    let mut blocked = inner.failed.clone();
    for (frontend, service) in &inner.state.services {
        // On the machine's network, a pod that is not ready yet may rightly have the port itself.
        let may_fail = inner.has_other_network || frontend.port < FIRST_UNPRIVILEGED_PORT;
        if service.kind != FrontendKind::LoadBalancer || has_endpoints(service) || !may_fail {
            continue;
        }

        let protocol = frontend.protocol;
        for address in UserspaceProxy::listeners(inner, frontend, service.kind) {
            if !inner.is_dispensable(service.kind, address.ip())
                && let Err(error) = try_bind(protocol, address)
                && (inner.has_other_network || error.kind() != io::ErrorKind::AddrInUse)
            {
                blocked.push(BlockedPort::new(
                    &service.name,
                    protocol,
                    address,
                    error.kind(),
                ));
            }
        }
    }
    blocked
}

/// Binds a socket and closes it. It does not listen, so clients are still refused.
fn try_bind(protocol: Protocol, address: SocketAddr) -> io::Result<()> {
    match protocol {
        Protocol::Tcp => tcp::bind(address).map(drop),
        Protocol::Udp => udp::bind(address).map(drop),
        Protocol::Sctp => Err(io::ErrorKind::Unsupported.into()),
    }
}
