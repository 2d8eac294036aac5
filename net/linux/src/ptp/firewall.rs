//! Finds firewalls of other programs that drop pod traffic by default.
//!
//! A packet must pass every base chain on a hook, so no rule of ours can overrule such a chain.

use crate::{Nft, NodeId};
use luthier_env::Env;
use luthier_net::Result;
use std::{collections::BTreeSet, process::Stdio, time::Duration};

const IPTABLES_TIMEOUT: Duration = Duration::from_secs(5);

/// Describes each chain on the forward or input hook whose policy is drop, except for the
/// `FORWARD` chain of iptables if it has a rule for this node's pods.
pub(super) async fn dropping_chains(
    env: &Env,
    nft: &Nft,
    ipv6: bool,
    id: NodeId,
) -> Result<BTreeSet<String>> {
    let mut chains = in_nftables(&nft.run("list chains\n").await?, ipv6);
    for family in ["ip", "ip6"] {
        let name = format!("chain FORWARD of the nftables table {family} filter");
        if chains.contains(&name) {
            let rules = nft
                .run(&format!("list chain {family} filter FORWARD\n"))
                .await;
            if rules.is_ok_and(|rules| rules.contains(&id.veth_prefix())) {
                chains.remove(&name);
            }
        }
    }
    chains.extend(in_legacy_iptables(env).await);
    Ok(chains)
}

fn in_nftables(listing: &str, ipv6: bool) -> BTreeSet<String> {
    let (mut family, mut table, mut chain) = ("", "", "");
    let mut found = BTreeSet::new();
    for line in listing.lines() {
        match Vec::from_iter(line.split_whitespace())[..] {
            ["table", f, t, ..] => (family, table) = (f, t),
            ["chain", c, ..] => chain = c,
            [
                "type",
                "filter",
                "hook",
                "forward" | "input",
                ..,
                "policy",
                "drop;",
            ] if matches!(family, "ip" | "inet") || (ipv6 && family == "ip6") => {
                found.insert(format!(
                    "chain {chain} of the nftables table {family} {table}"
                ));
            }
            _ => {}
        }
    }
    found
}

async fn in_legacy_iptables(env: &Env) -> Vec<String> {
    // Running iptables-legacy would create the table if there were none.
    let tables = std::fs::read_to_string("/proc/thread-self/net/ip_tables_names");
    if !tables.is_ok_and(|tables| tables.lines().any(|table| table == "filter")) {
        return vec![];
    }
    let mut command = tokio::process::Command::new("iptables-legacy");
    let output = command
        .arg("-S")
        .stdin(Stdio::null())
        .kill_on_drop(true)
        .output();
    let Ok(Ok(output)) = env.timeout(IPTABLES_TIMEOUT, output).await else {
        return vec![];
    };
    let rules = String::from_utf8_lossy(&output.stdout);
    let drops = |chain: &&str| rules.lines().any(|rule| rule == format!("-P {chain} DROP"));
    let dropping = ["FORWARD", "INPUT"].into_iter().filter(drops);
    dropping
        .map(|chain| format!("chain {chain} of iptables-legacy"))
        .collect()
}

#[cfg(test)]
mod tests {
    #[test]
    fn only_forward_and_input_chains_with_policy_drop_of_served_families_are_reported() {
        let listing = "
            table ip filter {
                chain FORWARD {
                    type filter hook forward priority filter; policy drop;
                }
                chain OUTPUT {
                    type filter hook output priority filter; policy drop;
                }
            }
            table ip6 filter {
                chain FORWARD {
                    type filter hook forward priority filter; policy drop;
                }
            }
            table inet wall {
                chain in {
                    type filter hook input priority filter + 10; policy drop;
                }
                chain through {
                    type filter hook forward priority filter; policy accept;
                }
            }";
        let want = [
            "chain FORWARD of the nftables table ip filter",
            "chain in of the nftables table inet wall",
        ];
        assert_eq!(Vec::from_iter(super::in_nftables(listing, false)), want);
        assert_eq!(super::in_nftables(listing, true).len(), 3);
    }
}
