//! Every subresource that is served, with its handler and its field mask.
//!
//! A subresource without a row is not served. Its validation is in `validation::subresource`, which
//! likewise rejects unknown subresources.

use crate::kinds::Kind;
use Handler::{Binding, Eviction, Forward, Proxy, Scale, Token, Update};
use Writable::{Field, Resources, Status};

/// The code that serves a subresource.
#[derive(Clone, Copy, Debug)]
pub(in crate::registry) enum Handler {
    /// Reads and updates the object itself. An update changes only what is writable, and leaves
    /// the listed fields of the metadata as they were.
    Update(Writable, &'static [&'static str]),
    Scale,
    Binding,
    Eviction,
    Token,
    /// Passes the request to the pod's node.
    Forward,
    Proxy,
}

/// The part of an object, outside its metadata, that an update can change.
#[derive(Clone, Copy, Debug)]
pub(in crate::registry) enum Writable {
    Status,
    /// One field of `spec` or `status`.
    Field(&'static str, &'static str),
    /// The resources of a pod and of its containers.
    Resources,
}

const METADATA: &[&str] = &["labels", "annotations", "ownerReferences", "finalizers"];
/// The status, and the metadata too: controllers write annotations this way.
const STATUS: Handler = Update(Status, &[]);
const STATUS_ALONE: Handler = Update(Status, METADATA);

/// Group, resource, subresource and handler, after the strategies in Kubernetes' `pkg/registry`.
#[rustfmt::skip]
const BUILTIN: &[(&str, &str, &str, Handler)] = &[
    ("", "namespaces", "finalize", Update(Field("spec", "finalizers"), &[])),
    ("", "namespaces", "status", STATUS),
    ("", "nodes", "proxy", Proxy),
    ("", "nodes", "status", STATUS),
    ("", "persistentvolumeclaims", "status", STATUS),
    ("", "persistentvolumes", "status", STATUS),
    ("", "pods", "attach", Forward),
    ("", "pods", "binding", Binding),
    ("", "pods", "ephemeralcontainers", Update(Field("spec", "ephemeralContainers"), METADATA)),
    ("", "pods", "eviction", Eviction),
    ("", "pods", "exec", Forward),
    ("", "pods", "log", Forward),
    ("", "pods", "portforward", Forward),
    ("", "pods", "proxy", Proxy),
    ("", "pods", "resize", Update(Resources, METADATA)),
    ("", "pods", "status", Update(Status, &["ownerReferences"])),
    ("", "replicationcontrollers", "scale", Scale),
    ("", "replicationcontrollers", "status", STATUS),
    ("", "resourcequotas", "status", STATUS),
    ("", "serviceaccounts", "token", Token),
    ("", "services", "proxy", Proxy),
    ("", "services", "status", STATUS),
    ("admissionregistration.k8s.io", "validatingadmissionpolicies", "status", STATUS_ALONE),
    ("apiextensions.k8s.io", "customresourcedefinitions", "status", STATUS),
    ("apiregistration.k8s.io", "apiservices", "status", STATUS_ALONE),
    ("apps", "daemonsets", "status", STATUS),
    ("apps", "deployments", "scale", Scale),
    ("apps", "deployments", "status", Update(Status, &["labels"])),
    ("apps", "replicasets", "scale", Scale),
    ("apps", "replicasets", "status", STATUS),
    ("apps", "statefulsets", "scale", Scale),
    ("apps", "statefulsets", "status", STATUS),
    ("autoscaling", "horizontalpodautoscalers", "status", STATUS),
    ("batch", "cronjobs", "status", STATUS),
    ("batch", "jobs", "status", STATUS),
    (CERTIFICATES, REQUESTS, "approval", Update(Field("status", "conditions"), &[])),
    (CERTIFICATES, REQUESTS, "status", STATUS),
    ("flowcontrol.apiserver.k8s.io", "flowschemas", "status", STATUS_ALONE),
    ("flowcontrol.apiserver.k8s.io", "prioritylevelconfigurations", "status", STATUS_ALONE),
    ("networking.k8s.io", "ingresses", "status", STATUS),
    ("networking.k8s.io", "servicecidrs", "status", STATUS_ALONE),
    ("policy", "poddisruptionbudgets", "status", STATUS),
    ("resource.k8s.io", "resourceclaims", "status", STATUS_ALONE),
    ("scheduling.k8s.io", "podgroups", "status", STATUS_ALONE),
    ("storage.k8s.io", "volumeattachments", "status", STATUS_ALONE),
];
const CERTIFICATES: &str = "certificates.k8s.io";
const REQUESTS: &str = "certificatesigningrequests";

pub(in crate::registry) fn handler(kind: &Kind, subresource: &str) -> Option<Handler> {
    match subresource {
        "" => None,
        "status" if kind.custom => Some(STATUS_ALONE),
        "scale" if kind.custom => Some(Scale),
        _ => {
            let wanted = (&*kind.group, &*kind.plural, subresource);
            let row = BUILTIN.iter().find(|row| (row.0, row.1, row.2) == wanted);
            row.map(|row| row.3)
        }
    }
}
