//! Validation of built-in kinds, with Kubernetes' field paths and messages.
//!
//! Rules are plain functions over a `Field` of the object, grouped by subject. They run on decoded
//! and defaulted objects, so types are correct and defaults are present.
//!
//! ```
//! use luthier_apiserver::{kinds::Table, tree::Tree, validation::validate};
//!
//! let table = Table::builtin();
//! let kind = table.resource("", "v1", "namespaces").unwrap();
//! let object = Tree::parse(r#"{"metadata":{"name":"a.b"}}"#.into()).unwrap();
//! let errors = validate(kind, "", &object, None);
//! let expected = r#"metadata.name: Invalid value: "a.b": must not contain dots"#;
//! assert_eq!(errors[0].to_string(), expected);
//! ```

mod address;
mod certificate;
mod claim;
mod cluster;
mod container;
mod cron;
mod data;
mod definition;
mod device;
mod endpoint;
mod field;
mod gated;
mod internal;
pub(crate) mod job;
mod metadata;
pub(crate) mod name;
mod network;
mod node;
mod placement;
mod platform;
mod pod;
mod pod_status;
mod profile;
mod quota;
mod reference;
mod resize;
mod resources;
mod role;
mod scaler;
mod security;
mod selector;
mod service;
mod storage;
mod structural;
mod subresource;
mod volume;
mod warnings;
mod webhook;
mod workload;

use crate::{
    kinds::Kind,
    status::FieldError,
    tree::{NodeId, Tree},
};
pub(crate) use address::LOOPBACK;
use field::{Errors, Field};
pub(crate) use warnings::{custom_warnings, warnings};

/// Validates the `metadata` of an embedded resource.
pub(crate) fn embedded_metadata(tree: &Tree, at: NodeId, path: &str) -> Vec<FieldError> {
    let mut errors = Errors::default();
    let metadata = Field::at(tree, at, path);
    metadata::labels(&metadata.get("labels"), &mut errors);
    metadata::annotations(&metadata.get("annotations"), &mut errors);
    errors.0
}

/// Validates the addresses and IP families that a Service requests.
pub(crate) fn service_addresses(service: &Tree) -> Vec<FieldError> {
    let mut errors = Errors::default();
    let service = Field::root(service);
    service::cluster_addresses(&service.get("spec"), &mut errors);
    errors.0
}

