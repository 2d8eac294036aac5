//! The schemas that `k8s-openapi` generates, which hold the texts.

use k8s_openapi::api::{
    admissionregistration::v1 as admission, apps::v1 as apps, authentication::v1 as authentication,
    authorization::v1 as authorization, autoscaling::v1 as autoscaling,
    autoscaling::v2 as autoscaling2, batch::v1 as batch, certificates::v1 as certificates,
    coordination::v1 as coordination, core::v1 as core, discovery::v1 as discovery,
    events::v1 as events, flowcontrol::v1 as flowcontrol, networking::v1 as networking,
    node::v1 as node, policy::v1 as policy, rbac::v1 as rbac, resource::v1 as resource,
    scheduling::v1 as scheduling, storage::v1 as storage,
};
use k8s_openapi::apiextensions_apiserver::pkg::apis::apiextensions::v1 as extensions;
use k8s_openapi::apimachinery::pkg::apis::meta::v1 as meta;
use k8s_openapi::kube_aggregator::pkg::apis::apiregistration::v1 as registration;
use schemars::SchemaGenerator;
use serde_json::{Map, Value};

macro_rules! kinds {
    ($($group:literal $version:literal: $($path:path),* $(,)?;)*) => {
        /// Adds the schemas of all types of a group version, with their texts.
        fn add(generator: &mut SchemaGenerator, group: &str, version: &str) {
            match (group, version) {
                $(($group, $version) => { $(generator.subschema_for::<$path>();)* })*
                _ => {}
            }
            // Later versions of k8s-openapi lack this type, so its fields have no texts there.
            k8s_openapi::k8s_if_1_36! {
                if (group, version) == ("scheduling.k8s.io", "v1alpha2") {
                    generator.subschema_for::<k8s_openapi::api::scheduling::v1alpha2::PodGroup>();
                }
            }
        }
    };
}

kinds! {
    "" "v1": core::Binding, core::ComponentStatus, core::ConfigMap, core::Endpoints, core::Event, core::LimitRange,
        core::Namespace, core::Node, core::PersistentVolume, core::PersistentVolumeClaim, core::Pod, core::PodTemplate,
        core::ReplicationController, core::ResourceQuota, core::Secret, core::Service, core::ServiceAccount,
        policy::Eviction, autoscaling::Scale, authentication::TokenRequest, meta::Status, meta::DeleteOptions,
        meta::APIResourceList;
    "admissionregistration.k8s.io" "v1": admission::MutatingAdmissionPolicy, admission::MutatingAdmissionPolicyBinding,
        admission::MutatingWebhookConfiguration, admission::ValidatingAdmissionPolicy,
        admission::ValidatingAdmissionPolicyBinding, admission::ValidatingWebhookConfiguration;
    "apiextensions.k8s.io" "v1": extensions::CustomResourceDefinition;
    "apiregistration.k8s.io" "v1": registration::APIService;
    "apps" "v1": apps::ControllerRevision, apps::DaemonSet, apps::Deployment, apps::ReplicaSet, apps::StatefulSet,
        autoscaling::Scale;
    "authentication.k8s.io" "v1": authentication::SelfSubjectReview, authentication::TokenReview;
    "authorization.k8s.io" "v1": authorization::LocalSubjectAccessReview, authorization::SelfSubjectAccessReview,
        authorization::SelfSubjectRulesReview, authorization::SubjectAccessReview;
    "autoscaling" "v1": autoscaling::HorizontalPodAutoscaler, autoscaling::Scale;
    "autoscaling" "v2": autoscaling2::HorizontalPodAutoscaler;
    "batch" "v1": batch::CronJob, batch::Job;
    "certificates.k8s.io" "v1": certificates::CertificateSigningRequest;
    "coordination.k8s.io" "v1": coordination::Lease;
    "discovery.k8s.io" "v1": discovery::EndpointSlice;
    "events.k8s.io" "v1": events::Event;
    "flowcontrol.apiserver.k8s.io" "v1": flowcontrol::FlowSchema, flowcontrol::PriorityLevelConfiguration;
    "networking.k8s.io" "v1": networking::IPAddress, networking::Ingress, networking::IngressClass,
        networking::NetworkPolicy, networking::ServiceCIDR;
    "node.k8s.io" "v1": node::RuntimeClass;
    "policy" "v1": policy::PodDisruptionBudget;
    "rbac.authorization.k8s.io" "v1": rbac::ClusterRole, rbac::ClusterRoleBinding, rbac::Role, rbac::RoleBinding;
    "resource.k8s.io" "v1": resource::DeviceClass, resource::ResourceClaim, resource::ResourceClaimTemplate,
        resource::ResourceSlice;
    "scheduling.k8s.io" "v1": scheduling::PriorityClass;
    "storage.k8s.io" "v1": storage::CSIDriver, storage::CSINode, storage::CSIStorageCapacity, storage::StorageClass,
        storage::VolumeAttachment, storage::VolumeAttributesClass;
}

/// Returns the schemas of these group versions and of the types that all kinds share, by name.
pub(super) fn schemas<'a>(
    versions: impl IntoIterator<Item = (&'a str, &'a str)>,
) -> Map<String, Value> {
    let mut generator = SchemaGenerator::default();
    generator.subschema_for::<meta::DeleteOptions>();
    generator.subschema_for::<meta::Status>();
    // For ObjectMeta and the members that every resource has.
    generator.subschema_for::<core::ConfigMap>();
    for (group, version) in versions {
        add(&mut generator, group, version);
    }
    generator.take_definitions(false)
}
