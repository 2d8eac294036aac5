//! The addresses of nodes, pods and API servers, which no further ServiceCIDR may take over.
//!
//! Kubernetes leaves such an overlap to the administrator. Here a service range is routed and a
//! ClusterIP rejects its other ports, so one would cut a node off, and from the remedy too.

use crate::objects::route;
use ipnet::IpNet;
use k8s_openapi::api::{core::v1::Node, discovery::v1::EndpointSlice};
use luthier_kube::{ObjectKey, key_of};
use std::{collections::BTreeMap, net::IpAddr};

/// Returns the addresses, of any type, and the pod ranges of a node.
pub(crate) fn of_node(node: &Node) -> Vec<IpNet> {
    let published = (node.status.iter()).flat_map(|status| status.addresses.iter().flatten());
    let addresses = published.filter_map(|entry| entry.address.parse::<IpAddr>().ok());
    let pods = route(node).pods.into_iter().map(|range| range.trunc());
    addresses.map(IpNet::from).chain(pods).collect()
}

/// Returns the key of the EndpointSlice that lists the API servers.
pub(crate) fn api_servers_key() -> ObjectKey {
    ObjectKey::new("default", "kubernetes")
}

/// Returns the addresses of the API servers, if `slice` is the one that lists them.
pub(crate) fn of_api_servers(slice: &EndpointSlice) -> Option<Vec<IpNet>> {
    if key_of(slice) != api_servers_key() {
        return None;
    }
    let texts = slice.endpoints.iter().flatten().flat_map(|e| &e.addresses);
    let addresses = texts.filter_map(|text| text.parse::<IpAddr>().ok());
    Some(addresses.map(IpNet::from).collect())
}

#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) enum Occupant {
    Node(String),
    ApiServers,
}

/// An index of the occupied addresses outside the cluster's own service ranges.
#[derive(Debug)]
pub(crate) struct Occupied {
    /// The cluster's own service ranges. Otherwise a node could disable any Service by publishing
    /// its ClusterIP as an address.
    exempt: Vec<IpNet>,
    by_occupant: BTreeMap<Occupant, Vec<IpNet>>,
    /// The number of occupants of each range.
    counts: BTreeMap<IpNet, usize>,
}

impl Occupied {
    pub(crate) fn new(exempt: Vec<IpNet>) -> Self {
        Self {
            exempt,
            by_occupant: BTreeMap::new(),
            counts: BTreeMap::new(),
        }
    }

    /// Replaces the ranges of an occupant. Returns the old and the new ones if they differ.
    pub(crate) fn set(&mut self, occupant: Occupant, ranges: Vec<IpNet>) -> Vec<IpNet> {
        let old = self.by_occupant.remove(&occupant).unwrap_or_default();
        for range in &ranges {
            *self.counts.entry(*range).or_default() += 1;
        }
        for range in &old {
            if let Some(count) = self.counts.remove(range).filter(|count| *count > 1) {
                self.counts.insert(*range, count - 1);
            }
        }

        let changed = if old == ranges {
            vec![]
        } else {
            [&old[..], &ranges].concat()
        };
        if !ranges.is_empty() {
            self.by_occupant.insert(occupant, ranges);
        }
        changed
    }

    pub(crate) fn is_exempt(&self, address: IpAddr) -> bool {
        self.exempt.iter().any(|range| range.contains(&address))
    }

    pub(crate) fn contains(&self, address: IpAddr) -> bool {
        let mut enclosing = std::iter::successors(Some(IpNet::from(address)), IpNet::supernet);
        !self.is_exempt(address) && enclosing.any(|range| self.counts.contains_key(&range))
    }
}
