//! The address ranges by which the rules tell clients and unallocated ClusterIPs apart.

use super::elements::{Element, Set, range_elements};
use ipnet::IpNet;

#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub(super) struct Ranges {
    /// The pod ranges of all nodes.
    pub(super) pods: Vec<IpNet>,
    /// Those of `pods` that are known to be this node's.
    pub(super) own_pods: Vec<IpNet>,
    /// Those of `pods` that are known to be other nodes'.
    pub(super) remote_pods: Vec<IpNet>,
    pub(super) services: Vec<IpNet>,
}

impl Ranges {
    /// Merges the ranges of each list, because the intervals of a set must not overlap.
    pub(super) fn aggregated(&self) -> Self {
        Self {
            pods: IpNet::aggregate(&self.pods),
            own_pods: IpNet::aggregate(&self.own_pods),
            remote_pods: IpNet::aggregate(&self.remote_pods),
            services: IpNet::aggregate(&self.services),
        }
    }

    pub(super) fn sets(&self) -> [(Set, &[IpNet]); 4] {
        [
            (Set::PodRanges, &self.pods),
            (Set::OwnPods, &self.own_pods),
            (Set::RemotePods, &self.remote_pods),
            (Set::ServiceRanges, &self.services),
        ]
    }

    pub(super) fn elements(&self) -> Vec<Element> {
        let sets = self.sets().into_iter();
        Vec::from_iter(sets.flat_map(|(set, ranges)| range_elements(set, ranges)))
    }
}
