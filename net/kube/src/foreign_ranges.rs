//! The pod ranges of Nodes that are outside the cluster's.
//!
//! Admission rejects such a range from a node, but a stored Node may have one. It may also be a part
//! of a former range of the cluster, of which there is no record, so its shape decides.

use ipnet::IpNet;
use luthier_net::NodeRoute;
use std::collections::BTreeSet;

/// The prefix lengths of the widest range that a node is assumed to have got: a usual cluster's whole.
const IPV4_NODE_PREFIX_BITS: u8 = 16;
const IPV6_NODE_PREFIX_BITS: u8 = 48;

/// Removes each range of `peers` outside `cluster` that is wider than a node's, or that has a node's
/// address. Returns them with their nodes. An empty `cluster` is unknown, and removes nothing.
pub(crate) fn remove(
    cluster: &[IpNet],
    own: Option<&NodeRoute>,
    peers: &mut [NodeRoute],
) -> BTreeSet<(String, IpNet)> {
    let mut removed = BTreeSet::new();
    let is_inside = |range: &IpNet| cluster.iter().any(|whole| whole.contains(range));
    if cluster.is_empty() || peers.iter().flat_map(|peer| &peer.pods).all(is_inside) {
        return removed;
    }

    let machines = BTreeSet::from_iter(peers.iter().chain(own).flat_map(|node| &node.via).copied());
    for peer in peers {
        peer.pods.retain(|range| {
            let has_machine = machines
                .range(range.network()..=range.broadcast())
                .next()
                .is_some();
            let is_kept = is_inside(range) || (has_size_of_node(*range, own) && !has_machine);
            if !is_kept {
                removed.insert((peer.node.clone(), *range));
            }
            is_kept
        });
    }
    removed
}

fn has_size_of_node(range: IpNet, own: Option<&NodeRoute>) -> bool {
    let widest_bits = match range {
        IpNet::V4(_) => IPV4_NODE_PREFIX_BITS,
        IpNet::V6(_) => IPV6_NODE_PREFIX_BITS,
    };
    let own = own.iter().flat_map(|own| &own.pods);
    let own = own.filter(|own| own.addr().is_ipv4() == range.addr().is_ipv4());
    range.prefix_len() >= own.map(IpNet::prefix_len).fold(widest_bits, u8::min)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn range_outside_the_clusters_stays_only_if_it_can_be_from_a_former_one() {
        let ranges = |text: &str| vec![text.parse::<IpNet>().unwrap()];
        let own = NodeRoute::new("a", ranges("10.42.0.0/23"), vec![[192, 0, 2, 1].into()]);
        for (range, is_kept) in [
            ("10.42.16.0/20", true),
            ("10.50.2.0/23", true),
            ("10.50.16.0/20", true),
            ("fd42::/64", true),
            ("64.0.0.0/2", false),
            ("192.0.2.0/24", false),
            ("2001:db8::/32", false),
        ] {
            let mut peers = [NodeRoute::new("b", ranges(range), vec![])];
            assert!(remove(&[], Some(&own), &mut peers).is_empty());

            remove(&ranges("10.42.0.0/16"), Some(&own), &mut peers);
            assert_eq!(!peers[0].pods.is_empty(), is_kept, "{range}");
        }
    }
}
