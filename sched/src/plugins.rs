//! The plugins of kube-scheduler's default profile, each under the name and with the words that it has there.
//!
//! They follow Kubernetes 1.36, and are checked against recorded decisions of its scheduler. [`kubernetes`] puts them together.

mod declared_features;
mod domains;
mod dynamic_resources;
mod groups;
mod image_locality;
mod levels;
mod node_affinity;
mod node_name;
mod node_ports;
mod node_unschedulable;
mod normalize;
mod pod_affinity;
mod presence;
mod resources_balanced;
mod resources_fit;
mod shares;
mod taint_toleration;
mod terms;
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

/// The default profile, as far as its plugins are here.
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
