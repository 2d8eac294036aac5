//! The part of a pod that the controllers, the scheduler and the load balancers read.
//!
//! The other fields are most of a decoded pod: an item of `volumes` alone takes kilobytes. The
//! declarations below are the only list of fields. To read another one, add it here, and informers
//! stop skipping it.

mod part;
#[cfg(test)]
mod tests;

use crate::omit::Omitted;
use k8s_openapi::{
    Metadata, NamespaceResourceScope, Resource,
    api::core::v1 as api,
    apimachinery::pkg::{
        api::resource::Quantity,
        apis::meta::v1::{ObjectMeta, Time},
    },
};
use part::{Part, declare_part};
use serde::{Deserialize, Deserializer, Serialize, Serializer};
use std::{
    collections::BTreeMap,
    sync::{Arc, LazyLock},
};

/// A pod with only the fields that the built-in loops read. The set may change in any release.
///
/// ```
/// let pod = luthier_kube::TrimmedPod::default();
/// assert!(pod.spec.and_then(|spec| spec.node_name).is_none());
/// ```
///
/// Reading any other field does not compile:
///
/// ```compile_fail,E0609
/// let pod = luthier_kube::TrimmedPod::default();
/// assert!(pod.spec.and_then(|spec| spec.service_account_name).is_none());
/// ```
///
/// # Caveats
/// It is serializable so that a cache can pack it and a writer can compute a patch. Replacing a
/// pod with it, or patching a whole list of trimmed items, would erase the other fields. Check a
/// computed patch with [`field_erased_by`](Self::field_erased_by).
#[derive(Clone, Debug, Default, PartialEq)]
pub struct TrimmedPod {
    /// The whole metadata.
    pub metadata: ObjectMeta,
    /// The kept part of the spec.
    pub spec: Option<TrimmedPodSpec>,
    /// The kept part of the status.
    pub status: Option<TrimmedPodStatus>,
}

declare_part! {
    /// The spec of a [`TrimmedPod`]. Its `volumes` are only those with a source that
    /// [`TrimmedVolume`] has.
    TrimmedPodSpec of PodSpec
    whole {
        active_deadline_seconds: Option<i64>,
        affinity: Option<api::Affinity>,
        host_network: Option<bool>,
        host_users: Option<bool>,
        hostname: Option<String>,
        node_name: Option<String>,
        node_selector: Option<BTreeMap<String, String>>,
        overhead: Option<BTreeMap<String, Quantity>>,
        preemption_policy: Option<String>,
        priority: Option<i32>,
        priority_class_name: Option<String>,
        resource_claims: Option<Vec<api::PodResourceClaim>>,
        resources: Option<api::ResourceRequirements>,
        scheduler_name: Option<String>,
        scheduling_gates: Option<Vec<api::PodSchedulingGate>>,
        scheduling_group: Option<api::PodSchedulingGroup>,
        subdomain: Option<String>,
        tolerations: Option<Vec<api::Toleration>>,
        topology_spread_constraints: Option<Vec<api::TopologySpreadConstraint>>,
    }
    trimmed {
        containers: Vec<TrimmedContainer>,
        init_containers: Option<Vec<TrimmedContainer>>,
        volumes: Option<Vec<TrimmedVolume>>,
    }
}

declare_part! {
    /// A container of a [`TrimmedPod`].
    TrimmedContainer of Container
    whole {
        image: Option<String>,
        name: String,
        ports: Option<Vec<api::ContainerPort>>,
        resources: Option<api::ResourceRequirements>,
        restart_policy: Option<String>,
        restart_policy_rules: Option<Vec<api::ContainerRestartRule>>,
    }
    trimmed {}
}

declare_part! {
    /// A volume of a [`TrimmedPod`]: a claim, a disk or an image.
    TrimmedVolume of Volume
    whole {
        aws_elastic_block_store: Option<api::AWSElasticBlockStoreVolumeSource>,
        ephemeral: Option<api::EphemeralVolumeSource>,
        gce_persistent_disk: Option<api::GCEPersistentDiskVolumeSource>,
        image: Option<api::ImageVolumeSource>,
        iscsi: Option<api::ISCSIVolumeSource>,
        name: String,
        persistent_volume_claim: Option<api::PersistentVolumeClaimVolumeSource>,
        rbd: Option<api::RBDVolumeSource>,
    }
    trimmed {}

    // A volume has one source, so it is dropped along with that.
    fn is_kept(&self) -> bool {
        *self != Self { name: self.name.clone(), ..Self::default() }
    }

    fn dropped_path(parent: &str, field: &str) -> String {
        format!("{parent}[{field}]")
    }
}