/// Validates `new`, on its own or as an update of `old`. `subresource` is empty for the object
/// itself.
pub fn validate(kind: &Kind, subresource: &str, new: &Tree, old: Option<&Tree>) -> Vec<FieldError> {
    let mut errors = Errors::default();
    let new = Field::root(new);
    let old = old.map(Field::root);
    match &old {
        None => metadata::create(kind, &new, &mut errors),
        Some(old) => metadata::update(kind, &new, old, &mut errors),
    }
    let group = &*kind.group;
    match (group, &*kind.plural, subresource, &old) {
        (_, _, part, Some(old)) if !part.is_empty() => {
            subresource::update(kind, part, &new, old, &mut errors);
        }
        // A definition may share its group with built-in kinds, but not their rules.
        _ if kind.custom => {}
        ("", "pods", "", None) => pod::create(&new, &mut errors),
        ("", "pods", "", Some(old)) => pod::update(&new, old, &mut errors),
        ("", "persistentvolumeclaims", "", None) => {
            claim::claim_spec(&new.get("spec"), &mut errors);
        }
        ("", "persistentvolumeclaims", "", Some(old)) => {
            claim::claim_update(&new, old, &mut errors);
        }
        ("", "persistentvolumes", "", None) => claim::volume(&new, &mut errors),
        ("", "persistentvolumes", "", Some(old)) => claim::volume_update(&new, old, &mut errors),
        ("", "services", "", None) => service::service(&new, None, &mut errors),
        ("", "services", "", Some(old)) => service::service_update(&new, old, &mut errors),
        ("", "endpoints", "", old) => {
            let subsets = |target: &Field<'_>| target.get("subsets").same(&new.get("subsets"));
            if !old.as_ref().is_some_and(subsets) {
                endpoint::endpoints(&new, &mut errors);
            }
        }
        ("discovery.k8s.io", "endpointslices", "", old) => {
            endpoint::slice(&new, old.as_ref(), &mut errors);
        }
        ("apiextensions.k8s.io", "customresourcedefinitions", "", old) => {
            definition::definition(&new, old.as_ref(), &mut errors);
        }
        ("", "configmaps", "", old) => data::config_map(&new, old.as_ref(), &mut errors),
        ("", "secrets", "", old) => data::secret(&new, old.as_ref(), &mut errors),
        ("", "namespaces", "", None) => data::namespace(&new, false, &mut errors),
        ("" | "events.k8s.io", "events", "", old) => {
            data::event(&new, old.as_ref(), !group.is_empty(), &mut errors);
        }
        ("", "nodes", "", None) => node::create(&new, &mut errors),
        ("", "nodes", "", Some(old)) => node::update(&new, old, &mut errors),
        ("", "resourcequotas", "", old) => quota::quota(&new, old.as_ref(), &mut errors),
        ("", "limitranges", "", _) => quota::limit_range(&new, &mut errors),
        ("", "podtemplates", "", _) => pod::template(&new.get("template"), &mut errors),
        ("", "replicationcontrollers", "", _) => {
            workload::replication_controller(&new, &mut errors);
        }
        ("apps", "deployments" | "replicasets" | "daemonsets", "", old) => {
            match &*kind.plural {
                "deployments" => workload::deployment(&new, &mut errors),
                "replicasets" => workload::replica_set(&new, &mut errors),
                _ => workload::daemon_set(&new, &mut errors),
            }
            if let Some(old) = old {
                workload::keeps_selector(&new, old, &mut errors);
            }
        }
        ("apps", "statefulsets", "", None) => workload::stateful_set(&new, true, &mut errors),
        ("apps", "statefulsets", "", Some(old)) => {
            workload::stateful_set_update(&new, old, &mut errors);
        }
        ("apps", "controllerrevisions", "", old) => {
            workload::revision(&new, old.as_ref(), &mut errors);
        }
        ("batch", "jobs", "", None) => job::job(&new, None, &mut errors),
        ("batch", "jobs", "", Some(old)) => job::job_update(&new, old, &mut errors),
        ("batch", "cronjobs", "", old) => job::cron_job(&new, old.as_ref(), &mut errors),
        ("rbac.authorization.k8s.io", "roles", "", _) => role::role(&new, true, &mut errors),
        ("rbac.authorization.k8s.io", "clusterroles", "", _) => {
            role::role(&new, false, &mut errors);
        }
        ("rbac.authorization.k8s.io", _, "", old) => {
            role::binding(&new, old.as_ref(), kind.namespaced, &mut errors);
        }
        ("networking.k8s.io", "networkpolicies", "", _) => network::policy(&new, &mut errors),
        ("networking.k8s.io", "ingresses", "", old) => {
            network::ingress(&new, old.as_ref(), &mut errors);
        }
        ("networking.k8s.io", "ingressclasses", "", old) => {
            network::ingress_class(&new, old.as_ref(), &mut errors);
        }
        ("networking.k8s.io", "ipaddresses", "", old) => {
            network::ip_address(&new, old.as_ref(), &mut errors);
        }
        ("networking.k8s.io", "servicecidrs", "", old) => {
            network::service_range(&new, old.as_ref(), &mut errors);
        }
        ("autoscaling", "horizontalpodautoscalers", "", _) => scaler::scaler(&new, &mut errors),
        ("policy", "poddisruptionbudgets", "", _) => cluster::budget(&new, &mut errors),
        ("coordination.k8s.io", "leases", "", _) => cluster::lease(&new, &mut errors),
        ("scheduling.k8s.io", "podgroups", "", old) => {
            cluster::pod_group(&new, old.as_ref(), &mut errors);
        }
        ("scheduling.k8s.io", "priorityclasses", "", old) => {
            cluster::priority_class(&new, old.as_ref(), &mut errors);
        }
        ("node.k8s.io", "runtimeclasses", "", old) => {
            cluster::runtime_class(&new, old.as_ref(), &mut errors);
        }
        ("apiregistration.k8s.io", "apiservices", "", _) => {
            cluster::api_service(&new, &mut errors);
        }
        ("flowcontrol.apiserver.k8s.io", "flowschemas", "", _) => {
            cluster::flow_schema(&new, &mut errors);
        }
        ("flowcontrol.apiserver.k8s.io", "prioritylevelconfigurations", "", _) => {
            cluster::priority_level(&new, &mut errors);
        }
        ("certificates.k8s.io", "certificatesigningrequests", "", old) => {
            certificate::request(&new, old.as_ref(), "", &mut errors);
        }
        ("admissionregistration.k8s.io", plural, "", _) => match plural {
            "validatingwebhookconfigurations" | "mutatingwebhookconfigurations" => {
                webhook::webhooks(&new, &mut errors);
            }
            "validatingadmissionpolicies" => webhook::validating_policy(&new, &mut errors),
            "mutatingadmissionpolicies" => webhook::mutating_policy(&new, &mut errors),
            plural => webhook::binding(&new, plural.starts_with("mutating"), &mut errors),
        },
        ("resource.k8s.io", "deviceclasses", "", _) => device::class(&new, &mut errors),
        ("resource.k8s.io", "resourceslices", "", old) => {
            device::slice(&new, old.as_ref(), &mut errors);
        }
        ("resource.k8s.io", "resourceclaims", "", None) => {
            device::claim(&new.get("spec"), &mut errors);
        }
        ("resource.k8s.io", "resourceclaimtemplates", "", None) => {
            device::claim(&new.get("spec").get("spec"), &mut errors);
        }
        ("resource.k8s.io", plural, "", Some(old)) => {
            let of = match plural {
                "resourceclaims" => "resource.ResourceClaimSpec",
                _ => "resource.ResourceClaimTemplateSpec",
            };
            errors.unchanged_as(&new.get("spec"), &old.get("spec"), of);
        }
        ("storage.k8s.io", "storageclasses", "", old) => {
            storage::class(&new, old.as_ref(), &mut errors);
        }
        ("storage.k8s.io", "volumeattributesclasses", "", old) => {
            storage::attributes_class(&new, old.as_ref(), &mut errors);
        }
        ("storage.k8s.io", "volumeattachments", "", old) => {
            storage::attachment(&new, old.as_ref(), &mut errors);
        }
        ("storage.k8s.io", "csinodes", "", None) => storage::node(&new, &mut errors),
        ("storage.k8s.io", "csinodes", "", Some(old)) => {
            storage::node_update(&new, old, &mut errors);
        }
        ("storage.k8s.io", "csidrivers", "", old) => {
            storage::driver(&new, old.as_ref(), &mut errors);
        }
        ("storage.k8s.io", "csistoragecapacities", "", old) => {
            storage::capacity(&new, old.as_ref(), &mut errors);
        }
        _ => {}
    }
    errors.0
}
