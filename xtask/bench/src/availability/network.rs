//! The servers' hosts, and network partitions between them.

use crate::Outcome;
use luthier_lab::{Network, output};

/// The numbers of the servers' hosts.
pub(super) const HOSTS: [usize; 3] = [0, 1, 2];
/// The number of the host for an agent.
pub(super) const AGENT: usize = HOSTS.len();

/// Drops packets to the peer port at the `input` or `output` hook of a host. Members write only on
/// connections that they opened, so messages still flow the other way.
pub(super) fn cut(network: &Network, host: usize, hook: &str) -> Outcome {
    let chain = format!("type filter hook {hook} priority 0; tcp dport 2380 drop;");
    let script = format!("table ip cut {{ chain peers {{ {chain} }}; }}");
    nft(network, host, &script)
}

pub(super) fn heal(network: &Network, host: usize) -> Outcome {
    nft(network, host, "delete table ip cut")
}

fn nft(network: &Network, host: usize, script: &str) -> Outcome {
    output(network.command(host).args(["nft", script])).map(drop)
}