declare_part! {
    /// The status of a [`TrimmedPod`].
    TrimmedPodStatus of PodStatus
    whole {
        allocated_resources: Option<BTreeMap<String, Quantity>>,
        conditions: Option<Vec<api::PodCondition>>,
        extended_resource_claim_status: Option<api::PodExtendedResourceClaimStatus>,
        message: Option<String>,
        nominated_node_name: Option<String>,
        observed_generation: Option<i64>,
        phase: Option<String>,
        pod_ip: Option<String>,
        pod_ips: Option<Vec<api::PodIP>>,
        qos_class: Option<String>,
        reason: Option<String>,
        resource_claim_statuses: Option<Vec<api::PodResourceClaimStatus>>,
        resources: Option<api::ResourceRequirements>,
        start_time: Option<Time>,
    }
    trimmed {
        container_statuses: Option<Vec<TrimmedContainerStatus>>,
        ephemeral_container_statuses: Option<Vec<TrimmedContainerStatus>>,
        init_container_statuses: Option<Vec<TrimmedContainerStatus>>,
    }
}

declare_part! {
    /// The status of a container of a [`TrimmedPod`].
    TrimmedContainerStatus of ContainerStatus
    whole {
        allocated_resources: Option<BTreeMap<String, Quantity>>,
        name: String,
        resources: Option<api::ResourceRequirements>,
        restart_count: i32,
        state: Option<api::ContainerState>,
    }
    trimmed {}
}

/// The fields that a [`TrimmedPod`] lacks. A process may have thousands of informers, which share
/// this value.
pub(crate) static OMITTED: LazyLock<Arc<Omitted>> = LazyLock::new(|| {
    let mut paths = TrimmedPodSpec::dropped_paths("spec");
    paths.extend(TrimmedPodStatus::dropped_paths("status"));

    let mut omitted = Omitted::default();
    for path in paths {
        omitted.add(&path);
    }
    Arc::new(omitted)
});

impl TrimmedPod {
    /// Returns a field that the merge patch of a trimmed pod would erase, if there is one. Such a
    /// patch replaces each list that it names.
    pub fn field_erased_by(patch: &serde_json::Value) -> Option<&'static str> {
        OMITTED.erased_by(patch)
    }
}

impl From<api::Pod> for TrimmedPod {
    fn from(pod: api::Pod) -> Self {
        Self {
            metadata: pod.metadata,
            spec: pod.spec.map(TrimmedPodSpec::from_whole),
            status: pod.status.map(TrimmedPodStatus::from_whole),
        }
    }
}

// Both directions go through `Pod`, so that a program holds one codec of pods.
impl<'de> Deserialize<'de> for TrimmedPod {
    fn deserialize<D: Deserializer<'de>>(deserializer: D) -> Result<Self, D::Error> {
        api::Pod::deserialize(deserializer).map(Self::from)
    }
}

impl Serialize for TrimmedPod {
    fn serialize<S: Serializer>(&self, serializer: S) -> Result<S::Ok, S::Error> {
        let pod = api::Pod {
            metadata: self.metadata.clone(),
            spec: self.spec.to_whole(),
            status: self.status.to_whole(),
        };
        pod.serialize(serializer)
    }
}

impl Resource for TrimmedPod {
    const API_VERSION: &'static str = api::Pod::API_VERSION;
    const GROUP: &'static str = api::Pod::GROUP;
    const KIND: &'static str = api::Pod::KIND;
    const VERSION: &'static str = api::Pod::VERSION;
    const URL_PATH_SEGMENT: &'static str = api::Pod::URL_PATH_SEGMENT;
    type Scope = NamespaceResourceScope;
}

impl Metadata for TrimmedPod {
    type Ty = ObjectMeta;

    fn metadata(&self) -> &ObjectMeta {
        &self.metadata
    }

    fn metadata_mut(&mut self) -> &mut ObjectMeta {
        &mut self.metadata
    }
}
