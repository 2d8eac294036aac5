//! The plugins of kube-scheduler's default profile, with the same names and messages.
//!
//! They follow Kubernetes 1.36 and are tested against recorded decisions of kube-scheduler.
//! [`kubernetes`] builds the profile.
//!
//! Source: `pkg/scheduler/apis/config/v1/default_plugins.go`.

mod declared_features;
mod domains;
mod domains_by_count;
mod dynamic_resources;
mod image_locality;
mod label_counts;
mod matching_pods;
mod node_affinity;
mod node_name;
mod node_ports;
mod node_unschedulable;
mod normalize;
mod pod_affinity;
mod resource_usage;
mod resources_balanced;
mod resources_fit;
mod spread_counts;
mod taint_toleration;
mod term_index;
mod topology_spread;
mod volumes;

use crate::Framework;

#[allow(deprecated)]
pub use crate::compat::plugins::Strategy;
pub use declared_features::NodeDeclaredFeatures;
pub use dynamic_resources::DynamicResources;
pub use image_locality::ImageLocality;
pub use node_affinity::NodeAffinity;
pub use node_name::NodeName;
pub use node_ports::NodePorts;
pub use node_unschedulable::NodeUnschedulable;
pub use pod_affinity::InterPodAffinity;
pub use resources_balanced::BalancedAllocation;
pub use resources_fit::{NodeResourcesFit, ScoringStrategy};
pub use taint_toleration::TaintToleration;
pub use topology_spread::PodTopologySpread;
pub use volumes::{NodeVolumeLimits, VolumeBinding, VolumeRestrictions, VolumeZone};

/// Returns a framework with the plugins and weights of kube-scheduler's default profile.
///
/// ```
/// use luthier_sched::*;
///
/// let mut cluster = Snapshot::default();
/// cluster.set_node(NodeInfo::new("a").with_allocatable(Resources::new(1_000, 1 << 30)));
/// let pod = PodInfo::new("web").with_requests(Resources::new(2_000, 0));
/// let rejection = plugins::kubernetes().feasible(&pod, &cluster).unwrap_err();
/// assert_eq!(rejection.to_string(), "0/1 nodes are available: 1 Insufficient cpu.");
/// ```
pub fn kubernetes() -> Framework {
    Framework::default()
        .filter(NodeUnschedulable::new())
        .filter(NodeName)
        .filter(TaintToleration::default())
        .filter(NodeAffinity::default())
        .filter(NodePorts)
        .filter(NodeResourcesFit::default())
        .filter(VolumeRestrictions)
        .filter(NodeVolumeLimits::default())
        .filter(VolumeBinding)
        .filter(VolumeZone::default())
        .filter(PodTopologySpread::default())
        .filter(InterPodAffinity::default())
        .filter(DynamicResources)
        .filter(NodeDeclaredFeatures)
        .score(TaintToleration::default(), 3)
        .score(NodeAffinity::default(), 2)
        .score(NodeResourcesFit::default(), 1)
        .score(PodTopologySpread::default(), 2)
        .score(InterPodAffinity::default(), 2)
        .score(DynamicResources, 2)
        .score(BalancedAllocation::default(), 1)
        .score(ImageLocality, 1)
}
